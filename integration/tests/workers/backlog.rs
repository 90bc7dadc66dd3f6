//! What the commands say about the events in a consumer's database. The tests write the rows, so no dispatcher runs.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{fails, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, connect};

use super::shop::{Shop, url};

/// The rows 1 to 4 are held up, and 5 and 6 wait behind two of them. The rows from 7 on only wait for their turn. The
/// oldest event that counts as lag has waited for ten minutes.
const ROWS: &str = "
    INSERT INTO waljet.consumer_event (consumer, key, event_id, head, payload, dead, attempts, due, reason, stored_at)
    SELECT c.id, key, n, '', '', dead, attempts, now() + due::interval, reason, now() - age::interval
    FROM waljet.consumer c, (VALUES
        (1, 'dead', true, 15, NULL, 'no such customer', '9 h'),
        (2, 'failed', false, 3, '1 h', 'the provider is away', '1 min'),
        (3, 'postponed', false, 0, '1 h', 'too many requests', '1 min'),
        (4, 'unserved', false, 0, '1 h', 'no running worker has a handler for order.lost', '1 min'),
        (5, 'dead', false, 0, '-1 min', NULL, '10 min'),
        (6, 'failed', false, 0, NULL, NULL, '1 min'),
        (7, 'moved', false, 0, '-1 min', NULL, '1 min'),
        (8, 'moved', false, 0, NULL, NULL, '1 min'),
        (9, 'old', false, 0, '-1 min', 'it waits here so that it holds back no other aggregate', '1 min'),
        (10, 'served', false, 0, '-1 s', 'no running worker has a handler for order.paid', '1 min')
    ) e (n, key, dead, attempts, due, reason, age) ORDER BY n";

/// The fewest grants with which a role can list the consumers.
const WATCHER: &str = "CREATE ROLE watcher LOGIN PASSWORD 'secret'; GRANT USAGE ON SCHEMA waljet TO watcher;
    GRANT SELECT ON waljet.consumer, waljet.consumer_position TO watcher;
    GRANT SELECT (consumer, dead, attempts) ON waljet.consumer_event TO watcher";

/// Returns a shop whose dispatcher has served consumer `billing`, and has ended.
async fn with_rows(rig: Rig) -> Result<Shop> {
    let mut shop = Shop::open(rig).await?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{order.*}')").await?;
    shop.until("EXISTS (SELECT FROM waljet.consumer_dispatch WHERE report IS NOT NULL)").await?;
    shop.dispatcher.kill()?;
    shop.until("NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'dispatcher')").await?;
    sql_on(&shop.rig, ROWS).await?;
    Ok(shop)
}

/// Runs a command with `--json` as a role. Returns its report and its remarks.
pub(super) async fn report(rig: &Rig, role: &str, command: &str) -> Result<(Value, String)> {
    let database = url(rig, role);
    let args: Vec<_> = command.split(' ').chain(["--json", "--database", &database]).collect();
    let printed = run_cli(rig, &args).await?;
    ensure!(printed.code == 0, "{command}: {}", printed.err);
    Ok((serde_json::from_str(&printed.out)?, printed.err))
}

async fn lag(rig: &Rig, role: &str) -> Result<f64> {
    Ok(report(rig, role, "consumers").await?.0[0]["lag_seconds"].as_f64().unwrap_or(f64::NAN))
}

