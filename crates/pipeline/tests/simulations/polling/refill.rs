//! The refill of a polling relay. It needs one if it was killed between a plan and its messages.

use waljet_event::{Position, Timestamp};
use waljet_fault::{Action, Fault};
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::journal::{JournalEntry, Originals};
use waljet_pipeline::restore::{Refill, RefillPolicy};
use waljet_pipeline::testing::options;
use waljet_pipeline::{
    BrokerView, DeadLetters, MessageOptions, OutboundMessage, PipelineOptions, Restorer, StreamMark,
};

use super::PollingWorld;
use super::client::{layout, tuple};

impl PollingWorld {
    /// Closes the gap that has ended a relay. After a fault of a server, the next relay finds the gap again.
    pub(super) async fn refill(&self, gap: Fault) {
        let faults = [gap];
        assert!(self.journal.is_some() && Cause::of(&faults[0]) == Some(Cause::StreamWentBack), "{faults:?}");
        let (journal, checkpoint) = (self.journal.as_ref().unwrap(), self.own.lock().unwrap().checkpoint.clone());
        let mut refill =
            Refill { journal, stream: &self.broker, sink: self.broker.sink(), originals: self.clone(), cache: None };
        match refill.repair((self, &checkpoint), (RefillPolicy::None, Timestamp(0)), &mut |_| {}).await {
            Ok(missing) => {
                assert_eq!(missing, Ok(0));
                self.own.lock().unwrap().checkpoint.gap = None;
            }
            Err(fault) => assert_eq!(fault.action, Action::Retry, "{fault:?}"),
        }
    }
}

impl Originals for PollingWorld {
    async fn look_up(&mut self, _: &[JournalEntry]) -> Result<(), Fault> {
        Ok(())
    }

    async fn message(&mut self, _: usize, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        let PipelineOptions { outbox, route, headers, .. } = options();
        let mut restorer = Restorer::new(MessageOptions { outbox, route, headers }, &[layout()])?;
        // Deleted rows count, too: a real cleanup keeps those of open dead letters.
        let row = self.server.lock().unwrap().committed.iter().find(|row| *row.id == *entry.id).map(tuple);
        Ok(row.and_then(|row| restorer.of_row(0, &row, entry)))
    }
}

impl BrokerView for PollingWorld {
    async fn stream(&self) -> Result<StreamMark, Fault> {
        Ok(self.broker.mark())
    }

    async fn event_at(&self, sequence: u64) -> Result<Option<Option<Position>>, Fault> {
        Ok(self.broker.event_at(sequence))
    }

    async fn is_whole(&self) -> Result<bool, Fault> {
        Ok(self.broker.is_whole())
    }

    fn dead_letters(&self) -> impl DeadLetters {
        self.dead_letters.clone()
    }
}
