//! What sessions ask of the server, so that they end with their machine. `./test --long hosts` lets machines vanish.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, insert, newest, slot_free, sql_on, stored, until_true};
use waljet_testbed::{Rig, connect, wait_for};

const SESSIONS: &str = "FROM pg_stat_activity WHERE application_name LIKE 'waljet%'";

/// Returns the seconds until the server's kernel sends a keepalive to a port.
fn next_keepalive(rig: &Rig, port: i32) -> Result<u32> {
    let ends = format!(":{:04X} 0100007F:{port:04X} ", rig.postgres.port());
    let sockets = std::fs::read_to_string("/proc/net/tcp")?;
    let timer = sockets.lines().find(|line| line.contains(&ends)).and_then(|line| line.split_whitespace().nth(5));
    let hundredths = timer.and_then(|timer| timer.strip_prefix("02:")).context("the session is not idle")?;
    Ok(u32::from_str_radix(hundredths, 16)? / 100)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn all_sessions_have_short_keepalives_unless_the_operator_has_chosen_others() -> Result<()> {
    let mut rig = newest().await?;
    rig.allow_webhooks()?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let witness = "CREATE TABLE seen (timeout text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS $$BEGIN INSERT INTO public.seen VALUES (current_setting('tcp_user_timeout')); RETURN NULL; END$$;
        CREATE TRIGGER note AFTER INSERT OR UPDATE ON waljet.checkpoint EXECUTE FUNCTION note()";
    client.batch_execute(witness).await?;
    let cases = [
        ("serve", "wal", "DEFAULT", 0..=10, "30000"),
        ("run", "wal", "3000", 11..=3000, "0"),
        ("run", "poll", "DEFAULT", 0..=10, "30000"),
    ];
    for (event, (command, source, of_role, seconds, user_timeout)) in (1..).zip(cases) {
        client
            .batch_execute(&format!("ALTER ROLE postgres SET tcp_keepalives_idle = {of_role}; DELETE FROM seen"))
            .await?;
        rig.set("postgres.source", source)?;
        if source == "poll" {
            rig.set("postgres.on_gap", "catch-up")?;
            rig.init().await?;
        }
        rig.start_relay_with(&[command])?;
        rig.ready().await?;
        insert(&rig, event..=event).await?;
        stored(&rig, event.into()).await?;
        wait_for(&format!("the keepalives of {command} with {source}"), LIMIT, async || {
            let sessions = client.query(&format!("SELECT client_port, query {SESSIONS}"), &[]).await?;
            for session in &sessions {
                let next = next_keepalive(&rig, session.get(0))?;
                ensure!(seconds.contains(&next), "{next} s after {}", session.get::<_, &str>(1));
            }
            anyhow::Ok(!sessions.is_empty())
        })
        .await?;
        until_true(&rig, &format!("SELECT bool_and(timeout = '{user_timeout}') FROM seen")).await?;
        rig.relay()?.terminate(LIMIT)?;
        until_true(&rig, &format!("NOT EXISTS (SELECT {SESSIONS})")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_lowers_only_the_default_of_the_senders_timeout() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let lowered = |rig: &Rig| rig.postgres.log().matches("set_config('wal_sender_timeout', '10000'").count();
    let cases = [
        ("60s", "DEFAULT", "0s", true),
        ("2min", "DEFAULT", "0s", false),
        ("60s", "'60s'", "0s", false),
        ("60s", "DEFAULT", "1h", false),
    ];
    for case @ (of_server, of_role, window, is_lowered) in cases {
        rig.postgres.set(&[("wal_sender_timeout", of_server), ("log_statement", "all")]).await?;
        sql_on(&rig, &format!("ALTER ROLE postgres SET wal_sender_timeout = {of_role}")).await?;
        rig.set("replay.window", window)?;
        let before = lowered(&rig);
        rig.start_relay()?;
        rig.ready().await?;
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;
        assert_eq!(lowered(&rig) > before, is_lowered, "{case:?}");
    }
    Ok(())
}
