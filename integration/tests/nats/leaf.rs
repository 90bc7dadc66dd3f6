//! A stream behind a leaf node: its server can lose messages while the relay's connection stays open.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use waljet_integration::{
    LIMIT, PrintedFault, broker, edit_stream, insert, keep_streams, nap, options, slot_free, take_streams_back,
};
use waljet_testbed::{JetStream, Nats, NatsOptions, Pair, PortLease, Rig, STREAM, wait_for};

/// A leaf node, and the port on which the hub accepts it.
pub(crate) struct Leaf {
    server: Nats,
    _port: PortLease,
}

impl Leaf {
    pub(crate) fn log(&self) -> String {
        self.server.log()
    }

    /// Waits until the stream answers through the leaf node.
    pub(crate) async fn connected(&self) -> Result<()> {
        let context = jetstream::with_domain(async_nats::connect(self.server.url()).await?, "hub");
        let answers = async || Ok::<_, anyhow::Error>(context.get_stream(STREAM).await.is_ok());
        wait_for("the leaf node to reach the hub", LIMIT, answers).await
    }
}

/// Starts a rig whose broker is a hub with these further settings, and runs `init`. The relay will connect to the leaf node.
pub(crate) async fn behind_leaf(pair: &Pair, settings: &str) -> Result<(Rig, Leaf)> {
    let port = PortLease::take()?;
    let mut options = options(pair)?;
    options.nats.extra = format!("{settings}\nleafnodes {{ listen: \"127.0.0.1:{}\" }}", port.port());
    options.nats.jetstream = Some(JetStream { extra: "domain: hub".into(), ..JetStream::default() });
    let mut rig = Rig::start(options).await?;
    let extra = format!("leafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{}\" }}] }}", port.port());
    let server =
        Nats::start(NatsOptions { jetstream: None, extra, name: "leaf".into(), ..NatsOptions::new(pair) }).await?;
    rig.set("nats.domain", "hub")?;
    rig.init().await?;
    rig.set("nats.url", &server.url())?;
    Ok((rig, Leaf { server, _port: port }))
}

/// The hub loses 20 events, and another publisher writes this many messages.
async fn hub_goes_back(pair: &Pair, mode: &str, others: u64) -> Result<()> {
    let (mut rig, leaf) = behind_leaf(pair, "").await?;
    rig.set("publisher.mode", mode)?;
    edit_stream(&rig.nats.url(), |config| config.subjects.push("other".into())).await?;
    let kept = keep_streams(&rig).await?;
    leaf.connected().await?;
    rig.start_relay()?;
    rig.ready().await?;
    // Another publisher alone is no reason to stop, even after a pause that is long enough for a restart.
    insert(&rig, 1..=10).await?;
    rig.settle(LIMIT).await?;
    broker(&rig).await?.publish("other", "{}".into()).await?.await?;
    nap(300).await;
    insert(&rig, 11..=20).await?;
    rig.settle(LIMIT).await?;
    ensure!(!rig.log().contains("stream-went-back"), "{}", rig.log());
    // A check during the outage would fail, and the relay would open the stream again.
    rig.relay()?.signal(libc::SIGSTOP)?;
    take_streams_back(&rig, &kept).await?;
    let context = broker(&rig).await?;
    for _ in 0..others {
        context.publish("other", "{}".into()).await?.await?;
    }
    leaf.connected().await?;
    insert(&rig, 21..=25).await?;
    rig.relay()?.signal(libc::SIGCONT)?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.stored().await? == others, "{exit}:\n{}", rig.log());
    PrintedFault::find(&rig.log(), "stream-went-back")?.says(&["lost messages"]).hints(&["waljet repair --yes"]);
    slot_free(&rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    let complete = wait_for("the stream to have all events", LIMIT, async || {
        let comparison = rig.compare().await?;
        ensure!((comparison.lost, comparison.duplicated, comparison.reordered_in_key) == (0, 0, 0), "{comparison}");
        Ok::<_, anyhow::Error>(true)
    });
    complete.await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_lost_events_is_a_gap_in_fast_mode() -> Result<()> {
    hub_goes_back(&Pair::newest()?, "fast", 50).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_lost_events_and_has_the_same_sequence_again_is_a_gap_in_lanes_mode() -> Result<()> {
    hub_goes_back(&Pair::newest()?, "lanes", 21).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_last_message_of_another_publisher_does_not_end_the_connection_of_the_leaf_node() -> Result<()> {
    let (mut rig, leaf) = behind_leaf(&Pair::newest()?, "").await?;
    broker(&rig).await?.publish("outbox.audit.seen", vec![b'x'; 850_000].into()).await?.await?;
    leaf.connected().await?;
    rig.start_relay()?;
    insert(&rig, 1..=2).await?;
    let is_closed = || leaf.log().to_lowercase().contains("leafnode connection closed");
    wait_for("the events", LIMIT, async || anyhow::Ok(is_closed() || rig.stored().await? == 3)).await?;
    ensure!(!is_closed(), "{}", leaf.log());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hub_that_lost_events_is_a_gap_in_serial_mode() -> Result<()> {
        hub_goes_back(&Pair::oldest()?, "serial", 50).await
    }
}
