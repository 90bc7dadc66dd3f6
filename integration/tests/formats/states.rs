//! The states that formats 13 to 16 have added keep their meaning.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::formats::{Format, Shop, has_all, succeeds};
use waljet_integration::{LIMIT, broker, newest, run_cli, stored};
use waljet_testbed::{Program, STREAM, stored_ids};

use super::shop::texts;

/// Waits until the only target has got so many events. Returns the versions of those since the recording.
async fn versions_in_webhooks(shop: &Shop, delivered: u32) -> Result<Vec<u64>> {
    shop.until(&format!("(SELECT delivered >= {delivered} AND waiting = 0 FROM waljet.target_status)")).await?;
    Ok(shop.requests().iter().map(|request| request.number("version")).collect())
}

async fn starts_with_a_new_outbox(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let mut shop = Shop::new(&mut rig, format).await?;
    shop.restore_database("new-outbox").await?;
    // With a loaded row, all rows would stay unsent, as they do without a mark.
    texts(&shop, "DELETE FROM outbox WHERE aggregate_id = 'loaded' RETURNING aggregate_id").await?;
    shop.use_serve(&mut rig)?;
    let serve = Program::start(rig.program_options(&["serve"]))?;
    rig.ready().await?;
    shop.commit("late").await?;
    stored(&rig, 3).await.with_context(|| serve.log())?;
    let expected = texts(&shop, "SELECT id::text FROM outbox ORDER BY seq").await?;
    assert_eq!(stored_ids(&rig.nats.url(), STREAM).await?, expected);
    Ok(())
}

async fn continues_after_expiry(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let mut shop = Shop::new(&mut rig, format).await?;
    shop.restore_database("expired").await?;
    assert_eq!(texts(&shop, "SELECT walked_to::text FROM waljet.journal").await?, ["4096"]);
    shop.add_empty_pages(250).await?;
    shop.serve_with_expiry(&mut rig).await?;
    shop.until("(SELECT walked_to = 0 AND walked_at > now() - interval '1 hour' FROM waljet.journal)").await?;
    assert_eq!(texts(&shop, "SELECT aggregate_id FROM outbox").await?, ["loaded", "loaded"]);

    succeeds(&rig, "targets resume paused").await?;
    assert_eq!(versions_in_webhooks(&shop, 3).await?, [11, 12, 13]);
    if format >= Format::Sixteen {
        // Its old rows were skipped by a decision, so only a new event arrives.
        shop.commit("new").await?;
        assert_eq!(versions_in_webhooks(&shop, 4).await?.len(), 4);
        assert_eq!(texts(&shop, "SELECT count(*)::text FROM waljet.earlier_rows").await?, ["2"]);
        return shop.stop().await;
    }
    succeeds(&rig, "init --backfill").await?;
    assert_eq!(versions_in_webhooks(&shop, 5).await?, [11, 12, 13, 1, 2]);
    shop.stop().await
}

/// Without the note of the repair, the deliverer would find the same restore again, and stop.
async fn continues_after_a_repair(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let shop = Shop::new(&mut rig, format).await?;
    shop.restore_both_servers(&rig, "repaired").await?;
    rig.init().await?;
    let mut deliverer = rig.deliverer(&[], &[])?;
    versions_in_webhooks(&shop, 2).await.with_context(|| deliverer.log())?;
    rig.start_relay()?;
    rig.ready().await?;
    shop.commit("new").await?;
    versions_in_webhooks(&shop, 3).await.with_context(|| deliverer.log())?;
    let sent: Vec<String> = shop.accepted().into_iter().map(|(_, id)| id).collect();
    let stored = stored_ids(&rig.nats.url(), STREAM).await?;
    ensure!(stored.len() == 3 && sent == stored[1..], "{sent:?} were sent, and the stream has {stored:?}");
    deliverer.terminate(LIMIT).map(drop)
}

