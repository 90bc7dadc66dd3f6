//! The service's outbox tables, and the ways in which the manual adds, renames, replaces and drops them.

use anyhow::{Context, Result, ensure};
use waljet_testbed::wait_for;

use super::site::UNCHANGED;
use super::{OpenTransaction, Series, Site};
use crate::{LIMIT, until_true};

const OUR_TABLE: &str =
    concat!(include_str!("../../../migrations/0001_outbox.up.sql"), "ALTER TABLE outbox RENAME TO template");

const OWN_TABLE: &str = "CREATE TABLE template (id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    aggregate_type text NOT NULL, aggregate_id text NOT NULL, event_type text NOT NULL, payload jsonb, tenant_id text,
    created_at timestamptz NOT NULL DEFAULT now())";

/// The columns of our table that the team's own one lacks.
const LACKING: [&str; 4] = ["headers", "schema_version", "sequence", "xid"];

/// The table with a partition for each tenant.
const PARTITIONED: &str = "shared.outbox";

/// The table `outbox` of a schema, and the series that the service writes to it.
#[derive(Clone, Debug)]
pub struct Table {
    schema: String,
    /// Its events.
    pub series: Series,
}

impl Table {
    /// Returns its name, with the schema.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.outbox", self.schema)
    }
}

/// Returns the statements that prepare the table `outbox` of a schema for polling, as `waljet init --print` shows them.
#[must_use]
pub fn polling_setup_sql(schema: &str) -> String {
    format!(
        "CREATE INDEX outbox_waljet_poll ON {schema}.outbox (xid, seq);
         CREATE TRIGGER waljet_commit BEFORE INSERT ON {schema}.outbox FOR EACH ROW
             WHEN (current_setting('waljet.noted', true) IS DISTINCT FROM '{schema}.outbox'::regclass::oid::text)
             EXECUTE FUNCTION waljet.number_commit();
         CREATE TRIGGER waljet_xid BEFORE INSERT ON {schema}.outbox FOR EACH ROW
             WHEN (NEW.xid IS DISTINCT FROM pg_current_xact_id()) EXECUTE FUNCTION waljet.correct_xid('xid');
         ALTER TABLE {schema}.outbox ENABLE ALWAYS TRIGGER waljet_xid, ENABLE ALWAYS TRIGGER waljet_commit"
    )
}

fn create_sql(table: &str) -> String {
    let schema = table.trim_end_matches(".outbox");
    format!("CREATE SCHEMA {schema}; CREATE TABLE {table} (LIKE template INCLUDING ALL)")
}

