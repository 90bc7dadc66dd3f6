//! What the commands answer with `--json`, the admin endpoint to each request, and with which exit code a command ends; and which tables and
//! functions there are for SQL.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_testbed::{HttpResponse, Rig, connect, http_send, wait_for};

use super::servers::objects;
use crate::LIMIT;
use crate::slot_free;

/// The token that allows all routes.
pub(super) const TOKEN: &str = "0123456789abcdef";

/// An event that is stored.
const ID: &str = "00000000-0000-0000-0000-000000000001";

/// Lines such as `waljet status --json: $.slot.active boolean`, `waljet check: exit 3` and `GET /livez: 200`.
pub type Members = BTreeSet<String>;

/// Returns the recorded lines that have no match. A value that was unknown in the recording may now have any type.
#[must_use]
pub fn lacking<'a>(recorded: &'a str, found: &Members) -> Vec<&'a str> {
    let fits = |line: &&str| match line.strip_suffix(" null") {
        Some(member) => found.iter().any(|found| found.rsplit_once(' ').is_some_and(|(found, _)| found == member)),
        None => found.contains(*line),
    };
    recorded.lines().filter(|line| !fits(line)).collect()
}

/// Adds the members of a value with their types. Where members are names of things, such as keys of the configuration, one stands for all.
pub fn add(found: &mut Members, path: &str, value: &Value) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add(found, &format!("{path}[]"), item));
            "array"
        }
        Value::Object(members) => {
            for (name, member) in members {
                let name = if name.contains('.') { "*" } else { name };
                add(found, &format!("{path}.{name}"), member);
            }
            "object"
        }
    };
    found.insert(format!("{path} {kind}"));
}

/// A relay, and what it answered so far.
pub(super) struct Script {
    pub(super) rig: Rig,
    pub(super) found: Members,
}

impl Script {
    /// Runs a command, of which `shown` does not change from one recording to the next.
    pub(super) async fn run(&mut self, shown: &str, args: &[&str]) -> Result<String> {
        let output = self.rig.waljet(args).await?;
        let code = output.status.code().context("it was killed")?;
        self.found.insert(format!("waljet {shown}: exit {code}"));
        let out = String::from_utf8(output.stdout)?;
        if args.contains(&"--json") && !out.is_empty() {
            // `tail` prints one value a line.
            for value in serde_json::Deserializer::from_str(&out).into_iter() {
                let value = value.with_context(|| format!("read what waljet {shown} printed: {out}"))?;
                add(&mut self.found, &format!("waljet {shown}: $"), &value);
            }
        }
        Ok(out)
    }

    /// Runs a command as it is.
    async fn plain(&mut self, command: &str) -> Result<String> {
        self.run(command, &command.split(' ').collect::<Vec<_>>()).await
    }

    /// Sends a request with the token.
    async fn ask(&mut self, request: &'static str, body: &Value) -> Result<HttpResponse> {
        let (port, text) = (self.rig.admin_port(), if body.is_null() { String::new() } else { body.to_string() });
        let send = move || {
            let bearer = format!("Bearer {TOKEN}");
            let headers = [
                ("Authorization", bearer.as_str()),
                ("Accept", "application/json"),
                ("Content-Type", "application/json"),
            ];
            http_send(port, request, &headers, &text)
        };
        let answer = tokio::task::spawn_blocking(send).await??;
        self.found.insert(format!("{request}: {}", answer.status));
        if let Ok(value) = serde_json::from_str(&answer.body) {
            add(&mut self.found, &format!("{request}: $"), &value);
        }
        Ok(answer)
    }

