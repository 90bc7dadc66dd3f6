//! A random run with relay, deliverer and consumer together, with cleanup and dead letters, while servers go back to an
//! earlier time and processes are killed.
//!
//! After each fault an operator does what the messages say. Then the [`ledger`](super::ledger) must agree with the
//! stream, with the consumer's effects and with the webhooks.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use waljet_integration::{nap, pause, slot_free};
use waljet_testbed::{Pair, Rig, STREAM, connect, stored_ids, wait_for};

use super::bench::Bench;
use super::change::{Change, Relay};
use super::ledger::Ledger;
use super::poison::fix;
use super::readers::Readers;
use super::schedule::Schedule;
use super::{LIMIT, length, printed_seed};

/// Copies are sent both within the duplicate window and after it.
const WINDOW: Duration = Duration::from_secs(2);

/// The faults of history.
const CHANGES: [Change; 5] =
    [Change::RestoreDatabase, Change::Failover, Change::RestoreBroker, Change::RecreateStream, Change::DropSlot];

/// An event that the relay refuses, between others of a new aggregate.
const POISON: &str = "
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    SELECT 'poison', aggregate, 'changed', jsonb_build_object('version', n),
        CASE WHEN n = 2 THEN '{\"Nats-Rollup\": \"all\"}' ELSE '{}' END::jsonb
    FROM (SELECT gen_random_uuid()::text AS aggregate) one, generate_series(1, 4) n ORDER BY n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Journal {
    On,
    Off,
}

struct Run {
    journal: Journal,
    bench: Bench,
    readers: Readers,
    ledger: Ledger,
    /// Whether the relay may report a gap: a fault has happened for which it has not reported one yet.
    may_report: bool,
    catch_ups: u32,
}

async fn sql(rig: &Rig, statement: &str) -> Result<()> {
    Ok(connect(&rig.postgres.url()).await?.batch_execute(statement).await?)
}

async fn no_slot_is_active(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let active = "SELECT FROM pg_replication_slots WHERE active";
    wait_for("the slot to be free or gone", LIMIT, async || anyhow::Ok(client.query(active, &[]).await?.is_empty()))
        .await
}

