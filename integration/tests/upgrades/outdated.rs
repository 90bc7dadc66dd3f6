//! A schema whose parts have different versions and owners. The tests in `formats` cover whole older installations.

use anyhow::{Result, ensure};
use tokio::net::{TcpListener, TcpStream};
use waljet_integration::formats::succeeds;
use waljet_integration::{LIMIT, fails, found, insert, newest, not_ready, run_cli, sql_on, stored};
use waljet_schema::{CONSUMERS, INBOX, PARTS, Part, TIMERS, WEBHOOKS};
use waljet_testbed::{Rig, connect};

/// Returns the parts that need an upgrade.
async fn outdated(rig: &Rig) -> Result<Vec<&'static str>> {
    let (client, mut names) = (connect(&rig.postgres.url()).await?, Vec::new());
    for part in PARTS {
        let found: String = client.query_one(&part.query(), &[]).await?.try_get(0)?;
        names.extend(waljet_schema::State::read(part, &found).filter(|state| state.is_older()).map(|_| part.name));
    }
    Ok(names)
}

/// Installs the version before the current one, as a role.
async fn install_previous(rig: &Rig, role: &str, part: Part) -> Result<()> {
    sql_on(rig, &format!("SET ROLE {role}; {}", part.between(0, part.latest() - 1))).await
}

/// Sets up a relay whose role owns the schema, without timers. The service's role may create objects there.
async fn relay_and_service() -> Result<Rig> {
    let mut rig = newest().await?;
    let roles = "CREATE ROLE relay LOGIN REPLICATION; CREATE ROLE shop LOGIN; GRANT ALL ON SCHEMA public TO relay;
        GRANT CREATE ON DATABASE postgres TO relay, shop;
        CREATE SCHEMA waljet AUTHORIZATION relay; GRANT ALL ON SCHEMA waljet TO shop";
    sql_on(&rig, roles).await?;
    log_in(&mut rig, "relay")?;
    rig.set_raw("outbox.timers", "false")?;
    rig.init().await?;
    rig.set_raw("outbox.timers", "true")?;
    Ok(rig)
}

fn log_in(rig: &mut Rig, role: &str) -> Result<()> {
    let url = rig.postgres.url().replace("postgres@", &format!("{role}@"));
    rig.set("postgres.url", &url)
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_timers_wait_for_init_while_other_events_are_published() -> Result<()> {
    let mut rig = relay_and_service().await?;
    install_previous(&rig, "relay", TIMERS).await?;
    sql_on(&rig, "SELECT waljet.schedule('order.overdue', '1', now())").await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=2).await?;
    stored(&rig, 2).await?;

    found(&rig, "schema-older").await?.says(&["part timers"]).hints(&["waljet init"]);
    fails(&rig, &["timers", "list"], 1, "schema-older").await?;
    let status = run_cli(&rig, &["status"]).await?;
    ensure!(
        status.out.contains("part timers of schema waljet") && status.out.contains("waljet init"),
        "{}",
        status.out
    );
    ensure!(rig.stored().await? == 2, "a timer has fired before the upgrade");

    rig.init().await?;
    stored(&rig, 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_upgrades_the_parts_of_its_role_and_fails_for_the_others() -> Result<()> {
    let mut rig = relay_and_service().await?;
    for (role, part) in [("relay", INBOX), ("shop", TIMERS), ("relay", WEBHOOKS)] {
        install_previous(&rig, role, part).await?;
    }
    fails(&rig, &["init"], 1, "schema-older").await?.says(&["part timers"]).hints(&["as role shop", "waljet init"]);
    assert_eq!(outdated(&rig).await?, ["timers"]);

    log_in(&mut rig, "postgres")?;
    succeeds(&rig, "init").await?;
    assert_eq!(outdated(&rig).await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_upgrades_the_schema_although_nats_is_down() -> Result<()> {
    let mut rig = relay_and_service().await?;
    install_previous(&rig, "relay", CONSUMERS).await?;
    let closed = tokio::net::TcpSocket::new_v4()?;
    closed.bind(([127, 0, 0, 1], 0).into())?;
    rig.set("nats.url", &format!("nats://{}", closed.local_addr()?))?;
    ensure!(run_cli(&rig, &["init"]).await?.code != 0, "init has not noticed that NATS is down");
    assert_eq!(outdated(&rig).await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_waits_only_if_the_part_that_it_may_not_upgrade_is_the_relays() -> Result<()> {
    let mut rig = relay_and_service().await?;
    install_previous(&rig, "shop", TIMERS).await?;
    let previous_relay = "ALTER TABLE waljet.journal DROP durable_consumers_at;
        ALTER TABLE waljet.checkpoint OWNER TO postgres; GRANT ALL ON waljet.checkpoint TO relay;
        CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
        LANGUAGE sql AS $$ SELECT 9, '0.1.0' $$";
    sql_on(&rig, previous_relay).await?;
    insert(&rig, 1..=2).await?;
    rig.start_relay_with(&["serve"])?;
    not_ready(&rig, "schema-older", LIMIT).await?;
    ensure!(rig.stored().await? == 0, "events were published before the upgrade");

    sql_on(&rig, "ALTER TABLE waljet.checkpoint OWNER TO relay").await?;
    stored(&rig, 2).await?;
    assert_eq!(outdated(&rig).await?, ["timers"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_whose_first_login_gets_no_response_still_rejects_an_outdated_schema() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "DROP FUNCTION waljet.relay_version").await?;
    let (listener, port) = (TcpListener::bind("127.0.0.1:0").await?, rig.postgres.port());
    rig.set(
        "postgres.url",
        &rig.postgres.url().replace(&port.to_string(), &listener.local_addr()?.port().to_string()),
    )?;
    let forward = async {
        let _unanswered = listener.accept().await?;
        loop {
            let (mut client, mut server) = (listener.accept().await?.0, TcpStream::connect(("127.0.0.1", port)).await?);
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    };
    tokio::select! {
        result = forward => result,
        fault = fails(&rig, &["dead-letters", "list"], 1, "dead-letters-unavailable") => {
            fault?.says(&["part relay of schema waljet has version 1"]).hints(&["waljet init"]);
            Ok(())
        }
    }
}