fn dead_letters(command: &str) -> Vec<&str> {
    ["dead-letters", "--consumer", "billing"].into_iter().chain(command.split(' ')).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_only_wait_for_their_turn_are_neither_listed_nor_changed() -> Result<()> {
    for rig in [newest().await?, oldest().await?] {
        let shop = with_rows(rig).await?;
        let (listed, _) = report(&shop.rig, "dispatcher", "dead-letters list --consumer billing").await?;
        let states: Vec<_> = listed.as_array().into_iter().flatten().map(|letter| &letter["state"]).collect();
        assert_eq!(states, ["dead", "retry", "retry", "retry", "parked", "parked"]);
        ensure!(shop.run(&dead_letters("list")).await?.contains("the provider is away"));
        let said = shop.run(&["consumers"]).await?;
        ensure!(said.contains("1 dead letter, and 1 event waiting") && said.contains("1 event failed"), "{said}");

        shop.run(&dead_letters("retry 2 3")).await?;
        let retried = "SELECT number FROM waljet.consumer_event WHERE due >= changed_at AND due < now() AND is_early";
        shop.until(&format!("ARRAY({retried} ORDER BY 1) = '{{2,3}}'")).await?;

        fails(&shop.rig, &dead_letters("discard 7 --reason test"), 2, "dead-letter").await?;
        let asked = run_cli(&shop.rig, &dead_letters("discard --all --include-retrying --reason test")).await?.err;
        ensure!(asked.contains("1 dead letter and 3 events that wait for their next attempt"), "{asked}");
        let said = run_cli(&shop.rig, &dead_letters("discard --all --yes --reason test")).await?.err;
        ensure!(said.contains("without --include-retrying: 3 events"), "{said}");
        shop.until("(SELECT count(*) = 9 FROM waljet.consumer_event)").await?;
        shop.run(&dead_letters("discard --all --include-retrying --yes --reason test")).await?;
        shop.until("ARRAY(SELECT number FROM waljet.consumer_event ORDER BY 1) = '{5,6,7,8,9,10}'").await?;
        // The dispatcher looks only at times that it has not passed yet.
        shop.until("(SELECT bool_and(due > changed_at) FROM waljet.consumer_event WHERE number IN (5, 6))").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_includes_the_database_as_far_as_the_watcher_may_read_it() -> Result<()> {
    let shop = with_rows(oldest().await?).await?;
    let rig = &shop.rig;
    sql_on(rig, WATCHER).await?;
    ensure!((600.0..3600.0).contains(&lag(rig, "dispatcher").await?), "the dead letter counts, or the next does not");
    let (_, said) = report(rig, "watcher", "consumers").await?;
    ensure!(said.contains("may not read the age of 9 events"), "{said}");
    let pause = ["consumers", "pause", "billing"];

    sql_on(rig, "GRANT SELECT (stored_at, published_at) ON waljet.consumer_event TO watcher").await?;
    ensure!((600.0..3600.0).contains(&lag(rig, "watcher").await?));
    sql_on(rig, "UPDATE waljet.consumer_event SET published_at = now() - interval '1 h' WHERE number = 8").await?;
    ensure!((3600.0..7200.0).contains(&lag(rig, "watcher").await?));
    let said = shop.ends_with(3, &["status"]).await?;
    ensure!(said.contains("consumer billing: its oldest event has waited for 1h"), "{said}");

    // With these grants, it also knows why events wait.
    let grants = "GRANT SELECT ON waljet.consumer_type, waljet.consumer_dispatch TO watcher;
        GRANT SELECT (name, declared_at, accepted_gaps, paused_types, resumes)
            ON waljet.consumer_declaration TO watcher";
    sql_on(rig, grants).await?;
    ensure!(shop.run(&pause).await?.contains("the next one will apply the change"));
    let (listed, _) = report(rig, "watcher", "consumers").await?;
    let causes: Vec<_> = listed[0]["causes"].as_array().into_iter().flatten().map(|found| &found["cause"]).collect();
    assert_eq!(causes, ["no dispatcher", "paused", "dead letters", "retrying"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_cannot_work_is_refused_or_reported() -> Result<()> {
    let shop = with_rows(newest().await?).await?;
    let rig = &shop.rig;
    for wrong in ["user.created", "user.*", "", &"order.".repeat(50)] {
        fails(rig, &["consumers", "pause", "billing", wrong], 1, "consumer").await?;
    }
    let change = async |command: &str| report(rig, "dispatcher", &format!("consumers {command}")).await;
    for command in ["pause billing order.paid", "pause billing order.paid", "pause billing *.lost"] {
        change(command).await?;
    }
    assert_eq!(change("pause billing").await?.0["paused_types"], json!(["order.paid", "*.lost", "*"]));
    let (resumed, said) = change("resume billing order.paid").await?;
    assert_eq!(
        resumed,
        json!({ "name": "billing", "type": "order.paid", "paused_types": ["*.lost", "*"], "confirmed": false })
    );
    ensure!(said.contains("the whole consumer is paused; to resume it: waljet consumers resume billing\n"), "{said}");
    shop.until("(SELECT resumed_type = 'order.paid' AND resumes = 1 FROM waljet.consumer_declaration)").await?;
    assert_eq!(change("resume billing").await?.0["paused_types"], json!([]));

    // A new owner raises the epoch, and leaves the last report as it is while it waits for its stream.
    let new_owner = connect(&rig.postgres.url()).await?;
    let takeover = "UPDATE waljet.consumer_dispatch SET report = jsonb_build_object(
            'epoch', (SELECT epoch FROM waljet.consumer), 'paused_types', ARRAY['*'], 'resumes', 2);
        UPDATE waljet.consumer SET epoch = epoch + 1;
        UPDATE waljet.consumer_position SET backend = pg_backend_pid(), seen_at = now() + interval '1 h'";
    new_owner.batch_execute(takeover).await?;
    fails(rig, &["consumers", "pause", "billing"], 1, "consumer-not-confirmed")
        .await?
        .says(&["waiting for its stream"]);
    ensure!(shop.run(&["consumers"]).await?.contains("its dispatcher has not confirmed that"));
    // The first owner after an accepted gap starts events before its report removes the gap.
    let accepted = "UPDATE waljet.consumer_dispatch SET gap = '7';
        UPDATE waljet.consumer_declaration SET accepted_gaps = '{7}'";
    sql_on(rig, accepted).await?;
    ensure!(shop.run(&["consumers"]).await?.contains("its dispatcher has not confirmed that"));

    sql_on(rig, "DELETE FROM waljet.consumer_declaration").await?;
    fails(rig, &["consumers", "resume", "billing"], 1, "consumer").await?.hints(&["dead-letters retry --all"]);
    Ok(())
}
