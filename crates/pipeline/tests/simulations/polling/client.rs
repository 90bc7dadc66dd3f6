//! Implements a polling relay's SQL statements on the database model. Requests and responses are delayed and lost.
//!
//! As behind a pooler, a relay does not notice a crash of the server between two of its requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep};
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::{Code, Fault};
use waljet_pgoutput::{ColumnValue, Oid, Tuple};
use waljet_pipeline::poll::{
    LEASE, LeaseClaim, LeaseStore, POLLED, Range, Round, RoundRecording, RowPage, Section, StreamStateReader, Tables,
    Wanted,
};
use waljet_pipeline::testing::Broker;
use waljet_pipeline::{Checkpoint, ColumnLayout, Confirmed, Moves, StreamMark, TableLayout, Visible};

use super::server::{OutboxRow, PgSnapshot, PostgresModel, SharedServer};

const OUTBOX: Oid = Oid(1);

/// The relay's own tables. Each write to them is flushed.
#[derive(Clone, Debug)]
pub(crate) struct Own {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) rounds: Vec<Round>,
    /// The owner, and when it renewed its lease.
    pub(crate) owner: Option<(u64, Instant)>,
    pub(crate) epoch: u64,
    /// The chance that a request or a response is lost.
    pub(crate) failing: f64,
    random: Rng,
}

impl Own {
    /// As after `waljet init`.
    pub(crate) fn new(server: &mut PostgresModel, failing: f64, random: Rng) -> Self {
        server.write();
        let lsn = Lsn(server.wal);
        let checkpoint = Checkpoint {
            confirmed: Confirmed { history: server.history(), lsn },
            last_commit: None,
            stream: None,
            low_watermark: None,
            visible: Some(Visible { snapshot: server.snapshot().to_string(), after: lsn }),
            publication: Some(POLLED.to_owned()),
            gap: None,
            at: server.now(),
        };
        Self { checkpoint, rounds: Vec::new(), owner: None, epoch: 0, failing, random }
    }
}

/// The connections of one process.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) server: SharedServer,
    pub(crate) own: Arc<Mutex<Own>>,
    pub(crate) token: u64,
}

fn failed(what: &str) -> Fault {
    Fault::new(Code::retry("simulated"), what).retry_within(Duration::from_secs(1))
}

impl Client {
    async fn travel(&self) -> Result<(), Fault> {
        let (chance, failing, millis) = {
            let mut own = self.own.lock().unwrap();
            (own.random.f64(), own.failing, own.random.u64(0..20))
        };
        // Some delays are longer than the lease.
        sleep(Duration::from_millis(if 1.0 - chance < failing / 4.0 { millis * 800 } else { millis })).await;
        if chance < failing { Err(failed("the connection was lost")) } else { Ok(()) }
    }

    async fn request<T>(&self, run: impl FnOnce(&mut PostgresModel, &mut Own) -> Result<T, Fault>) -> Result<T, Fault> {
        self.travel().await?;
        let response = run(&mut self.server.lock().unwrap(), &mut self.own.lock().unwrap());
        self.travel().await.and(response)
    }

    /// Changes the relay's tables. `None` if it is not their owner.
    async fn write<T>(&self, change: impl FnOnce(&mut Own) -> T) -> Result<Option<T>, Fault> {
        self.request(|server, own| Ok(self.owns(own).then(|| server.write()).map(|()| change(own)))).await
    }

    fn owns(&self, own: &Own) -> bool {
        own.owner.is_some_and(|(token, _)| token == self.token)
    }
}

impl LeaseStore for Client {
    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        self.request(|_, own| Ok(Some(own.checkpoint.clone()))).await
    }

    async fn claim(&self) -> Result<LeaseClaim, Fault> {
        self.request(|server, own| {
            if !self.owns(own) && own.owner.is_some_and(|(_, renewed)| renewed.elapsed() < LEASE) {
                return Err(failed("another relay has the lease"));
            }
            own.epoch += u64::from(!self.owns(own));
            own.owner = Some((self.token, Instant::now()));
            let (wal_end, snapshot) = (Lsn(server.wal), server.snapshot().to_string());
            server.write();
            let (epoch, checkpoint, rounds) = (own.epoch, own.checkpoint.clone(), own.rounds.clone());
            Ok(LeaseClaim {
                history: server.history(),
                wal_end,
                snapshot,
                epoch,
                checkpoint,
                rounds,
                shares_stream: false,
            })
        })
        .await
    }

    async fn renew(&self) -> Result<Lsn, Fault> {
        let renewed = self.write(|own| {
            own.owner = Some((self.token, Instant::now()));
            own.checkpoint.confirmed.lsn
        });
        renewed.await?.ok_or_else(|| failed("the lease was lost"))
    }

    async fn release(&self) -> Result<(), Fault> {
        self.write(|own| own.owner = None).await.map(drop)
    }

    async fn withdraw(&self, after: Lsn) -> Result<(), Fault> {
        self.write(|own| own.rounds.retain(|round| round.end <= after)).await.map(drop)
    }

    async fn confirm(&self, end: Lsn, stream: Option<&StreamMark>) -> Result<(), Fault> {
        let now = self.server.lock().unwrap().now();
        let confirmed = self.write(|own| {
            let Some(round) = own.rounds.iter().find(|round| round.end == end && own.checkpoint.gap.is_none()) else {
                return;
            };
            (own.checkpoint.confirmed.lsn, own.checkpoint.at) = (end, now);
            own.checkpoint.visible = Some(Visible { snapshot: round.snapshot.clone(), after: end });
            own.checkpoint.stream = stream.cloned().or(own.checkpoint.stream.take());
            own.rounds.retain(|round| round.end > end);
        });
        confirmed.await.map(drop)
    }

    async fn note_gap(&self, gap: &str) -> Result<(), Fault> {
        self.write(|own| _ = own.checkpoint.gap.get_or_insert_with(|| gap.into())).await.map(drop)
    }

    async fn replace(&self, checkpoint: &Checkpoint, rounds: &[Round]) -> Result<(), Fault> {
        let replaced = self.write(|own| (own.checkpoint, own.rounds) = (checkpoint.clone(), rounds.to_vec()));
        replaced.await?.ok_or_else(|| failed("the lease was lost"))
    }
}