fn refills(rig: &Rig) -> usize {
    rig.log().matches(r#""code":"refill-unfinished""#).count()
}

impl Run {
    /// Restarts what has ended with a gap, in the way that its message names.
    async fn operate(&mut self) -> Result<()> {
        let rig = &mut self.bench.rig;
        if let Some(exit) = rig.relay()?.ended()? {
            ensure!(exit.code() == Some(4) && std::mem::take(&mut self.may_report), "the relay ended with {exit}");
            let log = rig.log();
            let hint = log.lines().rfind(|line| line.trim_start().starts_with("hint: "));
            ensure!(hint.is_some_and(|hint| hint.contains("waljet repair --yes")), "the command is not named");
            no_slot_is_active(rig).await?;
            rig.start_relay_with(&["run", "--catch-up"])?;
            self.catch_ups += 1;
        }
        self.readers.operate(rig).await
    }

    /// Operates until all that is committed by now has arrived everywhere, and compares. Only a standstill is a fault.
    async fn settle(&mut self) -> Result<()> {
        let event = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            VALUES ('mark', gen_random_uuid(), 'set', '{\"version\": 1}')";
        sql(&self.bench.rig, event).await?;
        let committed = self.ledger.read().await?;
        let (mut least, mut since) = (usize::MAX, Instant::now());
        loop {
            self.operate().await?;
            let rig = &self.bench.rig;
            // Both fail while a server starts.
            let open = fix(rig).await.map(|(_, open)| open);
            let stored = stored_ids(&rig.nats.url(), STREAM).await.unwrap_or_default();
            let (effects, webhooks) = (self.readers.effects().await?, self.readers.first_arrivals());
            let mut missing = Vec::new();
            for (place, found) in [("stream", stored), ("effects", effects), ("webhooks", webhooks)] {
                missing.extend(committed.missing(place, &found)?);
            }
            if missing.is_empty() && matches!(open, Ok(0)) {
                return Ok(());
            }
            if missing.len() < least {
                (least, since) = (missing.len(), Instant::now());
            }
            ensure!(
                since.elapsed() < LIMIT / 2,
                "the committed and the stored events differ: {} are missing, such as {:?}; open dead letters: {open:?}",
                missing.len(),
                &missing[..missing.len().min(10)]
            );
            nap(300).await;
        }
    }

    async fn round(&mut self, change: Change, relay: Relay, random: &mut fastrand::Rng) -> Result<()> {
        // One dead letter is published before the fault, and one is open during it.
        sql(&self.bench.rig, POISON).await?;
        self.readers.kill_one(&self.bench.rig, random).await?;
        self.settle().await?;
        sql(&self.bench.rig, POISON).await?;
        pause(random, 1_500).await;

        let loses_messages = matches!(change, Change::RestoreBroker | Change::RecreateStream);
        let refills = refills(&self.bench.rig);
        change.happen(relay, &mut self.bench, random).await?;
        self.may_report = true;
        if matches!(change, Change::RestoreDatabase | Change::Failover) {
            self.readers.expect_gap_of_targets();
        }
        if loses_messages {
            self.readers.expect_gap();
            self.notices_loss(refills).await?;
            self.ledger.excuse_deleted_rows().await?;
        }
        // As cron does, whatever the state is. It may refuse, but must not delete what the catch-up needs.
        self.bench.rig.waljet(&["retention", "--yes"]).await?;
        // Only an event that is committed after a catch-up has begun shows that it is over.
        self.settle().await?;
        self.settle().await?;

        // A relay with `--catch-up` would not report the next gap.
        let rig = &mut self.bench.rig;
        rig.ready().await?;
        rig.relay()?.terminate(LIMIT)?;
        slot_free(rig).await?;
        self.may_report = false;
        rig.start_relay()?;
        rig.ready().await
    }

    /// Waits until the relay has ended with a gap. With a journal, it may begin another refill instead.
    async fn notices_loss(&mut self, earlier_refills: usize) -> Result<()> {
        let rig = &mut self.bench.rig;
        wait_for("the relay to notice the lost messages", LIMIT, async || {
            anyhow::Ok(rig.relay()?.ended()?.is_some() || refills(rig) > earlier_refills)
        })
        .await?;
        match rig.relay()?.ended()? {
            Some(exit) => ensure!(exit.code() == Some(4), "the relay ended with {exit}"),
            None => ensure!(self.journal == Journal::On, "the relay refills the stream without a journal"),
        }
        Ok(())
    }

    fn logs(&self) -> String {
        let end = |log: String| {
            let lines: Vec<&str> = log.lines().collect();
            lines[lines.len().saturating_sub(40)..].join("\n")
        };
        format!("relay:\n{}\ndeliverer:\n{}", end(self.bench.rig.log()), end(self.readers.log()))
    }
}

async fn together(mode: &str, store: &str, journal: Journal) -> Result<()> {
    let length = length();
    let (name, pair) = (format!("all parts, {mode}, {store}, journal {journal:?}"), Pair::newest()?);
    let mut random = fastrand::Rng::with_seed(printed_seed(&name)?);
    let settings = [
        ("checkpoint.store", store),
        ("dead_letter.store", store),
        ("checkpoint.journal", if journal == Journal::On { "true" } else { "false" }),
        ("retention.mode", "delete"),
        // Some rows of stored events are there when the stream is lost, and some are deleted.
        ("retention.keep", "3s"),
        ("retention.interval", "300ms"),
    ];
    let mut bench = Bench::start_with(&pair, mode, WINDOW, random.u64(..), &settings).await?;
    bench.set_load(10.0, random.u64(..)).await?;
    let readers = Readers::start(&mut bench.rig, &pair).await?;
    // A target gets only the events that are committed after it was added.
    let ledger = Ledger::create(bench.rig.postgres.url()).await?;
    let mut run = Run { journal, bench, readers, ledger, may_report: false, catch_ups: 0 };

    let faults = CHANGES.into_iter().flat_map(|change| [(change, Relay::Running), (change, Relay::Killed)]);
    let mut schedule = Schedule::new(&[], faults.collect());
    let (end, mut done) = (Instant::now() + length, Vec::new());
    while done.is_empty() || Instant::now() < end {
        let (change, relay) = schedule.next(&mut random).context("there is no fault")?;
        done.push((change, relay));
        let round = Box::pin(run.round(change, relay, &mut random)).await;
        round.with_context(|| format!("{}\nafter {done:?}", run.logs()))?;
    }
    run.bench.stop_load().await;
    run.settle().await.with_context(|| run.logs())?;
    let cleaned = async || anyhow::Ok(run.ledger.deleted_rows().await? > 0);
    wait_for("cleanup to delete rows, or it was not tested", LIMIT, cleaned).await?;
    println!("{name}: {}; {} catch-ups after {done:?}", run.ledger.read().await?, run.catch_ups);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_stores_in_postgres_each_event_reaches_stream_consumer_and_target_whatever_goes_back() -> Result<()> {
    Box::pin(together("fast", "postgres", Journal::Off)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_journal_each_event_reaches_stream_consumer_and_target_whatever_goes_back() -> Result<()> {
    Box::pin(together("fast", "postgres", Journal::On)).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn with_stores_in_jetstream_each_event_reaches_stream_consumer_and_target_whatever_goes_back() -> Result<()> {
        Box::pin(together("chain", "nats", Journal::Off)).await
    }
}
