//! The dispatcher's hints are for operators, whose workers may be in any language.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::wait_for;

use super::puppet::Puppet;
use super::shop::Shop;

#[tokio::test(flavor = "multi_thread")]
async fn the_hint_at_ignored_copies_is_a_command_that_repeats_the_events() -> Result<()> {
    const IGNORING: &str = "ignoring the copies of a replay";
    let shop = Shop::open(newest().await?).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    billing.work().await?;
    shop.run(&["replay", "--since", "1h", "--yes"]).await?;
    billing.asking(wait_for("the copy", LIMIT, async || shop.dispatcher.log().contains(IGNORING))).await?;

    let log = shop.dispatcher.log();
    let line = log.lines().find(|line| line.contains(IGNORING)).context("the line")?;
    ensure!(!line.contains(".replay("), "{line}");
    let command = line.split_once(": waljet ").and_then(|(_, rest)| rest.split('"').next());
    let command: Vec<_> = command.with_context(|| format!("no command in {line}"))?.split(' ').collect();
    billing.asking(shop.run(&[&command[..], &["--yes"]].concat())).await?;
    assert_eq!(billing.work().await?.numbers, [1]);
    Ok(())
}
