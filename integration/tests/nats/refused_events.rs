//! Events that cannot be stored, with dead letters disabled: the relay waits at such an event, reports it, and stores no later event.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{
    LIMIT, broker, confirmed_at_most, insert, newest, not_ready, rig, run_cli, slot_free, sql_on, stream_config,
    wal_end,
};
use waljet_testbed::{Rig, connect, wait_for};

/// A refused event is tried again every 30 s.
const LOOKED_AT_AGAIN: Duration = Duration::from_secs(150);

/// Asserts that the relay is blocked: nothing more is stored, nothing is confirmed past the end that the WAL had before the event, and it
/// does not end.
async fn is_blocked(rig: &mut Rig, stored: u64, end: &str) -> Result<()> {
    wait_for("the later events to be received", LIMIT, async || {
        let status = waljet_integration::status(rig).await?;
        ensure!(status["window"]["events"].as_u64() >= Some(4), "{}", status["window"]);
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    let now = rig.stored().await?;
    ensure!(now == stored, "expected {stored} stored, found {now}");
    ensure!(confirmed_at_most(rig, end).await?, "the slot was moved past {end}");
    ensure!(rig.get("/livez").await?.status == 200);
    ensure!(rig.relay()?.ended()?.is_none(), "the relay ended:\n{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_is_too_large_holds_the_line_until_the_limit_is_raised() -> Result<()> {
    let mut rig = rig(|options| options.nats.extra = "max_payload: 64KB".into()).await?;
    rig.set("dead_letter.order", "halt")?;
    rig.init().await?;
    let stream = |max_message_size| Config { max_message_size, ..stream_config("outbox.>") };
    broker(&rig).await?.update_stream(stream(32_000)).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    let end = wal_end(&rig).await?;
    let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                 VALUES ('order', '1', 'changed', jsonb_build_object('version', 4, 'text', repeat('x', 100000)))";
    sql_on(&rig, large).await?;
    insert(&rig, 5..=7).await?;
    let reason = not_ready(&rig, "[message-too-large]", LIMIT).await?;
    assert!(reason.contains("the server's max_payload is 65536"), "{reason}");
    assert!(!reason.contains("xxx") && !rig.log().contains("xxx"), "the payload is shown");
    is_blocked(&mut rig, 3, &end).await?;

    // The broker announces neither limit to a connected client.
    rig.nats.reload("max_payload: 1MB").await?;
    broker(&rig).await?.update_stream(stream(1_000_000)).await?;
    rig.settle(LOOKED_AT_AGAIN).await?;
    rig.ready().await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    ensure!(comparison.stored == 7, "{comparison}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_with_a_header_that_is_not_for_rows_holds_the_line_until_it_is_gone_past() -> Result<()> {
    let headers = [
        (r#"{"Nats-Rollup": "all"}"#, "header \"Nats-Rollup\" is reserved"),
        (r#"{"nats-expected-stream": "OTHER"}"#, "header \"nats-expected-stream\" is reserved"),
        (r#"{"trace": "a\r\nNats-Rollup: all"}"#, "the value of header \"trace\" has a control character"),
        (r#"{"a b": "c"}"#, "header name \"a b\""),
    ];
    let mut rig = newest().await?;
    rig.set("dead_letter.order", "halt")?;
    // What the window holds when it is stopped is not going to be stored.
    rig.set("shutdown.drain_timeout", "100ms")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
               VALUES ('order', '1', 'changed', '{}', $1::text::jsonb)";
    let mut stored = 0;
    for (row, why) in headers {
        insert(&rig, 1..=1).await?;
        stored += 1;
        wait_for("the event before", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == stored)).await?;
        let end = wal_end(&rig).await?;

        client.execute(sql, &[&row]).await.with_context(|| row.to_owned())?;
        let past: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
        insert(&rig, 2..=4).await?;
        let reason = not_ready(&rig, "[header-", LIMIT).await?;
        assert!(reason.contains(why) && reason.contains("table public.outbox"), "{reason}");
        assert!(!reason.contains("all") || row.contains("Nats-Rollup\": "), "{reason}");
        is_blocked(&mut rig, stored, &end).await?;

        // Skip the event as docs/reference/errors.md describes.
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;
        let done = run_cli(&rig, &["slot", "advance", "--to", &past, "--yes"]).await?;
        ensure!(done.code == 0, "{}", done.err);
        rig.relay()?.start_again()?;
        rig.ready().await?;
        stored += 3;
        wait_for("the later events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == stored)).await?;
    }
    Ok(())
}

/// Only consumers may see the values of a row.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_a_row_says_is_in_logs_reports_or_metrics() -> Result<()> {
    const SECRET: &str = "s3cret";
    let row = |headers: &str, payload: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload, headers)
             VALUES ('order', '{SECRET}-id', 'changed', '{SECRET}-tenant', {payload}, '{headers}')"
        )
    };
    let good = format!("jsonb_build_object('text', '{SECRET}')");
    let header = format!(r#"{{"trace": "{SECRET}"}}"#);
    let refused = [
        (row(&format!(r#"{{"trace": "{SECRET}\r\nNats-Rollup: all"}}"#), &good), "header-invalid"),
        (row(&format!(r#"{{"trace": {{"{SECRET}": 1}}}}"#), &good), "header-invalid"),
        (row(&header, &format!("jsonb_build_object('text', repeat('{SECRET}', 20000))")), "message-too-large"),
    ];
    for (refused, code) in refused {
        let mut rig = rig(|options| options.nats.extra = "max_payload: 64KB".into()).await?;
        rig.set("log.level", "info,waljet=trace,waljet_pipeline=trace,waljet_postgres=trace,waljet_jetstream=trace")?;
        rig.up().await?;
        sql_on(&rig, &row(&header, &good)).await?;
        rig.settle(LIMIT).await?;
        // It has to read the stream back, too.
        rig.relay()?.start_again()?;
        rig.ready().await?;
        sql_on(&rig, &refused).await?;
        let reasons = async || {
            Ok::<_, anyhow::Error>(waljet_integration::status(&rig).await?["dead_letter_store"]["reasons"].clone())
        };
        wait_for("the dead letter", LIMIT, async || Ok::<_, anyhow::Error>(reasons().await?[code].is_object())).await?;
        // A retry, which fails, too.
        let retried = run_cli(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;
        ensure!(retried.code == 1 && retried.out.contains("rejected again"), "{}{}", retried.out, retried.err);
        let mut shown = rig.log();
        for path in ["/readyz", "/status", "/metrics"] {
            shown.push_str(&rig.get(path).await?.body);
        }
        for command in ["status", "check"] {
            let printed = run_cli(&rig, &[command]).await?;
            shown.push_str(&printed.out);
            shown.push_str(&printed.err);
        }
        let line = shown.lines().find(|line| line.contains(SECRET));
        ensure!(line.is_none(), "{}", line.unwrap_or_default());
    }
    Ok(())
}
