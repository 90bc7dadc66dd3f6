//! What commands, routes and metrics say about polling, consumers and webhooks; their tables; the form of a request.

use anyhow::{Context, Result};
use serde_json::Value;
use waljet_testbed::{Rig, http_send, wait_for};

use super::Format;
use super::answers::{Members, Script, TOKEN, add};
use super::servers::objects;
use super::shop::Shop;
use crate::LIMIT;
use crate::{Families, add_scrape};

/// The commands, in an order in which each finds what it needs.
const COMMANDS: &str = "\
replay --from-lsn 0/0 --keep-ids --json
schema --since 0.7.0
config detect --json
config detect --table public.missing --json
dead-letters discard --all --only-dead --reason test --consumer billing
schema --since 0.6.0
repair --json
targets accept-gap --json
targets accept-gap --yes --json
consumers drop-type billing no.such --yes --json
consumers remove nobody --yes --json
schema --since 0.5.0
consumers list --json
consumers backfill billing order.* --json
consumers backfill billing order.* --since 1h --yes --json
consumers backfill nobody order.* --json
consumers rename billing invoicing --json
consumers rename nobody invoicing --yes --json
replay --from-lsn 0/1 --json
schema --since 0.4.0
check --with dispatch,deliver --json
config nats-permissions --json
schema
schema --since 0.3.0
wait --timeout 2s --json
reset --json
copy --json
trace --aggregate order/bad --json
trace EVENT --json
timers list --json
timers list --repeating --json
timers resume order.* --json
targets attempts acme --json
targets accept-key --json
consumers pause billing order.other --json
consumers resume billing order.other --json
consumers bind billing --none --json
consumers skip billing order.held --json
consumers drop-type billing order.* --json
consumers accept-gap billing --json
consumers move billing --stream MISSING --json
check --json
status --json
tail --count 1 --last 3 --json
verify --json
verify --against stream:MISSING --json
retention --yes --json
consumers --json
dead-letters list --consumer billing --json
dead-letters list --consumer nobody --json
dead-letters show 1 --payload --consumer billing --json
dead-letters show 99 --consumer billing --json
dead-letters edit 1 --set event_type=edited --reason test --consumer billing
dead-letters retry 1 --wait 60s --consumer billing
dead-letters discard --all --reason test --consumer billing
dead-letters discard 1 --reason test --consumer billing
dead-letters show 1 --consumer billing --json
targets --json
targets list --json
targets show acme --json
targets show nobody --json
targets secret acme --json
targets secret paused --json
targets secret acme --rotate --json
targets test acme --json
dead-letters list --target acme --json
dead-letters list --target nobody --json
dead-letters show LETTER --payload --target acme --json
dead-letters edit LETTER --set event_type=edited --reason test --target acme
dead-letters retry LETTER --wait 60s --target acme
dead-letters discard LETTER --reason test --target acme
targets resend acme --since 1h --json
targets pause acme --json
targets resume acme --json
targets remove paused --json
targets remove paused --yes --json
consumers rewind billing --since 1h --json
consumers rewind billing --since 1h --yes --json
consumers remove billing --json
consumers remove billing --yes --json";

/// The routes of every process.
const ROUTES: [&str; 6] =
    ["GET /", "GET /livez", "GET /readyz", "GET /readyz?standby=ok", "GET /status", "GET /metrics"];

/// The routes that only one process has, each with that process.
const OWN_ROUTES: [(&str, &str); 10] = [
    ("relay", "GET /overview"),
    ("relay", "GET /events"),
    ("relay", "GET /event?sequence=2&payload=true"),
    ("relay", "GET /timers"),
    ("relay", "GET /dead-letters?consumer=billing"),
    ("relay", "GET /dead-letters/1?consumer=billing"),
    ("deliverer", "GET /targets/acme"),
    ("deliverer", "GET /targets/acme/secret"),
    ("deliverer", "GET /targets/acme/attempts"),
    ("deliverer", "POST /targets/acme/test"),
];

/// The token for the routes of targets.
const TARGETS_TOKEN: &str = "fedcba9876543210";

