//! All commands through PgBouncer in transaction mode.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, fails, load, next_phase, oldest, run_cli, sql_on, stored};
use waljet_testbed::{Pooler, Program, ProgramOptions, connect, wait_for};

use super::{all_stored, done, events, init_for_role, polled, url, wait_for_count};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn all_commands_work_through_a_pooler_and_leave_nothing_in_its_sessions() -> Result<()> {
    let mut rig = polled().await?;
    let pooler = Pooler::start(&rig.postgres, &["postgres", "relay"]).await?;
    rig.set("retention.mode", "delete")?;
    rig.set("publisher.mode", "lanes")?;
    init_for_role(&mut rig, pooler.port()).await?;
    let defaults = "ALTER ROLE relay SET default_transaction_read_only = on; ALTER ROLE relay SET default_transaction_isolation = serializable";
    sql_on(&rig, &format!("{defaults}; {}", events("old", 1, 3))).await?;
    done(&rig, &["check"]).await?;
    done(&rig, &["init", "--backfill"]).await?;
    rig.start_relay()?;
    rig.ready().await?;

    let id = "018f6b1e-0000-7000-8000-000000000001";
    let unfit = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES ('{id}', 'order', '1', E'a\\nb')"
    );
    sql_on(&rig, &format!("{unfit}; {}", events("1", 1, 2))).await?;
    wait_for_count(&rig, "waljet.dead_letter WHERE open", 3).await?;
    ensure!(run_cli(&rig, &["verify", "--since", "1h"]).await?.code == 3);
    for command in [
        "dead-letters list",
        "dead-letters show 1",
        "dead-letters edit 1 --set event_type=made --reason typo",
        "dead-letters retry 1",
        "retention",
    ] {
        done(&rig, &command.split(' ').collect::<Vec<_>>()).await?;
    }
    wait_for_count(&rig, "waljet.dead_letter WHERE open", 0).await?;
    done(&rig, &["trace", id]).await?;
    done(&rig, &["replay", "--aggregate", "order/old", "--yes"]).await?;
    stored(&rig, 9).await?;
    sql_on(&rig, "SELECT waljet.schedule('order.overdue', '2', now())").await?;
    stored(&rig, 10).await?;
    let log = rig.log_path().with_file_name("dispatch.log");
    let mut dispatcher = Program::start(ProgramOptions { log, ..rig.program_options(&["dispatch"]) })?;
    wait_for("the dispatcher to refuse", LIMIT, async || anyhow::Ok(dispatcher.log().contains("dispatch-pooler")))
        .await?;
    dispatcher.terminate(LIMIT)?;
    let dry_run = run_cli(&rig, &["replay", "--from-lsn", "0/1"]).await?;
    ensure!(dry_run.code == 2 && dry_run.err.contains("7 events"), "{}{}", dry_run.out, dry_run.err);
    fails(&rig, &["replay", "--from", "wal", "--from-lsn", "0/1"], 1, "replay").await?.says(&["no WAL"]);
    ensure!(done(&rig, &["status"]).await?.contains("polling"));
    rig.relay()?.terminate(LIMIT)?;
    let status = run_cli(&rig, &["status"]).await?;
    ensure!(status.code == 3 && status.out.contains("no relay has the lease"), "{}", status.out);

    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "1s")?;
    rig.start_relay()?;
    wait_for_count(&rig, "outbox", 0).await?;
    rig.relay()?.terminate(LIMIT)?;
    ensure!(!rig.log().contains("source lost") && !rig.log().contains("not cleaned up"), "{}", rig.log());

    let left = "BEGIN; SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')
                UNION ALL SELECT statement FROM pg_prepared_statements UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory'";
    let mut sessions = Vec::new();
    for _ in 0..3 {
        let client = connect(&url("relay", pooler.port())).await?;
        for message in client.simple_query(left).await? {
            if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
                anyhow::bail!("a session still has {:?}", row.get(0));
            }
        }
        sessions.push(client);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn crashes_behind_a_pooler_lose_and_duplicate_nothing() -> Result<()> {
    let mut rig = polled().await?;
    rig.postgres.set(&[("synchronous_commit", "off"), ("wal_writer_delay", "10s")]).await?;
    let pooler = Pooler::start(&rig.postgres, &["postgres", "relay"]).await?;
    init_for_role(&mut rig, pooler.port()).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let _second = rig.second_relay()?;
    let workload = load(&rig, 50.0).await?;
    for _ in 0..2 {
        next_phase(&rig, &workload, 200).await?;
        rig.postgres.kill().await?;
        rig.postgres.start_again().await?;
    }
    next_phase(&rig, &workload, 200).await?;
    rig.relay()?.kill()?;
    workload.stop().await;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn a_relay_makes_way_for_a_replay_through_a_pooler() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("postgres.source", "poll")?;
    let pooler = Pooler::start(&rig.postgres, &["postgres", "relay"]).await?;
    init_for_role(&mut rig, pooler.port()).await?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, &events("1", 1, 3)).await?;
    done(&rig, &["replay", "--from-lsn", "0/0", "--yes"]).await?;
    stored(&rig, 6).await?;
    wait_for_count(&rig, "pg_locks WHERE locktype = 'advisory'", 0).await
}
