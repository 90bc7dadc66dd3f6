//! Remembers the declared types in memory, because a database that is restored or fails over can lose them.
//!
//! Workers would declare the types again, but these would then apply only from that moment, and the events in between
//! would be skipped.

use std::collections::BTreeMap;

use crate::dispatcher::{DeclaredConsumer, Types};

/// The types of each consumer, with the incarnation of the database (its run between restarts) that had them.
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
            let Some((_, known)) = self.0.get(&consumer.name).filter(|(had, _)| had != incarnation) else { continue };
            let lost = consumer.types.lacking(known);
            if !lost.0.is_empty() {
                return Some((consumer.name.clone(), lost));
            }
        }
        self.0.retain(|_, (had, _)| had != incarnation);
        for DeclaredConsumer { name, types, original_times, .. } in declared {
            // A database that has lost a backfill has lost its effects, too, so its events must not count as covered.
            let mut types = types.clone();
            types.0.extend(original_times.0.clone());
            self.0.insert(name.clone(), (incarnation.to_owned(), types));
        }
        None
    }
}
