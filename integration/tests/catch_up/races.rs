//! Another instance acts at the worst moment of a relay's start.

use anyhow::{Context, Result, ensure};
use waljet_integration::formats::serve_with_built_in_nats;
use waljet_integration::{LIMIT, insert, newest, rig, sql_on, stored, until_true};
use waljet_testbed::{Mode, Proxy, Rig, connect, wait_for};

use super::{DROP_SLOT, IS_STREAMING};

/// Lets a relay store one event, and commits two more after its end.
async fn run_once(rig: &mut Rig) -> Result<()> {
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    insert(rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(rig, 2..=3).await
}

async fn behind_a_proxy() -> Result<(Rig, Proxy)> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    Ok((rig, proxy))
}

/// Runs the SQL of a `rival` while the proxy holds a statement of the relay back.
async fn overtake(rig: &Rig, proxy: &Proxy, rival: &str) -> Result<()> {
    wait_for("the relay's statement", LIMIT, async || proxy.held() > 0).await.with_context(|| rig.log())?;
    sql_on(rig, rival).await?;
    proxy.set(Mode::Pass)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_dropped_just_before_replication_starts_is_caught_up() -> Result<()> {
    let (mut rig, proxy) = behind_a_proxy().await?;
    run_once(&mut rig).await?;
    proxy.set(Mode::HoldAt("START_REPLICATION"))?;
    rig.start_relay()?;
    overtake(&rig, &proxy, DROP_SLOT).await?;
    stored(&rig, 3).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_does_not_change_to_polling_if_its_leader_has_just_replaced_the_slot() -> Result<()> {
    let (rig, proxy) = behind_a_proxy().await?;
    // Only with its built-in NATS server does it ever give a slot up.
    let mut serve = serve_with_built_in_nats(&rig)?;
    rig.ready().await?;
    serve.terminate(LIMIT)?;
    sql_on(&rig, DROP_SLOT).await?;
    proxy.set(Mode::HoldAt("SELECT database FROM pg_replication_slots"))?;
    serve.start_again()?;
    overtake(&rig, &proxy, "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
    until_true(&rig, IS_STREAMING).await.with_context(|| serve.log())?;
    serve.terminate(LIMIT).map(drop)
}

/// Plays a second relay, which takes the free lease for two seconds after each refill, as it would for its own refill.
/// A relay gives the lease up twice: when it has found the gap, and after its refill.
const RIVAL: &str = "
    CREATE TABLE turn ();
    CREATE FUNCTION take_turn() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
        INSERT INTO public.turn DEFAULT VALUES;
        IF count(*) % 2 = 1 FROM public.turn THEN RETURN NEW; END IF;
        NEW.owner := gen_random_uuid(); NEW.renewed_at := clock_timestamp() - interval '8 s'; RETURN NEW; END$$;
    CREATE TRIGGER take_turn BEFORE UPDATE ON waljet.checkpoint FOR EACH ROW
        WHEN (OLD.owner IS NOT NULL AND NEW.owner IS NULL AND NEW.gap IS NOT NULL) EXECUTE FUNCTION take_turn()";

#[tokio::test(flavor = "multi_thread")]
async fn a_polling_relay_catches_up_although_another_one_takes_the_lease_after_each_refill() -> Result<()> {
    let mut rig = rig(|options| options.polls = true).await?;
    run_once(&mut rig).await?;
    sql_on(&rig, "UPDATE waljet.checkpoint SET gap = 'the database has another timeline [database-changed]'").await?;
    sql_on(&rig, RIVAL).await?;
    rig.start_relay()?;
    stored(&rig, 3).await?;
    let turns = connect(&rig.postgres.url()).await?.query("TABLE turn", &[]).await?;
    ensure!(turns.len() >= 2, "the rival has never had the lease");
    rig.compare().await?.check()
}
