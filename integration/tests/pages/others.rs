//! The commands of waljet and the SQL of all other pages, one page after the other, beside one running relay.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, server_time, slot_free, sql_on, status, wal_end};
use waljet_testbed::{Pair, Program, Rig, STREAM, connect, wait_for};

use super::page::{blocks, commands, read, root};
use super::terminal::{Terminal, interrupt, prints, run_sql};

/// Pages that have a test of their own, and its file.
const OWN_TEST: &[(&str, &str)] = &[
    ("docs/relay/quickstart.md", "clients/conformance/test_readme.py"),
    ("docs/relay/consuming-events.md", "clients/conformance/test_readme.py"),
    ("docs/relay/migrate-from-a-poller.md", "clients/conformance/test_poller.py"),
    ("docs/relay/migrate-from-debezium.md", "clients/conformance/debezium_server.py"),
    ("docs/relay/production.md", "integration/tests/pages/install.rs"),
    ("docs/relay/runbook.md", "clients/conformance/test_runbook.py"),
    ("docs/workers/tutorial.md", "integration/tests/pages/tutorial.rs"),
    ("docs/workers/testing.md", "clients/conformance/test_integration_tests.py"),
    ("docs/workers/migrate-from-a-job-queue.md", "clients/conformance/test_job_pages.py"),
    ("docs/workers/frameworks/go.md", "clients/conformance/test_go.py"),
    ("docs/workers/frameworks/nextjs.md", "clients/typescript/test/projects.ts"),
    ("docs/webhooks/guide.md", "integration/tests/webhooks/examples.rs"),
    ("docs/webhooks/operations.md", "integration/tests/webhooks/examples.rs"),
    ("docs/reference/install.md", "clients/conformance/test_install.py"),
    ("docs/reference/polling.md", "integration/tests/polling/setup.rs"),
    ("docs/reference/privileges.md", "integration/tests/privileges.rs"),
    ("docs/reference/staging.md", "integration/tests/copies/staging.rs"),
];

/// The sections of `docs/reference/recipes.md` that the tests in `migration` follow.
const SECTIONS_WITH_OWN_TEST: [&str; 1] = ["Rebuilding lost events\n"];

/// The beginnings of commands that are not run.
const NOT_RUN: &[&[&str]] = &[
    // They change the machine, or need other machines.
    &["install ", "sudo ", "rustup ", "npm ", "systemctl ", "docker ", "kubectl ", "ssh "],
    // They build, test or measure this tree, or fetch tools for that.
    &["./test", "./bench", ".ci/", "deploy/", "cargo ", "pip ", "callgrind_annotate "],
    // The tests do not require these clients. `echo` writes a file for `nats`.
    &["nats ", "echo ", "curl ", "openssl ", "psql "],
    // They prepare or need a consumer. The tests in `consumers` run the recipes with `waljet test-consumer`.
    &["export ", "python3 ", "venv/", "cp ", "waljet test-consumer "],
    // They run until a signal stops them. The tests in `workers` and `dev`, and the conformance suite, run them.
    &["waljet dispatch", "waljet dev", "waljet serve"],
    // They need a project in Python. The suite in clients/conformance runs the programs of the pages.
    &["python billing.py", "python manage.py ", "python -c ", "alembic ", "uvicorn "],
    // The projects in clients/typescript run it.
    &["esbuild "],
    // It needs a worker whose handler has failed. The tests in `workers::insight` run it beside one.
    &["waljet dead-letters show 17 --consumer "],
    // They need a service with the crate. The tests in `consumer_crate` run them beside one.
    &["waljet consumers ", "waljet dead-letters list --consumer ", "waljet dead-letters retry 17 --consumer "],
];

/// SQL with these words needs PostgreSQL 17.
const FAILOVER: [&str; 2] = ["sync_replication_slots", "SELECT synced"];

/// A relay with everything that the examples refer to.
struct Examples {
    terminal: Terminal,
    relay: Program,
    rig: Rig,
}

