//! Transactions that lock the same row are published in commit order, whenever they insert their events.

use anyhow::{Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{messages, newest, oldest, run_ends, sql_on, stored};
use waljet_testbed::{Rig, connect};

use super::{all_stored, count, done, events, init_for_role, polled, wait_for_count};

const LOCK: &str = "UPDATE product SET version = version + 1";

/// Connects as the service, which has no privilege on schema `waljet`.
async fn service(rig: &Rig) -> Result<Client> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("SET ROLE shop").await?;
    Ok(client)
}

/// Checks that the stream has the versions from 1 to `last`, in their order.
async fn has_versions(rig: &Rig, last: u32) -> Result<()> {
    stored(rig, last.into()).await?;
    for (message, version) in messages(rig).await?.iter().zip(1..) {
        assert_eq!(message.payload, format!("{{\"version\": {version}}}"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_publishes_before_it_locks_follows_the_one_that_commits_first() -> Result<()> {
    for mut rig in [newest().await?, oldest().await?] {
        rig.set("postgres.source", "poll")?;
        let port = rig.postgres.port();
        init_for_role(&mut rig, port).await?;
        sql_on(&rig, "CREATE TABLE product AS SELECT 0 AS version; GRANT ALL ON product TO shop").await?;
        let (slow, fast, mut last) = (service(&rig).await?, service(&rig).await?, 0);
        let gate = service(&rig).await?;
        // How the slow transaction begins, what it does before and after the fast one, and the number of events of each.
        // The last case makes the round so large that it is read in sections, which divide both transactions.
        for (begin, before, after, rows) in [
            ("BEGIN", "EVENTS", "LOCK; COMMIT", 1),
            ("BEGIN; SET CONSTRAINTS ALL IMMEDIATE", "EVENTS", "LOCK; COMMIT", 2),
            ("BEGIN; SAVEPOINT a", "EVENTS; ROLLBACK TO a; EVENTS", "LOCK; COMMIT", 1),
            ("BEGIN", "EVENTS; SAVEPOINT a; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO a", "LOCK; COMMIT", 1),
            ("BEGIN ISOLATION LEVEL SERIALIZABLE", "EVENTS", "COMMIT", 1),
            ("BEGIN", "EVENTS", "LOCK; COMMIT", 2_500),
        ] {
            if rows > 2 {
                // A small round is read in one piece. The next round waits for all further transactions.
                rig.start_relay()?;
                has_versions(&rig, last).await?;
                gate.batch_execute("SELECT pg_advisory_lock(hashtextextended('waljet.round of waljet', 0))").await?;
            }
            let later = events("1", last + rows + 1, last + 2 * rows);
            slow.batch_execute(&format!("{begin}; {}", before.replace("EVENTS", &later))).await?;
            fast.batch_execute(&format!("{begin}; {}; {LOCK}; COMMIT", events("1", last + 1, last + rows))).await?;
            slow.batch_execute(&after.replace("LOCK", LOCK)).await?;
            last += 2 * rows;
        }
        // A transaction that has drawn its number early still follows the one whose lock it has waited for.
        slow.batch_execute(&format!("BEGIN; {}; SET CONSTRAINTS ALL IMMEDIATE", events("2", last + 2, last + 2)))
            .await?;
        fast.batch_execute(&format!("{LOCK}; {}", events("1", last + 1, last + 1))).await?;
        slow.batch_execute(&format!("{LOCK}; {}; COMMIT", events("1", last + 3, last + 3))).await?;
        // A migration can still alter the table after it has published.
        sql_on(&rig, &format!("{}; ALTER TABLE outbox ADD note text", events("1", last + 4, last + 4))).await?;

        // The relay that takes over reads the recorded round in the same order.
        rig.nats.stop().await?;
        gate.batch_execute("SELECT pg_advisory_unlock_all()").await?;
        wait_for_count(&rig, "waljet.round WHERE counts LIKE '0:1 %'", 1).await?;
        rig.relay()?.kill()?;
        rig.nats.start_again().await?;
        rig.start_relay()?;
        has_versions(&rig, last + 4).await?;
        wait_for_count(&rig, "waljet.commit_order", 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_the_trigger_stops_the_relay_until_init_adds_it() -> Result<()> {
    let mut rig = polled().await?;
    done(&rig, &["init"]).await?;
    sql_on(&rig, &format!("{}; DROP TRIGGER waljet_commit ON outbox", events("1", 1, 1))).await?;
    sql_on(&rig, &events("1", 2, 2)).await?;
    run_ends(&mut rig, 3, "poll-sequence").await?.hints(&["waljet init"]);
    done(&rig, &["init"]).await?;
    sql_on(&rig, &events("1", 3, 3)).await?;
    assert_eq!(count(&rig, "waljet.commit_order").await?, 2);
    rig.start_relay()?;
    has_versions(&rig, 3).await?;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_writers_of_a_relay_with_a_slot_draw_no_numbers() -> Result<()> {
    let mut rig = newest().await?;
    let triggers = async |rig: &mut Rig, source: &str| {
        rig.set("postgres.source", source)?;
        done(rig, &["init"]).await?;
        count(rig, "pg_trigger WHERE tgname = 'waljet_commit'").await
    };
    ensure!(triggers(&mut rig, "poll").await? == 1 && triggers(&mut rig, "wal").await? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trigger_fails_no_commit_and_leaves_a_replicated_commit_order_alone() -> Result<()> {
    let (mut publisher, mut subscriber) = (oldest().await?, newest().await?);
    for rig in [&mut publisher, &mut subscriber] {
        rig.set("postgres.source", "poll")?;
        rig.init().await?;
    }
    sql_on(&publisher, "CREATE PUBLICATION copy FOR TABLE outbox, waljet.commit_order").await?;
    let url = publisher.postgres.url();
    let subscribe = format!("CREATE SUBSCRIPTION copy CONNECTION '{url}' PUBLICATION copy WITH (copy_data = false)");
    sql_on(&subscriber, &subscribe).await?;
    sql_on(&publisher, &format!("BEGIN; {}; SET TRANSACTION READ ONLY; COMMIT", events("1", 1, 1))).await?;
    wait_for_count(&subscriber, "outbox", 1).await?;
    wait_for_count(&subscriber, "waljet.commit_order", 1).await?;
    publisher.start_relay()?;
    has_versions(&publisher, 1).await?;

    // A subscriber that is polled itself receives only the outbox.
    sql_on(&publisher, "ALTER PUBLICATION copy DROP TABLE waljet.commit_order").await?;
    sql_on(&subscriber, "ALTER SUBSCRIPTION copy REFRESH PUBLICATION").await?;
    sql_on(&publisher, &events("1", 2, 2)).await?;
    wait_for_count(&subscriber, "waljet.commit_order JOIN outbox USING (xid) WHERE payload->>'version' = '2'", 1).await
}
