//! The kinds of routine work. To add one, give it a line in `steps!` and an arm in [`Step::run`].

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::task::spawn_blocking;
use tokio::time::interval;
use waljet_testbed::{Pair, connect, wait_for};

use super::site::UNCHANGED;
use super::{Site, Variant};
use crate::{LIMIT, nap};

/// The time between two tenants that sign up.
const SIGN_UP_INTERVAL: Duration = Duration::from_millis(200);

/// The size of the larger steps.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// The events of an import.
    pub import: u32,
    /// The tenants of a burst.
    pub tenants: u32,
    /// How long a long transaction stays open at least.
    pub transaction_millis: u64,
}

impl Sizes {
    /// The sizes for tests.
    pub const SMALL: Self = Self { import: 5000, tenants: 5, transaction_millis: 0 };
}

macro_rules! steps {
    ($($(#[$doc:meta])* $step:ident,)*) => {
        /// One piece of routine work, done as the manual shows it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Step {
            $($(#[$doc])* $step,)*
        }

        impl Step {
            const ALL: &[Self] = &[$(Self::$step,)*];
        }
    };
}

steps! {
    /// The relay is stopped and started.
    Restart,
    /// A standby takes over from a relay that is stopped.
    Handover,
    /// The `init` of the installation runs again.
    RepeatedInit,
    /// A migration adds a column and an index to a tenant and a named table, rewrites them, and drops the column.
    Migration,
    /// A tenant's migration creates, publishes and grants its table.
    TenantByMigration,
    /// The same, with rows from before the table is published.
    TenantWithRows,
    /// The same, with a transaction that has written to the table and stays open.
    TenantWithOpenWriter,
    /// The same as the first, for a service that deletes each row in the transaction that inserts it.
    TenantThatDeletesRows,
    /// A tenant's migration only creates its table, and `init` does the rest.
    TenantByInit,
    /// A tenant comes from a dump, and its old rows are skipped.
    TenantFromDump,
    /// A tenant gets a partition.
    TenantAsPartition,
    /// An empty table is added to the configuration.
    NamedTable,
    /// A table with rows is added to the configuration, and backfilled.
    NamedTableWithRows,
    /// A tenant gets another name that matches the pattern.
    RenameTenant,
    /// A named table gets another name, and the configuration follows with a deployment.
    RenameNamedTable,
    /// A new table takes the place of a tenant's.
    ReplaceTenant,
    /// A new table takes the place of a named one.
    ReplaceNamedTable,
    /// A tenant's schema is dropped.
    DropTenant,
    /// A named table is dropped, and removed from the configuration.
    DropNamedTable,
    /// A transaction with events stays open.
    LongTransaction,
    /// A transaction in another database stays open.
    LongTransactionElsewhere,
    /// One transaction inserts many events, and then sets a column that is in no message.
    Import,
    /// `pg_dump` and `pg_basebackup` run.
    Backup,
    /// Another database gets the schema, and subscribes to all tables.
    Subscriber,
    /// Five tenants sign up each second.
    BurstOfTenants,
}

impl Step {
    /// Returns the steps that the manual allows in a variant.
    #[must_use]
    pub fn all(variant: Variant) -> Vec<Self> {
        let needs_slot = |step: &Self| matches!(step, Self::TenantThatDeletesRows | Self::RenameNamedTable);
        Self::ALL.iter().copied().filter(|step| !(variant.polls && needs_slot(step))).collect()
    }

    /// Returns whether PostgreSQL itself makes the step wait for all open transactions, as it does for a new slot.
    pub(super) fn waits_for_transactions(self) -> bool {
        self == Self::Subscriber
    }

    /// Returns whether there is a time in which no relay runs.
    #[must_use]
    pub fn stops_the_relay(self) -> bool {
        use Step::{DropNamedTable, Handover, NamedTable, NamedTableWithRows, RenameNamedTable, Restart};
        matches!(self, Restart | Handover | NamedTable | NamedTableWithRows | RenameNamedTable | DropNamedTable)
    }

    pub(super) async fn run(self, site: &mut Site) -> Result<()> {
        match self {
            Self::Restart => site.restart().await,
            Self::Handover => site.hand_over().await,
            Self::RepeatedInit => site.init(&[]).await,
            Self::Migration => migration(site).await,
            Self::TenantByMigration => sign_up(site, 0).await,
            Self::TenantWithRows => sign_up(site, 20).await,
            Self::TenantWithOpenWriter => tenant_with_open_writer(site).await,
            Self::TenantThatDeletesRows => tenant_that_deletes_rows(site).await,
            Self::TenantByInit => {
                let table = site.create_tenant_only().await?;
                site.load_flows().await?;
                site.expect_exit(&["status"], 3).await?;
                site.expect_exit(&["check"], 0).await?;
                site.init(&[]).await?;
                site.write(&table, 2).await
            }
            Self::TenantFromDump => {
                let table = site.restore_tenant().await?;
                site.load_flows().await?;
                site.expect_exit(&["status"], 3).await?;
                site.init(&["--skip-existing"]).await?;
                site.write(&table, 2).await
            }
            Self::TenantAsPartition => site.add_partition().await,
            Self::NamedTable => site.add_named(0).await,
            Self::NamedTableWithRows => site.add_named(20).await,
            Self::RenameTenant => site.rename_tenant().await,
            Self::RenameNamedTable => site.rename_named().await,
            Self::ReplaceTenant => {
                let table = site.take_tenant().await?;
                site.tenants.push(table.clone());
                site.write(&table, 2).await?;
                // The old table's new name does not match the pattern.
                site.wait().await?;
                site.replace(&table).await
            }
            Self::ReplaceNamedTable => {
                let table = site.take_named().await?;
                site.named.push(table.clone());
                site.write(&table, 2).await?;
                site.replace(&table).await
            }
            Self::DropTenant => {
                let table = site.take_tenant().await?;
                site.drop_table(&table).await
            }
            Self::DropNamedTable => site.drop_named().await,
            Self::LongTransaction | Self::LongTransactionElsewhere => {
                let is_here = self == Self::LongTransaction;
                let open = if is_here { site.begin(UNCHANGED[0], 100).await? } else { site.begin_elsewhere().await? };
                nap(site.sizes.transaction_millis).await;
                site.load_flows().await?;
                site.commit(open).await
            }
            Self::Import => import(site).await,
            Self::Backup => {
                let url = site.rig.postgres.url();
                run_tool("pg_dump", &["--dbname", &url]).await?;
                run_tool("pg_basebackup", &["--dbname", &url, "-D-", "-Ft", "-Xnone", "--checkpoint=fast"]).await
            }
            Self::Subscriber => subscriber(site).await,
            Self::BurstOfTenants => {
                let mut turns = interval(SIGN_UP_INTERVAL);
                for _ in 0..site.sizes.tenants {
                    turns.tick().await;
                    sign_up(site, 0).await?;
                }
                Ok(())
            }
        }
    }
}

async fn sign_up(site: &mut Site, first_rows: u32) -> Result<()> {
    let table = site.migrate_tenant(first_rows).await?;
    site.write(&table, 2).await
}

async fn tenant_with_open_writer(site: &mut Site) -> Result<()> {
    let (table, writer) = site.add_tenant_with_writer().await?;
    site.until_waiting_for_writers(&table).await?;
    site.write(&table, 2).await?;
    site.load_flows().await?;
    site.expect_exit(&["status"], 0).await?;
    let series = writer.series;
    site.commit(writer).await?;
    site.sql(&site.ledger.insert_sql(&table.name(), series, 2)).await?;
    site.write(&table, 2).await
}

async fn tenant_that_deletes_rows(site: &mut Site) -> Result<()> {
    let table = site.migrate_tenant(0).await?;
    // The rows come before, while and after the relay finds the table.
    for round in 0..12 {
        let insert = site.ledger.insert_sql(&table.name(), table.series, 2);
        site.sql(&format!("{insert}; DELETE FROM {}", table.name())).await?;
        if round == 10 { site.settle().await? } else { nap(site.random.u64(0..100)).await }
    }
    Ok(())
}

async fn migration(site: &mut Site) -> Result<()> {
    let (tenant, named) = (site.take_tenant().await?, site.take_named().await?);
    for table in [&tenant, &named] {
        let name = table.name();
        for statement in [
            format!("ALTER TABLE {name} ADD note integer DEFAULT 0"),
            format!("CREATE INDEX ON {name} (note)"),
            format!("ALTER TABLE {name} ALTER note TYPE bigint"),
            format!("ALTER TABLE {name} DROP note"),
        ] {
            site.write(table, 1).await?;
            site.sql(&statement).await?;
        }
        site.write(table, 1).await?;
    }
    site.tenants.push(tenant);
    site.named.push(named);
    Ok(())
}

async fn import(site: &mut Site) -> Result<()> {
    let table = site.take_named().await?;
    let name = table.name();
    site.sql(&format!("ALTER TABLE {name} ADD IF NOT EXISTS batch integer")).await?;
    let insert = site.ledger.insert_sql(&name, table.series, site.sizes.import);
    site.sql(&format!("{insert}; UPDATE {name} SET batch = 1 WHERE xmin = pg_current_xact_id()::xid")).await?;
    site.write(&table, 2).await?;
    site.named.push(table);
    Ok(())
}

async fn subscriber(site: &mut Site) -> Result<()> {
    let (publisher, reports) = (site.rig.postgres.url(), site.url_of("reports"));
    let schema = site.rig.config().with_file_name("schema.sql").to_string_lossy().into_owned();
    site.sql("CREATE DATABASE reports").await?;
    run_tool("pg_dump", &["--dbname", &publisher, "--schema-only", "--no-publications", "--file", &schema]).await?;
    run_tool("psql", &["--dbname", &reports, "-X", "--set=ON_ERROR_STOP=1", "--file", &schema]).await?;
    site.sql("CREATE PUBLICATION reports FOR ALL TABLES").await?;
    // Within one server, CREATE SUBSCRIPTION would wait for itself if it created the slot.
    site.sql("SELECT pg_create_logical_replication_slot('reports', 'pgoutput')").await?;
    let (client, logged) = (connect(&reports).await?, site.rig.postgres.log().len());
    let options = "create_slot = false, copy_data = false";
    let subscribe =
        format!("CREATE SUBSCRIPTION reports CONNECTION '{publisher}' PUBLICATION reports WITH ({options})");
    client.batch_execute(&subscribe).await?;

    let has_events = format!("SELECT FROM {} HAVING count(*) >= 5", UNCHANGED[0]);
    let replicated = wait_for("the subscriber to get events", LIMIT, async || {
        let log = site.rig.postgres.log().split_off(logged);
        let has_failed = |line: &str| line.contains("logical replication") && line.contains("exited with exit code 1");
        if log.lines().any(has_failed) {
            return Ok(Some(Err(log)));
        }
        anyhow::Ok(client.query_opt(&has_events, &[]).await?.map(|_| Ok(())))
    });
    if let Err(log) = replicated.await? {
        site.findings.push(format!("the subscriber has failed:\n{log}"));
    }
    site.init(&[]).await?;
    site.expect_exit(&["status"], 0).await?;
    site.expect_exit(&["check"], 0).await?;

    client.batch_execute("DROP SUBSCRIPTION reports").await?;
    site.sql("DROP PUBLICATION reports").await?;
    site.sql("DROP DATABASE reports WITH (FORCE)").await
}

/// Runs a program of PostgreSQL, and discards its output.
async fn run_tool(name: &str, args: &[&str]) -> Result<()> {
    let mut command = Command::new(Pair::newest()?.postgres.join(name));
    command.args(args).stdout(Stdio::null());
    let output = spawn_blocking(move || command.output()).await?.with_context(|| format!("run {name}"))?;
    ensure!(output.status.success(), "{name} has failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