impl Examples {
    async fn prepare() -> Result<Self> {
        let mut rig = newest().await?;
        rig.set("outbox.message_prefix", "outbox")?;
        rig.set("replay.window", "1h")?;
        let mut terminal = Terminal::open(&rig)?;
        terminal.run("waljet init")?;
        terminal.run("waljet init --consumer")?;
        sql_on(&rig, waljet_consumer::SCHEMA).await?;
        let sql = "CREATE ROLE billing;
                   CREATE ROLE waljet;
                   CREATE ROLE watcher;
                   CREATE ROLE dispatcher;
                   ALTER TABLE waljet.dead_letter ALTER number RESTART 17;
                   SELECT pg_create_physical_replication_slot('the_standbys_slot');";
        run_sql(&rig.postgres.url(), sql).await?;
        Ok(Self { relay: terminal.start_relay(&rig, "waljet run").await?, terminal, rig })
    }

    /// Commits an event, waits until it is stored, and returns its id.
    async fn event(&self) -> Result<String> {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '42', 'created') RETURNING id::text";
        let id: String = connect(&self.rig.postgres.url()).await?.query_one(sql, &[]).await?.try_get(0)?;
        let mut tail = self.terminal.start("waljet tail")?;
        prints(&tail, &id).await.with_context(|| self.relay.log())?;
        interrupt(&mut tail)?;
        Ok(id)
    }

    /// Commits an event that cannot be published, and waits for the dead letter of this number.
    async fn dead_letter(&self, number: i64) -> Result<()> {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '7', E'cre\\nated')";
        sql_on(&self.rig, sql).await?;
        let client = connect(&self.rig.postgres.url()).await?;
        let sql = "SELECT FROM waljet.dead_letter WHERE number = $1";
        wait_for("the dead letter", LIMIT, async || client.query_opt(sql, &[&number]).await).await.map(drop)
    }

    /// Creates what a command refers to, and puts in its id, position or number.
    async fn adapted(&self, command: &str) -> Result<String> {
        Ok(match command.split(' ').skip(1).collect::<Vec<_>>()[..] {
            ["trace", "order/42" | "--aggregate", ..] => self.event().await.map(|_| command.to_owned())?,
            ["trace", id, ..] => command.replace(id, &self.event().await?),
            ["replay", "--from-lsn", from, "--to-lsn", to, ..] => {
                let command = command.replace(from, &wal_end(&self.rig).await?);
                self.event().await?;
                command.replace(to, &wal_end(&self.rig).await?)
            }
            ["dead-letters", "show", "17"] => self.dead_letter(17).await.map(|()| command.to_owned())?,
            // The line before it has published number 17.
            ["dead-letters", "discard", "17", ..] => {
                self.dead_letter(18).await.map(|()| command.replace("17", "18"))?
            }
            ["config", "detect", ..] => command.replace("waljet.toml", "detected.toml"),
            ["verify", .., "stream:OLD"] => self.event().await.map(|_| command.replace("OLD", STREAM))?,
            ["verify", "--since", since, "--until", until, "--against", file] => {
                self.terminal.clone().run(&format!("waljet tail --json --raw --count 1 > {file}"))?;
                let now = server_time(&connect(&self.rig.postgres.url()).await?).await?;
                command.replace(since, "1h").replace(until, &now)
            }
            ["verify", .., "--schemas", folder] => {
                let mut terminal = self.terminal.clone();
                terminal.run(&format!("mkdir -p {folder}/order/created"))?;
                terminal.run(&format!("echo '{{}}' > {folder}/order/created/1.json"))?;
                command.to_owned()
            }
            ["repair", .., "--config", file] => command.replace(file, &self.rig.config().to_string_lossy()),
            _ => command.replace("--sample 10s", "--sample 1s").replace(" | tee outage.log", ""),
        })
    }

    async fn command(&mut self, command: &str) -> Result<()> {
        let command = &self.adapted(command).await?;
        if command.starts_with("waljet run") {
            interrupt(&mut self.relay)?;
            slot_free(&self.rig).await?;
            self.relay = self.terminal.start_relay(&self.rig, command).await?;
        } else if command.starts_with("waljet tail") || command.contains("--watch") {
            let mut endless = self.terminal.start(command)?;
            prints(&endless, if command.contains("--watch") { "ready" } else { "order/42" }).await?;
            interrupt(&mut endless)?;
        } else {
            let (code, output) = self.terminal.try_run(command)?;
            let is_preview = code == Some(2) && output.contains("[confirmation-missing]");
            // The pages declare consumers, whose workers do not run here.
            let lacks_workers =
                code == Some(3) && command == "waljet status" && output.contains("no dispatcher serves");
            ensure!(code == Some(0) || is_preview || lacks_workers, "it ended with {code:?}:\n{output}");
        }
        Ok(())
    }

    async fn sql(&self, sql: &str) -> Result<()> {
        if FAILOVER.iter().any(|word| sql.contains(word)) && Pair::newest()?.postgres_major()? < 17 {
            return Ok(());
        }
        let url = self.rig.postgres.url();
        run_sql(&url, &sql.replace("pg_sleep(60)", "pg_sleep(0)")).await?;
        // Otherwise, the relay would wait for a standby.
        run_sql(&url, "ALTER SYSTEM RESET ALL;\nSELECT pg_reload_conf();").await
    }

    /// Runs the examples of a page, and returns their number.
    async fn follow(&mut self, page: &str) -> Result<usize> {
        let mut count = 0;
        let text = read(page)?;
        let has_own_test = |section: &&str| SECTIONS_WITH_OWN_TEST.iter().any(|heading| section.starts_with(heading));
        for (language, code) in text.split("\n## ").filter(|section| !has_own_test(section)).flat_map(blocks) {
            if language == "sql" {
                self.sql(code).await?;
                count += 1;
            } else if language == "sh" {
                for command in commands(code).iter().filter(|command| !is_exception(command)) {
                    ensure!(without_variables(command).starts_with("waljet "), "test {command}, or add it to NOT_RUN");
                    self.command(command).await.with_context(|| command.clone())?;
                    count += 1;
                }
            }
        }
        if count > 0 {
            self.event().await.context("the relay must still work")?;
            let none = async || status(&self.rig).await.map(|status| status["dead_letters"] == 0);
            wait_for("no dead letter to be left", LIMIT, none).await.with_context(|| self.relay.log())?;
        }
        Ok(count)
    }
}

