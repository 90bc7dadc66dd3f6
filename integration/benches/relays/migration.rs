//! How long events wait around one large `UPDATE` of another table.
//!
//! All contestants read the same database at once, each with its own slot and broker. So they share the cores.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use tokio_postgres::Client;
use waljet_integration::{jetstream_at, settings};
use waljet_testbed::{Nats, NatsOptions, Pair, Program, ProgramOptions, Rig, SLOT, STREAM, connect};

use crate::contestant::Contestant;
use crate::meter::peak_memory;
use crate::{debezium, is_asked, shrink};

const USAGE: &str = "\
usage: ./bench --migration [--shrink N] [--only PART]...

  --shrink N   divides the 5 million rows of the UPDATE
  --only PART  only cases with this in their names; may be given several times

WALJET_OTHER_BUILD=PROGRAM lets another build take part, and WALJET_DEBEZIUM_SERVER=DIRECTORY Debezium in the first case";

const ROWS: u32 = 5_000_000;
/// The time between two events of other sessions.
const INTERVAL: Duration = Duration::from_millis(50);
const LIMIT: Duration = Duration::from_secs(600);
const EVENT: &str =
    "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'paid', '{}')";
/// More than `logical_decoding_work_mem`. The relay never sees a savepoint that is rolled back before it is streamed.
const LARGE: &str = "INSERT INTO customer SELECT 0, repeat('x', 1000) FROM generate_series(1, 70000)";
/// The two cases whose waits are compared.
const OUTSIDE_SAVEPOINT: &str = "an event at its end";
const IN_SAVEPOINT: &str = "an event in a released savepoint";
const SLOT_OF_THIS_BUILD: &str = "this_build";

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut rows, mut only) = (ROWS, Vec::new());
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--shrink" => rows = ROWS / shrink(&value()?)?,
            "--only" => only.push(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    // The last case is the worst fallback: the server has to decode the whole transaction again.
    let cases = [
        ("no event", None),
        (OUTSIDE_SAVEPOINT, Some(EVENT.to_owned())),
        (IN_SAVEPOINT, Some(format!("SAVEPOINT s; {EVENT}; RELEASE s"))),
        ("a fallback before its commit", Some(format!("SAVEPOINT s; {LARGE}; ROLLBACK TO s; {EVENT}"))),
    ];
    println!("| UPDATE of {rows} rows with | relay | longest wait, s | spilled, MB | memory, MiB |");
    println!("| --- | --- | --- | --- | --- |");
    let mut waits = BTreeMap::new();
    for (case, event) in cases.iter().filter(|(case, _)| is_asked(&only, case)) {
        waits.insert(*case, measure(case, rows, event.as_deref()).await.with_context(|| format!("measure {case}"))?);
    }
    if let (Some(inside), Some(outside)) = (waits.get(IN_SAVEPOINT), waits.get(OUTSIDE_SAVEPOINT)) {
        println!("\nWith the savepoint, the longest wait is {:.2} times that without it.", inside / outside);
    }
    Ok(())
}

/// Prints a row for each relay, and returns the longest wait with this build, in seconds.
async fn measure(case: &str, rows: u32, event: Option<&str>) -> Result<f64> {
    let mut options = Contestant::DEFAULT.rig_options(&Pair::newest()?)?;
    // This is PostgreSQL's default, so each relay gets the limit that it has in production.
    settings(&mut options, &[("wal_sender_timeout", "60s")]);
    let rig = Rig::start(options).await?;
    let client = connect(&rig.postgres.url()).await?;
    let table = format!(
        "CREATE TABLE customer WITH (autovacuum_enabled = off) AS
                         SELECT n, repeat('x', 200) note, NULL::text country FROM generate_series(1, {rows}) n"
    );
    client.batch_execute(&table).await?;
    client.batch_execute("CHECKPOINT").await?;
    let mut relays = Vec::new();
    for contestant in Contestant::relays() {
        let slot = match contestant {
            Contestant::DEFAULT => SLOT_OF_THIS_BUILD,
            Contestant::OtherWaljet("fast") => "other_build",
            _ => continue,
        };
        relays.push(Relay::waljet(contestant, slot, &rig).await?);
    }
    if event.is_none() && debezium::installation().is_some() {
        relays.push(Relay::debezium(&rig).await?);
    }
    client.batch_execute(EVENT).await?;
    for relay in &mut relays {
        relay.stored_at(1).await?;
    }
    let began = Instant::now();
    let commits = migrate(&rig, &client, event).await?;
    eprintln!("{case}: the UPDATE took {:.0?}, beside {} events", began.elapsed(), commits.len());
    let mut of_this_build = None;
    for relay in &mut relays {
        let stored = relay.stored_at(1 + commits.len() as u64).await?;
        let waits = stored[1..].iter().zip(&commits).filter_map(|(stored, commit)| stored.duration_since(*commit).ok());
        let longest = waits.max().unwrap_or_default().as_secs_f64();
        let spilled = "SELECT spill_bytes / 1000000 FROM pg_stat_replication_slots WHERE slot_name = $1";
        let spilled: i64 = client.query_one(spilled, &[&relay.slot]).await?.get(0);
        let memory = peak_memory(relay.program.pid())?;
        println!("| {case} | {} | {longest:.2} | {spilled} | {memory:.0} |", relay.name);
        if relay.slot == SLOT_OF_THIS_BUILD {
            of_this_build = Some(longest);
        }
    }
    of_this_build.context("this build did not take part")
}

