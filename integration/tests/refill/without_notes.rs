//! A service sets up the stream, so waljet leaves its settings alone, and readers ask the journal.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::formats::succeeds;
use waljet_integration::{LIMIT, broker, good, insert, newest, oldest, repair, run_cli, run_cli_with, until_true};
use waljet_testbed::{Pair, Rig, STREAM, wait_for};

use super::losses::{SMALL_FILES, by_sequence, cut_power, damage_first_file, lose_disk, until_holes, until_journaled};
use super::shop::{RUN, Shop};

const NO_NOTES: (&str, &str) = ("nats.notes", "false");

/// Makes the request with which a service starts. NATS refuses `CREATE` for a stream with any other setting.
async fn start_service(rig: &Rig, verb: &str) -> Result<()> {
    let settings = json!({ "name": STREAM, "subjects": ["outbox.>"] });
    let answer: Value = broker(rig).await?.request(format!("STREAM.{verb}.{STREAM}"), &settings).await?;
    ensure!(answer["error"].is_null(), "{answer}");
    Ok(())
}

async fn service_keeps_starting(mut rig: Rig) -> Result<()> {
    start_service(&rig, "CREATE").await?;
    rig.init().await?;
    start_service(&rig, "CREATE").await.context("after init")?;
    let configured = run_cli_with(&rig, &[("WALJET_NATS__MAX_AGE", "1h")], &["check"]).await?.out;
    let texts = ["nats.max_age is 3600s", "make the following change in that service", "--max-age=3600s"];
    ensure!(texts.iter().all(|text| configured.contains(text)), "{configured}");
    let checked = good(&rig).await?;
    ensure!(checked.contains("only readers with access to the journal"), "{checked}");
    ensure!(!checked.contains("can destroy"), "{checked}");

    rig.up().await?;
    insert(&rig, 1..=3).await?;
    until_journaled(&rig, 3).await?;
    start_service(&rig, "CREATE").await.context("beside a relay")?;
    start_service(&rig, "UPDATE").await?;
    // A refill would note these copies in the stream.
    succeeds(&rig, "replay --from-lsn 0/0 --yes").await?;
    insert(&rig, 4..=4).await?;
    until_journaled(&rig, 7).await?;
    until_true(&rig, "SELECT stream_settings ? 'allow_direct' FROM waljet.journal").await?;
    rig.relay()?.terminate(LIMIT)?;
    for creator in ["service", "init", "repair"] {
        lose_disk(&rig.nats).await?;
        match creator {
            "service" => start_service(&rig, "CREATE").await?,
            "init" => rig.init().await?,
            _ => {}
        }
        repair(&rig, &[]).await.context(creator)?;
        assert_eq!(Vec::from_iter(by_sequence(&rig.nats.url()).await?.into_keys()), [1, 2, 3, 7], "{creator}");
        start_service(&rig, "CREATE").await.context(creator)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_creates_its_stream_after_init_and_after_each_refill() -> Result<()> {
    Box::pin(service_keeps_starting(newest().await?)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_keeps_creating_its_stream_on_the_oldest_servers() -> Result<()> {
    Box::pin(service_keeps_starting(oldest().await?)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_has_filled_the_stream_of_a_service_points_to_its_declaration() -> Result<()> {
    let mut rig = newest().await?;
    let settings = json!({ "name": STREAM, "subjects": ["outbox.>"], "max_msgs": 2, "discard": "new" });
    let _: Value = broker(&rig).await?.request(format!("STREAM.CREATE.{STREAM}"), &settings).await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    let is_hint = |line: &str| line.contains("stream-full") && line.contains("change in that service");
    wait_for("the hint", LIMIT, async || rig.log().lines().any(is_hint)).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_removes_its_note_on_request() -> Result<()> {
    let mut rig = newest().await?;
    let has_note = async |rig: &Rig| {
        anyhow::Ok(
            broker(rig).await?.get_stream(STREAM).await?.cached_info().config.metadata.contains_key("waljet.journal"),
        )
    };
    rig.init().await?;
    ensure!(has_note(&rig).await?);
    rig.set_raw(NO_NOTES.0, NO_NOTES.1)?;
    rig.init().await?;
    ensure!(!has_note(&rig).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_wait_at_a_hole_for_a_lost_end_and_for_a_lost_stream() -> Result<()> {
    let test = async |shop: &mut Shop| {
        shop.place(1..=2).await?;
        shop.check_effects(2).await?;
        shop.restart(&["run"])?;
        shop.place(3..=70).await?;
        until_journaled(&shop.rig, 70).await?;
        shop.rig.relay()?.terminate(LIMIT)?;
        damage_first_file(&shop.rig.nats).await?;
        shop.restart(&["run", "--with", "dispatch"])?;
        // Nothing restarts this process.
        let deliverer = shop.rig.deliverer(&[], &[])?;
        let hint = until_holes(&shop.rig).await?;
        let waits = async || deliverer.log().contains("which the relay may store again");
        wait_for("the deliverer to reach the hole", LIMIT, waits).await.with_context(|| deliverer.log())?;
        shop.repair(&hint).await?;
        assert_eq!(shop.check_effects(70).await?, 0);

        shop.place(71..=80).await?;
        shop.check_effects(80).await?;
        cut_power(&shop.rig.nats, 0.3).await?;
        shop.place(81..=82).await?;
        assert_eq!(shop.check_effects(82).await?, 0);

        lose_disk(&shop.rig.nats).await?;
        shop.init().await?;
        shop.place(83..=84).await?;
        assert_eq!(shop.check_effects(84).await?, 0);
        Ok(())
    };
    Box::pin(Shop::open_with(&Pair::newest()?, false, &[SMALL_FILES, NO_NOTES]).await?.with_readers(test)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_journal_tells_a_refilled_stream_from_another_one_when_all_events_have_expired() -> Result<()> {
    let test = async |shop: &mut Shop| {
        shop.place(1..=3).await?;
        shop.check_effects(3).await?;
        until_journaled(&shop.rig, 3).await?;
        broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?;
        until_true(&shop.rig, "SELECT floor = 4 FROM waljet.journal").await?;
        shop.rig.relay()?.terminate(LIMIT)?;
        lose_disk(&shop.rig.nats).await?;
        start_service(&shop.rig, "CREATE").await?;
        shop.restart(&RUN)?;
        shop.place(4..=5).await?;
        until_true(&shop.rig, "SELECT count(*) = 5 FROM effect").await.with_context(|| shop.rig.log())?;
        wait_for("the webhooks", LIMIT, async || shop.webhooks() == 5).await.with_context(|| shop.rig.log())?;
        let status = run_cli(&shop.rig, &["status"]).await?.out;
        ensure!(!status.contains("consumer-stream-recreated"), "{status}");

        // The sequences of this stream go to other messages.
        shop.rig.relay()?.terminate(LIMIT)?;
        lose_disk(&shop.rig.nats).await?;
        start_service(&shop.rig, "CREATE").await?;
        for _ in 0..6 {
            broker(&shop.rig).await?.publish("outbox.order.changed", "{}".into()).await?.await?;
        }
        let mut deliverer = shop.rig.deliverer(&[("WALJET_POSTGRES__ON_GAP", "halt")], &[])?;
        ensure!(deliverer.wait(LIMIT)?.code() == Some(4) && shop.webhooks() == 5, "{}", deliverer.log());
        let status = run_cli(&shop.rig, &["status"]).await?.out;
        ensure!(status.contains("consumer-stream-recreated"), "{status}");
        Ok(())
    };
    Box::pin(Shop::open_with(&Pair::newest()?, false, &[]).await?.with_readers(test)).await
}
