//! Events that can never be published as they are: what happens to them and to later events, and what an operator can do.

mod history;
mod large;
mod odd_text;
mod poison;
mod takeover;
mod unanswered;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, insert, newest, not_ready, oldest, run_cli, sql_on};
use waljet_testbed::wait_for;

use crate::common::dead_letters::{REFUSED, fix_and_retry, other, stored};
pub(crate) use crate::common::dead_letters::{does, list, wait_for_dead_letters};

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_can_be_kept_in_jetstream_of_the_newest_and_the_oldest_server() -> Result<()> {
    for mut rig in [newest().await?, oldest().await?] {
        rig.set("dead_letter.store", "nats")?;
        fix_and_retry(rig).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_store_for_dead_letters_the_event_waits_and_readiness_says_why() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    let locked = waljet_testbed::connect(&rig.postgres.url()).await?;
    for (hide, code, show) in [
        (
            "ALTER TABLE waljet.dead_letter RENAME TO elsewhere",
            "[dead-letters-missing]",
            "ALTER TABLE waljet.elsewhere RENAME TO dead_letter",
        ),
        ("BEGIN; LOCK TABLE waljet.dead_letter", "[dead-letters-unavailable]", "COMMIT"),
    ] {
        let before = rig.stored().await?;
        locked.batch_execute(hide).await?;
        // The relay may confirm any WAL before the event's commit, including that of the statement above.
        let refused = format!("{REFUSED} RETURNING pg_current_wal_insert_lsn()::text");
        let producer = waljet_testbed::connect(&rig.postgres.url()).await?;
        let before_commit: String = producer.query_one(&refused, &[]).await?.try_get(0)?;
        other(&rig, u32::try_from(before)?).await?;
        let reason = not_ready(&rig, code, LIMIT).await?;
        ensure!(reason.contains("dead letters: "), "{reason}");
        // Others flow, and nothing past the event is confirmed.
        stored(&rig, before + 1).await?;
        if rig.polls() {
            let waiting =
                "SELECT FROM outbox, waljet.checkpoint WHERE NOT pg_visible_in_snapshot(xid, snapshot::pg_snapshot)";
            ensure!(locked.query(waiting, &[]).await?.len() >= 2, "it was confirmed");
        } else {
            ensure!(waljet_integration::confirmed_at_most(&rig, &before_commit).await?, "it was confirmed");
        }
        locked.batch_execute(show).await?;
        rig.ready().await?;
        wait_for_dead_letters(&rig, 1, 0).await?;
        does(&rig, &["discard", "--all", "--yes", "--reason", "a test"]).await?;
        wait_for_dead_letters(&rig, 0, 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_may_pass_a_dead_letter_where_that_is_wanted() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.order", "pass")?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=5).await?;
    stored(&rig, 4).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    does(&rig, &["edit", "1", "--null", "headers", "--reason", "a test"]).await?;
    does(&rig, &["retry", "1", "--wait", "90s"]).await?;
    stored(&rig, 5).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_more_wait_than_may_and_nothing_is_lost_at_the_limit() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("dead_letter.max_events", "3")?;
    rig.up().await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=6).await?;
    let reason = not_ready(&rig, "[dead-letters-full]", LIMIT).await?;
    ensure!(
        reason.contains("the limit of 3 dead letters and parked events is reached")
            && reason.contains("dead_letter.max_events"),
        "{reason}"
    );
    wait_for_dead_letters(&rig, 1, 2).await?;
    does(&rig, &["discard", "1", "--reason", "a test"]).await?;
    stored(&rig, 4).await?;
    rig.ready().await?;
    wait_for_dead_letters(&rig, 0, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_asked_of_a_dead_letter_in_another_state_is_answered_with_that_state() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=3).await?;
    wait_for_dead_letters(&rig, 1, 1).await?;
    let id = list(&rig, &["--state", "dead"]).await?[0]["id"].as_str().context("no id")?.to_owned();
    let traced = run_cli(&rig, &["trace", &id]).await?;
    ensure!(
        traced.code == 3 && traced.out.contains("dead-lettered") && traced.out.contains("header-reserved"),
        "{}",
        traced.out
    );

    let parked = does(&rig, &["retry", "2"]).await?;
    ensure!(parked.contains("waits for an earlier dead letter"), "{parked}");
    let id = list(&rig, &["--state", "parked"]).await?[0]["id"].as_str().context("no id")?.to_owned();
    let by_id = run_cli(&rig, &["dead-letters", "retry", "--id", &id, "--yes"]).await?;
    ensure!(by_id.err.contains("number 2, which waits for an earlier dead letter"), "{}", by_id.err);
    // The retry fails, and is done only once however often it is requested.
    let vain = run_cli(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;
    ensure!(vain.code == 1 && vain.out.contains("was rejected again"), "{}{}", vain.out, vain.err);
    let all = run_cli(&rig, &["dead-letters", "discard", "--all", "--reason", "a test"]).await?;
    ensure!(all.code == 2 && all.err.contains("1 dead letter would be discarded"), "{}", all.err);
    let mute = run_cli(&rig, &["dead-letters", "discard", "1"]).await?;
    ensure!(mute.code == 2 && mute.err.contains("--reason"), "{}", mute.err);
    does(&rig, &["discard", "1", "--reason", "a test"]).await?;
    wait_for_dead_letters(&rig, 0, 0).await?;
    for (command, answer) in [("retry", "was discarded"), ("discard", "was discarded")] {
        let args = [command, "1", "--reason", "again"];
        ensure!(does(&rig, &args).await?.contains(answer), "{command}");
    }
    let unknown = run_cli(&rig, &["dead-letters", "show", "77"]).await?;
    ensure!(unknown.code == 1 && unknown.err.contains("there is no dead letter 77"), "{}", unknown.err);
    assert_eq!(list(&rig, &["--all", "--code", "header-reserved"]).await?.len(), 2);
    assert_eq!(list(&rig, &["--all", "--aggregate", "order/2"]).await?.len(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_a_producer_writes_fits_into_each_store_and_stops_nobody_else() -> Result<()> {
    for store in ["postgres", "nats"] {
        let mut rig = newest().await?;
        rig.set("dead_letter.store", store)?;
        rig.set("outbox.message_prefix", "outbox")?;
        rig.up().await?;
        for hostile in [
            r#"SELECT pg_logical_emit_message(true, 'outbox', '{"id": "a\u0000b", "aggregate_type": "a", "aggregate_id": "1"}')"#,
            // A block whose id is not UTF-8.
            r"SELECT pg_logical_emit_message(true, 'outbox', '\x77616c6a65742f310a69643a20ff0a0a'::bytea)",
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', repeat('x', 1500000), 'e')",
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', E'\\u00a0', 'e')",
        ] {
            sql_on(&rig, hostile).await?;
        }
        insert(&rig, 1..=1).await?;
        stored(&rig, 1).await?;
        wait_for_dead_letters(&rig, 4, 0).await?;
        rig.ready().await?;
        does(&rig, &["discard", "--all", "--yes", "--reason", "a test"]).await?;
        wait_for_dead_letters(&rig, 0, 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_the_log_do_not_count_parked_events_as_dead_letters() -> Result<()> {
    for (store, place) in [("postgres", "waljet.dead_letter"), ("nats", "bucket \"waljet_dead_letters\"")] {
        let mut rig = newest().await?;
        rig.set("dead_letter.store", store)?;
        rig.up().await?;
        sql_on(&rig, REFUSED).await?;
        insert(&rig, 3..=5).await?;
        wait_for_dead_letters(&rig, 1, 3).await?;
        let checked = run_cli(&rig, &["check"]).await?.out;
        ensure!(checked.contains(&format!("1 open dead letter in {place}, and 3 later events wait")), "{checked}");
        rig.relay()?.terminate(LIMIT)?;
        rig.start_relay()?;
        wait_for("the count in the log", LIMIT, async || rig.log().contains("there are dead letters")).await?;
        ensure!(rig.log().contains(r#""dead_letters":1,"parked":3"#), "{}", rig.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_selected_by_their_code() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, REFUSED).await?;
    sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '2', E'a\\nb')")
        .await?;
    wait_for_dead_letters(&rig, 2, 0).await?;
    let numbers = async |args| {
        anyhow::Ok(list(&rig, args).await?.iter().map(|found| found["letter"].clone()).collect::<Vec<_>>())
    };
    assert_eq!(numbers(&["--code", "header-reserved"]).await?, [1]);
    does(&rig, &["discard", "--code", "header-reserved", "--yes", "--reason", "a test"]).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    assert_eq!(numbers(&[]).await?, [2]);
    Ok(())
}
