//! What a customer does on its settings page must hold back neither its own new events nor another customer.

use std::thread;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_testbed::{Reply, connect};

use super::routes::{TOKEN, call};
use super::world::{NO_RETRY, OK, World};

async fn world(targets: &[&str]) -> Result<World> {
    World::start(&[&[("deliver.token", TOKEN)], NO_RETRY].concat(), targets).await
}

async fn event_id(world: &World, number: u64) -> Result<String> {
    let sql = format!("SELECT id::text FROM outbox WHERE payload ->> 'n' = '{number}'");
    Ok(connect(&world.rig.postgres.url()).await?.query_one(&sql, &[]).await?.get(0))
}

/// Returns what `trace` advises about an event at the first target, as soon as the event has a row.
async fn trace_hint(world: &World, number: u64) -> Result<Value> {
    let id = event_id(world, number).await?;
    world.until(&format!("EXISTS (SELECT FROM waljet.target_event WHERE event_id = '{id}')")).await?;
    Ok(world.json(&format!("trace {id}")).await?["targets"][0]["hint"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn repeats_hold_back_nothing_and_a_customer_discards_a_dead_letter() -> Result<()> {
    let mut world = world(&["a"]).await?;
    world.commit("a", 1..=2, "1").await?;
    world.delivered("a", 2).await?;
    world.reply(|request| match request.number("n") {
        1 => Reply::Status(409),
        2 => Reply::Status(500),
        4 => Reply::Status(422),
        _ => OK,
    });
    let id = |world: &World, number| {
        let request = world.requests("a").into_iter().find(|request| request.number("n") == number);
        json!({ "event": request.as_ref().map(|request| request.header("webhook-id")) })
    };
    // The repeat that the endpoint knows ends, and the other one waits for an hour.
    world.ok("POST /targets/a/resend", &id(&world, 1))?;
    world.has("a", "failed_attempts = 1 AND waiting = 0").await?;
    world.ok("POST /targets/a/resend", &json!({ "since": "1h" }))?;
    world.has("a", "failed_attempts = 3 AND waiting = 1 AND state = 'healthy'").await?;
    world.crash().await?;
    world.commit("a", 3..=3, "1").await?;
    world.has("a", "delivered = 3").await?;

    world.update("final_statuses = '{422}'").await?;
    world.commit("a", 4..=5, "1").await?;
    world.has("a", "dead_letters = 1 AND waiting = 2").await?;
    // The fifth event waits for the dead letter, and not for the earlier repeat.
    assert_eq!(trace_hint(&world, 5).await?, format!("waljet trace {}", event_id(&world, 4).await?));
    let (status, no_dead_letter) = world.call("POST /targets/a/discard", &id(&world, 2))?;
    assert_eq!((status, &no_dead_letter["error"]["code"]), (404, &json!("target-event")));
    assert_eq!(world.ok("POST /targets/a/discard?tenant=a", &id(&world, 4))?["discarded"], 1);
    world.has("a", "dead_letters = 0 AND delivered = 4").await?;
    assert_eq!(world.accepted("a"), [1, 2, 3, 5]);

    // A resend that has not begun is saved, too.
    world.update("paused = true").await?;
    world.ok("POST /targets/a/resend", &json!({ "since": "1h" }))?;
    world.has("a", "waiting = 6").await?;
    world.crash().await?;
    world.reply(|_| OK);
    world.update("paused = false").await?;
    world.delivered("a", 9).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_meet_a_lock_do_not_keep_another_customer_waiting() -> Result<()> {
    let world = world(&["a", "b"]).await?;
    world.update("final_statuses = '{422}'").await?;
    world.reply(|_| Reply::Status(422));
    world.commit("a", 1..=1, "1").await?;
    world.until("EXISTS (SELECT FROM waljet.target_event WHERE state = 'dead' AND head IS NOT NULL)").await?;
    let (service, port) = (connect(&world.rig.postgres.url()).await?, world.admin.port());
    let lock =
        "BEGIN; UPDATE waljet.target SET concurrency = 2 WHERE name = 'a'; SELECT FROM waljet.target_event FOR UPDATE";
    service.batch_execute(lock).await?;

    let headers = json!({ "headers": { "X-Key": "1" } });
    let of_a = [("PUT /targets/a/credentials", headers.clone()), ("POST /targets/a/discard", json!({ "dead": true }))];
    let start = |(request, body): (&'static str, Value)| thread::spawn(move || call(port, TOKEN, request, &body));
    let waiting: Vec<_> = of_a.into_iter().cycle().take(6).map(start).collect();
    let has_met_the_lock = "EXISTS (SELECT FROM pg_stat_activity
        WHERE pid <> pg_backend_pid() AND query ~ 'SET (credentials|state) = ' AND query !~ 'pg_stat_activity')";
    world.until(has_met_the_lock).await?;
    world.ok("PUT /targets/b/credentials", &headers)?;
    for request in ["GET /targets/b", "GET /targets/b/secret", "GET /targets/a"] {
        world.ok(request, &Value::Null)?;
    }
    ensure!(!waiting.iter().any(thread::JoinHandle::is_finished), "they should still wait for the lock");

    service.batch_execute("COMMIT").await?;
    for request in waiting {
        let (status, answer) = request.join().map_err(|_| anyhow::anyhow!("a request has panicked"))??;
        ensure!(status == 200, "{answer}");
    }
    world.has("a", "dead_letters = 0").await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_master_key_signs_nothing_until_it_is_accepted_and_loses_no_imported_secret() -> Result<()> {
    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let mut world = world(&["a", "b"]).await?;
    world.ok("PUT /targets/a/credentials", &json!({ "secret": SECRET }))?;
    world.until("(SELECT key_fingerprint <> '' FROM waljet.delivery)").await?;
    world.stop()?;
    let file = world.rig.config().with_file_name("webhooks.key");
    let first_key = std::fs::read(&file)?;
    std::fs::write(&file, [b'k'; 32])?;
    world.commit("b", 1..=1, "1").await?;
    world.deliverer.start_again()?;
    world.logs("deliver-master-key").await?;
    let headers = json!({ "headers": { "X-Key": "1" } });
    for (request, body) in [
        ("GET /targets/b/secret", &Value::Null),
        ("POST /targets/b/test", &Value::Null),
        ("PUT /targets/b/credentials", &headers),
    ] {
        let (status, refused) = world.call(request, body)?;
        assert_eq!((status, &refused["error"]["code"]), (409, &json!("deliver-master-key")), "{request}");
    }
    ensure!(world.ends_with(3, "check").await?.0.contains("waljet targets accept-key --yes"));
    ensure!(world.get("/readyz?standby=ok")?.status == 503 && world.requests("b").is_empty());
    assert_eq!(world.json("targets accept-key --yes").await?["accepted"], true);
    assert_eq!(world.json("targets accept-key").await?["key_changed"], false);
    world.delivered("b", 1).await?;
    assert_eq!(world.call("PUT /targets/a/credentials", &headers)?.0, 409);

    // Without a fingerprint, the credentials show it.
    world.stop()?;
    world.sql("UPDATE waljet.delivery SET key_fingerprint = ''").await?;
    ensure!(world.ends_with(3, "check").await?.0.contains("another master key"));
    std::fs::write(&file, first_key)?;
    assert_eq!(world.ends_with(0, "targets secret a").await?, (format!("{SECRET}\n"), String::new()));
    world.deliverer.start_again()?;
    world.commit("a", 1..=1, "1").await?;
    world.delivered("a", 1).await?;
    world.waljet("targets resend a --since 1h").await?;
    world.delivered("a", 2).await?;
    Ok(())
}
