//! Each command on the database of `waljet serve`, and on each kind of copy. The tests type what the hints say.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on};
use waljet_testbed::Rig;

use super::{base_backup, dump, holds, stopped_files, until};
use crate::pages::{Terminal, prints};

/// Only the process of production has this name. All other commands have another one.
const PRODUCTION: &str = "WALJET_SERVE__NAME=production waljet serve";
const COMMANDS: [&str; 3] = ["init", "check", "status"];
const PARTS: [&str; 3] = ["run --with dispatch", "deliver", "dispatch"];
const HAS_HAD_RELAY: &str = "pg_stat_get_tuples_updated('waljet.checkpoint'::regclass) > 0";
const FIRED: &str = "EXISTS (SELECT FROM outbox WHERE event_type LIKE '%overdue')";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Original,
    Dump,
    BaseBackup,
    StoppedFiles,
}

/// The database, the flags of all commands, and how the hint begins that the operator follows. After `waljet copy`, the
/// commands meet a declared copy. The original comes last, since its timer fires.
const CASES: [(Kind, &str, &str); 6] = [
    (Kind::Dump, "", "waljet serve --is-original"),
    (Kind::Dump, "--slot staging", "waljet copy --yes"),
    (Kind::Dump, "", "waljet copy --dev"),
    (Kind::BaseBackup, "", "waljet copy --yes"),
    (Kind::BaseBackup, "--slot staging", "waljet serve --is-original"),
    (Kind::Original, "", "waljet serve --is-original"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn no_command_works_in_a_possible_copy_until_its_hint_was_followed() -> Result<()> {
    check_all("poll", &CASES).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_a_stopped_server_are_a_possible_copy() -> Result<()> {
    check_all("wal", &[(Kind::StoppedFiles, "", "waljet copy --yes")]).await
}

async fn check_all(source: &str, cases: &[(Kind, &str, &str)]) -> Result<()> {
    let original = newest().await?;
    becomes_ready(&original, &shell(&original, source)?, PRODUCTION).await?;
    until(&original, HAS_HAD_RELAY).await?;
    sql_on(&original, "SELECT waljet.schedule('order.overdue', '1', now())").await?;
    for case @ (kind, ..) in cases.iter().copied() {
        let copy = if kind == Kind::Original { None } else { Some(newest().await?) };
        let rig = copy.as_ref().unwrap_or(&original);
        match kind {
            Kind::Original => {}
            Kind::Dump => dump(&original, rig)?,
            Kind::BaseBackup => base_backup(&original, rig).await?,
            Kind::StoppedFiles => stopped_files(&original, rig).await?,
        }
        Box::pin(check(rig, source, case)).await.with_context(|| format!("{case:?}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_after_serve_continues_after_a_crash_until_serve_is_back() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig, "poll")?;
    becomes_ready(&rig, &terminal, PRODUCTION).await?;
    until(&rig, HAS_HAD_RELAY).await?;
    ensure!(terminal.run("waljet check")?.contains("would treat this database as a copy"));
    let crash = async || {
        rig.postgres.stop_immediate().await?;
        rig.postgres.start_again().await
    };
    becomes_ready(&rig, &terminal, "waljet run").await?;
    crash().await?;
    let checked = terminal.run("waljet check")?;
    ensure!(checked.contains("next: waljet run"), "{checked}");
    becomes_ready(&rig, &terminal, "waljet run").await?;

    becomes_ready(&rig, &terminal, PRODUCTION).await?;
    crash().await?;
    refusal(&terminal, "waljet run", "may-be-copy").await.map(drop)
}

async fn check(rig: &Rig, source: &str, (kind, flags, answer): (Kind, &str, &str)) -> Result<()> {
    // `waljet dev` refuses any other source.
    let (mut terminal, url) = (shell(rig, "poll")?, rig.postgres.url());
    let of_dev = refusal(&terminal, "waljet dev", "other-installation").await?;
    if let Ok(declare) = hint(&of_dev, answer) {
        terminal.run(declare)?;
        becomes_ready(rig, &terminal, "waljet dev").await?;
        ensure!(!holds(&url, FIRED).await?);
        return Ok(());
    }

    terminal.run(&format!("export WALJET_POSTGRES__SOURCE={source}"))?;
    let mut refusals = Vec::new();
    if kind == Kind::Original {
        all_work(rig, &mut terminal, flags).await?;
    } else {
        for name in COMMANDS.iter().chain(&PARTS) {
            refusals.push(refusal(&terminal, &format!("waljet {name} {flags}"), "may-be-copy").await?);
        }
        ensure!(!holds(&url, FIRED).await? && !holds(&url, "'staging' IN (SELECT slot FROM waljet.checkpoint)").await?);
    }
    let serve = format!("waljet serve {flags}");
    let of_serve = refusal(&terminal, &serve, "may-be-copy").await?;
    let typed = hint(&of_serve, answer)?;
    for output in &refusals {
        ensure!(hint(output, answer)? == typed, "{output}");
    }

    terminal.run(typed)?;
    let mut process = terminal.start(&serve)?;
    rig.ready().await.with_context(|| process.log())?;
    let is_copy = answer.contains("copy");
    if !is_copy {
        until(rig, FIRED).await.with_context(|| process.log())?;
    }
    process.terminate(LIMIT)?;
    if is_copy {
        all_work(rig, &mut terminal, flags).await?;
        ensure!(!holds(&url, FIRED).await?);
    }
    Ok(())
}

/// Opens a terminal for an installation that has this source, and sends webhooks.
fn shell(rig: &Rig, source: &str) -> Result<Terminal> {
    let (mut terminal, key) = (Terminal::open(rig)?, "0123456789abcdef".repeat(4));
    terminal.run(&format!("export DATABASE_URL={} WALJET_POSTGRES__SOURCE={source}", rig.postgres.url()))?;
    terminal.run(&format!("export WALJET_SERVE__NAME=other WALJET_DELIVER__MASTER_KEY={key}"))?;
    Ok(terminal)
}

async fn all_work(rig: &Rig, terminal: &mut Terminal, flags: &str) -> Result<()> {
    for name in COMMANDS {
        let (code, output) = terminal.try_run(&format!("waljet {name} {flags}"))?;
        // No relay runs yet.
        let expected = if name == "status" { 3 } else { 0 };
        ensure!(code == Some(expected) && !output.contains("may-be-copy"), "{name} ended with {code:?}: {output}");
    }
    for name in PARTS {
        let section = if name.starts_with("run") { "ADMIN".to_owned() } else { name.to_uppercase() };
        let listen = format!("WALJET_ADMIN__LISTEN=off WALJET_{section}__LISTEN=127.0.0.1:{}", rig.admin_port());
        becomes_ready(rig, terminal, &format!("{listen} waljet {name} {flags}")).await?;
    }
    Ok(())
}

pub(super) async fn becomes_ready(rig: &Rig, terminal: &Terminal, command: &str) -> Result<()> {
    let mut process = terminal.start(command)?;
    rig.ready().await.with_context(|| format!("{command}: {}", process.log()))?;
    process.terminate(LIMIT).map(drop)
}

/// Returns the output of a command that must report this code. Only `waljet serve` waits for the answer.
pub(super) async fn refusal(terminal: &Terminal, command: &str, code: &str) -> Result<String> {
    let mut process = terminal.start(command)?;
    if command.starts_with("waljet serve") {
        prints(&process, code).await?;
        process.terminate(LIMIT)?;
    } else {
        let exit = process.wait(LIMIT).with_context(|| format!("{command}: {}", process.log()))?;
        ensure!(!command.starts_with("waljet status") || !process.log().contains("waljet init"), "{}", process.log());
        ensure!(!exit.success() && process.log().contains(code), "{command}: {}", process.log());
    }
    Ok(process.log())
}

/// Returns the printed command that begins with these words.
pub(super) fn hint<'a>(output: &'a str, start: &str) -> Result<&'a str> {
    let rest = output.find(start).map(|at| &output[at..]);
    rest.and_then(|rest| rest.split([';', '"', '\n']).next()).with_context(|| format!("no {start:?} in {output}"))
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL's programs for backups"]
    async fn no_command_works_in_a_possible_copy_of_a_database_with_a_slot() -> Result<()> {
        check_all("wal", &CASES).await
    }
}
