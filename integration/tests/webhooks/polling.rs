//! Webhooks with `postgres.source = "poll"`.

use anyhow::Result;
use waljet_integration::newest;
use waljet_testbed::{Pooler, Reply};

use super::world::{World, numbers};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn polled_events_are_delivered_through_a_pooler() -> Result<()> {
    let mut rig = newest().await?;
    let pooler = Pooler::start(&rig.postgres, &["postgres"]).await?;
    rig.set("postgres.source", "poll")?;
    rig.set("postgres.url", &format!("postgres://postgres@127.0.0.1:{}/postgres", pooler.port()))?;
    let mut world = World::on(rig, &[], &["shop"]).await?;
    world.reply_first([Reply::Status(503)]);
    world.commit("shop", 1..=20, "'one'").await?;
    assert_eq!(world.delivered("shop", 20).await?, numbers(1..=20));
    world.stop()
}
