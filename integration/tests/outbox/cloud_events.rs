//! Events as CloudEvents, read by the official schema and by an SDK.

use anyhow::{Context, Result, ensure};
use async_nats::Message;
use cloudevents::{AttributesReader, Data, Event};
use serde_json::{Value, json};
use waljet_integration::{newest, run_cli, sql_on};

use super::{events, header};
use crate::dead_letters::wait_for_dead_letters;

/// From the CloudEvents specification 1.0.2, formats/cloudevents.json (Apache-2.0).
const SCHEMA: &str = include_str!("../fixtures/cloudevents.json");

/// Events whose payloads are of every kind.
const EVENTS: &str = r#"
    ALTER TABLE outbox ALTER payload TYPE bytea USING NULL;
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id) VALUES
        ('018f6b1e-0000-7000-8000-000000000001', 'order', '42', 'paid', '{"total": 1.50,  "total": 2}',
         '{"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "tracestate": "a=b"}', 'acme'),
        (gen_random_uuid(), 'order', '42', 'noted', 'a "text"', '{"Content-Type": "text/plain"}', NULL),
        (gen_random_uuid(), 'file', 'ü 7', 'stored', '\x00ff', '{"Content-Type": "image/png"}', NULL),
        (gen_random_uuid(), 'order', '42', 'deleted', NULL, '{}', NULL),
        (gen_random_uuid(), 'order', '43', 'wrong', 'no JSON', '{}', NULL)"#;

fn valid(event: &Value) -> Result<()> {
    let schema = jsonschema::options().should_validate_formats(true).build(&serde_json::from_str(SCHEMA)?)?;
    schema.validate(event).map_err(|error| anyhow::anyhow!("{error}: {event}"))
}

async fn published(mode: &str, count: usize) -> Result<(waljet_testbed::Rig, Vec<Message>)> {
    let mut rig = newest().await?;
    rig.set("cloudevents.mode", mode)?;
    rig.set("cloudevents.source", "/shop/orders")?;
    rig.set("cloudevents.type_prefix", "com.example.")?;
    rig.set("cloudevents.extensions", "tenant_id:tenant")?;
    rig.up().await?;
    sql_on(&rig, EVENTS).await?;
    let messages = events(&rig, count).await?;
    Ok((rig, messages))
}

#[tokio::test(flavor = "multi_thread")]
async fn in_one_piece_they_are_what_the_schema_and_the_sdk_expect() -> Result<()> {
    let (rig, messages) = published("structured", 4).await?;
    let mut read = Vec::new();
    for message in &messages {
        assert_eq!(header(message, "Content-Type"), Some("application/cloudevents+json"));
        let value: Value = serde_json::from_slice(&message.payload)?;
        valid(&value)?;
        read.push(serde_json::from_slice::<Event>(&message.payload)?);
    }
    ensure!(valid(&json!({ "id": "1", "specversion": "1.0", "type": "x" })).is_err(), "the schema is not looked at");
    let first = &read[0];
    assert_eq!((first.id(), first.ty()), ("018f6b1e-0000-7000-8000-000000000001", "com.example.paid"));
    assert_eq!((first.source().as_str(), first.subject()), ("/shop/orders", Some("42")));
    assert_eq!(first.datacontenttype(), Some("application/json"));
    ensure!(first.time().is_some() && first.extension("tenant").is_some() && first.extension("traceparent").is_some());
    // Byte for byte, duplicated members included.
    ensure!(messages[0].payload.ends_with(br#","data":{"total": 1.50,  "total": 2}}"#), "{:?}", messages[0].payload);
    assert_eq!(read[1].data(), Some(&Data::String("a \"text\"".into())));
    assert_eq!(read[2].data(), Some(&Data::Binary(vec![0, 0xff])));
    assert_eq!((read[2].subject(), read[2].datacontenttype()), (Some("ü 7"), Some("image/png")));
    assert_eq!((read[3].data(), read[3].datacontenttype()), (None, None));

    // A payload that is not JSON although its content type says so becomes a dead letter, and can get another type.
    wait_for_dead_letters(&rig, 1, 0).await?;
    let letters = run_cli(&rig, &["dead-letters", "list"]).await?.out;
    ensure!(letters.contains("payload-invalid"), "{letters}");
    let edit =
        ["dead-letters", "edit", "1", "--set", "headers={\"Content-Type\": \"text/plain\"}", "--reason", "its type"];
    let edited = run_cli(&rig, &edit).await?;
    ensure!(edited.out.contains("can be published now"), "{}{}", edited.out, edited.err);
    run_cli(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;
    let last: Event = serde_json::from_slice(&events(&rig, 5).await?[4].payload)?;
    assert_eq!(last.data(), Some(&Data::String("no JSON".into())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_their_attributes_in_headers_the_payload_stays_as_it_is() -> Result<()> {
    let (_rig, messages) = published("binary", 5).await?;
    assert_eq!(messages[0].payload.as_ref(), br#"{"total": 1.50,  "total": 2}"#);
    assert_eq!(header(&messages[0], "traceparent"), header(&messages[0], "ce-traceparent"));
    assert_eq!(header(&messages[2], "ce-subject"), Some("%C3%BC%207"));
    assert_eq!(
        (header(&messages[2], "ce-datacontenttype"), messages[2].payload.as_ref()),
        (Some("image/png"), &[0, 0xff][..])
    );
    // The binding for HTTP has the same headers, except for the content type.
    for message in &messages {
        let mut http = http::HeaderMap::new();
        for (name, values) in message.headers.as_ref().context("no headers")?.iter() {
            let name =
                if name.to_string() == "ce-datacontenttype" { "content-type".to_owned() } else { name.to_string() };
            let value = values.first().context("no value")?.as_str();
            http.insert(http::HeaderName::try_from(name)?, http::HeaderValue::from_str(value)?);
        }
        let event = cloudevents::binding::http::to_event(&http, message.payload.to_vec())?;
        assert_eq!(event.id(), header(message, "Nats-Msg-Id").unwrap_or_default());
        assert_eq!(event.source().as_str(), "/shop/orders");
        ensure!(event.ty().starts_with("com.example.") && event.time().is_some(), "{event}");
    }
    Ok(())
}
