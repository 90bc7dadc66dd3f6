//! Counts the events that a command would take from a consumer.

use waljet_dispatch::backfill::count_remaining;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow};
use waljet_event::{matches_pattern, patterns_overlap};
use waljet_fault::Fault;
use waljet_stream::Event;
use waljet_stream::reader::Stream;

use super::Consumers;
use super::unread::{Unread, counts_for};
use crate::Effect;
use crate::loss::Loss;

/// A consumer before a change.
#[derive(Clone, Copy)]
pub(super) struct DryRun<'a> {
    pub(super) consumers: &'a Consumers,
    pub(super) tables: &'a ConsumerTables,
    pub(super) row: Option<&'a ConsumerRow>,
    pub(super) declaration: Option<&'a DeclarationRow>,
}

impl<'a> DryRun<'a> {
    /// Counts all its events in the stream.
    pub(super) async fn in_stream(self) -> Result<u64, Fault> {
        Ok(self.unread().await?.all(|_, _| true).await?.count())
    }

    /// Counts the events that it gets only because of a pattern, in the stream and in the database.
    pub(super) async fn only_of(self, pattern: &str) -> Result<u64, Fault> {
        let mut unread = self.unread().await?;
        let mut others = unread.types.clone().unwrap_or_default();
        others.retain(|other| other.pattern != pattern);
        // A narrower type inherits the time of the dropped one.
        others.iter_mut().filter(|other| matches_pattern(pattern, &other.pattern)).for_each(|other| other.since = None);
        let in_stream = unread.all(|event, position| !counts_for(&others, event, position)).await?;
        let Some(row) = self.row else { return Ok(in_stream.count()) };
        let is_meant = |sequence, event: &Event| {
            let matches = |pattern: &str| matches_pattern(pattern, &event.full_type());
            !in_stream.contains(sequence) && matches(pattern) && !others.iter().any(|other| matches(&other.pattern))
        };
        Ok(in_stream.count() + self.tables.count_waiting(row, &is_meant).await?)
    }

    /// Counts the events in the stream that are older than the declaration of their type.
    pub(super) async fn before_declaration(self) -> Result<u64, Fault> {
        let mut unread = self.unread().await?;
        let declared = unread.types.clone().unwrap_or_default();
        unread.types.iter_mut().flatten().for_each(|one| one.since = None);
        Ok(unread.all(|event, position| !counts_for(&declared, event, position)).await?.count())
    }

    /// Counts the events of a pattern that backfills have yet to find, or else returns a remark. `is_meant` gets the type
    /// and the tenant of each. Only a dry run searches, so that the change itself also works for a backfill that is stuck.
    pub(super) async fn in_backfills(
        self,
        effect: Effect,
        pattern: &str,
        is_meant: &(dyn Fn(&str, Option<&str>) -> bool + Sync),
    ) -> (u64, Option<String>) {
        let Some(declaration) = self.declaration else { return (0, None) };
        let Some(remark) = about_unfinished(declaration, pattern) else { return (0, None) };
        let counting = Box::pin(async {
            let (stream, replays) = self.stream_and_replays(&declaration.name).await?;
            let coverage = self.tables.coverage(&declaration.name).await?.unwrap_or_default();
            let is_meant = |kind: &str, tenant: Option<&str>| matches_pattern(pattern, kind) && is_meant(kind, tenant);
            Box::pin(count_remaining((&stream, &replays), &coverage, &is_meant)).await
        });
        Loss::count(effect, counting).await.events().map_or((0, Some(remark)), |count| (count, None))
    }

    /// Opens its whole stream, and reads the replays whose copies it gets.
    pub(super) async fn stream_and_replays(self, name: &str) -> Result<(Stream, Vec<String>), Fault> {
        let stream = self.row.map_or(self.named_stream(), |row| &row.stream);
        Ok((self.consumers.streams.events(stream, ">").await?, self.tables.accepted_replays(name).await?))
    }

    fn named_stream(self) -> &'a str {
        let named = self.declaration.and_then(|declaration| declaration.settings.as_ref()?.stream.as_ref());
        named.unwrap_or(&self.consumers.relay.stream.stream)
    }

    async fn unread(self) -> Result<Unread<'a>, Fault> {
        let Self { consumers, tables, row, declaration } = self;
        let unread = Unread::open(&consumers.streams, tables, row, self.named_stream()).await?;
        match declaration {
            Some(declaration) => unread.of_workers(&declaration.name).await,
            None => Ok(unread),
        }
    }
}

/// Returns a remark for a command that gives up the events of a pattern, if its count lacks those of a backfill.
fn about_unfinished(declaration: &DeclarationRow, pattern: &str) -> Option<String> {
    let mut unfinished = declaration.late_types.iter().filter(|late| late.backfill.is_some());
    let own = &unfinished.find(|late| patterns_overlap(&late.pattern, pattern))?.pattern;
    Some(format!("the backfill of {own:?} is not finished; the count lacks the events that it has yet to find"))
}
