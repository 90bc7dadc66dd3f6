//! `verify --against` compares the subjects and headers of another relay with those that waljet would send.

use anyhow::Result;
use async_nats::HeaderMap;
use async_nats::jetstream::stream::Config;
use waljet_integration::{broker, newest, sql_on, stream_config};
use waljet_testbed::STREAM;

use crate::verify::{commit, finds, id};

const TABLE: &str =
    "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
    event_type text NOT NULL, payload jsonb)";

#[tokio::test(flavor = "multi_thread")]
async fn other_subjects_and_header_values_fail_only_against_the_configured_stream() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, TABLE).await?;
    commit(&rig, 1, 4).await?;
    rig.set("route.subject", "outbox.{aggregate_type}.{event_type}")?;
    let broker = broker(&rig).await?;
    let with_schema = |id| format!(r#"{{"schema":{{"type":"string","optional":false}},"payload":"{id}"}}"#);
    for (stream, prefix) in [(STREAM, "outbox"), ("SHADOW", "shadow")] {
        broker.create_stream(Config { name: stream.into(), ..stream_config(&format!("{prefix}.>")) }).await?;
        for (number, subject, sent_id, key) in [
            (1, "order.paid", format!("{:?}", id(1)), "1"),
            (2, "order.paid", with_schema(id(2)), "2"),
            (3, "event.order", id(3), "3"),
            (4, "order.paid", id(4), "secret"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("id", sent_id);
            headers.insert("Aggregate-Id", key);
            headers.insert("X-Token", "secret");
            let body = format!("{{\"n\":{number}}}");
            broker.publish_with_headers(format!("{prefix}.{subject}"), headers, body.into()).await?.await?;
        }
    }
    let notes = ["other values in these headers: \"Aggregate-Id\"", "not send these headers: \"X-Token\", \"id\""];
    for (stream, differences, subjects) in [
        (STREAM, &[("changed", 3), ("changed", 4)][..], "in 1 of the messages: one has subject \"outbox.event.order\""),
        ("SHADOW", &[], "in 4 of the messages: one has subject \"shadow."),
    ] {
        let report = finds(&rig, &["--against", &format!("stream:{stream}"), "--wait", "0s"], differences).await?;
        assert_eq!(report["rows"]["stored"], 4, "{report}");
        let found: Vec<String> = serde_json::from_value(report["notes"].clone())?;
        for note in notes.into_iter().chain([subjects]) {
            assert!(found.iter().any(|found| found.contains(note)), "{note}: {report}");
        }
        assert!(!report.to_string().contains("secret"), "{report}");
    }
    Ok(())
}
