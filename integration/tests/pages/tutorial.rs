//! The tutorial, typed as it is, with libraries that are installed as a reader does it. Only addresses and the path of
//! the clone are replaced. npm installs the last commit, not the files of the working tree.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{LIMIT, rig, settings, sql_on};
use waljet_testbed::{Auth, Pair, PortLease, Program, connect, wait_for};

use super::page::{blocks, commands, root, section};
use super::terminal::{Terminal, interrupt, only_test_servers};

const PAGE: &str = "docs/workers/tutorial.md";
/// Packages come from a registry.
const INSTALLATION: Duration = Duration::from_secs(600);

async fn follow(language: &str) -> Result<()> {
    let rig = rig(|options| {
        options.postgres.auth = Auth::Scram("PASSWORD".to_owned());
        settings(options, &[("wal_level", "replica")]);
    })
    .await?;
    sql_on(&rig, "CREATE DATABASE tutorial").await?;

    let (nats, customer, mut terminal) = (PortLease::take()?, PortLease::take()?, Terminal::open(&rig)?);
    let (database, nats) = (format!("127.0.0.1:{}", rig.postgres.port()), format!("127.0.0.1:{}", nats.port()));
    let servers = Pair::newest()?.nats.with_file_name("");
    terminal.keep(&format!("export PATH=\"$PATH:{}\" NATS_URL=nats://{nats}", servers.display()));
    if language == "Go" {
        // On a machine without Go, that script has fetched one.
        terminal.keep(&format!("export PATH=\"$('{}' path):$PATH\"", root().join("clients/go/run").display()));
    }
    let mut running = Vec::<Program>::new();
    for heading in ["Start waljet", language, "The result"] {
        let text = section(PAGE, heading)?
            .replace("localhost:5432", &database)
            .replace("127.0.0.1:4222", &nats)
            .replace("8099", &customer.port().to_string())
            .replace("/path/to/CLONE", &root().canonicalize()?.display().to_string());
        for (kind, code) in blocks(&text) {
            only_test_servers(code)?;
            match kind {
                "sh" => commands(code).iter().try_for_each(|command| enter(&mut terminal, command, &mut running))?,
                "python" | "ts" | "go" => {
                    let name = code.split_whitespace().nth(1).context("the name of the file")?;
                    std::fs::write(rig.config().with_file_name("shop").join(name), code)?;
                }
                "text" => are_printed(code, &running).await?,
                _ => bail!("{PAGE} has a block of {kind:?}"),
            }
        }
    }
    let shop = connect(&format!("postgres://postgres:PASSWORD@{database}/tutorial")).await?;
    let invoices: String = shop.query_one("SELECT string_agg(i::text, '') FROM invoice i", &[]).await?.try_get(0)?;
    ensure!(invoices == "(1,99)", "{invoices}");
    interrupt(running.first_mut().context("waljet dev was not typed")?)
}

fn enter(terminal: &mut Terminal, command: &str, running: &mut Vec<Program>) -> Result<()> {
    if ["export ", "cd ", ". "].iter().any(|start| command.starts_with(start)) {
        terminal.keep(command);
    } else if command == "waljet dev" || command.ends_with(" &") {
        running.push(terminal.start(command.trim_end_matches(" &"))?);
    } else {
        let mut program = terminal.start(command)?;
        ensure!(program.wait(INSTALLATION)?.success(), "{command}:\n{}", program.log());
    }
    Ok(())
}

/// Waits until the programs have printed these lines, in which `…` stands for anything.
async fn are_printed(lines: &str, programs: &[Program]) -> Result<()> {
    wait_for(lines, LIMIT, async || {
        let printed: String = programs.iter().map(Program::log).collect();
        let is_printed = |wanted: &str| printed.lines().any(|line| wanted.split('…').all(|part| line.contains(part)));
        ensure!(lines.lines().all(is_printed), "{printed}");
        Ok(true)
    })
    .await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Python"]
    async fn python_gives_an_invoice_and_a_verified_webhook() -> Result<()> {
        follow("Python").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Node"]
    async fn typescript_gives_an_invoice_and_a_verified_webhook() -> Result<()> {
        follow("TypeScript").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Go"]
    async fn go_gives_an_invoice_and_a_verified_webhook() -> Result<()> {
        follow("Go").await
    }
}
