//! Commands and routes show what an event really has: ids of any characters, long numbers, and no hidden value.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Rejected, connect};
use waljet_integration::{LIMIT, run_cli};
use waljet_testbed::{HttpResponse, Reply, http_send, wait_for};

use super::routes::TOKEN;
use super::world::World;

const NUMBER: &str = "123456789012345678901";
const SECRET: &str = "hunter2";
const OWNERS: [&str; 2] = ["--target acme", "--consumer billing"];

/// In the tables of webhooks, it is encoded and then cut off.
fn long_id() -> String {
    "東".repeat(40)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_follows_events_with_any_ids_and_sees_all_but_the_hidden_values() -> Result<()> {
    let world = World::start(&[("admin.token", TOKEN), ("deliver.token", TOKEN)], &[]).await?;
    let answer = format!(r#"{{"password": "{SECRET}", "why": "the password is old", "n": {NUMBER}}}"#);
    world.reply(move |_| Reply::with(422, "content-type: application/json", &answer));
    let (url, first) = (world.receiver.url("acme"), long_id());
    let target = format!(
        "INSERT INTO waljet.target (all_tenants, name, url, final_statuses) VALUES (true, 'acme', '{url}', '{{422}}')"
    );
    world.sql(&format!("ALTER TABLE outbox ALTER id TYPE text; {target}")).await?;
    let events = format!(
        r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, tenant_id, payload)
        SELECT id, 'Büro', 'Zoë/7', 'geöffnet', 'Łódź', '{{"n": {NUMBER}, "password": "{SECRET}"}}'
        FROM unnest(ARRAY['{first}', 'Zoë-2']) id"#
    );
    world.sql(&events).await?;
    let database = Database::new(&world.rig.postgres.url(), NoTls)?;
    let consumer = connect(world.rig.nats.url().as_str(), database).await?.named("billing").subject("outbox.>").run(
        async |_, _| Err::<(), _>(anyhow::Error::from(Rejected::new(format!("wrong password={SECRET} of user ann")))),
    );
    let look = async {
        world.until("EXISTS (SELECT FROM waljet.target_event WHERE state = 'dead' AND head IS NOT NULL)").await?;
        for owner in OWNERS {
            let is_listed =
                async || anyhow::Ok(world.json(&format!("dead-letters list {owner}")).await?[1].is_object());
            wait_for(owner, LIMIT, is_listed).await?;
            filters_find_both_events(&world, owner).await?;
        }
        hints_find_the_first_event(&world).await?;
        attempts_are_found_by_the_id_that_they_show(&world).await?;
        only_the_named_values_are_hidden(&world).await?;
        what_is_not_there_is_no_outage(&world)
    };
    tokio::select! {
        looked = Box::pin(look) => looked,
        ended = consumer => anyhow::bail!("the consumer has ended: {ended:?}"),
    }
}

async fn filters_find_both_events(world: &World, owner: &str) -> Result<()> {
    let listed = async |filter: &str| {
        let letters = world.json(&format!("dead-letters list {owner} {filter}")).await?;
        let fields = ["id", "aggregate_type", "aggregate_id", "event_type", "tenant_id"];
        let rows = letters.as_array().into_iter().flatten().map(|letter| json!(fields.map(|field| &letter[field])));
        anyhow::Ok(rows.collect::<Vec<_>>())
    };
    let both = [&long_id(), "Zoë-2"].map(|id| json!([id, "Büro", "Zoë/7", "geöffnet", "Łódź"]));
    for filter in ["--all", "--tenant Łódź", "--aggregate Büro/Zoë/7", "--type geöffnet", "--type Büro.geöffnet"]
    {
        assert_eq!(listed(filter).await?, both, "{owner} {filter}");
    }
    assert_eq!(listed("--id Zoë-2").await?, both[1..], "{owner}");
    assert!(listed("--tenant Lodz").await?.is_empty(), "{owner}");
    Ok(())
}

async fn hints_find_the_first_event(world: &World) -> Result<()> {
    let traced = world.json("trace Zoë-2").await?;
    for part in ["consumers", "targets"] {
        assert_eq!(traced[part][0]["hint"], format!("waljet trace '{}'", long_id()), "{traced}");
    }
    assert_eq!(world.json(&format!("trace {}", long_id())).await?["state"], "stored");
    Ok(())
}

async fn attempts_are_found_by_the_id_that_they_show(world: &World) -> Result<()> {
    let attempt = world.attempts("acme", 1).await?.remove(0);
    let shown = attempt["event_id"].as_str().context("the id")?;
    ensure!(shown.starts_with('東') && attempt["event_type"] == "Büro.geöffnet", "{attempt}");
    for id in [shown, &long_id()] {
        assert_eq!(world.json(&format!("targets attempts acme --event {id}")).await?["attempts"][0]["event_id"], shown);
    }
    world.logs(&format!("\"{shown}\"")).await?;
    world.waljet(&format!("targets resend acme --event {shown}")).await?;
    world.attempts("acme", 2).await.map(drop)
}

async fn only_the_named_values_are_hidden(world: &World) -> Result<()> {
    let check = |asked: &str, output: &str, expected: &str| {
        let is_right = output.contains(expected) && output.contains("[hidden]") && !output.contains(SECRET);
        ensure!(is_right && !output.contains("=?UTF-8"), "{asked}: expected {expected}, found {output}");
        Ok(())
    };
    let number = async |owner| anyhow::Ok(world.json(&format!("dead-letters list {owner}")).await?[0]["letter"].take());
    let (at_target, at_consumer) = (number(OWNERS[0]).await?, number(OWNERS[1]).await?);
    let error = "wrong password=[hidden] of user ann";
    for (command, expected) in [
        (&*format!("dead-letters show {at_target} --target acme --payload"), NUMBER),
        (&format!("dead-letters show {at_consumer} --consumer billing --payload --json"), NUMBER),
        (&format!("dead-letters retry {at_consumer} --consumer billing --wait 60s"), error),
        (&format!("trace {}", long_id()), error),
        ("targets show acme", "the password is old"),
        ("targets attempts acme --json", NUMBER),
        ("targets test acme", NUMBER),
        ("tail --count 2", NUMBER),
        ("tail --count 2 --json", "Łódź"),
    ] {
        let output = run_cli(&world.rig, &command.split(' ').collect::<Vec<_>>()).await?;
        check(command, &(output.out + &output.err), expected)?;
    }
    for (port, request) in [
        (world.rig.admin_port(), &*format!("GET /dead-letters/{at_target}?target=acme")),
        (world.admin.port(), "GET /targets/acme/attempts"),
        (world.admin.port(), "POST /targets/acme/test"),
    ] {
        check(request, &ask(port, request, "")?.body, NUMBER)?;
    }
    ensure!(world.waljet("tail --count 1 --raw").await?.contains(SECRET));
    Ok(())
}

fn what_is_not_there_is_no_outage(world: &World) -> Result<()> {
    for (request, body, status) in [
        ("GET /dead-letters/99", "", 404),
        ("GET /dead-letters/18446744073709551615?consumer=billing", "", 404),
        ("GET /dead-letters/99?target=acme", "", 404),
        ("GET /dead-letters/first", "", 400),
        ("GET /dead-letters?target=nobody", "", 404),
        ("GET /dead-letters?consumer=nobody", "", 404),
        ("GET /dead-letters?consumer=billing&database=other", "", 404),
        ("POST /actions/pause", r#"{"target": "nobody"}"#, 404),
        ("POST /actions/resume", r#"{"consumer": "nobody"}"#, 404),
        ("POST /actions/pause", r#"{"consumer": "billing", "type": "a.\u0000"}"#, 400),
        ("POST /actions/retry", r#"{"consumer": "nobody", "letters": [1]}"#, 404),
    ] {
        let answer = ask(world.rig.admin_port(), request, body)?;
        let has_code = serde_json::from_str::<Value>(&answer.body).is_ok_and(|body| body["error"]["code"].is_string());
        ensure!(answer.status == status && has_code, "{request} {body}: {answer:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_that_is_no_uuid_is_not_found_and_a_waiting_event_is_listed_without_the_broker() -> Result<()> {
    let world = World::start(&[("admin.token", TOKEN)], &["acme"]).await?;
    let answer = ask(world.rig.admin_port(), "GET /event?id=no-uuid", "")?;
    ensure!(answer.status == 200 && answer.body.contains(r#""state":"unknown""#), "{answer:?}");
    let (_, refused) = world.ends_with(1, "replay --id order/5").await?;
    ensure!(refused.contains("--aggregate TYPE/ID"), "{refused}");

    world.reply(|_| Reply::Status(422));
    world.update("final_statuses = '{422}'").await?;
    world.commit("acme", 1..=2, "'Zoë'").await?;
    world.until("(SELECT count(*) = 2 AND count(head) = 1 FROM waljet.target_event)").await?;
    world.rig.nats.kill().await?;
    let (listed, warning) = world.ends_with(0, "dead-letters list --target acme --aggregate order/Zoë").await?;
    ensure!(listed.matches("order/Zoë").count() == 2 && warning.contains("--tenant misses them"), "{listed}{warning}");
    Ok(())
}

fn ask(port: u16, request: &str, body: &str) -> Result<HttpResponse> {
    let headers = [("Authorization", &*format!("Bearer {TOKEN}")), ("Content-Type", "application/json")];
    http_send(port, request, &headers, body)
}
