//! A search by time includes the messages of the relay that waljet has replaced.

use anyhow::{Context, Result};
use serde_json::Value;
use waljet_integration::{broker, insert, newest, run_cli, server_time, sql_on, stored};
use waljet_testbed::{Rig, STREAM, connect};

async fn first_json(rig: &Rig, command: &str) -> Result<Value> {
    let output = run_cli(rig, &Vec::from_iter(command.split(' ').chain(["--json"]))).await?;
    let mut values = serde_json::Deserializer::from_str(&output.out).into_iter();
    Ok(values.next().context(output.err)??)
}

#[tokio::test(flavor = "multi_thread")]
async fn seek_tail_and_trace_find_the_messages_of_a_poller_by_their_time() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let (broker, database) = (broker(&rig).await?, connect(&rig.postgres.url()).await?);
    // The poller had not sent this event, so waljet stores it after messages with later times.
    sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '9', 'paid')").await?;
    let mut times = Vec::new();
    for number in 1..=3 {
        times.push(server_time(&database).await?);
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", format!("old-{number}").as_str());
        headers.insert("Aggregate-Id", "7");
        broker.publish_with_headers("outbox.order.paid", headers, "{}".into()).await?.await?;
    }
    let after_poller = server_time(&database).await?;
    rig.start_relay()?;
    insert(&rig, 1..=2).await?;
    stored(&rig, 6).await?;

    for (time, sequence) in [("1h", 1), (&*times[1], 2), (&*after_poller, 5)] {
        assert_eq!(first_json(&rig, &format!("seek --time {time}")).await?["sequence"], sequence, "{time}");
        assert_eq!(first_json(&rig, &format!("tail --since {time} --count 1")).await?["sequence"], sequence, "{time}");
    }
    let traced = first_json(&rig, &format!("trace --aggregate order/7 --since {}", times[1])).await?;
    assert_eq!(traced["events"].as_array().map(Vec::len), Some(2), "{traced}");

    first_json(&rig, "seek --time 1h --consumer search").await?;
    assert_eq!(broker.get_stream(STREAM).await?.consumer_info("search").await?.num_pending, 6);
    Ok(())
}
