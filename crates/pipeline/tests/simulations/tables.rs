//! A table joins a running relay, which crashes, stops or loses its connection in each state of that table.

mod server;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_pgoutput::Oid;
use waljet_pipeline::error::PUBLICATION_CHANGED;
use waljet_pipeline::tables::{CopyingSource, WITHHELD};
use waljet_pipeline::testing::{Broker, BrokerFaults, Fence, MemoryCheckpoints, options, status_tracker};
use waljet_pipeline::{NoDeadLetters, Pipeline, PipelineOptions, PipelineParts};

use self::server::{BOTH, NEW, OLD, Row, Server, outbox};
use crate::seeds::{seeds, with_paused_clock};

/// The time between two transactions of the service.
const STEP: Duration = Duration::from_millis(20);

/// What the new table was doing when a relay was interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    LeftOut,
    WaitsForWriter,
    TakesSnapshot,
    PublishesCopy,
    Streams,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Interruption {
    Crash,
    Stop,
    LostConnection,
}

struct Installation {
    server: Server,
    broker: Broker,
    checkpoints: MemoryCheckpoints,
}

impl Installation {
    fn new(seed: u64) -> Self {
        // The duplicate window hides nothing.
        let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_millis(1), seed);
        Self { server: Server::default(), broker, checkpoints: MemoryCheckpoints::new(0.0, seed).in_the_database() }
    }

    fn is_covered(&self) -> bool {
        self.checkpoints.stored().is_some_and(|stored| stored.publication.as_deref() == Some(BOTH))
    }

    fn phase(&self) -> Phase {
        let state = self.server.state();
        match () {
            () if self.is_covered() => Phase::Streams,
            () if state.has_copy_begun => Phase::PublishesCopy,
            () if !state.is_admitted => Phase::LeftOut,
            () if state.has_writer => Phase::WaitsForWriter,
            () => Phase::TakesSnapshot,
        }
    }

    /// Returns the ids of a table's committed rows that are events, in commit order.
    fn committed(&self, table: Oid) -> Vec<String> {
        let state = self.server.state();
        state.wal.iter().flat_map(|(_, rows)| rows).filter(|row| row.table == table).map(|row| row.id.clone()).collect()
    }

    fn stored(&self, table: Oid) -> Vec<String> {
        let prefix = format!("t{table}-");
        self.broker.stored().into_iter().filter(|id| id.starts_with(&prefix)).collect()
    }

    /// Writes to both tables. A transaction that has written to the new one before it was published stays open for a
    /// while. Once that table is admitted, the service deletes some of its rows at once.
    async fn write(&self, rng: &mut Rng, first_rows: usize) {
        let mut number = 0;
        let mut row = |table: Oid, is_sent, is_deleted| {
            number += 1;
            Row { table, id: format!("t{table}-{number}"), is_sent, is_deleted }
        };
        self.server.commit((0..first_rows).map(|_| row(NEW, false, false)).collect());
        let of_writer = vec![row(NEW, false, false)];
        self.server.state().has_writer = true;
        let (admitted_at, writer_ends_at) = (rng.u32(5..15), rng.u32(20..40));
        for step in 0..120 {
            sleep(STEP).await;
            self.server.state().is_admitted = step >= admitted_at;
            if step == writer_ends_at {
                self.server.commit(of_writer.clone());
                self.server.state().has_writer = false;
            }
            // A crashed relay takes a few steps to notice the table again.
            let is_deleted = step > admitted_at + 3 && rng.bool();
            let mut rows = vec![row(OLD, true, false), row(NEW, step >= admitted_at - 3, is_deleted)];
            rng.shuffle(&mut rows);
            self.server.commit(rows);
            if step + 1 == writer_ends_at {
                assert!(self.stored(NEW).is_empty(), "the new table has not waited for its writer");
                assert!(self.stored(OLD).len() > admitted_at as usize, "the old table has waited");
            }
        }
    }

    /// Runs a relay until `until` ends. Returns `false` if it asks for a catch-up.
    async fn relay(&self, until: impl Future<Output = Interruption>, seed: u64) -> bool {
        let source = CopyingSource::new(self.server.source(), Some(Arc::new(self.server.clone())));
        let options = PipelineOptions { outbox: outbox(), checkpoint_interval: STEP * 3, ..options() };
        let (sink, checkpoints) = (self.broker.sink(), self.checkpoints.of_another_process());
        let parts = PipelineParts { source, sink, checkpoints, dead_letters: NoDeadLetters };
        let (tracker, (stop, stopped)) = (status_tracker(options.window), watch::channel(false));
        let mut running = Box::pin(Pipeline::new(parts, options, tracker, seed).run(stopped));
        let ended = tokio::select! {
            biased;
            ended = &mut running => ended,
            interruption = until => {
                if interruption == Interruption::Crash {
                    return true;
                }
                stop.send_replace(true);
                running.await
            }
        };
        ended.map_err(|fault| assert_eq!(fault.code, PUBLICATION_CHANGED, "{fault}")).is_ok()
    }

    /// Checks that each event is stored once. The rows that the slot never sends come first, since no position orders
    /// them among the others.
    fn assert_complete(&self, seed: u64) {
        assert!(self.is_covered(), "seed {seed}");
        assert_eq!(self.stored(OLD), self.committed(OLD), "seed {seed}");
        let (stored, committed) = (self.stored(NEW), self.committed(NEW));
        assert_eq!(stored.len(), committed.len(), "seed {seed}");
        let state = self.server.state();
        let is_sent: HashSet<&String> =
            state.wal.iter().flat_map(|(_, rows)| rows).filter(|row| row.is_sent).map(|row| &row.id).collect();
        for is_from_slot in [false, true] {
            let part = |ids: &[String]| {
                ids.iter().filter(|id| is_sent.contains(id) == is_from_slot).cloned().collect::<Vec<_>>()
            };
            assert_eq!(part(&stored), part(&committed), "seed {seed}");
        }
        assert_eq!(stored.first(), committed.first(), "seed {seed}");
    }

    /// Checks that a catch-up finds each event that is not stored: in the table, or in the slot.
    fn assert_recoverable(&self, seed: u64) {
        let stored = self.broker.stored();
        let publication = self.checkpoints.stored().and_then(|stored| stored.publication).unwrap_or_default();
        let withheld_from = publication.split_once(WITHHELD).map(|(_, from)| from.parse::<Lsn>().unwrap());
        let (unique, state) = (HashSet::<&String>::from_iter(&stored), self.server.state());
        assert_eq!(unique.len(), stored.len(), "seed {seed}");
        let confirmed = self.checkpoints.stored().map_or(Lsn::ZERO, |stored| stored.confirmed.lsn);
        for (commit_lsn, rows) in &state.wal {
            for row in rows.iter().filter(|row| !unique.contains(&row.id)) {
                let is_found = if row.table == OLD {
                    *commit_lsn >= confirmed
                } else {
                    !row.is_deleted || *commit_lsn >= state.slot.max(withheld_from.unwrap_or(confirmed))
                };
                assert!(is_found, "seed {seed}: {row:?} is lost");
            }
        }
    }
}

