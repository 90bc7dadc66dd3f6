//! Many targets, some of them broken, while everything is killed. `./test --long webhooks` runs the long form.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;
use waljet_integration::{LIMIT, seed};
use waljet_testbed::{Reply, connect, wait_for};

use super::world::{OK, World};

/// Each target gets this many events, on this many keys.
const EVENTS: u64 = 100;
const KEYS: u64 = 10;

/// The number of a target, and that of its event.
type Delivery = (u64, u64);

/// A tenth of the targets never answer, and a twentieth fail one event.
fn reply((target, number): Delivery) -> Reply {
    match target % 20 {
        0 | 10 => Reply::Never,
        1 if number == 7 => Reply::Status(500),
        _ => Reply::Late(Duration::from_millis(20)),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_event_arrives_waits_or_is_a_dead_letter_while_everything_is_killed() -> Result<()> {
    let is_long = std::env::var_os("WALJET_WEBHOOKS").is_some();
    let (targets, kills) = if is_long { (1000, 20) } else { (60, 4) };
    let (mut world, mut random) =
        (World::start(&[("deliver.timeout", "3s")], &[]).await?, fastrand::Rng::with_seed(seed()?));
    world.reply(|request| reply((request.path().parse().unwrap_or_default(), request.number("n"))));
    world.sql(&format!("INSERT INTO waljet.target (name, url, tenant_id) SELECT t, '{}' || t, t FROM generate_series(1, {targets}) t", world.receiver.url(""))).await?;
    let mut unsaved = 0;
    for round in 0..kills {
        world.sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
             SELECT 'order', n % {KEYS}, 'created', t, jsonb_build_object('n', n) FROM generate_series({} + 1, {}) n, generate_series(1, {targets}) t ORDER BY n",
            round * EVENTS / kills,
            (round + 1) * EVENTS / kills
        ))
        .await?;
        let before = world.with_seen(<[_]>::len) + random.usize(..(targets * EVENTS / kills * 3 / 4) as usize);
        wait_for("requests to be in flight", LIMIT, async || world.with_seen(<[_]>::len) > before)
            .await
            .with_context(|| world.deliverer.log())?;
        if round == 1 {
            world.rig.postgres.kill().await?;
            world.rig.postgres.start_again().await?;
        } else if round == 2 {
            world.rig.nats.kill().await?;
            world.rig.nats.start_again().await?;
        }
        world.deliverer.kill()?;
        sleep(Duration::from_millis(300)).await;
        unsaved = accepted_but_not_saved(&world).await?;
        if is_long {
            world.deliverer.start_again()?;
        } else {
            world.crash().await?;
        }
        // Otherwise the same events would be in flight at each crash, and would be sent one by one.
        world.is_owner(&world.deliverer).await?;
        sleep(Duration::from_millis(random.u64(..1500))).await;
    }
    world
        .until(&format!(
            "(SELECT bool_and(delivered + waiting + dead_letters = {EVENTS} AND expired = 0) FROM waljet.target_status)"
        ))
        .await?;
    world.until("(SELECT bool_and(waiting = 0 OR dead_letters > 0) FROM waljet.target_status WHERE name::int % 20 NOT IN (0, 1, 10))").await?;
    let client = connect(&world.rig.postgres.url()).await?;
    let sql = "SELECT format('%s delivered, %s waiting, %s dead letters', sum(delivered), sum(waiting), sum(dead_letters)) FROM waljet.target_status";
    let state: String = client.query_one(sql, &[]).await?.get(0);

    // Whatever waits or is a dead letter can still arrive.
    world.reply(|_| OK);
    let retried = async || {
        for row in client.query("SELECT name FROM waljet.target_status WHERE dead_letters > 0", &[]).await? {
            world.waljet(&format!("dead-letters retry --all --yes --target {}", row.get::<_, &str>(0))).await?;
        }
        anyhow::Ok(
            client
                .query_one("SELECT sum(waiting + dead_letters) = 0 FROM waljet.target_status", &[])
                .await?
                .get::<_, bool>(0),
        )
    };
    wait_for("everything to arrive", LIMIT, retried).await?;
    let repeated = compare(&world).await?;
    let sql = "SELECT sum(failed_attempts)::bigint FROM waljet.target_status WHERE name::int % 20 NOT IN (0, 1, 10)";
    let timed_out: i64 = client.query_one(sql, &[]).await?.get(0);
    // On a busy machine, the answer to an accepted request may come too late. That repeats this one event.
    ensure!(
        repeated <= unsaved + usize::try_from(timed_out)?,
        "{repeated} events were repeated, but only {unsaved} were not saved at the kills, and {timed_out} attempts failed"
    );
    #[allow(clippy::print_stderr, reason = "the long form shows it")]
    {
        eprintln!(
            "{targets} targets, {kills} kills: {state}; then all arrived in order, {repeated} twice ({unsaved} were not saved)"
        );
    }
    Ok(())
}

/// Returns how many requests were accepted, up to now, whose answers a deliverer has not saved before it was killed.
async fn accepted_but_not_saved(world: &World) -> Result<usize> {
    let client = connect(&world.rig.postgres.url()).await?;
    let saved: i64 = client.query_one("SELECT sum(delivered)::bigint FROM waljet.target_status", &[]).await?.get(0);
    let accepted = world.with_seen(|seen| seen.iter().filter(|(_, accepted)| *accepted).count());
    accepted.checked_sub(saved.try_into()?).context("deliveries are saved that have not arrived")
}

/// Compares committed with accepted events, and returns how many were repeated.
async fn compare(world: &World) -> Result<usize> {
    let sql = "SELECT tenant_id::bigint, (payload ->> 'n')::bigint, id::text FROM outbox";
    let rows = connect(&world.rig.postgres.url()).await?.query(sql, &[]).await?;
    let ids: HashMap<Delivery, &str> =
        rows.iter().map(|row| ([0, 1].map(|at| row.get::<_, i64>(at).cast_unsigned()).into(), row.get(2))).collect();
    world.with_seen(|seen| {
        let (mut arrived, mut repeated) = (HashSet::new(), 0);
        for (request, accepted) in seen {
            let (target, number) = (request.path().parse()?, request.number("n"));
            ensure!(
                ids.get(&(target, number)) == Some(&request.header("webhook-id")),
                "event {number} of target {target} has another id"
            );
            ensure!(
                number <= KEYS || arrived.contains(&(target, number - KEYS)),
                "event {number} of target {target} is too early"
            );
            repeated += usize::from(*accepted && !arrived.insert((target, number)));
        }
        ensure!(arrived.len() == ids.len(), "{} of {} events have arrived", arrived.len(), ids.len());
        Ok(repeated)
    })
}
