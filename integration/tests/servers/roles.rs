//! Each command that reads gives each role the owner's answer, or names the `SELECT` that the role lacks.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, newest, sql_on, until_true};
use waljet_testbed::{Pair, Program, Proxy, Rig};

use super::{printed, says};
use crate::pages::Terminal;

/// Only the settings of the process say that it has to be hidden.
const IBAN: &str = "DE02120300000000202051";
const ID: &str = "00000000-0000-4000-8000-000000000001";

/// The commands that need only the database, each with the members of its JSON that do not change with time.
const ANYWHERE: &[(&str, &[&str])] = &[
    ("trace order/1", &["/events/0", "/timers/0", "/unread", "/warnings"]),
    ("trace 00000000-0000-4000-8000-000000000001", &[""]),
    ("status", &["/problems", "/given_up"]),
    ("wait --timeout 10s", &[""]),
    ("consumers", &["/0/name", "/0/position", "/0/lag_messages", "/1/types", "/1/unprocessed"]),
    ("dead-letters list", &[""]),
    ("dead-letters show 1 --payload", &[""]),
    ("dead-letters list --consumer mail", &[""]),
    ("dead-letters list --target acme", &[""]),
    ("targets", &["/0/name", "/0/state"]),
    ("targets attempts acme", &[""]),
    ("timers list", &[""]),
    ("retention", &[]),
];

/// Those that also need NATS.
const WITH_NATS: &[(&str, &[&str])] = &[
    ("tail --last 1 --count 1", &[""]),
    ("seek --lsn 0/0", &[""]),
    ("route --sample 2", &["/0", "/1/outcome"]),
    ("verify --wait 0s", &[]),
    ("replay --from-lsn 0/0", &["/from", "/events"]),
];

/// The roles of `docs/reference/privileges.md` that get their privileges from `waljet init`, with its flags.
const OF_PARTS: &[(&str, &str)] = &[
    ("relay", "--timers --grant-to"),
    ("dispatcher", "--consumer --dispatcher"),
    ("deliverer", "--deliver --grant-to"),
];
const OF_OTHERS: &[(&str, &str)] = &[("watcher", "--consumer --watcher"), ("producer", "--producer")];

/// A running installation with two consumers, a target, a timer, a stored event and a dead letter.
struct Shop {
    processes: Vec<Program>,
    rig: Rig,
    beside: Terminal,
    /// It has another folder, and no admin endpoint.
    elsewhere: Terminal,
}

/// What a command has printed.
struct Answer {
    exit: Option<i32>,
    json: Value,
    text: String,
}

impl Shop {
    /// Runs `waljet serve` with its built-in NATS server.
    async fn served(source: &str) -> Result<Self> {
        let mut shop = Self::new(false).await?;
        std::os::unix::fs::symlink(Pair::newest()?.nats, shop.rig.config().with_file_name("nats-server"))?;
        let settings = format!("WALJET_POSTGRES__SOURCE={source} WALJET_DEAD_LETTER__REDACT=iban");
        let consumer = env!("CARGO_BIN_EXE_crate-with-tokio-postgres");
        shop.processes.push(shop.beside.start(&format!("{settings} waljet serve --slot shop -- '{consumer}'"))?);
        shop.filled().await
    }

    /// Runs `waljet run` with all parts.
    async fn with_shared_nats() -> Result<Self> {
        let mut shop = Self::new(true).await?;
        shop.beside.run("waljet init --with dispatch,deliver")?;
        let consumer =
            format!("NATS_URL={} '{}'", shop.rig.nats.url(), env!("CARGO_BIN_EXE_crate-with-tokio-postgres"));
        shop.processes = vec![shop.beside.start("waljet run --with dispatch,deliver")?, shop.beside.start(&consumer)?];
        shop.filled().await
    }

    async fn new(names_nats: bool) -> Result<Self> {
        let rig = newest().await?;
        std::fs::remove_file(rig.config())?;
        std::fs::create_dir(rig.config().with_file_name("elsewhere"))?;
        sql_on(&rig, "CREATE TABLE invoice (n serial, event_id text, order_id text)").await?;
        let mut beside = Terminal::open(&rig)?;
        beside.run(&format!("export DATABASE_URL={} TMPDIR=\"$PWD\"", rig.postgres.url()))?;
        if names_nats {
            beside.run(&format!("export WALJET_NATS__URL={} WALJET_DEAD_LETTER__REDACT=iban", rig.nats.url()))?;
        }
        let mut elsewhere = beside.clone();
        elsewhere.run("export WALJET_ADMIN__LISTEN=off TMPDIR=\"$PWD/elsewhere\"; cd elsewhere")?;
        beside.run(&format!("export WALJET_DELIVER__MASTER_KEY={:032x}", fastrand::u128(..)))?;
        beside.run("export WALJET_DELIVER__ALLOW_NETWORKS=127.0.0.1")?;
        Ok(Self { processes: Vec::new(), rig, beside, elsewhere })
    }