async fn interrupt(installation: &Installation, (phase, how): (Phase, Interruption), delay: Duration) -> Phase {
    while installation.phase() < phase {
        sleep(Duration::from_millis(1)).await;
    }
    sleep(delay).await;
    installation.server.state().connections += u64::from(how == Interruption::LostConnection);
    installation.phase()
}

#[test]
fn a_new_table_is_published_once_and_in_order_whatever_interrupts_it() {
    let phases = [Phase::LeftOut, Phase::WaitsForWriter, Phase::TakesSnapshot, Phase::PublishesCopy, Phase::Streams];
    let ways = [Interruption::Crash, Interruption::Stop, Interruption::LostConnection];
    let mut seen = BTreeSet::new();
    for seed in seeds(120) {
        let (phase, how) = (phases[seed as usize % phases.len()], ways[seed as usize % ways.len()]);
        let hit = with_paused_clock(|| async {
            let (installation, mut rng) = (Installation::new(seed), Rng::with_seed(seed));
            // Some copies take several pages.
            let (first_rows, delay) = (if rng.u8(..8) == 0 { 4200 } else { rng.usize(1..5) }, rng.u64(..40));
            let mut hit = phase;
            let relays = async {
                let end = async || {
                    sleep(STEP * 250).await;
                    Interruption::Stop
                };
                let first = async {
                    hit = interrupt(&installation, (phase, how), Duration::from_millis(delay)).await;
                    if how == Interruption::LostConnection { end().await } else { how }
                };
                installation.relay(first, seed).await && installation.relay(end(), seed).await
            };
            let (is_finished, ()) = tokio::join!(relays, installation.write(&mut rng, first_rows));
            if is_finished {
                installation.assert_complete(seed);
            } else {
                assert!(how != Interruption::Stop, "seed {seed}: a stop has left a catch-up to do");
                assert!(matches!(hit, Phase::TakesSnapshot | Phase::PublishesCopy), "seed {seed}: {hit:?}");
                installation.assert_recoverable(seed);
            }
            hit
        });
        seen.insert((hit, how));
    }
    assert!(seeds(120).count() < 120 || seen.len() == phases.len() * ways.len(), "only these were tested: {seen:?}");
}
