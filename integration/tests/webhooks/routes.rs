//! The routes for a customer's settings page, and the commands with the same verbs.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, server_time};
use waljet_testbed::{PortLease, Reply, STREAM, connect, http_send, wait_for};

use super::world::{NO_RETRY, OK, World, is_signed};

pub(super) const TOKEN: &str = "0123456789abcdef-token";
const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// Returns status and JSON of the answer.
pub(super) fn call(port: u16, token: &str, request: &str, body: &Value) -> Result<(u16, Value)> {
    let answer = http_send(port, request, &[("Authorization", &format!("Bearer {token}"))], &body.to_string())?;
    Ok((answer.status, serde_json::from_str(&answer.body).with_context(|| format!("{request}: {answer:?}"))?))
}

impl World {
    pub(super) fn call(&self, request: &str, body: &Value) -> Result<(u16, Value)> {
        call(self.admin.port(), TOKEN, request, body)
    }

    pub(super) fn ok(&self, request: &str, body: &Value) -> Result<Value> {
        let (status, answer) = self.call(request, body)?;
        ensure!(status == 200, "{request}: {status} {answer}");
        Ok(answer)
    }

    /// Waits until a page of attempts meets a condition.
    async fn logged(&self, request: &str, condition: impl Fn(&[Value]) -> bool) -> Result<Vec<Value>> {
        let read = async || {
            let page = self.call(request, &Value::Null)?.1;
            anyhow::Ok(page["attempts"].as_array().filter(|attempts| condition(attempts)).cloned())
        };
        wait_for(request, LIMIT, read).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_route_needs_the_token_and_the_tenant_and_a_standby_answers_as_described() -> Result<()> {
    let mut world = World::start(&[], &["a", "none"]).await?;
    world.sql("UPDATE waljet.target SET tenant_id = NULL, all_tenants = true WHERE name = 'none'").await?;
    world.configure(&world.receiver.url("own"), "order = 'none'").await?;
    world.commit("a", 1..=1, "n").await?;
    world.attempts("a", 1).await?;
    let standby = PortLease::take()?;
    let (port, listen) = (standby.port(), format!("127.0.0.1:{}", standby.port()));
    let process = world.rig.deliverer(&[("WALJET_DELIVER__LISTEN", &listen), ("WALJET_DELIVER__TOKEN", TOKEN)], &[])?;
    wait_for("the standby", LIMIT, async || process.log().contains("standing by")).await?;
    let description = call(port, "", "GET /openapi.json", &Value::Null)?.1;

    for (method, route, body) in [
        ("GET", "", Value::Null),
        ("GET", "/secret", Value::Null),
        ("PUT", "/credentials", json!({ "secret": SECRET })),
        ("POST", "/test", Value::Null),
        ("GET", "/attempts", Value::Null),
        ("POST", "/resend", json!({ "dead": true })),
        ("POST", "/discard", json!({ "dead": true })),
    ] {
        for (port, token, name, query, status) in [
            (world.admin.port(), TOKEN, "a", "", 403),
            (port, "", "a", "", 401),
            (port, &TOKEN[1..], "a", "", 401),
            (port, TOKEN, "a", "?tenant=b", 404),
            (port, TOKEN, "a", "?tenant=", 404),
            (port, TOKEN, "none", "?tenant=a", 404),
            (port, TOKEN, "own", "", 404),
            (port, TOKEN, "own", "?tenant=own", 404),
            (port, TOKEN, "'%00%5C", "", 404),
        ] {
            let request = format!("{method} /targets/{name}{route}{query}");
            let (found, answer) = call(port, token, &request, &body)?;
            ensure!(found == status && answer["error"]["code"].is_string(), "{request}: {found} {answer}");
        }
        let (status, answer) = call(port, TOKEN, &format!("{method} /targets/a{route}?tenant=a"), &body)?;
        let described = &description["paths"][format!("/targets/{{name}}{route}")][method.to_lowercase()];
        let mut schema = described["responses"]["200"]["content"]["application/json"]["schema"].clone();
        schema["components"] = description["components"].clone();
        ensure!(status == 200 && jsonschema::is_valid(&schema, &answer), "{route}: {status} {answer}");
        ensure!(!jsonschema::is_valid(&schema, &json!({})), "{route}");
    }
    assert_eq!((world.requests("a").len(), world.requests("own").len()), (2, 0));

    // Longer than any other connection to the endpoint lives.
    world.reply(|_| Reply::Late(Duration::from_secs(11)));
    assert_eq!(call(port, TOKEN, "POST /targets/none/test", &Value::Null)?.1["status"], 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_reach_their_origin_and_nothing_shows_them() -> Result<()> {
    let world = World::start(&[&[("deliver.token", TOKEN), ("log.level", "debug")], NO_RETRY].concat(), &["a"]).await?;
    let derived = world.waljet("targets secret a").await?;
    let credentials = json!({ "secret": SECRET, "headers": { "Authorization": "Bearer hunter2-of-acme" } });
    let mut shown = vec![world.ok("PUT /targets/a/credentials", &credentials)?.to_string()];
    world.applied().await?;
    world.reply(|request| Reply::with(200, "x: y", &format!("{SECRET} {}", request.head)));
    world.commit("a", 1..=1, "n").await?;
    world.delivered("a", 1).await?;
    let request = &world.requests("a")[0];
    assert_eq!(request.header("authorization"), "Bearer hunter2-of-acme");
    ensure!(is_signed(request, SECRET)? && is_signed(request, &derived)?);
    assert_eq!(world.ok("GET /targets/a/secret", &Value::Null)?["secret"], SECRET);

    // Another origin gets nothing, until the headers are set for it.
    let moved = world.receiver.url("moved").replace("127.0.0.1", "localhost");
    world.update(&format!("url = '{moved}'")).await?;
    world.commit("a", 2..=2, "n").await?;
    world.has("a", "last_reason = 'credentials' AND waiting = 1 AND state <> 'healthy'").await?;
    assert_eq!(world.ok("POST /targets/a/test", &Value::Null)?["reason"], "credentials");
    assert_eq!(world.ok("GET /targets/a", &Value::Null)?["credentials"]["outdated"], true);
    assert_eq!(world.requests("moved").len(), 0);
    std::fs::write(world.rig.config().with_file_name("new.json"), r#"{"headers": {"X-Key": "hunter2-the-second"}}"#)?;
    shown.push(world.waljet("targets credentials a --from new.json").await?);
    world.delivered("a", 2).await?;
    let request = &world.requests("moved")[0];
    assert_eq!([request.header("x-key"), request.header("authorization")], ["hunter2-the-second", ""]);

    // Whoever can write the table cannot give them to another target.
    world.add("b", &moved).await?;
    world.update("credentials = (SELECT credentials FROM waljet.target WHERE name = 'a')").await?;
    assert_eq!(world.ok("POST /targets/b/test", &Value::Null)?["reason"], "credentials");
    assert_eq!(world.call("GET /targets/b/secret", &Value::Null)?.0, 409);

    let rotated = world.waljet("targets secret a --rotate").await?;
    shown.push(world.ok("POST /targets/a/test", &Value::Null)?.to_string());
    let request = &world.requests("moved")[1];
    ensure!(rotated != SECRET && is_signed(request, &rotated)? && is_signed(request, SECRET)?);

    let attempts = world.logged("GET /targets/a/attempts", |attempts| attempts.len() >= 3).await?;
    ensure!(attempts[0]["response"].as_str().is_some_and(|text| text.contains("x-key: ***")), "{attempts:?}");
    let (status, refused) = world.call("PUT /targets/a/credentials", &json!({ "headers": { "Host": "hunter2" } }))?;
    assert_eq!((status, &refused["error"]["code"]), (400, &json!("target-credentials")));
    ensure!(refused["error"]["message"].as_str().is_some_and(|text| text.contains("header \"Host\"")), "{refused}");
    let tables = "SELECT string_agg(concat(t, s), '') FROM waljet.target t, waljet.target_state s";
    shown.push(connect(&world.rig.postgres.url()).await?.query_one(tables, &[]).await?.get(0));
    shown.extend([json!(attempts).to_string(), refused.to_string(), world.deliverer.log(), world.get("/status")?.body]);
    shown.extend([world.waljet("targets show a --json").await?, world.waljet("config show").await?]);
    for text in shown {
        ensure!(["hunter2", &SECRET[6..20], TOKEN].iter().all(|secret| !text.contains(secret)), "{text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_target_keeps_its_last_attempts_and_gets_only_its_own_events_again() -> Result<()> {
    let world = World::start(&[("deliver.token", TOKEN)], &["quiet", "busy"]).await?;
    let resend = |name: &str, which: Value| world.call(&format!("POST /targets/{name}/resend"), &which);
    world.reply(|request| Reply::with(200, "x: y", &format!("{:<2000}", request.number("n"))));
    world.commit("quiet", 1..=1, "n").await?;
    world.commit("busy", 1..=1500, "1").await?;
    world.delivered("busy", 1500).await?;
    let number = |attempt: &Value| attempt["response"].as_str().and_then(|text| text.trim().parse::<u64>().ok());
    world.logged("GET /targets/busy/attempts?limit=1", |page| page.first().and_then(number) == Some(1500)).await?;
    let (mut all, mut query) = (Vec::new(), Some(String::new()));
    while let Some(cursor) = query {
        let page = world.ok(&format!("GET /targets/busy/attempts?limit=400{cursor}"), &Value::Null)?;
        all.extend(page["attempts"].as_array().context("attempts")?.iter().filter_map(number));
        query = page["cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
    }
    assert_eq!(all, (501..=1500).rev().collect::<Vec<_>>());
    let id = |name: &str, index: usize| world.requests(name)[index].header("webhook-id").to_owned();
    let quiet = world.json(&format!("targets attempts quiet --event {}", id("quiet", 0))).await?;
    assert_eq!(quiet["attempts"][0]["response"].as_str().map(str::len), Some(1024));

    world.reply(|_| OK);
    // One event is in the log. The other is too old for it, and is found in the stream.
    assert_eq!(resend("quiet", json!({ "event": id("quiet", 0) }))?.0, 200);
    world.waljet(&format!("targets resend busy --event {}", id("busy", 0))).await?;
    assert_eq!(world.delivered("busy", 1501).await?, [1]);
    world.add("late", &world.receiver.url("late")).await?;
    world.sql("UPDATE waljet.target SET tenant_id = 'busy' WHERE name = 'late'").await?;
    for (name, event) in [("quiet", id("busy", 1499)), ("late", id("busy", 1499)), ("quiet", "unknown".to_owned())] {
        let (status, answer) = resend(name, json!({ "event": event }))?;
        assert_eq!((status, &answer["error"]["code"]), (404, &json!("target-event")), "{name}");
    }
    assert_eq!(world.delivered("quiet", 2).await?, [1]);

    // An event that was never sent does not overtake an earlier one.
    world.update("paused = true").await?;
    let client = connect(&world.rig.postgres.url()).await?;
    let since = server_time(&client).await?;
    world.commit("quiet", 2..=3, "1").await?;
    world.has("quiet", "waiting = 2").await?;
    let third: String = client
        .query_one("SELECT id::text FROM outbox WHERE tenant_id = 'quiet' AND payload ->> 'n' = '3'", &[])
        .await?
        .get(0);
    assert_eq!(resend("quiet", json!({ "event": third }))?.0, 200);
    world.update("paused = false").await?;
    world.delivered("quiet", 4).await?;
    assert_eq!(resend("quiet", json!({ "since": since }))?.0, 200);
    assert_eq!(world.delivered("quiet", 6).await?, [1, 2, 3, 2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_attempts_are_logged_and_counted_and_dead_letters_are_sent_again() -> Result<()> {
    let world = World::start(&[("deliver.token", TOKEN)], &["a"]).await?;
    world.reply(|request| if request.number("n") < 1000 { Reply::Status(422) } else { OK });
    for number in 1..=2 {
        world.commit("a", number..=number, "n").await?;
    }
    let two = async || {
        world.commit("a", 1001..=1001, "n").await?;
        let sql = "SELECT FROM waljet.target_event WHERE state = 'dead' AND head IS NOT NULL";
        anyhow::Ok(connect(&world.rig.postgres.url()).await?.query(sql, &[]).await?.len() == 2)
    };
    wait_for("two dead letters", LIMIT, two).await?;
    let first = world.requests("a").into_iter().find(|request| request.number("n") == 1).context("a request")?;
    let log = world.deliverer.log();
    let line = log.lines().find(|line| line.contains(first.header("webhook-id"))).context("a line")?;
    let members = [r#""name":"a""#, r#""attempt":1"#, r#""status":422"#, r#""reason":"status""#, "latency_ms"];
    ensure!(members.iter().all(|member| line.contains(member)) && !log.contains("was delivered"), "{log}");
    let counted = async || {
        let page = world.get("/metrics")?.body;
        let lines: HashSet<_> = page.lines().collect();
        let retries = r#"waljet_deliver_attempts_total{attempt="2",outcome="failed"} 2"#;
        anyhow::Ok(lines.contains(retries) && lines.contains("waljet_deliver_dead_letters_total 2"))
    };
    wait_for("the metrics", LIMIT, counted).await?;

    world.reply(|_| OK);
    broker(&world.rig).await?.get_stream(STREAM).await?.delete_message(1).await?;
    world.ok("POST /targets/a/resend", &json!({ "event": first.header("webhook-id") }))?;
    world.has("a", "dead_letters = 1 AND waiting = 0").await?;
    assert_eq!(world.ok("POST /targets/a/resend", &json!({ "dead": true }))?["dead_letters"], 1);
    world.has("a", "dead_letters + waiting = 0").await?;
    assert_eq!(world.accepted("a").into_iter().filter(|number| *number < 1000).collect::<Vec<_>>(), [1, 2]);
    Ok(())
}
