//! For each state that `waljet init` rejects, nothing is created, and the printed remedy leads to a working relay.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, newest, sql_on, stored, until_true};
use waljet_testbed::{Rig, STREAM};

use super::{EVENT, count, printed, says, shell};
use crate::pages::Terminal;

/// A state of the database, the code with which `init` rejects it, and how to follow the hint.
struct Rejected {
    code: &'static str,
    /// Statements that run one by one.
    state: &'static [&'static str],
    remedy: Remedy,
}

enum Remedy {
    /// Runs the statement with which the hint continues from this text.
    PrintedSql(&'static str),
    /// Runs the SQL that the hint's command prints.
    PrintedScript,
    /// The hint has this text, and the command does what it says.
    Described(&'static str, &'static str),
}

const SUBSCRIBER_SLOT: &str = "SELECT pg_create_logical_replication_slot('reports', 'pgoutput')";

const STATES: [Rejected; 5] = [
    Rejected {
        code: "synchronous-standby-wildcard",
        state: &["ALTER SYSTEM SET synchronous_commit = local", "ALTER SYSTEM SET synchronous_standby_names = '*'"],
        remedy: Remedy::Described("list the standbys by name", "ALTER SYSTEM SET synchronous_standby_names = 'db2'"),
    },
    Rejected {
        code: "postgres-subscriber",
        state: &["CREATE PUBLICATION warehouse FOR ALL TABLES", SUBSCRIBER_SLOT],
        remedy: Remedy::PrintedScript,
    },
    Rejected {
        code: "postgres-subscriber",
        state: &["CREATE PUBLICATION of_schema FOR TABLES IN SCHEMA public", SUBSCRIBER_SLOT],
        remedy: Remedy::PrintedScript,
    },
    Rejected {
        code: "publication-table",
        state: &[OUTBOX, "CREATE PUBLICATION waljet"],
        remedy: Remedy::PrintedSql("ALTER PUBLICATION"),
    },
    Rejected {
        code: "table-kind",
        state: &[OUTBOX, "ALTER TABLE outbox SET UNLOGGED"],
        remedy: Remedy::PrintedSql("ALTER TABLE"),
    },
];

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");

#[tokio::test(flavor = "multi_thread")]
async fn init_creates_nothing_in_a_state_that_it_rejects_and_its_remedy_works() -> Result<()> {
    for rejected in &STATES {
        Box::pin(play(rejected)).await.with_context(|| format!("{}: {:?}", rejected.code, rejected.state.last()))?;
    }
    Ok(())
}

async fn play(Rejected { code, state, remedy }: &Rejected) -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    apply(&rig, state).await?;
    let before = objects(&rig).await?;
    let output = says(&terminal, "waljet init", 1, &[&format!("[{code}]"), "nothing was created"])?;
    ensure!(objects(&rig).await? == before && broker(&rig).await?.get_stream(STREAM).await.is_err(), "{output}");
    match remedy {
        Remedy::PrintedSql(start) => {
            apply(&rig, &[printed(&output, start)?.split(';').next().unwrap_or_default()]).await?;
        }
        Remedy::PrintedScript => sql_on(&rig, &script(&mut terminal, &output)?).await?,
        Remedy::Described(text, sql) => {
            ensure!(output.contains(text), "{output}");
            apply(&rig, &[sql]).await?;
        }
    }
    terminal.run("waljet init")?;
    let mut relay = terminal.start("waljet run")?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 1).await.with_context(|| relay.log())?;
    relay.terminate(LIMIT).map(drop)
}

/// Runs the statements, and waits until new sessions have the settings that they have changed.
async fn apply(rig: &Rig, statements: &[&str]) -> Result<()> {
    for sql in statements {
        sql_on(rig, sql).await?;
    }
    sql_on(rig, "SELECT pg_reload_conf()").await?;
    let names = "SELECT setting FROM pg_file_settings WHERE name = 'synchronous_standby_names' AND applied";
    until_true(rig, &format!("current_setting('synchronous_standby_names') = coalesce(({names}), '')")).await
}

/// Returns the SQL that the command in a hint about subscribers prints.
pub(super) fn script(terminal: &mut Terminal, output: &str) -> Result<String> {
    let commands = printed(output, "repeat the command: ")?.trim_start_matches("repeat the command: ");
    terminal.run(commands.split(" >").next().unwrap_or_default())
}

/// Counts everything that `init` can create in the database.
pub(super) async fn objects(rig: &Rig) -> Result<i64> {
    let catalogs = ["pg_attribute", "pg_proc", "pg_namespace", "pg_publication", "pg_replication_slots"];
    let all = catalogs.map(|catalog| format!("SELECT FROM {catalog}")).join(" UNION ALL ");
    count(&rig.postgres.url(), &format!("({all}) AS objects")).await
}
