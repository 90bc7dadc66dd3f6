//! The steps of docs/reference/upgrades.md, with a real `pg_upgrade`, while timers come due.
//!
//! `WALJET_UPGRADE_TO` names the programs of the new server. Without it, both servers have the same version.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, Readers, insert, rig, run_cli, slot_free, sql_on, until_true};
use waljet_testbed::{Pair, Rig, wait_for};

use crate::pages::section;

const PARTS: [&str; 2] = ["--with", "dispatch,deliver"];

/// Returns the arguments of the command that a section shows with this beginning.
fn command<'a>(steps: &'a str, beginning: &str) -> Result<Vec<&'a str>> {
    let shown = steps.split('`').skip(1).step_by(2).find(|code| code.starts_with(beginning));
    Ok(shown.with_context(|| format!("the page has no {beginning}"))?.split(' ').skip(1).collect())
}

/// Starts all parts, with a worker, a target and timers. Then `upgrade` ends them, and starts them on the new server.
async fn around(polls: bool, upgrade: impl AsyncFnOnce(&mut Rig, PathBuf) -> Result<()>) -> Result<()> {
    let old = Pair::newest()?.postgres;
    let new = std::env::var_os("WALJET_UPGRADE_TO").map_or(old, PathBuf::from);
    let mut rig = rig(|options| {
        options.polls = polls;
        // The default differs between versions, and both clusters must agree.
        options.postgres.initdb.push("--data-checksums".to_owned());
    })
    .await?;
    rig.allow_webhooks()?;
    run_cli(&rig, &[&["init"], &PARTS[..]].concat()).await?;
    let readers = Readers::declare(&rig).await?;
    rig.start_relay_with(&[&["run"], &PARTS[..]].concat())?;
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    Readers::with_worker(&nats, &database, async {
        insert(&rig, 1..=10).await?;
        readers.have_all_rows(&rig).await?;
        let timers = "SELECT count(waljet.schedule('order.overdue', n::text, now() + n * interval '50 ms')) FROM generate_series(1, 300) n";
        sql_on(&rig, timers).await?;
        until_true(&rig, "(SELECT count(*) > 30 FROM seen)").await?;
        upgrade(&mut rig, new).await?;
        rig.ready().await?;
        insert(&rig, 11..=20).await?;
        until_true(&rig, "NOT EXISTS (SELECT FROM waljet.timer)").await?;
        assert_eq!(readers.have_all_rows(&rig).await?.len(), 320);
        assert_eq!(rig.stored().await?, 320);
        Ok(())
    })
    .await
}

async fn upgrade_server(rig: &Rig, new: PathBuf) -> Result<()> {
    rig.postgres.stop_fast().await?;
    rig.postgres.upgrade(new).await?;
    rig.postgres.start_again().await
}

async fn repair_and_start(rig: &mut Rig, repair: &[&str]) -> Result<()> {
    let repaired = run_cli(rig, repair).await?;
    ensure!(repaired.code == 0, "{}{}", repaired.out, repaired.err);
    rig.start_relay_with(&[&["run"], &PARTS[..]].concat())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs pg_upgrade"]
    async fn no_timer_effect_or_webhook_is_lost_in_pg_upgrade_with_a_slot() -> Result<()> {
        let steps = section("docs/reference/upgrades.md", "Upgrade PostgreSQL")?;
        around(false, async |rig, new| {
            loop {
                rig.relay()?.terminate(LIMIT)?;
                slot_free(rig).await?;
                if run_cli(rig, &command(&steps, "waljet slot drop")?).await?.err.contains("unread events: 0") {
                    break;
                }
                rig.relay()?.start_again()?;
                rig.ready().await?;
            }
            ensure!(run_cli(rig, &command(&steps, "waljet slot drop --yes")?).await?.code == 0);
            upgrade_server(rig, new).await?;
            repair_and_start(rig, &command(&steps, "waljet repair --yes --is-original")?).await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs pg_upgrade"]
    async fn no_timer_effect_or_webhook_is_lost_in_pg_upgrade_with_polling() -> Result<()> {
        let steps = section("docs/reference/polling.md", "After a failover or a restore")?;
        around(true, async |rig, new| {
            rig.relay()?.terminate(LIMIT)?;
            ensure!(steps.contains("`outbox.timers = false`"));
            rig.set_raw("outbox.timers", "false")?;
            rig.relay()?.start_again()?;
            let verify = command(&steps, "waljet verify")?;
            wait_for("all rows to be published", LIMIT, async || anyhow::Ok(run_cli(rig, &verify).await?.code == 0))
                .await?;
            rig.relay()?.terminate(LIMIT)?;
            upgrade_server(rig, new).await?;
            rig.set("outbox.timers", "auto")?;
            repair_and_start(rig, &command(&steps, "waljet repair --yes --is-original --accept-gap")?).await
        })
        .await
    }
}
