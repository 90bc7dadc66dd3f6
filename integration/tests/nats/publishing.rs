//! Publishing: answers that do not come, and refusals in the middle of a pipeline.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    CONFIRMED, END, LIMIT, broker, edit_stream, found, good, insert, newest, not_ready, position, rig, status, stored,
};
use waljet_testbed::{JetStream, Rig, STREAM, connect, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_on_the_subject_is_not_taken_for_the_stream() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.ack_timeout", "1s")?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    // With this subscriber, the server does not answer "no responders".
    let silent = async_nats::connect(rig.nats.url()).await?;
    let _messages = silent.subscribe("outbox.>").await?;
    silent.flush().await?;
    // The relay also checks its stream every 3 s, and that check must not come before the timeout. So the stream is
    // deleted just after a check, which is what brings a changed setting into the status.
    let broker = broker(&rig).await?;
    edit_stream(&rig.nats.url(), |config| config.duplicate_window = Duration::from_secs(300)).await?;
    let is_checked = async || anyhow::Ok(status(&rig).await?["nats"]["duplicate_window_seconds"] == 300);
    wait_for("a check of the stream", LIMIT, is_checked).await?;
    broker.delete_stream(STREAM).await?;
    insert(&rig, 4..=4).await?;
    let pending = position(&rig, END).await?;
    insert(&rig, 5..=6).await?;
    not_ready(&rig, "[stream-missing]", LIMIT).await?;
    let reported = async || rig.log().contains("no acknowledgement within 1s; there is no stream");
    wait_for("the log to say so", LIMIT, reported).await.with_context(|| rig.log())?;
    ensure!(position(&rig, CONFIRMED).await? < pending, "something was confirmed");

    // The acknowledged events were lost with the old stream, so a person has to decide.
    rig.init().await?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.log().contains("stream-went-back"), "{exit}: {}", rig.log());
    rig.start_relay_with(&["run", "--accept-gap"])?;
    stored(&rig, 3).await
}

/// Five events of one key in one transaction, the third of which is large.
async fn five(rig: &Rig, first: u64) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', '1', 'changed', jsonb_build_object('version', n, 'text',
                   CASE WHEN n = $1 + 2 THEN repeat('x', 3000) ELSE '' END) FROM generate_series($1::bigint, $1 + 4) n";
    client.execute(sql, &[&(first as i64)]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_only_the_broker_refuses_is_overtaken_in_no_mode() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.order", "halt")?;
    rig.init().await?;
    for (round, mode) in ["fast", "chain", "lanes", "serial"].into_iter().enumerate() {
        let before = round as u64 * 5;
        rig.set("publisher.mode", mode)?;
        rig.start_relay()?;
        rig.ready().await?;
        rig.settle(LIMIT).await?;
        // The relay read the limit when it began, and does not know of this one.
        edit_stream(&rig.nats.url(), |config| config.max_message_size = 2_000).await?;
        five(&rig, before + 1).await?;
        let committed = position(&rig, END).await?;
        let reason = not_ready(&rig, "[message-too-large]", LIMIT).await?;
        stored(&rig, before + 2).await?;
        ensure!(position(&rig, CONFIRMED).await? < committed, "{mode}: confirmed past it");
        ensure!(!reason.contains("xxx"), "{mode}: {reason}");
        // Otherwise the relay would retry only after half a minute.
        edit_stream(&rig.nats.url(), |config| config.max_message_size = -1).await?;
        rig.relay()?.kill()?;
    }
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_domain_is_named_and_the_right_one_serves() -> Result<()> {
    let mut rig =
        rig(|options| options.nats.jetstream = Some(JetStream { extra: "domain: hub".into(), ..JetStream::default() }))
            .await?;
    rig.set("nats.domain", "hub")?;
    rig.init().await?;
    good(&rig).await?;
    rig.set("nats.domain", "elsewhere")?;
    found(&rig, "jetstream-unavailable").await?.hints(&["$JS.elsewhere.API", "nats.domain"]);
    rig.start_relay()?;
    not_ready(&rig, "[jetstream-unavailable]", LIMIT).await?;
    insert(&rig, 1..=3).await?;
    rig.relay()?.kill()?;
    rig.set("nats.domain", "hub")?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

/// The relay's account has no JetStream, and imports what it needs of the one that has.
const ACCOUNTS: &str = r#"
accounts {
  STORE {
    jetstream: enabled
    users: [ { user: admin, password: admin } ]
    exports: [ { service: "$JS.API.>", response_type: stream }, { service: "outbox.>", response_type: stream } ]
  }
  APP {
    users: [ { user: relay, password: secret } ]
    imports: [
      { service: { account: STORE, subject: "$JS.API.>" }, to: "store.API.>" }
      { service: { account: STORE, subject: "outbox.>" } }
    ]
  }
}
no_auth_user: admin
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_another_account_is_reached_by_what_is_imported_from_there() -> Result<()> {
    let mut rig = rig(|options| options.nats.extra = ACCOUNTS.to_owned()).await?;
    rig.init().await?;
    rig.set("nats.user", "relay")?;
    rig.set("nats.password", "secret")?;
    rig.set("nats.api_prefix", "store.API")?;
    good(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    // With the stream read back, too.
    rig.relay()?.kill()?;
    insert(&rig, 21..=40).await?;
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}
