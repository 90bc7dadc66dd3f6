//! The background task that waits for the writers of new tables, and then reads their rows for a slot's source.
//!
//! A transaction that was open when a table was published, or when the relay began to withhold its rows, may have
//! written rows that the slot never sends. So the snapshot is taken after all of those have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::Oid;

use super::{FirstRows, Page, Pages, TableCopy};

/// The shortest and the longest pause between two looks at the writers, and between two writes of WAL.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// What the task asks of the source.
#[derive(Debug)]
pub(super) struct Request {
    /// The source first passes this position. That puts a copy after the commits of its rows, and lets the other tables
    /// catch up between two pages.
    pub(super) after: Lsn,
    pub(super) step: Step,
    /// Dropped when the source has taken the step.
    pub(super) _taken: oneshot::Sender<()>,
}

/// A step of a copy.
#[derive(Debug)]
pub(super) enum Step {
    /// From here on, the source must not stop before the last page.
    Begin(Vec<Oid>),
    /// Rows of a snapshot that was taken at this time.
    Publish(Page, Timestamp),
    /// The copy has begun, and cannot be finished.
    Fail(Fault),
}

/// What the task knows about a table that waits for its copy.
#[derive(Debug, Default)]
struct Waiting {
    /// The transactions that were writing at the first look, and still are. `None` before that look.
    writers: Option<BTreeSet<String>>,
    has_failed: bool,
}

pub(super) struct Copier {
    pub(super) database: Arc<dyn FirstRows>,
    /// The tables whose rows the source withholds.
    pub(super) wanted: watch::Receiver<BTreeSet<Oid>>,
    pub(super) requests: mpsc::Sender<Request>,
}

impl Copier {
    /// Copies each wanted table once. Runs until the source is gone.
    pub(super) async fn run(mut self) {
        let (mut waiting, mut copied, mut pause) = (BTreeMap::<Oid, Waiting>::new(), BTreeSet::new(), PAUSES[0]);
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            waiting.retain(|table, _| wanted.contains(table));
            copied.retain(|table| wanted.contains(table));
            for table in wanted.difference(&copied) {
                waiting.entry(*table).or_default();
            }
            for tables in self.ready_tables(&mut waiting).await {
                match self.copy(&tables).await {
                    Ok(()) => copied.extend(tables.iter().filter(|table| waiting.remove(table).is_some())),
                    Err(fault) => note_failure(&mut waiting, &tables, &fault),
                }
            }
            tokio::select! {
                changed = self.wanted.changed() => match changed {
                    Ok(()) => pause = PAUSES[0],
                    Err(_) => return,
                },
                () = sleep(pause), if !waiting.is_empty() => pause = PAUSES[1].min(pause * 2),
            }
        }
    }

    /// Returns the tables whose first writers have ended, in groups that share a snapshot. A table that has failed is
    /// alone, so that it holds up no other.
    async fn ready_tables(&self, waiting: &mut BTreeMap<Oid, Waiting>) -> Vec<Vec<Oid>> {
        let tables: Vec<Oid> = waiting.keys().copied().collect();
        if tables.is_empty() {
            return Vec::new();
        }
        let writers = match self.database.writers(&tables).await {
            Ok(writers) => writers,
            Err(fault) => {
                note_failure(waiting, &tables, &fault);
                return Vec::new();
            }
        };
        let mut groups = vec![Vec::new()];
        for (table, state) in waiting {
            let is_first = |id: &&String| state.writers.as_ref().is_none_or(|first| first.contains(*id));
            let open = writers.iter().filter(|(of, _)| of == table).map(|(_, id)| id).filter(is_first);
            let open: BTreeSet<String> = open.cloned().collect();
            match (open.is_empty(), state.has_failed) {
                (true, false) => groups[0].push(*table),
                (true, true) => groups.push(vec![*table]),
                (false, _) if state.writers.is_none() => {
                    info!(oid = table.0, "the events of a new table wait for transactions that have written to it");
                }
                (false, _) => {}
            }
            state.writers = Some(open);
        }
        groups.retain(|group| !group.is_empty());
        groups
    }

    /// Reads the tables, and passes their rows to the source. Fails only if the copy has not begun.
    async fn copy(&self, tables: &[Oid]) -> Result<(), Fault> {
        let TableCopy { at, rows } = self.database.read(tables, None).await?;
        // A backlog may take long, and a stop during that time should not leave a copy that has begun.
        self.request(self.database.advance_wal().await?, Step::Begin(tables.to_vec())).await;
        let publish = async {
            self.database.note_begun(tables).await?;
            let mut pages = Pages::new(rows);
            loop {
                let page = pages.next().await?;
                let is_last = page.is_last;
                self.request(self.database.advance_wal().await?, Step::Publish(page, at)).await;
                if is_last {
                    return Ok(());
                }
            }
        };
        if let Err(fault) = publish.await {
            self.request(Lsn::ZERO, Step::Fail(fault)).await;
        }
        Ok(())
    }

    /// Waits until the source has taken a step. It does that only at a new position.
    async fn request(&self, after: Lsn, step: Step) {
        let ((_taken, mut taken), mut pause) = (oneshot::channel(), PAUSES[0] * 4);
        // The receiver is dropped together with this task.
        self.requests.send(Request { after, step, _taken }).await.ok();
        while timeout(pause, &mut taken).await.is_err() {
            if let Err(fault) = self.database.advance_wal().await {
                debug!(error = fault.summary(), "could not advance the WAL");
            }
            pause = PAUSES[1].min(pause * 2);
        }
    }
}

fn note_failure(waiting: &mut BTreeMap<Oid, Waiting>, tables: &[Oid], fault: &Fault) {
    waiting.iter_mut().filter(|(table, _)| tables.contains(table)).for_each(|(_, state)| state.has_failed = true);
    debug!(error = fault.summary(), "could not read the first rows of a new table");
}