/// Asks the routes of a process, once its metrics include this one.
async fn routes(found: &mut Members, process: &str, port: u16, metric: &str) -> Result<()> {
    let ask = async |request: &'static str| {
        let bearer = format!("Bearer {}", if request.contains("/targets/") { TARGETS_TOKEN } else { TOKEN });
        tokio::task::spawn_blocking(move || http_send(port, request, &[("Authorization", &bearer)], "")).await?
    };
    wait_for(metric, LIMIT, async || anyhow::Ok(ask("GET /metrics").await?.body.contains(metric))).await?;
    let mut families = Families::new();
    let own = OWN_ROUTES.into_iter().filter(|(asked, _)| *asked == process);
    for request in ROUTES.into_iter().chain(own.map(|(_, request)| request)) {
        let answer = ask(request).await?;
        found.insert(format!("{process} {request}: {}", answer.status));
        if let Ok(value) = serde_json::from_str(&answer.body) {
            add(found, &format!("{process} {request}: $"), &value);
        }
        add_scrape(&mut families, &answer.body);
    }
    for (name, (kind, labels)) in families {
        found.insert(format!("{process} metric {name}: {kind}"));
        found.extend(labels.iter().map(|label| format!("{process} metric {name}: label {label}")));
    }
    Ok(())
}

/// Runs the commands and asks the routes of a [`Shop`], and returns what was answered.
pub async fn shop_answers(mut rig: Rig) -> Result<Members> {
    rig.set("admin.token", TOKEN)?;
    rig.set("consumers.databases", &rig.postgres.url())?;
    rig.set("deliver.token", TARGETS_TOKEN)?;
    let mut shop = Shop::new(&mut rig, Format::INTERFACE).await?;
    shop.make_history(&mut rig).await?;
    shop.set_schedule().await?;
    shop.until("(SELECT due_at > now() FROM waljet.timer)").await?;
    shop.pause_and_set_timer(&rig).await?;
    // No service calls the function of a trigger.
    let mut found: Members =
        objects(&shop.client).await?.into_iter().filter(|line| !line.ends_with(" trigger")).collect();
    // The relay counts the waiting events only after the first request.
    let metric = "waljet_consumer_handler_waiting_events{";
    routes(&mut found, "relay", rig.admin_port(), metric).await?;
    routes(&mut found, "deliverer", shop.admin.port(), "target=\"acme\"").await?;
    // The dispatcher reports the paused type only after it has noticed the pause.
    routes(&mut found, "dispatcher", shop.dispatcher_admin.port(), "waljet_dispatch_paused_type{").await?;

    let request = shop.requests().into_iter().next().context("no request has arrived")?;
    found.insert(format!("webhook: {}", request.head.lines().next().unwrap_or_default()));
    found.insert(format!("webhook: content-type {}", request.header("content-type")));
    found.extend(request.headers().map(|(name, _)| format!("webhook: header {name}")));
    let body: Value = serde_json::from_slice(&request.body)?;
    found.insert(format!("webhook: type {}, data {}", body["type"], body["data"]));
    add(&mut found, "webhook: $", &body);

    let dead = "SELECT number::text FROM waljet.target_event WHERE state = 'dead'";
    let letter: String = shop.client.query_one(dead, &[]).await?.try_get(0)?;
    let mut script = Script { rig, found };
    for command in COMMANDS.lines() {
        if command == "consumers remove billing --json" {
            // The command refuses a consumer whose workers ask for events, or have just declared it.
            shop.stop_consumer().await?;
            let long_ago = "UPDATE waljet.consumer_declaration SET declared_at = declared_at - interval '1 hour';
                UPDATE waljet.consumer_position SET backend = NULL";
            shop.client.batch_execute(long_ago).await?;
        }
        let line = command.replace("LETTER", &letter).replace("EVENT", request.header("webhook-id"));
        let out = script.run(command, &line.split(' ').collect::<Vec<_>>()).await?;
        if command.starts_with("targets secret") {
            // The master key is always the same, so these show the formula.
            let secrets = out.split('"').filter(|text| text.starts_with("whsec_") || text.starts_with("whpk_"));
            script.found.extend(secrets.map(|secret| format!("waljet {command}: prints {secret}")));
        }
    }
    shop.stop().await?;
    shop.client.batch_execute("DELETE FROM outbox WHERE aggregate_id = 'bad'").await?;
    let stream = crate::broker(&script.rig).await?.get_stream(waljet_testbed::STREAM).await?;
    stream.delete_message(4).await?;
    script.run("verify --json, with a missing event", &["verify", "--json"]).await?;
    stream.purge().await?;
    shop.client.batch_execute("UPDATE waljet.delivery SET head = 1").await?;
    let ended = script.rig.deliverer(&[], &[])?.wait(LIMIT)?;
    script.found.insert(format!("waljet deliver, with a gap: exit {}", ended.code().context("it was killed")?));
    Ok(script.found)
}
