//! Random concurrent transactions. `WALJET_SEED` repeats their statements, and `WALJET_STREAMING_ROUNDS` gives a long form.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use tokio_postgres::Client;
use waljet_integration::{seed, sql_on, until_true};
use waljet_testbed::{Pair, Rig, connect};

use super::{EMIT, FOREIGN_MESSAGE, LARGE, MOVE_COLUMN, NEIGHBOURS, ROW, Relays};

/// The server cannot stream a transaction while it has only a part of a TOASTed value.
const TOASTED_ROW: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', '2', 'changed', to_jsonb(string_agg(md5(n::text), '')) FROM generate_series(1, 500) n ON CONFLICT DO NOTHING";
const SAVEPOINT: &str = "SAVEPOINT s";
const RELEASE: &str = "RELEASE s";
const ROLL_BACK_SAVEPOINT: &str = "ROLLBACK TO s; RELEASE s";
/// What can cause a fallback. Nothing is streamed after one, so each round has at most one of these.
const HAZARDS: [&str; 4] = [ROLL_BACK_SAVEPOINT, EMIT, ROLL_BACK_SAVEPOINT, FOREIGN_MESSAGE];
const STEPS: usize = 60;
/// A session lists 64 subtransactions in shared memory. The server finds the status of further ones in another way.
const MANY_SAVEPOINTS: u32 = 70;
/// How many transaction ids of the first epoch are left when the test begins.
const IDS_LEFT: u32 = 1000;

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_with_streaming_and_one_without_give_the_same_messages_at_the_same_positions() -> Result<()> {
    let (seed, rounds) = (seed()?, std::env::var("WALJET_STREAMING_ROUNDS").map_or(Ok(4), |rounds| rounds.parse())?);
    Box::pin(run(Rng::with_seed(seed), rounds)).await.with_context(|| format!("WALJET_SEED={seed}"))
}

async fn run(mut random: Rng, rounds: usize) -> Result<()> {
    let mut rig = Relays::servers().await?;
    // The savepoints of a commit that is not visible yet must be judged like any others.
    rig.set_raw("postgres.wait_until_visible", "false")?;
    skip_to_end_of_epoch(&rig).await?;
    let mut relays = Relays::start_on(rig, "SELECT pg_replication_origin_create('other')").await?;
    // This transaction has savepoints in both epochs.
    commit_with_stalled_standby(&relays, &event_after_savepoints(IDS_LEFT)).await?;
    until_true(&relays.rig, "pg_current_xact_id()::text::bigint >> 32 = 1").await?;
    let (many_savepoints, mut fallbacks) = (event_after_savepoints(MANY_SAVEPOINTS), 0);
    let mut sessions = Vec::new();
    for name in 0..3 {
        sessions.push(Session { client: connect(&relays.rig.postgres.url()).await?, name, state: State::Idle });
    }
    sessions[0].client.batch_execute("SELECT pg_replication_origin_session_setup('other')").await?;
    for round in 0..rounds {
        let hazard = (round % 2 == 1).then_some(HAZARDS[round / 2 % HAZARDS.len()]);
        let harmless = [ROW, ROW, TOASTED_ROW, NEIGHBOURS, LARGE, LARGE, SAVEPOINT, SAVEPOINT, &many_savepoints];
        let statements: Vec<_> = harmless.into_iter().chain(hazard).collect();
        for _ in 0..STEPS {
            match random.usize(..STEPS) {
                0 => relays.rig.relay()?.start_again()?,
                1..=3 => relays.catch_up().await?,
                4..=6 => move_column_if_unused(&relays.client).await?,
                _ => sessions[random.usize(..3)].step(&mut random, &statements).await?,
            }
        }
        random.shuffle(&mut sessions);
        for session in &mut sessions {
            while session.state != State::Idle {
                session.end(&mut random, &statements).await?;
            }
        }
        // This locks the outbox, so no other transaction may be open.
        let end = if random.bool() { "COMMIT" } else { "ROLLBACK" };
        relays.begin(&format!("{ROW}; {LARGE}; {MOVE_COLUMN}; {ROW}; {LARGE}; {end}")).await?;
        if hazard.is_some() {
            // Each seed has a fallback. A new process streams again at once.
            let session = relays.begin(&format!("{SAVEPOINT}; {EMIT}; {LARGE}")).await?;
            relays.catch_up().await?;
            session.batch_execute(&format!("ROLLBACK TO s; {ROW}; COMMIT; CHECKPOINT")).await?;
            relays.catch_up().await?;
            relays.rig.relay()?.start_again()?;
            fallbacks = relays.fallbacks();
        } else {
            commit_with_stalled_standby(&relays, &event_after_savepoints(random.u32(..2 * MANY_SAVEPOINTS))).await?;
        }
        relays.catch_up().await?;
        let log = relays.rig.log();
        ensure!(
            relays.fallbacks() == fallbacks,
            "rows or released savepoints caused a fallback in round {round}:\n{log}"
        );
    }
    relays.compare().await?;
    ensure!(relays.fallbacks() >= rounds / 2, "too few fallbacks:\n{}", relays.rig.log());
    Ok(())
}

