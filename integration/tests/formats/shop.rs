//! A polling relay, a consumer and a deliverer continue from what those of formats 2, 4, 6 and 8 to 16 left.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::formats::{Format, Shop, succeeds};
use waljet_integration::{LIMIT, broker, newest, oldest};
use waljet_testbed::{Rig, STREAM};

use super::upgrade::start_before_init;
use crate::dead_letters::{does, list};

pub(super) async fn texts(shop: &Shop, sql: &str) -> Result<Vec<String>> {
    Ok(shop.client.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
}

/// The timer that was due fires. The other timer and the paused event wait, until they are let go.
async fn keeps_pause_and_timers(rig: &Rig, shop: &Shop) -> Result<()> {
    shop.until(
        "EXISTS (SELECT FROM outbox WHERE aggregate_id = 'due')
         AND (SELECT count(*) FROM outbox) - 1 <= (SELECT count(*) FROM effect)",
    )
    .await?;
    let mut unfinished =
        texts(shop, "SELECT aggregate_id FROM outbox WHERE id::text NOT IN (SELECT event_id FROM effect)").await?;
    unfinished.extend(texts(shop, "SELECT aggregate_id FROM waljet.timer WHERE aggregate_id <> 'repeats'").await?);
    ensure!(unfinished == ["held", "later"], "{unfinished:?}");
    succeeds(rig, "consumers resume billing").await?;
    shop.client.batch_execute("UPDATE waljet.timer SET due_at = now() WHERE aggregate_id = 'later'").await?;
    shop.until("EXISTS (SELECT FROM outbox WHERE aggregate_id = 'later')").await
}

/// The repeating timer fires for its overdue time, and keeps its calendar. `waljet serve` keeps its record.
async fn keeps_schedule_and_record(shop: &Shop) -> Result<()> {
    shop.until(
        "(SELECT count(*) FROM outbox WHERE aggregate_id = 'repeats') = 1
         AND (SELECT due_at AT TIME ZONE 'Europe/Berlin' = starts_at AT TIME ZONE 'Europe/Berlin' + interval '100 years'
              FROM waljet.timer WHERE aggregate_id = 'repeats')",
    )
    .await?;
    let sql = "SELECT place FROM waljet.installation
        WHERE created_at IN (SELECT created_at FROM recorded_installation)";
    ensure!(texts(shop, sql).await? == ["shop"], "the record of waljet serve has changed");
    Ok(())
}

/// How today's program begins with the recorded data.
#[derive(Clone, Copy)]
enum Start {
    Init,
    Serve,
    /// The stream is gone, so the recorded journal has to fill a new one.
    ServeWithoutStream,
}

async fn continues(mut rig: Rig, format: Format, start: Start) -> Result<()> {
    let mut shop = Shop::new(&mut rig, format).await?;
    let mut accepted = shop.restore(&rig).await?;
    if format >= Format::Eight {
        shop.client.batch_execute("CREATE TEMP TABLE recorded_installation AS TABLE waljet.installation").await?;
    }
    match start {
        Start::Init => {
            start_before_init(&mut rig).await?;
            rig.relay()?.terminate(LIMIT)?;
            rig.init().await?;
        }
        Start::Serve => shop.use_serve(&mut rig)?,
        Start::ServeWithoutStream => {
            shop.use_serve(&mut rig)?;
            broker(&rig).await?.delete_stream(STREAM).await?;
        }
    }
    shop.until("(SELECT bool_and(NOT waljet.first_time('billing', event_id)) FROM effect)").await?;

    shop.accept_all();
    shop.commit("bad").await?;
    shop.commit("good").await?;
    shop.start(&mut rig).await?;
    let shown: Value = serde_json::from_str(&succeeds(&rig, "targets show acme --json").await?)?;
    ensure!(shown["attempts"].as_array().is_some_and(|all| all.len() > 5), "the log of attempts is gone: {shown}");
    for owner in [["--consumer", "billing"], ["--target", "acme"]] {
        let letters = list(&rig, &owner).await?;
        ensure!(letters[0]["state"] == "dead" && letters[1]["state"] == "parked", "{owner:?}: {letters:?}");
        does(&rig, &[&["retry", "--all", "--yes"][..], &owner].concat()).await?;
    }
    succeeds(&rig, "targets resume paused").await?;
    if format >= Format::Eight {
        keeps_schedule_and_record(&shop).await?;
    }
    if format >= Format::Six {
        keeps_pause_and_timers(&rig, &shop).await?;
    }
    shop.until(
        "(SELECT count(*) FROM outbox) <= ALL (SELECT count(*) FROM effect UNION ALL SELECT delivered FROM waljet.target_status)",
    )
    .await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;

    accepted.extend(shop.accepted());
    let effects = texts(&shop, "SELECT event_id FROM effect ORDER BY n").await?;
    let of = |target: &str| accepted.iter().filter(|(path, _)| path == target).map(|(_, id)| id.clone()).collect();
    for (name, found) in [("effects", effects), ("acme", of("acme")), ("paused", of("paused"))] {
        for aggregate in ["good", "bad", "held", "due", "later", "repeats"] {
            let sql =
                format!("SELECT id::text FROM outbox WHERE aggregate_id = '{aggregate}' ORDER BY payload -> 'version'");
            let committed = texts(&shop, &sql).await?;
            let found: Vec<String> = found.iter().filter(|id| committed.contains(id)).cloned().collect();
            ensure!(found == committed, "{name} of {aggregate}: expected {committed:?}, found {found:?}");
        }
    }

    // The secret before the rotation signs, too.
    let request = shop.requests().into_iter().find(|request| request.path() == "acme").context("no request")?;
    let secret = "whsec_oMG7Q+m7iGzb3CBA0yjxuUu9lLYygaupId8qOh9bDVU=";
    let (id, time) = (request.header("webhook-id"), request.header("webhook-timestamp").parse()?);
    let signature = standardwebhooks::Webhook::new(secret)?.sign(id, time, &request.body)?;
    let signatures: Vec<&str> = request.header("webhook-signature").split(' ').collect();
    ensure!(signatures.len() == 2 && signatures.contains(&signature.as_str()), "{}", request.head);

    if format >= Format::Eleven {
        shop.check_quota_and_alias(&rig).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_consumers_and_webhooks_continue_from_format_2_after_init() -> Result<()> {
    Box::pin(continues(oldest().await?, Format::Two, Start::Init)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_parts_continue_from_format_8_after_init() -> Result<()> {
    Box::pin(continues(oldest().await?, Format::Eight, Start::Init)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_continues_from_format_8() -> Result<()> {
    Box::pin(continues(newest().await?, Format::Eight, Start::Serve)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_parts_continue_from_format_16_after_init() -> Result<()> {
    Box::pin(continues(oldest().await?, Format::Sixteen, Start::Init)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_refills_a_lost_stream_from_the_journal_of_format_13() -> Result<()> {
    Box::pin(continues(newest().await?, Format::Thirteen, Start::ServeWithoutStream)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_refills_a_lost_stream_from_the_journal_of_format_14() -> Result<()> {
    Box::pin(continues(newest().await?, Format::Fourteen, Start::ServeWithoutStream)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_refills_a_lost_stream_from_the_journal_of_format_15() -> Result<()> {
    Box::pin(continues(newest().await?, Format::Fifteen, Start::ServeWithoutStream)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_refills_a_lost_stream_from_the_journal_of_format_16() -> Result<()> {
    Box::pin(continues(newest().await?, Format::Sixteen, Start::ServeWithoutStream)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_continues_the_backfills_and_the_attempts_of_format_12() -> Result<()> {
    Box::pin(continues_with_built_in_nats(Format::Twelve)).await
}

async fn continues_with_built_in_nats(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let mut shop = Shop::new(&mut rig, format).await?;
    shop.restore_built_in().await?;
    let backfills = "SELECT concat_ws(' ', pattern, CASE WHEN backfill -> 'after' > '0' THEN 'has begun' END)
        FROM waljet.consumer_type WHERE backfill IS NOT NULL ORDER BY pattern";
    let recorded = texts(&shop, backfills).await?;
    ensure!(recorded == ["order.paid has begun", "order.sent"], "the recording has the backfills {recorded:?}");
    let sql = "SELECT concat_ws(' ', to_json(event_id), status) FROM waljet.target_attempt ORDER BY at";
    let mut attempts = texts(&shop, sql).await?;

    shop.accept_all();
    Box::pin(shop.start_built_in(&mut rig)).await?;
    succeeds(&rig, "wait --timeout 2m").await?;
    shop.until(&format!("NOT EXISTS ({backfills})")).await?;
    let committed = texts(&shop, "SELECT id::text FROM outbox ORDER BY aggregate_id, payload -> 'version'").await?;
    let sql = "SELECT event_id FROM effect JOIN outbox ON id::text = event_id ORDER BY aggregate_id, n";
    let effects = texts(&shop, sql).await?;
    ensure!(effects == committed, "expected the effects {committed:?}, found {effects:?}");

    // The success of the event that had failed comes after the recorded attempts, and replaces none of them.
    attempts.extend(texts(&shop, "SELECT concat(to_json(id), ' 200') FROM outbox WHERE aggregate_id = 'bad'").await?);
    shop.until(&format!("(SELECT count(*) FROM waljet.target_attempt) >= {}", attempts.len())).await?;
    let shown: Value = serde_json::from_str(&succeeds(&rig, "targets attempts acme --json").await?)?;
    let oldest_first = shown["attempts"].as_array().context("no attempts are listed")?.iter().rev();
    let listed: Vec<String> = oldest_first.map(|one| format!("{} {}", one["event_id"], one["status"])).collect();
    ensure!(listed == attempts, "expected the attempts {attempts:?}, found {listed:?}");
    shop.stop().await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn workers_and_webhooks_continue_from_format_4_after_init() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Four, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn workers_pauses_timers_and_webhooks_continue_from_format_6_after_init() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Six, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_refills_a_lost_stream_from_the_journal_of_format_8() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Eight, Start::ServeWithoutStream)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_9_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Nine, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_10_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Ten, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_refills_a_lost_stream_from_the_journal_of_format_9() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Nine, Start::ServeWithoutStream)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_refills_a_lost_stream_from_the_journal_of_format_10() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Ten, Start::ServeWithoutStream)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_refills_a_lost_stream_from_the_journal_of_format_11() -> Result<()> {
        Box::pin(continues(newest().await?, Format::Eleven, Start::ServeWithoutStream)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_13_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Thirteen, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_continues_the_backfills_and_the_attempts_of_format_13() -> Result<()> {
        Box::pin(continues_with_built_in_nats(Format::Thirteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_14_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Fourteen, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_continues_the_backfills_and_the_attempts_of_format_14() -> Result<()> {
        Box::pin(continues_with_built_in_nats(Format::Fourteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_15_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Fifteen, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_continues_the_backfills_and_the_attempts_of_format_15() -> Result<()> {
        Box::pin(continues_with_built_in_nats(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_parts_continue_from_format_12_after_init() -> Result<()> {
        Box::pin(continues(oldest().await?, Format::Twelve, Start::Init)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_continues_the_backfills_and_the_attempts_of_format_16() -> Result<()> {
        Box::pin(continues_with_built_in_nats(Format::Sixteen)).await
    }
}
