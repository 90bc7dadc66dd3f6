//! Webhook tables that are older than the binary.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, fails, until_true};
use waljet_schema::WEBHOOKS;
use waljet_testbed::{Program, wait_for};

use super::world::World;

/// Removes the tables, sequences and functions of webhooks.
pub(super) const DROP_WEBHOOKS: &str = "DO $$ DECLARE object text; BEGIN
    FOR object IN SELECT 'TABLE IF EXISTS waljet.' || tablename FROM pg_tables
            WHERE schemaname = 'waljet' AND (tablename LIKE 'target%' OR tablename IN ('delivery', 'public_event_type'))
        UNION ALL SELECT 'FUNCTION IF EXISTS waljet.' || proname FROM pg_proc
            WHERE pronamespace = 'waljet'::regnamespace AND proname ~ 'target|webhooks|is_subscribed'
    LOOP EXECUTE 'DROP ' || object || ' CASCADE'; END LOOP; END $$;
    DROP SEQUENCE IF EXISTS waljet.target_id";

#[tokio::test(flavor = "multi_thread")]
async fn the_deliverer_waits_and_commands_fail_until_the_printed_command_has_upgraded_the_tables() -> Result<()> {
    for (version, args) in [(4, &["deliver"][..]), (WEBHOOKS.latest() - 1, &["run", "--with", "deliver"])] {
        let mut world = World::start(&[], &[]).await?;
        world.stop()?;
        world.sql(&format!("{DROP_WEBHOOKS}; {}", WEBHOOKS.between(0, version))).await?;
        let url = world.receiver.url("a");
        world.sql(&format!("INSERT INTO waljet.target (name, url, tenant_id) VALUES ('a', '{url}', 'a')")).await?;
        if args[0] == "run" {
            world.rig.relay()?.terminate(LIMIT)?;
        }
        world.deliverer = Program::start(world.rig.program_options(args))?;
        world.logs("schema-older").await?;

        world.commit("a", 1..=2, "1").await?;
        wait_for("the relay", LIMIT, async || anyhow::Ok(world.rig.stored().await? == 2)).await?;
        let ready = if args[0] == "run" { world.rig.get("/readyz?standby=ok").await? } else { world.get("/readyz")? };
        ensure!(ready.status == 503 && ready.body.contains("waljet init --deliver"), "{ready:?}");
        let shown = async || {
            let status = world.waljet("status").await?;
            ensure!(status.contains("part webhooks of schema waljet has version"), "{status}");
            Ok(true)
        };
        wait_for("the problem", LIMIT, shown).await?;
        fails(&world.rig, &["targets"], 1, "schema-older").await?;
        let refused = fails(&world.rig, &["targets", "pause", "a"], 1, "schema-older").await?;
        let unchanged = "NOT EXISTS (SELECT FROM waljet.delivery WHERE token IS NOT NULL)
            AND NOT (SELECT paused FROM waljet.target)";
        until_true(&world.rig, unchanged).await?;

        let (_, init) = refused.hint.split_once(": waljet ").context("a command")?;
        world.waljet(init).await?;
        assert_eq!(world.delivered("a", 2).await?, [1, 2]);
    }
    Ok(())
}