async fn finishes_the_jobs(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let mut shop = Shop::new(&mut rig, format).await?;
    shop.restore_jobs().await?;
    let dropped = "SELECT concat(jsonb_array_length(former -> 'taken_back'), ' to ', former #> '{cancelled,after}')
        FROM waljet.consumer_declaration, jsonb_array_elements(former_types) former";
    assert_eq!(texts(&shop, dropped).await?, ["254 to 256"]);
    shop.accept_all();
    shop.serve_without_nats_url(&mut rig).await?;
    let handler = Box::pin(shop.deploy_all_jobs(&rig)).await?;
    let recorded: Value = serde_json::from_str(&format.recorded("jobs/handler.json")?)?;
    ensure!(has_all(&handler, &recorded), "revision 6 of the protocol has {recorded}, but the worker sends {handler}");

    // The shelved row holds back its aggregate again, and the passed one does not.
    shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE key = 'order/sent')").await?;
    shop.commit("sent").await?;
    shop.commit("bad").await?;
    succeeds(&rig, "consumers backfill billing order.paid --yes").await?;
    let unfinished = "FROM outbox WHERE id::text NOT IN (SELECT event_id FROM effect)";
    // The events of one aggregate run one by one. So each step has its own time limit, which only a standstill exceeds.
    for remaining in [200, 150, 100, 50, 3] {
        shop.until(&format!("(SELECT count(*) {unfinished}) <= {remaining}")).await?;
    }
    assert_eq!(texts(&shop, &format!("SELECT aggregate_id {unfinished} ORDER BY 1")).await?, ["bad", "sent", "sent"]);

    succeeds(&rig, "consumers resume billing").await?;
    succeeds(&rig, "dead-letters retry --all --yes --consumer billing").await?;
    shop.until(&format!("NOT EXISTS (SELECT {unfinished})")).await?;
    let passed_last = "SELECT id::text FROM outbox ORDER BY aggregate_id, nullif(payload -> 'version', '0')";
    let effects = "SELECT event_id FROM effect JOIN outbox ON id::text = event_id ORDER BY aggregate_id, n";
    assert_eq!(texts(&shop, effects).await?, texts(&shop, passed_last).await?);
    shop.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_start_follows_the_mark_of_format_13() -> Result<()> {
    Box::pin(starts_with_a_new_outbox(Format::Thirteen)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_start_follows_the_mark_of_format_14() -> Result<()> {
    Box::pin(starts_with_a_new_outbox(Format::Fourteen)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_keeps_the_copies_and_unsent_rows_and_ends_the_walk_of_format_13() -> Result<()> {
    Box::pin(continues_after_expiry(Format::Thirteen)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_continue_after_a_repair_of_format_13() -> Result<()> {
    Box::pin(continues_after_a_repair(Format::Thirteen)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_gets_the_passed_shelved_and_cancelled_events_of_format_13_once() -> Result<()> {
    Box::pin(finishes_the_jobs(Format::Thirteen)).await
}

async fn leaves_out_the_rows_of_a_poller(format: Format) -> Result<()> {
    let mut rig = newest().await?;
    let shop = Shop::new(&mut rig, format).await?;
    shop.restore_both_servers(&rig, "takeover").await?;
    rig.init().await?;
    succeeds(&rig, "verify").await?;
    shop.commit("new").await?;
    // Without its snapshot, a catch-up has to judge each row of the table.
    let lose = "UPDATE waljet.checkpoint SET snapshot = NULL, gap = 'a test [database-changed]'";
    shop.client.batch_execute(lose).await?;
    succeeds(&rig, "repair --yes").await?;
    let expected = texts(&shop, "SELECT id::text FROM outbox WHERE aggregate_id <> 'sent' ORDER BY seq").await?;
    assert_eq!(stored_ids(&rig.nats.url(), STREAM).await?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rows_that_format_14_has_left_to_a_poller_are_never_published() -> Result<()> {
    Box::pin(leaves_out_the_rows_of_a_poller(Format::Fourteen)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_restores_the_durable_consumer_that_format_15_has_recorded() -> Result<()> {
    let mut rig = newest().await?;
    let shop = Shop::new(&mut rig, Format::Fifteen).await?;
    shop.restore_both_servers(&rig, "durable-consumer").await?;
    rig.init().await?;
    let jetstream = broker(&rig).await?;
    jetstream.delete_stream(STREAM).await?;
    succeeds(&rig, "repair --yes").await?;
    let audit = jetstream.get_stream(STREAM).await?.consumer_info("audit").await?;
    assert_eq!((audit.config.max_waiting, audit.num_pending), (7, 2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_and_the_dead_letter_of_a_shared_stream_of_format_15_are_published_again() -> Result<()> {
    let mut rig = newest().await?;
    let shop = Shop::new(&mut rig, Format::Fifteen).await?;
    Shop::use_shared_stream(&mut rig)?;
    shop.restore_both_servers(&rig, "shared-stream").await?;
    rig.init().await?;
    let jetstream = broker(&rig).await?;
    jetstream.delete_stream(STREAM).await?;
    // The fixture has no record of the stream's consumers.
    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    assert_eq!((repaired.code, repaired.out.contains("without a record")), (3, true), "{}", repaired.out);
    let ids = texts(&shop, "SELECT id::text FROM outbox ORDER BY seq").await?;
    assert_eq!(stored_ids(&rig.nats.url(), STREAM).await?, ids[..3]);

    // Without its row, the template's columns can only come from the dead letter.
    shop.client.batch_execute("DELETE FROM outbox WHERE aggregate_id = 'bad'").await?;
    rig.start_relay()?;
    rig.ready().await?;
    succeeds(&rig, "dead-letters edit 1 --set event_type=changed --reason test").await?;
    succeeds(&rig, "dead-letters retry 1 --wait 60s --reason test").await?;
    let message = jetstream.get_stream(STREAM).await?.get_raw_message(4).await?;
    assert_eq!(serde_json::from_slice::<Value>(&message.payload)?, json!({ "order": "bad", "row": 4 }));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_only_journal_of_lanes_mode_of_format_15_gets_its_sequences_and_allows_a_refill() -> Result<()> {
    let mut rig = newest().await?;
    let shop = Shop::new(&mut rig, Format::Fifteen).await?;
    Shop::use_shared_stream(&mut rig)?;
    shop.restore_both_servers(&rig, "shared-stream").await?;
    rig.init().await?;
    rig.start_relay()?;
    shop.until(
        "(SELECT stream = 'OUTBOX' FROM waljet.journal) AND (SELECT max(last_sequence) = 3 FROM waljet.journal_page)",
    )
    .await?;
    rig.relay()?.terminate(LIMIT)?;
    let before = stored_ids(&rig.nats.url(), STREAM).await?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    let refilled_to = texts(&shop, "SELECT stream || ' ' || refilled_to FROM waljet.journal").await?;
    assert_eq!(refilled_to, ["OUTBOX 3"], "{}{}", repaired.out, repaired.err);
    assert_eq!(stored_ids(&rig.nats.url(), STREAM).await?, before);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_keeps_the_copies_and_unsent_rows_and_ends_the_walk_of_format_14() -> Result<()> {
        Box::pin(continues_after_expiry(Format::Fourteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn webhooks_continue_after_a_repair_of_format_14() -> Result<()> {
        Box::pin(continues_after_a_repair(Format::Fourteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_gets_the_passed_shelved_and_cancelled_events_of_format_14_once() -> Result<()> {
        Box::pin(finishes_the_jobs(Format::Fourteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_start_follows_the_mark_of_format_15() -> Result<()> {
        Box::pin(starts_with_a_new_outbox(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_keeps_the_copies_and_unsent_rows_and_ends_the_walk_of_format_15() -> Result<()> {
        Box::pin(continues_after_expiry(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn webhooks_continue_after_a_repair_of_format_15() -> Result<()> {
        Box::pin(continues_after_a_repair(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_gets_the_passed_shelved_and_cancelled_events_of_format_15_once() -> Result<()> {
        Box::pin(finishes_the_jobs(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_that_format_15_has_left_to_a_poller_are_never_published() -> Result<()> {
        Box::pin(leaves_out_the_rows_of_a_poller(Format::Fifteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_start_follows_the_mark_of_format_16() -> Result<()> {
        Box::pin(starts_with_a_new_outbox(Format::Sixteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn serve_keeps_the_copies_and_skipped_rows_and_ends_the_walk_of_format_16() -> Result<()> {
        Box::pin(continues_after_expiry(Format::Sixteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn webhooks_continue_after_a_repair_of_format_16() -> Result<()> {
        Box::pin(continues_after_a_repair(Format::Sixteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_gets_the_passed_shelved_and_cancelled_events_of_format_16_once() -> Result<()> {
        Box::pin(finishes_the_jobs(Format::Sixteen)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_that_format_16_has_left_to_a_poller_are_never_published() -> Result<()> {
        Box::pin(leaves_out_the_rows_of_a_poller(Format::Sixteen)).await
    }
}
