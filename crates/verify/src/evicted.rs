//! Reads the messages that the built-in store of `waljet serve` has evicted, as its consumers get them.

use std::ops::RangeInclusive;

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::StreamMessage;
use waljet_job::Reporter;
use waljet_postgres::JournalTable;
use waljet_relay::RelayOptions;
use waljet_relay::journal::archive;

use super::collect::Collector;

/// The sequences at which the stream had no message. It may evict more while it is read.
#[derive(Default)]
pub(super) struct Evicted {
    ranges: Vec<RangeInclusive<u64>>,
    /// The sequences up to this one were read, or are not needed.
    passed: u64,
}

impl Evicted {
    /// Leaves out most of the messages that were stored before `start`.
    pub(super) async fn since(config: &RelayOptions, start: Option<Timestamp>) -> Result<Self, Fault> {
        let Some(start) = start else { return Ok(Self::default()) };
        let journal = JournalTable::new(config.source.connect.clone(), &config.source.slot, None);
        let reached = journal.sequences_at(&config.stream.stream, start).await?;
        Ok(Self { ranges: Vec::new(), passed: reached.into_iter().map(|(_, sequence)| sequence).min().unwrap_or(0) })
    }

    /// Takes the sequence of the next message, or the one after the end of the reading.
    pub(super) fn found(&mut self, sequence: u64) {
        self.ranges.extend((self.passed + 1 < sequence).then(|| self.passed + 1..=sequence - 1));
        self.passed = self.passed.max(sequence);
    }

    /// Adds the messages that the journal and the outbox have at these sequences.
    pub(super) async fn collect(
        self,
        config: &RelayOptions,
        collector: &mut Collector,
        reporter: &dyn Reporter,
    ) -> Result<(), Fault> {
        let Some(archive) = archive(config).filter(|_| !self.ranges.is_empty()) else { return Ok(()) };
        let mut progress = reporter.begin("reading the journal");
        for (mut next, last) in self.ranges.into_iter().map(RangeInclusive::into_inner) {
            while next <= last {
                let excerpt = archive.read(next..=last).await?;
                for message in &excerpt.messages {
                    collector.message(&StreamMessage {
                        sequence: message.position.sequence,
                        stored_at: Some(Timestamp(message.position.stored_at)),
                        subject: Some(message.subject.as_bytes()),
                        headers: (message.headers.block() + "\r\n").as_bytes(),
                        payload: &message.payload,
                    })?;
                }
                if excerpt.last < next {
                    break;
                }
                next = excerpt.last + 1;
                progress.show(excerpt.last, self.passed);
            }
        }
        Ok(())
    }
}