async fn skip_to_end_of_epoch(rig: &Rig) -> Result<()> {
    // Otherwise the rows of the catalogue would seem to be from the future.
    sql_on(rig, "VACUUM FREEZE").await?;
    rig.postgres.stop_fast().await?;
    let (data, next) = (rig.postgres.data_dir(), IDS_LEFT.wrapping_neg().to_string());
    let owner = data.metadata()?;
    let mut reset = Command::new(Pair::newest()?.postgres.join("pg_resetwal"));
    reset.args(["--next-transaction-id", &next, "--oldest-transaction-id", &next]).arg(data);
    let reset = reset.current_dir("/").uid(owner.uid()).gid(owner.gid()).output()?;
    ensure!(reset.status.success(), "{}", String::from_utf8_lossy(&reset.stderr));
    // The server expects the last segment of the commit log.
    let segment = data.join("pg_xact/0FFF");
    std::fs::File::create(&segment)?.set_len(256 * 1024)?;
    std::os::unix::fs::chown(segment, Some(owner.uid()), Some(owner.gid()))?;
    rig.postgres.start_again().await
}

/// Returns statements for an event in a released savepoint, whose position depends on `count` other ones.
fn event_after_savepoints(count: u32) -> String {
    let one = "BEGIN INSERT INTO neighbour VALUES (1); EXCEPTION WHEN unique_violation THEN END";
    format!("DO $$ BEGIN FOR n IN 1..{count} LOOP {one}; END LOOP; END $$; {SAVEPOINT}; {ROW}; {RELEASE}")
}

/// Commits a large transaction, which stays invisible until both relays have confirmed it.
async fn commit_with_stalled_standby(relays: &Relays, statements: &str) -> Result<()> {
    let Relays { rig, client, .. } = relays;
    client.batch_execute("SET synchronous_commit = local").await?;
    relays.catch_up().await?;
    rig.postgres.set(&[("synchronous_standby_names", "stalled")]).await?;
    until_true(rig, "current_setting('synchronous_standby_names') = 'stalled'").await?;
    // Commits only wait once the checkpointer has read the setting.
    sql_on(rig, "CHECKPOINT").await?;
    let session = relays.begin(&format!("{statements}; {LARGE}")).await?;
    let meanwhile = async {
        until_true(rig, "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = 'COMMIT')")
            .await?;
        relays.catch_up().await?;
        rig.postgres.set(&[("synchronous_standby_names", "")]).await
    };
    tokio::try_join!(async { session.batch_execute("COMMIT").await.context("commit") }, meanwhile).map(drop)
}

async fn move_column_if_unused(client: &Client) -> Result<()> {
    let sql = format!("DO $$ BEGIN LOCK outbox NOWAIT; {MOVE_COLUMN}; EXCEPTION WHEN lock_not_available THEN END $$");
    Ok(client.batch_execute(&sql).await?)
}

struct Session {
    client: Client,
    name: u8,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Idle,
    Open { savepoints: usize },
    Prepared,
}

impl Session {
    async fn step(&mut self, random: &mut Rng, statements: &[&str]) -> Result<()> {
        let (sql, savepoints) = match (self.state, random.u8(..7)) {
            (State::Idle, _) => ("BEGIN", 0),
            (State::Prepared, _) | (_, 0) => return self.end(random, statements).await,
            (State::Open { savepoints: open @ 1.. }, 1) => (RELEASE, open - 1),
            (State::Open { savepoints: open @ 1.. }, 2) if statements.contains(&ROLL_BACK_SAVEPOINT) => {
                (ROLL_BACK_SAVEPOINT, open - 1)
            }
            (State::Open { savepoints }, _) => match statements[random.usize(..statements.len())] {
                // A rollback needs its savepoint first.
                SAVEPOINT | ROLL_BACK_SAVEPOINT => (SAVEPOINT, savepoints + 1),
                sql => (sql, savepoints),
            },
        };
        self.execute(sql, State::Open { savepoints }).await
    }

    async fn end(&mut self, random: &mut Rng, statements: &[&str]) -> Result<()> {
        let (end, name) = (if random.u8(..4) == 0 { "ROLLBACK" } else { "COMMIT" }, self.name);
        match self.state {
            State::Prepared => self.execute(&format!("{end} PREPARED '{name}'"), State::Idle).await,
            // `ROLLBACK` would first roll back each open savepoint.
            State::Open { savepoints }
                if end == "ROLLBACK" && !statements.contains(&ROLL_BACK_SAVEPOINT) && savepoints > 0 =>
            {
                self.execute(&format!("{}ROLLBACK", "RELEASE s; ".repeat(savepoints)), State::Idle).await
            }
            _ if random.u8(..3) == 0 => self.execute(&format!("PREPARE TRANSACTION '{name}'"), State::Prepared).await,
            _ => self.execute(end, State::Idle).await,
        }
    }

    async fn execute(&mut self, sql: &str, next: State) -> Result<()> {
        self.state = next;
        self.client.batch_execute(sql).await.with_context(|| sql.to_owned())
    }
}
