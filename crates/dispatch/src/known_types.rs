//! Remembers in memory which event types each consumer has declared, so that the dispatcher can write them back if the
//! database loses them in a restore or a failover.
//!
//! Workers would declare the lost types again. But a type applies only to the events committed since its declaration
//! (its *start time*), so the events between the lost declaration and the new one would be skipped.
//!
//! An operator can also remove a type, and that removal must not be undone. The two cases differ in the database's
//! *incarnation*, its run between two restarts: a type counts as lost only if it was last seen in another incarnation.

use std::collections::BTreeMap;

use crate::dispatcher::{DeclaredConsumer, Types};

/// The last known types of each consumer, by the consumer's name.
#[derive(Debug, Default)]
pub(crate) struct KnownTypes(BTreeMap<String, SeenTypes>);

#[derive(Debug)]
struct SeenTypes {
    /// The incarnation of the database in which the consumer had these types.
    incarnation: String,
    types: Types,
}

impl KnownTypes {
    /// Returns a consumer that has lost types, and those types. If there is none, remembers the current declarations.
    ///
    /// A consumer that is lost as a whole is remembered until a worker declares it again.
    pub(crate) fn compare(&mut self, incarnation: &str, declared: &[&DeclaredConsumer]) -> Option<(String, Types)> {
        for consumer in declared {
            let Some(seen) = self.0.get(&consumer.name).filter(|seen| seen.incarnation != incarnation) else {
                continue;
            };
            let lost = consumer.types.lacking(&seen.types);
            if !lost.0.is_empty() {
                return Some((consumer.name.clone(), lost));
            }
        }
        // Forget the entries of this incarnation, so that what an operator has removed stays removed.
        self.0.retain(|_, seen| seen.incarnation != incarnation);
        for DeclaredConsumer { name, types, original_times, .. } in declared {
            // A backfill delivers a type's earlier events, and moves its start time back. Remember the original time
            // instead: a restore that loses a backfill also loses its effects, so writing the earlier time back would
            // wrongly mark those events as delivered.
            let mut types = types.clone();
            types.0.extend(original_times.0.clone());
            self.0.insert(name.clone(), SeenTypes { incarnation: incarnation.to_owned(), types });
        }
        None
    }
}