    /// Commits four events: one is stored, two become dead letters, and one is parked.
    async fn events(&self) -> Result<()> {
        let client = connect(&self.rig.postgres.url()).await?;
        let columns = "id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id";
        for values in [
            format!("'{ID}', 'order', '1', 'created', '{{}}', '{{\"a\": \"b\"}}', 'acme'"),
            "gen_random_uuid(), 'order', '2', 'created', '{}', '{\"Nats-Rollup\": \"all\"}', 'acme'".to_owned(),
            "gen_random_uuid(), 'order', '2', 'changed', '{}', '{}', 'acme'".to_owned(),
            "gen_random_uuid(), 'order', '3', 'created', '{}', '{\"Nats-Rollup\": \"all\"}', 'acme'".to_owned(),
        ] {
            client.execute(&format!("INSERT INTO outbox ({columns}) VALUES ({values})"), &[]).await?;
        }
        wait_for("three events to be set aside", LIMIT, async || {
            let status = crate::status(&self.rig).await?;
            let store = &status["dead_letter_store"];
            ensure!((store["dead"].as_u64(), store["parked"].as_u64()) == (Some(2), Some(1)), "{store}");
            Ok::<_, anyhow::Error>(true)
        })
        .await
    }

    /// Records the answers while a relay runs.
    async fn beside_a_relay(&mut self) -> Result<()> {
        for request in ["GET /", "GET /livez", "GET /readyz", "GET /readyz?standby=ok", "GET /status", "GET /metrics"] {
            self.ask(request, &Value::Null).await?;
        }
        self.ask("GET /dead-letters", &Value::Null).await?;
        for command in [
            "check --json",
            "status --json",
            "status --probe live",
            "status --probe ready",
            "status --probe standby",
            "slot show --sample 1s --json",
            "slot show --sample 0s --all --json",
            "dead-letters list --json",
            "dead-letters list --all --state parked --json",
            "dead-letters show 1 --json",
            "dead-letters show 1 --payload --json",
            "dead-letters show 99 --json",
            "dead-letters discard 1 --reason test",
            "dead-letters discard --all --reason test",
            "route --json",
            "retention --json",
            "config show --json",
            "config validate",
            "seek --lsn 0/1 --json",
            "seek --lsn 0/1 --consumer billing --json",
            "seek --lsn 0/1 --consumer billing --yes --json",
            "seek --time 1h --json",
            "replay --since 1h --from table --json",
            "version",
            "no-such-command",
        ] {
            self.plain(command).await?;
        }
        self.run("trace ID --json", &["trace", ID, "--json"]).await?;
        self.plain("trace 00000000-0000-0000-0000-000000000099 --json").await?;
        self.run("replay --id ID --json", &["replay", "--id", ID, "--json"]).await?;
        self.run("replay --id ID --yes --json", &["replay", "--id", ID, "--yes", "--json"]).await?;
        self.ask("POST /actions/pause", &json!({ "by": "a test", "reason": "a test" })).await?;
        self.ask("POST /actions/resume", &Value::Null).await?;
        self.ask("POST /actions/retry", &json!({ "letters": [3] })).await?;
        self.ask("POST /actions/discard", &json!({ "letters": [3], "reason": "a test" })).await?;
        Ok(())
    }

    /// Records the answers about a slot that nobody reads; the last ones after the slot was moved.
    async fn without_a_relay(&mut self) -> Result<()> {
        self.rig.relay()?.terminate(LIMIT)?;
        slot_free(&self.rig).await?;
        self.plain("status --probe live").await?;
        let client = connect(&self.rig.postgres.url()).await?;
        client
            .batch_execute("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'e')")
            .await?;
        let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
        self.run("slot advance --to LSN --json", &["slot", "advance", "--to", &end, "--json"]).await?;
        self.run("slot advance --to LSN --yes --json", &["slot", "advance", "--to", &end, "--yes", "--json"]).await?;
        // A relay without its slot does not continue by itself.
        for command in ["slot drop --json", "slot drop --yes --json", "run", "slot create --json", "slot create --json"]
        {
            self.plain(command).await?;
        }
        Ok(())
    }
}

/// Runs every command and asks every route, and returns what was answered.
pub async fn answers(mut rig: Rig) -> Result<Members> {
    rig.set("admin.token", TOKEN)?;
    rig.set("outbox.message_prefix", "outbox")?;
    let mut script = Script { rig, found: Members::new() };
    script.run("check --json, before init", &["check", "--json"]).await?;
    script.plain("init").await?;
    script.found.extend(objects(&connect(&script.rig.postgres.url()).await?).await?);
    script.rig.start_relay()?;
    script.rig.ready().await?;
    script.events().await?;
    script.beside_a_relay().await?;
    script.without_a_relay().await?;
    Ok(script.found)
}
