//! The previous relay has published events that its slot or the table still has, with their ids in its own form.

use anyhow::{Context, Result};
use async_nats::HeaderMap;
use serde_json::Value;
use waljet_integration::{broker, run_cli, sql_on};
use waljet_testbed::Rig;

use super::{BACKFILL, done, has_published, lose_slot, run_for_a_moment, team, write};

const NUMBERED_ROWS: &str = "ALTER TABLE outbox DROP id, ADD id text PRIMARY KEY;
    CREATE FUNCTION set_id() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.id = NEW.payload; RETURN NEW; END';
    CREATE TRIGGER set_id BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION set_id()";
const ALL_ROWS: std::ops::RangeInclusive<u32> = 1..=7;

/// Writes seven rows, of which the previous relay publishes five. An unrelated message has the id of the sixth.
async fn publish_as_previous_relay(rig: &Rig) -> Result<()> {
    write(rig, ALL_ROWS).await?;
    let context = broker(rig).await?;
    let messages: [(&[(&str, &str)], &str); 6] = [
        (&[("id", r#""1""#)], "1"),
        (&[("id", r#"{"schema":{"type":"string","optional":false},"payload":"2"}"#)], "2"),
        (&[("id", r#"{"schema":{"type":"int64","optional":false},"payload":3}"#)], "3"),
        (&[("Nats-Msg-Id", r#""4""#)], "4"),
        (&[("id", "5"), ("__debezium.context.connectorName", "postgresql")], "5"),
        (&[("id", "6")], "about order 6"),
    ];
    for ((lines, body), subject) in messages.into_iter().zip(["payments.taken", "orders.placed"].into_iter().cycle()) {
        let mut headers = HeaderMap::new();
        lines.iter().for_each(|(name, value)| headers.insert(*name, *value));
        context.publish_with_headers(subject, headers, body.into()).await?.await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_the_previous_relay_repeats_none_of_its_events() -> Result<()> {
    for is_shared in ["true", "false"] {
        let mut rig = team(NUMBERED_ROWS).await?;
        rig.set_raw("publisher.shared", is_shared)?;
        sql_on(&rig, "CREATE PUBLICATION waljet FOR TABLE outbox").await?;
        sql_on(&rig, "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
        publish_as_previous_relay(&rig).await?;
        done(&rig, &["init"]).await?;
        run_for_a_moment(&mut rig).await?;
        has_published(&rig, ALL_ROWS).await?;

        let printed = run_cli(&rig, &["verify", "--json"]).await?;
        let report: Value = serde_json::from_str(&printed.out).context(printed.err)?;
        assert!(report["ok"] == true && report["rows"]["stored"] == 7, "{report}");

        lose_slot(&rig).await?;
        done(&rig, &["repair", "--yes"]).await?;
        has_published(&rig, ALL_ROWS).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_repeats_none_of_the_events_of_the_previous_relay() -> Result<()> {
    let rig = team(NUMBERED_ROWS).await?;
    publish_as_previous_relay(&rig).await?;
    // The table of another service has the same numbers as ids.
    let mut headers = HeaderMap::new();
    headers.insert("id", r#""7""#);
    broker(&rig).await?.publish_with_headers("orders.invoiced", headers, "about invoice 7".into()).await?.await?;
    done(&rig, &BACKFILL).await?;
    has_published(&rig, ALL_ROWS).await?;

    lose_slot(&rig).await?;
    done(&rig, &["repair", "--yes"]).await?;
    has_published(&rig, ALL_ROWS).await
}
