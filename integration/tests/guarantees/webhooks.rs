//! Webhooks arrive although the deliverer crashes.

use anyhow::Result;
use waljet_testbed::Reply;

use crate::common::world::{NO_RETRY, OK, World, numbers};

#[tokio::test(flavor = "multi_thread")]
async fn tries_are_counted_across_crashes_and_other_targets_get_nothing_again() -> Result<()> {
    let mut world = World::start(NO_RETRY, &["a", "b"]).await?;
    world.update("tenant_id = NULL, all_tenants = true").await?;
    world.reply(|request| if request.path() == "a" && request.number("n") == 1 { Reply::Status(400) } else { OK });
    world.commit("a", 1..=1, "n").await?;
    for tries in 1..=4 {
        world.has("a", &format!("failed_attempts = {tries}")).await?;
        world.commit("a", tries + 1..=tries + 1, "n").await?;
        world.has("a", &format!("delivered = {tries}")).await?;
        world.delivered("b", tries as usize + 1).await?;
        world.crash().await?;
        world.waljet("targets resume a").await?;
    }
    world.has("a", "dead_letters = 1 AND failed_attempts = 5").await?;
    assert_eq!(world.accepted("b"), numbers(1..=5));
    Ok(())
}
