//! `waljet check` rates nothing `ok` that needs action, and has no false alarm once the cause is gone.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, broker, edit_stream, insert, newest, remedy, run_cli, sql_on, status, until_true};
use waljet_testbed::{Rig, connect, wait_for};

const REJECTED_ROW: &str = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    VALUES ('order', '2', 'created', '{}', '{"Nats-Rollup": "all"}')"#;

/// A state of an installation in which something is wrong.
#[derive(Clone, Copy, Debug)]
enum WrongState {
    UnlimitedWal,
    /// In the store with this name.
    DeadLetter(&'static str),
    FastModeWithoutBatches,
    ChainModeWithOtherSubjects,
    FallbackToSerialMode,
    RelayCannotConnect,
}

impl WrongState {
    /// Returns the name of the check that must report it, and the result.
    fn expected(self) -> (&'static str, &'static str) {
        match self {
            Self::UnlimitedWal => ("max_slot_wal_keep_size", "warning"),
            Self::DeadLetter(_) => ("dead letters", "warning"),
            Self::FastModeWithoutBatches => ("publisher mode", "fault"),
            Self::ChainModeWithOtherSubjects | Self::FallbackToSerialMode => ("publisher mode", "warning"),
            Self::RelayCannotConnect => ("publishing", "warning"),
        }
    }

    async fn enter(self, rig: &mut Rig) -> Result<()> {
        match self {
            Self::UnlimitedWal => Ok(()),
            Self::DeadLetter(store) => {
                rig.set("dead_letter.store", store)?;
                rig.up().await?;
                sql_on(rig, REJECTED_ROW).await
            }
            Self::FastModeWithoutBatches => {
                rig.set("publisher.mode", "fast")?;
                edit_stream(&rig.nats.url(), |stream| stream.allow_batch_publish = false).await
            }
            Self::ChainModeWithOtherSubjects => {
                rig.set("publisher.mode", "chain")?;
                edit_stream(&rig.nats.url(), |stream| stream.subjects.push("other.>".into())).await
            }
            Self::FallbackToSerialMode => {
                rig.set("publisher.mode", "auto")?;
                insert(rig, 1..=1).await?;
                rig.up().await?;
                let broker = broker(rig).await?;
                wait_for("serial mode", LIMIT, async || {
                    broker.publish("outbox.of.another", "{}".into()).await?.await?;
                    insert(rig, 2..=2).await?;
                    anyhow::Ok(status(rig).await?["sink"]["mode"] == "serial")
                })
                .await
            }
            Self::RelayCannotConnect => {
                let superuser = rig.postgres.url();
                sql_on(rig, "CREATE ROLE relay LOGIN REPLICATION").await?;
                ensure!(run_cli(rig, &["init", "--grant-to", "relay"]).await?.code == 0);
                rig.set("postgres.url", &superuser.replace("postgres@", "relay@"))?;
                rig.start_relay()?;
                rig.ready().await?;
                rig.set("postgres.url", &superuser)?;
                sql_on(rig, "ALTER ROLE relay CONNECTION LIMIT 0").await?;
                sql_on(rig, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'").await
            }
        }
    }

    async fn leave(self, rig: &mut Rig) -> Result<()> {
        match self {
            Self::UnlimitedWal => {
                let hint = remedy(rig, "max_slot_wal_keep_size").await?;
                for statement in hint.split_once("example: ").context("no example")?.1.split_inclusive(';') {
                    sql_on(rig, statement).await?;
                }
                Ok(())
            }
            Self::DeadLetter(_) => {
                let discarded = run_cli(rig, &["dead-letters", "discard", "1", "--reason", "a test"]).await?;
                ensure!(discarded.code == 0, "{}", discarded.err);
                Ok(())
            }
            Self::FastModeWithoutBatches => rig.set("publisher.mode", "serial"),
            Self::ChainModeWithOtherSubjects => {
                edit_stream(&rig.nats.url(), |stream| stream.subjects.truncate(1)).await
            }
            Self::FallbackToSerialMode => {
                rig.relay()?.terminate(LIMIT)?;
                edit_stream(&rig.nats.url(), |stream| stream.allow_batch_publish = true).await
            }
            Self::RelayCannotConnect => sql_on(rig, "ALTER ROLE relay CONNECTION LIMIT -1").await,
        }
    }
}

/// Returns the lines that `waljet check` prints for the check with this name.
async fn lines(rig: &Rig, name: &str) -> Result<Vec<Value>> {
    let all: Vec<Value> = serde_json::from_str(&run_cli(rig, &["check", "--json"]).await?.out)?;
    Ok(all.into_iter().filter(|line| line["check"] == name).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_needs_action_is_never_rated_ok() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    for state in [
        WrongState::UnlimitedWal,
        WrongState::DeadLetter("nats"),
        WrongState::DeadLetter("postgres"),
        WrongState::FastModeWithoutBatches,
        WrongState::ChainModeWithOtherSubjects,
        WrongState::FallbackToSerialMode,
        WrongState::RelayCannotConnect,
    ] {
        let (name, result) = state.expected();
        Box::pin(state.enter(&mut rig)).await.with_context(|| format!("enter {state:?}"))?;
        wait_for(&format!("a {result} for {state:?}"), LIMIT, async || {
            let lines = lines(&rig, name).await?;
            ensure!(matches!(&lines[..], [line] if line["result"] == result && line["hint"].is_string()), "{lines:?}");
            anyhow::Ok(true)
        })
        .await?;
        Box::pin(state.leave(&mut rig)).await.with_context(|| format!("leave {state:?}"))?;
        wait_for(&format!("the end of {state:?}"), LIMIT, async || {
            let lines = lines(&rig, name).await?;
            ensure!(lines.iter().all(|line| line["result"] == "ok"), "{lines:?}");
            anyhow::Ok(true)
        })
        .await?;
        if matches!(state, WrongState::DeadLetter(_)) {
            rig.relay()?.terminate(LIMIT)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_publisher_mode_is_the_configured_one() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.init().await?;
    for mode in ["atomic", "fast", "chain", "lanes", "serial", "auto"] {
        rig.set("publisher.mode", mode)?;
        let line = lines(&rig, "publisher mode").await?.pop().context("no line")?;
        ensure!(
            line["result"] == "ok" && line["message"].as_str().is_some_and(|text| text.starts_with(mode)),
            "{line}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_is_open_during_init_does_not_make_the_publication_look_new() -> Result<()> {
    let rig = newest().await?;
    let older = connect(&rig.postgres.url()).await?;
    older.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    let commit = async {
        until_true(&rig, "EXISTS (SELECT FROM pg_replication_slots WHERE catalog_xmin IS NOT NULL)").await?;
        anyhow::Ok(older.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(rig.init(), commit)?;
    // The outbox has had a row, and the slot has WAL but no event.
    sql_on(&rig, &format!("BEGIN; {REJECTED_ROW}; ROLLBACK; CREATE TABLE other ()")).await?;
    assert_eq!(lines(&rig, "order").await?, Vec::<Value>::new());
    let again = run_cli(&rig, &["init"]).await?;
    ensure!(again.code == 0 && !again.err.contains("may be newer"), "{}", again.err);

    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    assert_eq!(lines(&rig, "order").await?.len(), 1);
    Ok(())
}
