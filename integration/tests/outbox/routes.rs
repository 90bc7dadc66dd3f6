//! Subjects chosen by rules, and their preview with `waljet route`.

use std::collections::HashSet;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::{Config, Source, SubjectTransform};
use serde_json::Value;
use waljet_integration::{LIMIT, broker, messages_in, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

use super::{events, header, subjects};
use crate::dead_letters::wait_for_dead_letters;

async fn insert(rig: &Rig, kind: &str, what: &str, tenant: &str, headers: &str) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, tenant_id, headers)
         VALUES ('{kind}', '1', '{what}', '{{}}', '{tenant}', '{headers}')"
    );
    sql_on(rig, &sql).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_divert_or_drop_and_a_sample_shows_it_in_advance() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw(
        "route.rules",
        "[{ event_type = [\"debug.*\", \"ping\"], drop = true },
          { aggregate_type = \"order\", tenant_id = \"acme\", subject = \"outbox.acme.{header.region}.{event_type}\" }]",
    )?;
    rig.up().await?;
    insert(&rig, "order", "paid", "acme", r#"{"region": "eu.west"}"#).await?;
    insert(&rig, "order", "ping", "acme", "{}").await?;
    insert(&rig, "order", "paid", "other", "{}").await?;
    insert(&rig, "order", "debug.x", "other", "{}").await?;
    insert(&rig, "order", "sent", "acme", "{}").await?;
    insert(&rig, "user", "left", "acme", "{}").await?;
    let messages = events(&rig, 3).await?;
    assert_eq!(subjects(&messages), ["outbox.acme.eu%2Ewest.paid", "outbox.order.paid", "outbox.user.left"]);
    rig.ready().await?;
    wait_for_dead_letters(&rig, 1, 0).await?;

    let sample = run_cli(&rig, &["route", "--sample", "5", "--json"]).await?;
    assert_eq!(sample.code, 3, "{}", sample.err);
    let found: Vec<Value> = serde_json::from_str(&sample.out)?;
    let outcomes: Vec<&str> = found.iter().filter_map(|event| event["outcome"].as_str()).collect();
    assert_eq!(outcomes, ["dropped", "published", "dropped", "dead letter", "published"]);
    assert_eq!((&found[1]["subject"], &found[1]["stream"]), (&"outbox.order.paid".into(), &"OUTBOX".into()));
    assert!(found[3]["why"].as_str().is_some_and(|why| why.contains("header.region")), "{:?}", found[3]);
    let text = run_cli(&rig, &["route", "--sample", "1"]).await?;
    assert!(text.code == 0 && text.out.contains("outbox.user.left") && !text.out.contains("ping"), "{}", text.out);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_is_the_one_that_the_broker_computes() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("route.subject", "outbox.{aggregate_type}.{aggregate_id}.{partition:16}")?;
    rig.up().await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', CASE WHEN n % 10 = 0 THEN 'Łódź. ' ELSE '' END || n, 'placed', '{}' FROM generate_series(1, 200) n";
    sql_on(&rig, sql).await?;
    events(&rig, 200).await?;
    let transform = SubjectTransform {
        source: "outbox.*.*.*".to_owned(),
        destination: "check.{{wildcard(3)}}.{{partition(16,1,2)}}".to_owned(),
    };
    let source = Source { name: "OUTBOX".to_owned(), subject_transforms: vec![transform], ..Source::default() };
    let config = Config { name: "CHECK".to_owned(), sources: Some(vec![source]), ..Config::default() };
    broker(&rig).await?.create_stream(config).await?;
    let checked = wait_for("the broker's partitions", LIMIT, async || {
        let checked = messages_in(&rig, "CHECK").await?;
        Ok::<_, anyhow::Error>((checked.len() == 200).then_some(checked))
    });
    let subjects: HashSet<String> = checked.await?.iter().map(|message| message.subject.to_string()).collect();
    ensure!(subjects.len() == 16, "{subjects:?}");
    for subject in subjects {
        let partitions: Vec<&str> = subject.split('.').skip(1).collect();
        ensure!(partitions[0] == partitions[1], "waljet and the broker disagree: {subject}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_state_their_type_unless_the_row_does() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, "order", "paid", "acme", "{}").await?;
    insert(&rig, "order", "paid", "acme", r#"{"event-type": "OrderPaid"}"#).await?;
    let messages = events(&rig, 2).await?;
    let named = |message: usize, name: &str| header(&messages[message], name);
    assert_eq!((named(0, "Aggregate-Type"), named(0, "Tenant-Id")), (Some("order"), Some("acme")));
    assert_eq!((named(0, "Event-Type"), named(0, "Schema-Version")), (Some("paid"), Some("1")));
    assert_eq!((named(1, "event-type"), named(1, "Event-Type")), (Some("OrderPaid"), None));
    assert_eq!(named(1, "Aggregate-Type"), Some("order"));
    Ok(())
}

/// Several streams: the broker copies each stream's part to it, once and in order like the relay.
async fn streams_that_source_the_relays_get_their_part(mut rig: Rig) -> Result<()> {
    rig.set("route.subject", "outbox.{tenant_id}.{event_type}")?;
    rig.up().await?;
    let context = broker(&rig).await?;
    for tenant in ["acme", "globex"] {
        let source = Source {
            name: "OUTBOX".to_owned(),
            filter_subject: Some(format!("outbox.{tenant}.>")),
            ..Source::default()
        };
        context
            .create_stream(Config { name: tenant.to_owned(), sources: Some(vec![source]), ..Config::default() })
            .await?;
    }
    let client = connect(&rig.postgres.url()).await?;
    for batch in 0..10 {
        client
            .batch_execute(&format!(
                "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
                 SELECT 'order', n::text, 'paid', CASE n % 2 WHEN 0 THEN 'acme' ELSE 'globex' END, to_jsonb(n)
                 FROM generate_series({batch} * 100, {batch} * 100 + 99) n"
            ))
            .await?;
        if batch == 5 {
            rig.relay()?.kill()?;
            rig.nats.kill().await?;
            rig.nats.start_again().await?;
            rig.start_relay()?;
        }
    }
    events(&rig, 1_000).await?;
    for (tenant, remainder) in [("acme", 0), ("globex", 1)] {
        let part = wait_for("the broker to copy", LIMIT, async || {
            let part = messages_in(&rig, tenant).await?;
            ensure!(part.len() >= 500, "{tenant} has {} messages", part.len());
            Ok::<_, anyhow::Error>(Some(part))
        });
        let part = part.await.with_context(|| rig.log())?;
        let numbers: Vec<usize> =
            part.iter().map(|message| Ok(serde_json::from_slice(&message.payload)?)).collect::<Result<_>>()?;
        assert_eq!(numbers, (0..500).map(|n| n * 2 + remainder).collect::<Vec<_>>());
        ensure!(part.iter().all(|message| header(message, "Nats-Msg-Id").is_some()), "ids are missing");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_source_the_relays_get_their_part_of_it_with_the_newest_servers() -> Result<()> {
    for mode in ["fast", "chain"] {
        let mut rig = newest().await?;
        rig.set("publisher.mode", mode)?;
        streams_that_source_the_relays_get_their_part(rig).await.context(mode)?;
    }
    Ok(())
}

mod long {
    use super::*;

    /// Before 2.10.14, the broker checks the relay's expected sequence on the copies, too, although it was meant for the first stream.
    #[tokio::test(flavor = "multi_thread")]
    async fn streams_that_source_the_relays_get_their_part_of_it_with_the_oldest_servers() -> Result<()> {
        let mut rig = oldest().await?;
        rig.set("publisher.mode", "lanes")?;
        streams_that_source_the_relays_get_their_part(rig).await
    }
}
