//! Remembers the declared types in memory, because a database that is restored or fails over can lose them.
//!
//! Workers would declare the types again, but these would then apply only from that moment, and the events in between
//! would be skipped.

use std::collections::BTreeMap;

use crate::dispatcher::{DeclaredConsumer, Types};

/// Maps a consumer's name to the incarnation of the database (its run between restarts) in which the consumer was last
/// seen, and to the types that it had then.
///
/// Within one incarnation, only an operator removes a type or a consumer, and that removal must not be undone.
#[derive(Debug, Default)]
pub(crate) struct KnownTypes(BTreeMap<String, (String, Types)>);

impl KnownTypes {
    /// Returns a consumer that has lost types, and those types. If there is none, remembers the current declarations.
    ///
    /// A consumer that is lost as a whole is remembered until a worker declares it again.
    pub(crate) fn compare(&mut self, incarnation: &str, declared: &[&DeclaredConsumer]) -> Option<(String, Types)> {
        for consumer in declared {
            let Some((_, known)) = self.0.get(&consumer.name).filter(|(seen_in, _)| seen_in != incarnation) else {
                continue;
            };
            let lost = consumer.types.lacking(known);
            if !lost.0.is_empty() {
                return Some((consumer.name.clone(), lost));
            }
        }
        // Forget the entries of this incarnation, so that what an operator has removed stays removed.
        self.0.retain(|_, (seen_in, _)| seen_in != incarnation);
        for DeclaredConsumer { name, types, original_times, .. } in declared {
            // Remember each start time as it was before any backfill. A restore that loses a backfill also loses its
            // effects, so writing the earlier time back would wrongly mark those events as delivered.
            let mut types = types.clone();
            types.0.extend(original_times.0.clone());
            self.0.insert(name.clone(), (incarnation.to_owned(), types));
        }
        None
    }
}
