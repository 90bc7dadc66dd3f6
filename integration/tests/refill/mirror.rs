//! A mirror is promoted after its origin was lost, and the relay gets the mirror's name.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, newest, run_cli, until_true};
use waljet_testbed::{STREAM, stored_ids, wait_for};

use super::team_stream::{commit, until_confirmed};

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_mirror_that_lacks_the_newest_events_gets_them_at_their_sequences() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let jetstream = broker(&rig).await?;
    let set_up = async |verb: &str, config: Value| {
        let response: Value = jetstream.request(format!("STREAM.{verb}.COPY"), &config).await?;
        ensure!(response.get("error").is_none(), "{response}");
        Ok(())
    };
    set_up("CREATE", json!({ "name": "COPY", "mirror": { "name": STREAM } })).await?;
    let (mut committed, url) = (commit(&rig, 5).await?, rig.nats.url());
    wait_for("the mirror", LIMIT, async || anyhow::Ok(stored_ids(&url, "COPY").await?.len() == 5)).await?;
    set_up("UPDATE", json!({ "name": "COPY", "subjects": ["unused"] })).await?;
    committed.extend(commit(&rig, 3).await?);
    until_confirmed(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    jetstream.delete_stream(STREAM).await?;
    set_up("UPDATE", json!({ "name": "COPY", "subjects": ["outbox.>"] })).await?;

    rig.set("nats.stream", "COPY")?;
    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    assert_eq!(stored_ids(&url, "COPY").await?, committed, "{}{}", repaired.out, repaired.err);
    until_true(&rig, "SELECT stream = 'COPY' AND refilled_to = 8 FROM waljet.journal").await?;
    rig.start_relay()?;
    committed.extend(commit(&rig, 2).await?);
    until_confirmed(&rig).await?;
    assert_eq!(stored_ids(&url, "COPY").await?, committed);
    Ok(())
}