/// Runs the migration, with single events until just after its commit. Returns the times of all events' commits, in order.
async fn migrate(rig: &Rig, client: &Client, event: Option<&str>) -> Result<Vec<SystemTime>> {
    let (session, committed) = (connect(&rig.postgres.url()).await?, Cell::new(None));
    let migration = async {
        let sql = format!("BEGIN; UPDATE customer SET country = 'de'; {}; COMMIT", event.unwrap_or_default());
        session.batch_execute(&sql).await.map(|()| committed.set(Some(SystemTime::now())))
    };
    let mut commits = Vec::new();
    let orders = async {
        loop {
            let is_last = committed.get().is_some();
            client.batch_execute(EVENT).await?;
            commits.push(SystemTime::now());
            if is_last {
                return Ok(());
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::try_join!(migration, orders)?;
    commits.extend(event.and(committed.get()));
    commits.sort();
    Ok(commits)
}

struct Relay {
    name: &'static str,
    slot: &'static str,
    program: Program,
    nats: Nats,
}

impl Relay {
    async fn waljet(contestant: Contestant, slot: &'static str, rig: &Rig) -> Result<Self> {
        let nats = create_slot_and_stream(rig, slot).await?;
        let program = Program::start(ProgramOptions {
            program: contestant.rig_options(&Pair::newest()?)?.program,
            env: variables(slot, &nats.url()).map(|(name, value)| (name.into(), value.into())).into(),
            log: rig.log_path().with_file_name(format!("{slot}.log")),
            ..rig.program_options(&["run"])
        })?;
        Ok(Self { name: contestant.name(), slot, program, nats })
    }

    async fn debezium(rig: &Rig) -> Result<Self> {
        let nats = create_slot_and_stream(rig, SLOT).await?;
        let options = debezium::configure(rig, rig.postgres.port(), &nats.url(), debezium::THROUGHPUT)?;
        Ok(Self { name: "Debezium Server", slot: SLOT, program: Program::start(options)?, nats })
    }

    /// Waits for this many events, and returns when the broker has stored each of them.
    async fn stored_at(&mut self, events: u64) -> Result<Vec<SystemTime>> {
        let (mut stream, began) = (jetstream_at(&self.nats.url()).await?.get_stream(STREAM).await?, Instant::now());
        while stream.info().await?.state.messages != events {
            let works = self.program.ended()?.is_none() && began.elapsed() < LIMIT;
            ensure!(works, "{} did not store {events} events:\n{}", self.name, self.program.log());
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        let mut times = Vec::new();
        for sequence in 1..=events {
            times.push(stream.get_raw_message(sequence).await?.time.into());
        }
        Ok(times)
    }
}

/// Returns the variables that give a relay its own slot and NATS server.
fn variables<'a>(slot: &'a str, nats_url: &'a str) -> [(&'static str, &'a str); 3] {
    [("WALJET_POSTGRES__SLOT", slot), ("WALJET_NATS__URL", nats_url), ("WALJET_ADMIN__LISTEN", "off")]
}

/// Starts a NATS server for one relay, and runs `waljet init`.
async fn create_slot_and_stream(rig: &Rig, slot: &str) -> Result<Nats> {
    let nats = Nats::start(NatsOptions::new(&Pair::newest()?)).await?;
    let init = rig.waljet_with(&variables(slot, &nats.url()), &["init", "--skip-existing"]).await?;
    ensure!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    Ok(nats)
}