    async fn filled(self) -> Result<Self> {
        let (rig, port) = (&self.rig, self.rig.admin_port());
        rig.ready().await.with_context(|| self.processes[0].log())?;
        let readers = format!(
            "SELECT waljet.add_consumer('mail', '{{user.created}}');
            INSERT INTO waljet.target (private_types, all_tenants, name, url, events) VALUES (true, true, 'acme', 'https://127.0.0.1:{port}', '{{user.created}}');
            SELECT waljet.schedule('order.overdue', '1', now() + interval '1 day')"
        );
        sql_on(rig, &readers).await?;
        until_true(rig, "SELECT count(*) = 2 FROM waljet.consumer").await?;
        let events = format!(
            r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers)
            VALUES ('{ID}', 'order', '1', 'created', '{{"iban": "{IBAN}"}}', '{{}}'),
                (DEFAULT, 'order', '2', 'created', '{{"iban": "{IBAN}"}}', '{{"a b": "is no name of a header"}}')"#
        );
        sql_on(rig, &events).await?;
        until_true(rig, "SELECT max(done_to) > 0 FROM waljet.consumer_position").await?;
        says(&self.beside, "waljet wait", 3, &["1 dead letter"])?;
        let page = include_str!("../../../docs/reference/privileges.md");
        for heading in ["### PostgreSQL: status", "### PostgreSQL: read-only commands"] {
            let block = page.split_once(heading).and_then(|(_, below)| below.split("```").nth(1)).context(heading)?;
            sql_on(rig, &block.trim_start_matches("sql").replace("DATABASE shop", "DATABASE postgres")).await?;
        }
        Ok(self)
    }

    /// Compares the answers of some roles with the owner's, in both places.
    async fn compare(&self, roles: &[&str]) -> Result<()> {
        let anywhere = ANYWHERE.iter().flat_map(|command| [(&self.elsewhere, command), (&self.beside, command)]);
        let mut wrong = Vec::new();
        for (terminal, command) in anywhere.chain(WITH_NATS.iter().map(|command| (&self.beside, command))) {
            let place = if std::ptr::eq(terminal, &self.beside) { "beside the process" } else { "elsewhere" };
            let owner = self.ask(terminal, "postgres", command.0)?;
            for role in roles {
                let result = self.follow_grants(terminal, role, *command, &owner).await;
                wrong.extend(result.err().map(|error| format!("--- {} as {role}, {place}: {error:#}", command.0)));
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    }

    /// Gives a new member of a role each grant that a command prints. Without one, the answer must be the owner's.
    async fn follow_grants(
        &self,
        terminal: &Terminal,
        role: &str,
        (command, members): (&str, &[&str]),
        owner: &Answer,
    ) -> Result<()> {
        let user = format!("user_{}", fastrand::u64(..));
        sql_on(&self.rig, &format!("CREATE ROLE {user} LOGIN IN ROLE {role}")).await?;
        let mut given = Vec::new();
        loop {
            let found = self.ask(terminal, &user, command)?;
            let Some(grant) = found.grant(&user)? else {
                // The state of a part may change meanwhile, as when its lease is renewed late.
                return found
                    .is_like(owner, members)
                    .or_else(|_| found.is_like(&self.ask(terminal, "postgres", command)?, members));
            };
            ensure!(role != "waljet_reader", "the documented grants are not enough:\n{}", found.text);
            ensure!(!given.contains(&grant), "{grant} has not helped:\n{}", found.text);
            if grant.starts_with("GRANT") {
                sql_on(&self.rig, &grant).await?;
            } else {
                says(&self.beside, &grant, 0, &[])?;
            }
            given.push(grant);
        }
    }

    fn ask(&self, terminal: &Terminal, user: &str, command: &str) -> Result<Answer> {
        let file = self.rig.config().with_file_name("answer.json");
        let (exit, errors) =
            terminal.try_run(&format!("WALJET_POSTGRES__USER={user} waljet {command} --json >{file:?}"))?;
        let output = std::fs::read_to_string(file)?;
        let text = errors + &output.replace("\\\"", "\"");
        ensure!(!text.contains(IBAN), "a redacted value is shown:\n{text}");
        let mut json: Value = serde_json::from_str(&output).unwrap_or_default();
        // This problem appears after a minute, and its text changes each second.
        if let Some(Value::Array(problems)) = json.get_mut("problems") {
            problems.retain(|problem| !problem["what"].to_string().contains("has waited for"));
        }
        Ok(Answer { exit, json, text })
    }

    async fn compare_roles_of_init(mut self, of_init: &[(&str, &str)]) -> Result<()> {
        let mut roles = Vec::new();
        for (role, flags) in of_init {
            sql_on(&self.rig, &format!("CREATE ROLE {role} LOGIN")).await?;
            self.beside.run(&format!("waljet init {flags} {role}"))?;
            roles.push(*role);
        }
        self.compare(&roles).await
    }
}

impl Drop for Shop {
    /// Lets `waljet serve` end the programs that it has started.
    fn drop(&mut self) {
        let _ = self.processes.first_mut().map(|process| process.terminate(LIMIT));
    }
}

impl Answer {
    /// Returns the statements that it advises, or else the command. None of them may allow a write.
    fn grant(&self, user: &str) -> Result<Option<String>> {
        let text = &self.text;
        let statements = text.match_indices("GRANT ").filter_map(|(at, _)| text[at..].split_inclusive(';').next());
        let statements: Vec<&str> = statements.collect();
        let only_reads = |sql: &&str| sql.starts_with("GRANT SELECT ON") || sql.starts_with("GRANT USAGE ON SCHEMA");
        let makes_writer = ["--grant-to", "--dispatcher", "ALTER ROLE"].iter().any(|advice| text.contains(advice));
        ensure!(statements.iter().all(only_reads) && !makes_writer, "a reader would get more than SELECT:\n{text}");
        let watch = text.contains("--watcher").then(|| format!("waljet init --consumer --watcher {user}"));
        Ok(Some(statements.concat()).filter(|sql| !sql.is_empty()).or(watch))
    }

    fn is_like(&self, owner: &Self, members: &[&str]) -> Result<()> {
        ensure!(!owner.json.is_null(), "the owner gets no answer:\n{}", owner.text);
        ensure!(self.exit == owner.exit, "it exits with {:?}, not {:?}:\n{}", self.exit, owner.exit, self.text);
        for member in members {
            let Some(expected) = owner.json.pointer(member) else { bail!("no {member} in {}", owner.json) };
            let found = self.json.pointer(member).unwrap_or(&Value::Null);
            ensure!(found == expected, "expected {expected}\nfound    {found}");
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_gets_the_owners_answers_and_a_role_without_privileges_its_grants() -> Result<()> {
    let shop = Shop::served("wal").await?;
    shop.compare(&["waljet_reader", "waljet_status"]).await?;

    let checked = says(&shop.beside, "WALJET_POSTGRES__USER=waljet_reader waljet check", 3, &["may only read"])?;
    ensure!(["GRANT", "REPLICATION", "waljet init"].iter().all(|advice| !checked.contains(advice)), "{checked}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_settings_are_not_replaced_by_defaults() -> Result<()> {
    let shop = Shop::served("wal").await?;
    sql_on(&shop.rig, "REVOKE SELECT ON waljet.installation FROM waljet_reader").await?;
    let (terminal, waljet) = (&shop.elsewhere, "WALJET_POSTGRES__USER=waljet_reader waljet");
    let show = format!("{waljet} dead-letters show 1 --payload --slot shop");
    for nats in [String::new(), format!("WALJET_NATS__URL={}", shop.rig.nats.url())] {
        let shown = says(terminal, &format!("{nats} {show}"), 0, &["[hidden]", "GRANT"])?;
        ensure!(!shown.contains(IBAN), "{shown}");
    }
    says(terminal, &format!("{waljet} timers list"), 0, &["warning: the settings"])?;
    sql_on(&shop.rig, "GRANT UPDATE ON waljet.target TO waljet_reader").await?;
    says(terminal, &format!("{waljet} targets pause acme"), 0, &["warning: the settings"])?;

    let refused = says(terminal, &format!("{waljet} trace order/1"), 1, &["[postgres-privilege]"])?;
    says(terminal, &format!("{waljet} repair"), 1, &["[postgres-privilege]"])?;
    says(terminal, &format!("{waljet} tail"), 1, &["[postgres-privilege]"])?;
    sql_on(&shop.rig, printed(&refused, "GRANT")?).await?;
    says(terminal, &show, 0, &["iban", "[hidden]", "order/2"])?;
    sql_on(&shop.rig, "UPDATE waljet.installation SET settings = '{\"values\": 1}'").await?;
    says(terminal, "waljet trace order/1", 1, &["the settings of waljet serve cannot be used"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_from_elsewhere_logs_in_at_most_five_times() -> Result<()> {
    let shop = Shop::served("wal").await?;
    let done = "billing: done";
    for (wanted, exit, found) in
        [("order/1", 0, done), (ID, 0, done), ("order/2", 0, "dead"), ("nothing", 3, "unknown")]
    {
        let proxy = Proxy::start(shop.rig.postgres.port())?;
        let url = shop.rig.postgres.url_at(proxy.port());
        let output = says(&shop.elsewhere, &format!("DATABASE_URL={url} waljet trace {wanted}"), exit, &[found])?;
        println!("trace {wanted}: {} logins", proxy.accepted());
        ensure!(proxy.accepted() <= 5 && !output.contains("warning"), "{output}");
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_roles_of_the_parts_with_a_polling_serve() -> Result<()> {
        Shop::served("poll").await?.compare_roles_of_init(OF_PARTS).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_roles_of_the_parts_with_a_shared_nats_server() -> Result<()> {
        Shop::with_shared_nats().await?.compare_roles_of_init(OF_PARTS).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_roles_of_others_with_a_polling_serve() -> Result<()> {
        let shop = Shop::served("poll").await?;
        shop.compare(&["pg_read_all_data"]).await?;
        shop.compare_roles_of_init(OF_OTHERS).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_roles_of_others_with_a_shared_nats_server() -> Result<()> {
        let shop = Shop::with_shared_nats().await?;
        shop.compare(&["waljet_reader", "waljet_status"]).await?;
        shop.compare_roles_of_init(OF_OTHERS).await
    }
}