fn rows<'a>(server: &'a PostgresModel, range: Range<'_>) -> Vec<&'a OutboxRow> {
    let mut rows = server.between(&PgSnapshot::parse(range.after), &PgSnapshot::parse(range.up_to));
    // A row from a dump may have an id that this cluster only reaches later.
    rows.retain(|row| !row.deleted && row.xid <= row.xmin);
    rows.sort_by_key(|row| place(row, range));
    rows
}

/// The end of a commit in the WAL stands for its number.
fn place(row: &OutboxRow, range: Range<'_>) -> (i64, i64) {
    (if range.by_commit { row.commit_end as i64 } else { 0 }, row.seq)
}

pub(crate) fn layout() -> TableLayout {
    let column = |name: &str| ColumnLayout { name: name.into(), now: None, type_oid: Oid(25) };
    TableLayout {
        table: OUTBOX,
        outbox: Some("public.outbox".into()),
        moves: Moves::Never,
        columns: ["id", "aggregate_type", "aggregate_id", "event_type", "payload"].map(column).into(),
        unclear: Vec::new(),
    }
}

pub(crate) fn tuple(row: &OutboxRow) -> Tuple {
    let key = row.key.to_string();
    Tuple::from_iter([&row.id, "order", &key, "created", "{}"].map(|text| ColumnValue::Text(text.as_bytes())))
}

impl Tables for Client {
    async fn open(&self) -> Result<(), Fault> {
        self.travel().await
    }

    async fn snapshot(&self) -> Result<String, Fault> {
        self.request(|server, _| Ok(server.snapshot().to_string())).await
    }

    async fn record(&self, _: History, after: &Round, when: RoundRecording) -> Result<Option<Round>, Fault> {
        self.request(|server, own| {
            if !self.owns(own) || after.end != own.rounds.last().map_or(own.checkpoint.confirmed.lsn, |last| last.end) {
                return Err(failed("the round is not the next one"));
            }
            let snapshot = server.snapshot().to_string();
            let new = rows(server, Range { table: OUTBOX, after: &after.snapshot, up_to: &snapshot, by_commit: true });
            let (found, by_commit) = (new.len() as u64, !new.is_sorted_by_key(|row| row.seq));
            if found == 0 && when == RoundRecording::WithRows {
                return Ok(None);
            }
            let counts = Vec::from_iter((found > 0).then_some((OUTBOX, found)));
            own.rounds.push(Round {
                end: Lsn(server.wal - 1),
                at: Timestamp(own.random.i64(0..1 << 50)),
                snapshot,
                counts,
                by_commit: Vec::from_iter(by_commit.then_some(OUTBOX)),
            });
            server.write();
            Ok(own.rounds.last().cloned())
        })
        .await
    }

    async fn sections(&self, range: Range<'_>, width: u64) -> Result<Vec<Section>, Fault> {
        let section = |rows: &[&OutboxRow]| {
            let xids = || rows.iter().map(|row| row.xid);
            let places = place(rows[0], range)..=place(rows[rows.len() - 1], range);
            Section { places, xids: xids().min().unwrap()..=xids().max().unwrap(), rows: rows.len() as u64 }
        };
        let together = |one: &&OutboxRow, other: &&OutboxRow| one.seq as u64 / width == other.seq as u64 / width;
        self.request(|server, _| Ok(rows(server, range).chunk_by(together).map(section).collect())).await
    }

    async fn page(&self, range: Range<'_>, wanted: Wanted<'_>) -> Result<RowPage, Fault> {
        self.request(|server, _| {
            let (mut page, mut bytes) = (RowPage { layout: Some(layout()), rows: Vec::new() }, 0);
            let is_wanted =
                |row: &&OutboxRow| wanted.section.is_none_or(|section| section.places.contains(&place(row, range)));
            for row in rows(server, range).into_iter().filter(is_wanted).skip(wanted.offset as usize).take(wanted.rows)
            {
                if bytes < wanted.bytes {
                    let tuple = tuple(row);
                    bytes += tuple.data().len();
                    page.rows.push(tuple);
                }
            }
            Ok(page)
        })
        .await
    }
}

/// The stream of the simulated broker.
pub(crate) struct SimulatedStream(pub(crate) Broker);

impl StreamStateReader for SimulatedStream {
    async fn mark(&self) -> Result<StreamMark, Fault> {
        Ok(self.0.mark())
    }
}
