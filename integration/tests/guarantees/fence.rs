//! The fence of `waljet.claim` and `waljet.begin_event`, at each isolation level. The test plays the owners.

use anyhow::{Context, Result};
use tokio_postgres::Client;
use waljet_consumer::SCHEMA;
use waljet_integration::LIMIT;
use waljet_testbed::{Pair, Postgres, PostgresOptions, connect, wait_for};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Each role has only the privileges that the manual names for it.
const ROLES: &str = "
    CREATE ROLE worker; CREATE ROLE service;
    GRANT USAGE ON SCHEMA waljet TO worker, service;
    GRANT EXECUTE ON FUNCTION waljet.claim(text, boolean) TO worker;
    GRANT SELECT, INSERT, UPDATE, DELETE
        ON waljet.consumer, waljet.consumer_position, waljet.consumer_done, waljet.consumer_event TO service";

/// Consumer 1 with epoch 1. The row of its position leaves the mark of a foreign key's lock on the consumer's row.
const BEGIN_AGAIN: &str = "
    DELETE FROM waljet.consumer; DELETE FROM waljet.consumer_done;
    INSERT INTO waljet.consumer (id, name, stream, stream_created, epoch) OVERRIDING SYSTEM VALUE
        VALUES (1, 'billing', 'OUTBOX', 0, 1);
    INSERT INTO waljet.consumer_position VALUES (1, 0, 0, now(), NULL)";

/// The owner's connection holds this lock throughout, as that of a frozen owner does. So only the epoch can refuse.
const OWNER_LOCK: &str = "SELECT pg_advisory_lock(77)";
const BEGIN_TAKEOVER: &str = "BEGIN; SELECT pg_advisory_xact_lock(1463897418, 1)";
const RAISE_EPOCH: &str = "UPDATE waljet.consumer SET epoch = 2";
const REMOVE: &str = "DELETE FROM waljet.consumer";

/// A session that claims events with epoch 1.
struct Claimer {
    client: Client,
    role: &'static str,
}

impl Claimer {
    async fn begin(&self, level: &str) -> Result<()> {
        let role = self.role;
        Ok(self.client.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}; SET LOCAL ROLE {role}")).await?)
    }

    /// Returns whether the event may take effect.
    async fn claim(&self, sequence: u32) -> Result<bool> {
        let statement = match self.role {
            "worker" => format!("SELECT waljet.claim('1,1,77,1,60000,-1,{sequence},0,5,-5')"),
            _ => format!("SELECT waljet.begin_event(1, 1, {sequence}, 0, NULL) = 1"),
        };
        match self.client.query_one(&statement, &[]).await {
            Ok(row) => Ok(row.get(0)),
            Err(error) if error.code().is_some_and(|code| ["WJ001", "WJ002", "40001"].contains(&code.code())) => {
                Ok(false)
            }
            Err(error) => Err(error).context(statement),
        }
    }

    /// The commit of a refused claim has to change nothing.
    async fn commit(&self) -> Result<()> {
        Ok(self.client.batch_execute("COMMIT").await?)
    }
}

async fn number(client: &Client, query: &str) -> Result<i64> {
    Ok(client.query_one(query, &[]).await?.get(0))
}

async fn until_somebody_waits(observer: &Client) -> Result<()> {
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_for("a wait for the lock", LIMIT, async || anyhow::Ok(number(observer, waiting).await? > 0)).await
}

/// The claim takes its snapshot, and then waits for a takeover that ends with `end`. Returns whether it is accepted.
async fn claim_during_takeover(owner: &Client, claimer: &Claimer, level: &str, end: &str) -> Result<bool> {
    owner.batch_execute(BEGIN_AGAIN).await?;
    owner.batch_execute(BEGIN_TAKEOVER).await?;
    claimer.begin(level).await?;
    let takeover = async {
        until_somebody_waits(owner).await?;
        anyhow::Ok(owner.batch_execute(end).await?)
    };
    let (is_accepted, ()) = tokio::try_join!(claimer.claim(1), takeover)?;
    claimer.commit().await?;
    assert_eq!(number(owner, "SELECT count(*) FROM waljet.consumer_done").await?, i64::from(is_accepted));
    assert_eq!(number(owner, "SELECT count(*) FROM waljet.consumer WHERE name <> 'billing'").await?, 0);
    Ok(is_accepted)
}

/// Claims run beside each other, and a takeover waits for them. Afterwards, no snapshot lets the old epoch pass.
async fn claims_before_and_after_takeover(owner: &Client, [first, second]: &[Claimer; 2], level: &str) -> Result<()> {
    owner.batch_execute(BEGIN_AGAIN).await?;
    for (sequence, claimer) in [(1, first), (2, second)] {
        claimer.begin(level).await?;
        assert!(claimer.claim(sequence).await?);
    }
    first.commit().await?;
    first.begin(level).await?;
    assert!(!first.claim(1).await?, "the event is done");
    first.commit().await?;

    first.begin(level).await?;
    first.client.batch_execute("SELECT 'a snapshot from before the takeover'").await?;
    let takeover =
        async { anyhow::Ok(owner.batch_execute(&format!("{BEGIN_TAKEOVER}; {RAISE_EPOCH}; COMMIT")).await?) };
    let last_commit = async {
        until_somebody_waits(&second.client).await?;
        second.commit().await
    };
    tokio::try_join!(takeover, last_commit)?;
    second.begin(level).await?;
    for claimer in [first, second] {
        assert!(!claimer.claim(3).await?, "the epoch is old");
        claimer.commit().await?;
    }
    assert_eq!(number(owner, "SELECT count(*) FROM waljet.consumer_done").await?, 2);
    Ok(())
}

async fn multixacts(owner: &Client) -> Result<i64> {
    number(owner, "SELECT mxid_age('1')::bigint").await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_isolation_level_lets_an_old_epoch_pass_or_makes_a_multixact() -> Result<()> {
    for pair in [Pair::newest()?, Pair::oldest()?] {
        let postgres = Postgres::start(PostgresOptions::new(&pair)).await?;
        let owner = connect(&postgres.url()).await?;
        owner.batch_execute(&format!("{SCHEMA}; {ROLES}; {OWNER_LOCK}")).await?;
        for role in ["worker", "service"] {
            let claimer = async || anyhow::Ok(Claimer { client: connect(&postgres.url()).await?, role });
            let claimers = [claimer().await?, claimer().await?];
            for level in LEVELS {
                let before = multixacts(&owner).await?;
                claims_before_and_after_takeover(&owner, &claimers, level).await?;
                for (change, end) in [(RAISE_EPOCH, "COMMIT"), (REMOVE, "COMMIT"), (RAISE_EPOCH, "ROLLBACK")] {
                    let is_accepted =
                        claim_during_takeover(&owner, &claimers[0], level, &format!("{change}; {end}")).await?;
                    assert_eq!(is_accepted, end == "ROLLBACK", "{role} at {level}: {change}; {end}");
                }
                assert_eq!(multixacts(&owner).await?, before, "{role} at {level}");
            }
        }
    }
    Ok(())
}
