//! Who gets the part for timers and its privileges, and what those hear who lack them.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, good, insert, newest, remedy, run_cli, sql_on};
use waljet_testbed::{connect, wait_for};

use super::{create_roles, init, metric, problems, published, url, value};
use crate::pages::{blocks, section};

const SET: &str = "waljet.schedule('order.overdue', '1', now())";

/// Removes the optional part, and the grants that came with it.
const WITHOUT_TIMERS: &str = "DO $$ BEGIN
        EXECUTE (SELECT 'DROP FUNCTION ' || string_agg(oid::regprocedure::text, ', ') || ' CASCADE' FROM pg_proc
            WHERE pronamespace = 'waljet'::regnamespace AND proname !~ '^relay_');
    END $$;
    DROP TABLE waljet.timer; REVOKE INSERT ON outbox FROM relay; REVOKE USAGE ON SCHEMA waljet FROM shop";

/// As on Supabase.
const DEFAULT_PRIVILEGES: &str = "CREATE ROLE anon LOGIN; GRANT USAGE ON SCHEMA waljet TO anon;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon, PUBLIC; ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO anon";

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_relay_keeps_relaying_and_each_role_learns_which_grant_it_lacks() -> Result<()> {
    let mut rig = newest().await?;
    create_roles(&mut rig).await?;
    init(&rig, "--grant-to relay --producer shop").await?;
    // With these privileges, a service that owns the outbox could run code as the relay.
    let admin = connect(&rig.postgres.url()).await?;
    let any =
        "has_table_privilege('relay', 'outbox', 'INSERT') OR has_table_privilege('relay', 'waljet.timer', 'SELECT')
        OR has_table_privilege('shop', 'waljet.timer', 'INSERT')";
    assert_eq!(value(&admin, any).await?, "false");
    init(&rig, "--grant-to relay --producer shop --timers").await?;
    init(&rig, "--grant-to relay --producer shop").await?;
    assert_eq!(value(&admin, &any.replace(" OR ", " AND ")).await?, "true");
    sql_on(&rig, &format!("{WITHOUT_TIMERS}; {DEFAULT_PRIVILEGES}")).await?;
    rig.start_relay()?;
    // Nobody has asked for timers yet.
    for command in ["check", "init"] {
        let output = run_cli(&rig, &[command]).await?;
        let text = output.out + &output.err;
        let warns = |line: &str| line.starts_with("warn") && line.contains("timers");
        ensure!(text.contains("timers") && !text.lines().any(warns), "{text}");
    }
    rig.set_raw("outbox.timers", "true")?;
    ensure!(remedy(&rig, "has no table for timers").await?.ends_with("waljet init --timers --grant-to relay"));
    let by_relay = run_cli(&rig, &["init"]).await?;
    ensure!(by_relay.code == 0 && by_relay.err.contains("warning: timers are not set up"), "{}", by_relay.err);
    // The migrations of a service must not fail in a schema that is not its own.
    let (shop, script) = (connect(&url(&rig, "shop")).await?, run_cli(&rig, &["schema", "timers"]).await?.out);
    shop.batch_execute(&script).await?;

    init(&rig, "").await?;
    let anon = connect(&url(&rig, "anon")).await?;
    let refused = value(&anon, SET).await.err().context("default privileges let anon set timers")?;
    ensure!(format!("{refused:?}").contains("--producer anon"), "{refused:?}");
    ensure!(value(&anon, "SELECT count(*) FROM waljet.timer").await.is_err());

    init(&rig, "--timers --producer shop").await?;
    let id = value(&shop, SET).await?;
    let names_grant = async || rig.log().contains("waljet init --timers --grant-to relay");
    wait_for("the relay to name the grant", LIMIT, names_grant).await?;
    metric(&rig, "waljet_timers_readable{} 0").await?;
    ensure!(problems(&rig).await?[0]["hint"].to_string().contains("waljet init --timers --grant-to relay"));
    insert(&rig, 1..=1).await?;
    ensure!(published(&rig, 1).await? != [&*id]);

    // The grants of the manual are enough, and need no restart.
    let page = section("docs/reference/privileges.md", "PostgreSQL: timers")?;
    sql_on(&rig, "REVOKE ALL ON waljet.timer FROM shop").await?;
    sql_on(&rig, &blocks(&page)[0].1.replace("TO waljet;", "TO relay;").replace("shop_service", "shop")).await?;
    ensure!(published(&rig, 2).await?[1] == id);
    ensure!(value(&shop, SET).await? == published(&rig, 3).await?[2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn timers_are_no_way_around_a_policy_and_go_to_no_outbox_of_another_service() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let policy = "CREATE ROLE tenant; ALTER TABLE outbox ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON outbox TO tenant USING (tenant_id = current_user)";
    sql_on(&rig, policy).await?;
    ensure!(init(&rig, "--timers --producer tenant").await?.contains("gets no privileges for timers"));
    let admin = connect(&rig.postgres.url()).await?;
    assert_eq!(value(&admin, "has_table_privilege('tenant', 'waljet.timer', 'INSERT')").await?, "false");

    // The grant may be older than the policy.
    sql_on(&rig, "GRANT ALL ON waljet.timer TO tenant").await?;
    let hint = remedy(&rig, "tenant may set timers").await?;
    sql_on(&rig, hint.split_once(": ").context("the hint has no statement")?.1).await?;
    ensure!(!good(&rig).await?.contains("may set timers"));

    // A second relay in the same database.
    for (key, text) in [("outbox.table", "billing.outbox"), ("postgres.slot", "b"), ("postgres.publication", "b")] {
        rig.set(key, text)?;
    }
    rig.init().await?;
    ensure!(good(&rig).await?.contains("the relay that reads public.outbox moves them"));
    rig.set_raw("outbox.timers", "true")?;
    value(&admin, SET).await?;
    sql_on(&rig, "ALTER TABLE billing.outbox OWNER TO tenant").await?;
    remedy(&rig, "can run code as the relay's role").await?;
    sql_on(&rig, "ALTER TABLE billing.outbox ALTER id DROP DEFAULT, ALTER id TYPE bigint USING 1").await?;
    ensure!(remedy(&rig, "has type bigint, expected uuid or text").await?.contains("outbox.timers = false"));
    rig.set_raw("outbox.timers", "false")?;
    ensure!(!good(&rig).await?.contains("timers"));
    Ok(())
}