impl Site {
    /// Creates and configures the tables that exist before waljet is installed. They are empty, so `init` has no question.
    pub(super) async fn create_first_tables(&mut self) -> Result<()> {
        self.sql(if self.variant.has_own_table { OWN_TABLE } else { OUR_TABLE }).await?;
        let (tenants, named) = ([(); 2].map(|()| self.table("tenant")), [(); 2].map(|()| self.table("module")));
        for table in tenants.iter().chain(&named).map(Table::name).chain(UNCHANGED.map(str::to_owned)) {
            self.sql(&create_sql(&table)).await?;
        }
        self.sql(&format!(
            "CREATE SCHEMA shared;
             CREATE TABLE {PARTITIONED} (LIKE template INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id, tenant_id))
                 PARTITION BY LIST (tenant_id);
             CREATE TABLE shared.first PARTITION OF {PARTITIONED} FOR VALUES IN ('first')"
        ))
        .await?;
        (self.tenants, self.named) = (tenants.into(), named.into());
        self.configure()
    }

    fn configure(&mut self) -> Result<()> {
        let lacking = if self.variant.has_own_table { &LACKING[..] } else { &[] };
        let columns = lacking.iter().map(|column| format!("{column} = ''")).collect::<Vec<_>>().join(", ");
        let names =
            [UNCHANGED[1], PARTITIONED].map(str::to_owned).into_iter().chain(self.named.iter().map(Table::name));
        let tables: Vec<_> = names.map(|name| format!("{{ table = '{name}', columns = {{ {columns} }} }}")).collect();
        self.rig.set("outbox.table", "tenant_*.outbox")?;
        self.rig.set_raw("outbox.columns", &format!("{{ {columns} }}"))?;
        self.rig.set_raw("outbox.tables", &format!("[{}]", tables.join(", ")))
    }

    fn schema(&mut self, kind: &str) -> String {
        format!("{kind}_{}", self.next_name())
    }

    fn table(&mut self, kind: &str) -> Table {
        Table { schema: self.schema(kind), series: self.ledger.series() }
    }

    /// Commits events in one transaction.
    pub async fn write(&self, table: &Table, events: u32) -> Result<()> {
        self.sql(&self.ledger.insert_sql(&table.name(), table.series, events)).await
    }

    /// Returns the statement after which the source returns the table's rows.
    fn publish_sql(&self, table: &Table) -> String {
        if self.variant.polls {
            polling_setup_sql(&table.schema)
        } else {
            format!("ALTER PUBLICATION waljet ADD TABLE {}", table.name())
        }
    }

    fn grant_sql(&self, Table { schema, .. }: &Table) -> String {
        // A polling relay also reads the sequence.
        let sequences = format!("; GRANT SELECT ON ALL SEQUENCES IN SCHEMA {schema} TO relay");
        let sequences = if self.variant.polls { &sequences } else { "" };
        format!("GRANT USAGE ON SCHEMA {schema} TO relay; GRANT SELECT ON {schema}.outbox TO relay{sequences}")
    }

    /// Adds a tenant whose migration does everything, in one transaction or in several. It writes `first_rows` before
    /// it publishes the table.
    pub async fn migrate_tenant(&mut self, first_rows: u32) -> Result<Table> {
        let table = self.table("tenant");
        let mut statements = vec![create_sql(&table.name())];
        statements.extend((first_rows > 0).then(|| self.ledger.insert_sql(&table.name(), table.series, first_rows)));
        statements.extend([self.publish_sql(&table), self.grant_sql(&table)]);
        if self.random.bool() {
            statements = vec![statements.join("; ")];
        }
        for statement in statements {
            self.sql(&statement).await?;
        }
        self.tenants.push(table.clone());
        Ok(table)
    }

    /// Adds a tenant with some events, which wait for `waljet init`.
    pub async fn create_tenant_only(&mut self) -> Result<Table> {
        let table = self.table("tenant");
        self.sql(&create_sql(&table.name())).await?;
        self.write(&table, 3).await?;
        self.tenants.push(table.clone());
        self.until_found(&table).await?;
        Ok(table)
    }

    /// Adds a tenant with old rows, as from a dump. They are no events, and the table waits for that decision.
    pub async fn restore_tenant(&mut self) -> Result<Table> {
        let table = self.table("tenant");
        let (column, xid) = if self.variant.has_own_table { ("", "") } else { (", xid", ", '3'") };
        let rows = format!(
            "INSERT INTO {} (aggregate_type, aggregate_id, event_type, payload, created_at{column})
             VALUES ('order', 'none', 'changed', '\"restored\"', now() - interval '1 year'{xid})",
            table.name()
        );
        self.sql(&[create_sql(&table.name()), rows, self.publish_sql(&table), self.grant_sql(&table)].join("; "))
            .await?;
        self.tenants.push(table.clone());
        self.until_found(&table).await?;
        Ok(table)
    }

    /// Adds a tenant that has committed rows and an open writer when the relay gets access, and that then writes more.
    pub async fn add_tenant_with_writer(&mut self) -> Result<(Table, OpenTransaction)> {
        let table = self.table("tenant");
        self.sql(&create_sql(&table.name())).await?;
        self.write(&table, 3).await?;
        // PostgreSQL creates no trigger while a table has a writer.
        if self.variant.polls {
            self.sql(&self.publish_sql(&table)).await?;
        }
        let writer = self.begin(&table.name(), 2).await?;
        if !self.variant.polls {
            self.sql(&self.publish_sql(&table)).await?;
        }
        self.sql(&self.grant_sql(&table)).await?;
        self.write(&table, 2).await?;
        self.tenants.push(table.clone());
        self.until_found(&table).await?;
        Ok((table, writer))
    }

    /// Waits until the relay has recorded a table, in whatever state.
    async fn until_found(&self, table: &Table) -> Result<()> {
        let row = format!("SELECT FROM waljet.covered_table WHERE outbox = '{}'::regclass", table.name());
        until_true(&self.rig, &format!("EXISTS ({row})")).await
    }

    /// Waits until the relay says that a table waits for its writers. A polling relay need not wait for them.
    pub async fn until_waiting_for_writers(&self, table: &Table) -> Result<()> {
        let oid = format!("\"oid\":{}", self.oid(table).await?);
        let says_so = |line: &str| line.contains("wait for transactions that have written") && line.contains(&oid);
        let is_waiting = async || self.variant.polls || self.log().lines().any(says_so);
        wait_for("the relay to wait for the table's writers", LIMIT, is_waiting).await
    }

    async fn oid(&self, table: &Table) -> Result<u32> {
        Ok(self.client.query_one("SELECT $1::text::regclass::oid", &[&table.name()]).await?.try_get(0)?)
    }

    pub(super) async fn add_partition(&mut self) -> Result<()> {
        let Table { schema, series } = self.table("customer");
        let partition = format!("{schema}.outbox PARTITION OF {PARTITIONED} FOR VALUES IN ('{}')", series.0);
        self.sql(&format!("CREATE SCHEMA {schema}; CREATE TABLE {partition}")).await?;
        self.sql(&self.ledger.insert_sql(PARTITIONED, series, 3)).await
    }

    /// Adds a table to the configuration. If it has `rows`, they are published.
    pub(super) async fn add_named(&mut self, rows: u32) -> Result<()> {
        let table = self.table("module");
        self.sql(&create_sql(&table.name())).await?;
        if rows > 0 {
            self.write(&table, rows).await?;
        }
        self.named.push(table.clone());
        self.configure()?;
        let mut init = self.try_init(&[]).await?;
        // A warning has the statement that publishes the table.
        if let Some(statement) = init.err.lines().find_map(|line| line.get(line.find("ALTER PUBLICATION")?..)) {
            self.sql(statement).await?;
            init = self.try_init(&[]).await?;
        }
        let expected = if rows > 0 { 2 } else { 0 };
        ensure!(init.code == expected, "init exits with {}, expected {expected}:\n{}{}", init.code, init.out, init.err);
        if rows > 0 {
            self.init(&["--backfill"]).await?;
        }
        self.write(&table, 2).await?;
        self.restart().await?;
        self.write(&table, 2).await
    }

    /// Takes a tenant out of the list, and adds one first if there is none.
    pub(super) async fn take_tenant(&mut self) -> Result<Table> {
        if self.tenants.is_empty() {
            self.migrate_tenant(1).await?;
            self.settle().await?;
        }
        Ok(self.tenants.swap_remove(self.random.usize(..self.tenants.len())))
    }

    /// The same for a named table.
    pub(super) async fn take_named(&mut self) -> Result<Table> {
        if self.named.is_empty() {
            self.add_named(0).await?;
            self.settle().await?;
        }
        Ok(self.named.swap_remove(self.random.usize(..self.named.len())))
    }

    /// Renames the table's schema between two of its events.
    async fn rename(&mut self, table: Table, kind: &str) -> Result<Table> {
        self.write(&table, 2).await?;
        let renamed = Table { schema: self.schema(kind), ..table };
        self.sql(&format!("ALTER SCHEMA {} RENAME TO {}", table.schema, renamed.schema)).await?;
        self.write(&renamed, 2).await?;
        Ok(renamed)
    }

    pub(super) async fn rename_tenant(&mut self) -> Result<()> {
        let table = self.take_tenant().await?;
        let renamed = self.rename(table, "tenant").await?;
        self.tenants.push(renamed);
        Ok(())
    }

    pub(super) async fn rename_named(&mut self) -> Result<()> {
        let table = self.take_named().await?;
        let renamed = self.rename(table, "module").await?;
        self.load_flows().await?;
        self.named.push(renamed);
        self.configure()?;
        self.init(&[]).await?;
        self.restart().await
    }

    /// Puts a new table into the place of this one, whose series continues.
    pub(super) async fn replace(&mut self, table: &Table) -> Result<()> {
        let (name, old_name, old) = (table.name(), format!("outbox_{}", self.next_name()), self.oid(table).await?);
        let mut statements = vec![
            format!("ALTER TABLE {name} RENAME TO {old_name}"),
            format!("CREATE TABLE {name} (LIKE {}.{old_name} INCLUDING ALL)", table.schema),
            self.grant_sql(table),
        ];
        statements.extend((!self.variant.polls).then(|| self.publish_sql(table)));
        self.sql(&statements.join("; ")).await?;
        self.write(table, 2).await?;
        if self.variant.polls {
            self.init(&[]).await?;
            let is_gone = format!("SELECT {old} <> ALL (tables) FROM waljet.checkpoint");
            until_true(&self.rig, &is_gone).await.context("wait for the rows of the old table")?;
            self.sql(&format!("DROP TABLE {}.{old_name}", table.schema)).await?;
        }
        self.write(table, 2).await
    }

    /// Drops a table's schema after its last events and `waljet wait`.
    pub async fn drop_table(&mut self, table: &Table) -> Result<()> {
        self.write(table, 2).await?;
        self.wait().await?;
        self.tenants.retain(|tenant| tenant.schema != table.schema);
        self.sql(&format!("DROP SCHEMA {} CASCADE", table.schema)).await
    }

    pub(super) async fn drop_named(&mut self) -> Result<()> {
        let table = self.take_named().await?;
        self.drop_table(&table).await?;
        self.load_flows().await?;
        self.configure()?;
        self.restart().await
    }
}