fn without_variables(command: &str) -> String {
    command.split(' ').skip_while(|word| word.contains('=')).collect::<Vec<_>>().join(" ")
}

fn is_exception(command: &str) -> bool {
    NOT_RUN.concat().iter().any(|start| without_variables(command).starts_with(start))
}

/// Returns the pages that have no test of their own.
fn pages() -> Result<Vec<String>> {
    let mut pages = Vec::new();
    let manual =
        ["relay", "workers", "workers/frameworks", "webhooks", "reference", "contributing", "contributing/decisions"];
    let manual = manual.map(|folder| format!("docs/{folder}"));
    for folder in manual.iter().map(String::as_str).chain(["examples/consumers", "examples/producers"]) {
        for entry in std::fs::read_dir(root().join(folder))? {
            pages.push(format!("{folder}/{}", entry?.file_name().display()));
        }
    }
    for (page, test) in OWN_TEST {
        ensure!(read(test)?.contains(page), "{test} does not read {page}");
    }
    pages.retain(|page| page.ends_with(".md") && OWN_TEST.iter().all(|(own, _)| own != page));
    // The first page needs a stream with one event. The last one replaces the table, after which the relay is busy with a catch-up.
    pages.sort_by_key(|page| (page != "docs/reference/verify.md", page == "docs/reference/messages.md", page.clone()));
    Ok(pages)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_and_the_sql_of_all_other_pages_work() -> Result<()> {
    let mut examples = Examples::prepare().await?;
    let mut count = 0;
    for page in pages()? {
        count += examples.follow(&page).await.context(page)?;
    }
    ensure!(count > 20, "only {count} examples were found");
    Ok(())
}
