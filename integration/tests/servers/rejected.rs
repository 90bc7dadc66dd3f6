//! For each state that `waljet init` rejects, nothing is created, and the printed remedy leads to a working relay.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, messages, rig, settings, sql_on, until_true};
use waljet_testbed::{Rig, STREAM, wait_for};

use super::{EVENT, count, printed, says, shell};
use crate::pages::Terminal;

/// A state of the database, the code with which `init` rejects it, and how to follow the hint.
struct Rejected {
    code: &'static str,
    /// Statements that run one by one. One that begins with `export` is for the shell instead.
    state: &'static [&'static str],
    remedy: Remedy,
}

enum Remedy {
    /// Runs the statement with which the hint continues from this text.
    PrintedSql(&'static str),
    /// Runs the SQL that the hint's command prints.
    PrintedScript,
    /// Runs the commands of waljet that the hint has from these texts on, each up to the next punctuation mark.
    PrintedCommands(&'static [&'static str]),
    /// Runs the command for a superuser that the hint has.
    AsSuperuser,
    /// The hint has this text, and the statement does what it says.
    Described(&'static str, &'static str),
}

const SUBSCRIBER_SLOT: &str = "SELECT pg_create_logical_replication_slot('reports', 'pgoutput')";

const STATES: &[Rejected] = &[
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
    Rejected {
        code: "existing-rows",
        state: &[OUTBOX, EVENT],
        remedy: Remedy::PrintedCommands(&["waljet init --backfill"]),
    },
    Rejected {
        code: "existing-rows",
        state: &[OUTBOX, EVENT],
        remedy: Remedy::PrintedCommands(&["waljet init --skip-existing"]),
    },
    Rejected {
        code: "publication-missing",
        state: &[OUTBOX, OWN_SLOT, EVENT],
        remedy: Remedy::PrintedCommands(&["waljet slot drop", "waljet init --backfill"]),
    },
    Rejected {
        code: "publication-missing",
        state: &[OUTBOX, "CREATE PUBLICATION dbz_publication FOR TABLE outbox", OWN_SLOT, EVENT],
        remedy: Remedy::Described(
            "--publication dbz_publication",
            "export WALJET_POSTGRES__PUBLICATION=dbz_publication",
        ),
    },
    Rejected {
        code: "publication-insert",
        state: &[OUTBOX, "CREATE PUBLICATION waljet FOR TABLE outbox WITH (publish = 'truncate')"],
        remedy: Remedy::PrintedSql("ALTER PUBLICATION"),
    },
    Rejected {
        code: "column-missing",
        state: &[OUTBOX, "ALTER TABLE outbox RENAME payload TO body"],
        remedy: Remedy::Described("payload = \"body\"", "export WALJET_OUTBOX__COLUMNS__PAYLOAD=body"),
    },
    Rejected {
        code: "postgres-privilege",
        state: &["CREATE ROLE relay LOGIN REPLICATION", AS_RELAY],
        remedy: Remedy::AsSuperuser,
    },
    Rejected {
        code: "postgres-privilege",
        state: &["CREATE ROLE relay LOGIN", "ALTER DATABASE postgres OWNER TO relay", AS_RELAY],
        remedy: Remedy::PrintedSql("ALTER ROLE"),
    },
    Rejected {
        code: "slot-plugin",
        state: &["SELECT pg_create_logical_replication_slot('waljet', 'test_decoding')"],
        remedy: Remedy::Described("slot", "export WALJET_POSTGRES__SLOT=other"),
    },
    Rejected {
        code: "postgres-wal-level",
        state: &[MINIMAL],
        remedy: Remedy::Described("poll", "export WALJET_POSTGRES__SOURCE=poll"),
    },
];

const OWN_SLOT: &str = "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')";
const AS_RELAY: &str = "export DATABASE_URL=$(echo $DATABASE_URL | sed s/postgres@/relay@/)";
/// Stands for a server that was started with `wal_level = minimal`.
const MINIMAL: &str = "SELECT 'minimal'";
const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");

#[tokio::test(flavor = "multi_thread")]
async fn init_creates_nothing_in_a_state_that_it_rejects_and_its_remedy_works() -> Result<()> {
    let mut failures = Vec::new();
    for rejected in STATES {
        let played = Box::pin(play(rejected)).await;
        failures.extend(played.with_context(|| format!("{}: {:?}", rejected.code, rejected.state.last())).err());
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

async fn play(Rejected { code, state, remedy }: &Rejected) -> Result<()> {
    let minimal = [("wal_level", "minimal"), ("max_wal_senders", "0")];
    let rig = rig(|options| settings(options, if state.contains(&MINIMAL) { &minimal } else { &[] })).await?;
    let mut terminal = shell(&rig)?;
    apply(&rig, &mut terminal, state).await?;
    let before = objects(&rig).await?;
    let exit = if *code == "existing-rows" { 2 } else { 1 };
    let output = says(&terminal, "waljet init", exit, &[&format!("[{code}]"), "nothing was created"])?;
    ensure!(objects(&rig).await? == before && broker(&rig).await?.get_stream(STREAM).await.is_err(), "{output}");
    match remedy {
        Remedy::PrintedSql(start) => {
            apply(&rig, &mut terminal, &[printed(&output, start)?.split(';').next().unwrap_or_default()]).await?;
        }
        Remedy::PrintedScript => sql_on(&rig, &script(&mut terminal, &output)?).await?,
        Remedy::PrintedCommands(starts) => {
            for start in *starts {
                terminal.run(printed(&output, start)?.split([';', ',']).next().unwrap_or_default())?;
            }
        }
        Remedy::AsSuperuser => {
            terminal.run(printed(&output, "WALJET_POSTGRES__URL=")?.split(';').next().unwrap_or_default())?;
        }
        Remedy::Described(text, sql) => {
            ensure!(output.contains(text), "{output}");
            apply(&rig, &mut terminal, &[sql]).await?;
        }
    }
    terminal.run("waljet init")?;
    let mut relay = terminal.start("waljet run")?;
    sql_on(&rig, &EVENT.replace("created", "last")).await?;
    let has_event = async || anyhow::Ok(messages(&rig).await?.iter().any(|message| message.subject.ends_with("last")));
    wait_for("the event", LIMIT, has_event).await.with_context(|| relay.log())?;
    relay.terminate(LIMIT).map(drop)
}

/// Runs the statements, and waits until new sessions have the settings that they have changed.
async fn apply(rig: &Rig, terminal: &mut Terminal, statements: &[&str]) -> Result<()> {
    for sql in statements {
        if sql.starts_with("export ") {
            terminal.run(sql)?;
        } else {
            sql_on(rig, sql).await?;
        }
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
