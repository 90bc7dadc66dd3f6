//! Finds out whether the connected role can move due timers (scheduled events) into the outbox, and how.
//!
//! It checks the schema's version, that the server accepts writes, that the outbox's columns fit, and the privileges.
//! The relay repeats this regularly, and `waljet check` prints the result. If a database has several relays, the others
//! *yield* its timers to the relay of `public.outbox`.

use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Hint, hint, shell_option};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use super::statement::{Column, MoveStatement};
use super::{TimerOptions, Timers};
use crate::connect::primary;
use crate::connect::row::{flag, optional, text};
use crate::error::{PRIVILEGE, TIMERS};
use crate::options::TableName;
use crate::setup::grant::{lacking, mover_grants};
use crate::setup::install;

/// The name of the check.
const CHECK: &str = "timers";

/// The bits of `pg_trigger.tgtype` for `BEFORE INSERT … FOR EACH ROW`.
const BEFORE_EACH_INSERT: u8 = 0b111;

/// What a relay does with the timers of its database.
#[derive(Debug)]
pub enum TimerPlan {
    /// The relay moves the timers with this statement.
    Move(MoveStatement),
    /// Nothing, because the relay of `public.outbox` moves them.
    Yield,
    /// The relay cannot move the timers until an operator follows the fault's hint.
    Blocked(Fault),
}

impl Timers {
    /// Decides from the catalog what the relay does with the timers. The table of timers need not exist.
    pub async fn plan(&self) -> Result<TimerPlan, Fault> {
        let (role, database) = (self.options.connect.user(), self.options.connect.dbname());
        let init = hint!(
            "as the owner of schema waljet: {}",
            command(format!("init --timers {}", shell_option("--grant-to", role)))
        );
        let blocked = |what: String, hint: Hint| Ok(TimerPlan::Blocked(Fault::new(TIMERS, what).hint(hint)));
        if self.yields().await? {
            return Ok(TimerPlan::Yield);
        }
        let control = self.acquire().await?;
        let schema_state = install::state(&control, waljet_schema::TIMERS).await?;
        let is_standby = control.standby;
        let is_read_only = self.options.connect.read_only_server().is_some() && control.is_read_only().await?;
        control.keep_open();
        if let Some(refusal) = schema_state.refusal() {
            return Ok(TimerPlan::Blocked(refusal));
        }
        let Some((outbox, names)) = &self.options.outbox else {
            return blocked(
                "timers need an outbox table, and outbox.table is empty".to_owned(),
                "set outbox.table".into(),
            );
        };
        if is_standby {
            let what =
                "timers cannot be moved on a standby: a due timer must be written to the outbox table".to_owned();
            return blocked(
                what,
                format!(
                    "if you use timers, connect the relay to the primary, and drop the slot on the standby \
                     ({DROP_SLOT_WARNING})"
                )
                .into(),
            );
        }
        if is_read_only {
            return Ok(TimerPlan::Blocked(primary::read_only(TIMERS, &self.options.connect)));
        }
        let found = self.columns(outbox).await?;
        if found.is_empty() {
            return blocked(format!("timers need table {outbox}, which does not exist"), Init.into());
        }
        let statement = match MoveStatement::new(outbox, names, &found) {
            Ok(statement) => statement,
            Err(why) => {
                let hint = "change the table or [outbox.columns]; if you need no timers, set outbox.timers = false";
                return blocked(format!("timers cannot be moved into table {outbox}: {why}"), hint.into());
            }
        };
        if self.columns(&TableName::timers()).await?.is_empty() {
            return blocked(format!("database {database:?} has no table for timers"), init);
        }
        let (control, grants) = (self.acquire().await?, mover_grants(outbox));
        let missing = lacking(&control, &grants).await?;
        control.keep_open();
        if missing.is_empty() {
            return Ok(TimerPlan::Move(statement));
        }
        let (names, statements): (Vec<_>, Vec<_>) =
            missing.iter().map(|grant| (grant.to_string(), grant.statement(database, role))).unzip();
        let what = format!(
            "role {role:?} cannot move timers into the outbox table when they are due: it lacks {}",
            names.join(" and ")
        );
        Ok(TimerPlan::Blocked(Fault::new(PRIVILEGE, what).hint(hint!("{}; or: {}", init, statements.join(" ")))))
    }

    /// Returns whether the connected role could be a relay's. If not, its missing privileges are irrelevant, because it
    /// does not move the timers.
    pub async fn has_role_of_relay(&self) -> Result<bool, Fault> {
        let writes = format!("has_table_privilege({}, 'UPDATE')", TableName::new("waljet", "checkpoint").oid());
        let sql = format!("SELECT FROM pg_roles WHERE rolname = current_user AND (rolreplication OR {writes})");
        Ok(!self.rows("read the privileges", &sql).await?.is_empty())
    }

    /// Returns the line of `waljet check`. It is at most a warning, because other events do not need timers.
    pub async fn check(&self) -> Result<Check, Fault> {
        let outbox = self.options.outbox.as_ref().map_or_else(TimerOptions::default_outbox, |(name, _)| name.clone());
        Ok(match self.plan().await? {
            TimerPlan::Yield => Check::good(CHECK, "the relay that reads public.outbox moves them"),
            TimerPlan::Blocked(fault) => Check::warning(CHECK, fault.message, fault.advice.unwrap_or_default()),
            TimerPlan::Move(_) if self.are_used().await? && self.lends_superuser(&outbox).await? => {
                let what =
                    format!("the owner of table {outbox} can run code as the relay's role, which is a superuser");
                Check::warning(
                    CHECK,
                    what,
                    hint!("give the relay a role of its own: {}", command("init --grant-to ROLE")),
                )
            }
            TimerPlan::Move(_) => Check::good(CHECK, format!("due timers are moved into table {outbox}")),
        })
    }

    /// Returns the warning of `waljet check` about roles whose timers bypass a policy of the outbox.
    pub async fn check_policies(&self) -> Result<Option<Check>, Fault> {
        let Some((outbox, _)) = &self.options.outbox else { return Ok(None) };
        let control = self.acquire().await?;
        crate::setup::timers::check_policies(&control, outbox).await.inspect(|_| control.keep_open())
    }

    /// Returns whether the timers are left to a relay that reads `public.outbox`. Such a relay is assumed to exist if
    /// that table is in a publication, or has the trigger `waljet_xid`, which a polling relay needs.
    pub async fn yields(&self) -> Result<bool, Fault> {
        if !self.options.yields {
            return Ok(false);
        }
        let sql = format!(
            "SELECT FROM {} outbox WHERE EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = outbox.oid) \
             OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = outbox.oid AND tgname = 'waljet_xid')",
            TimerOptions::default_outbox().oid()
        );
        Ok(!self.rows("look for a relay of public.outbox", &sql).await?.is_empty())
    }

    /// Reads the columns of a table; none if it does not exist. If the table has a user's `BEFORE INSERT` trigger, no
    /// column needs a value, because the trigger may fill it.
    async fn columns(&self, table: &TableName) -> Result<Vec<Column>, Fault> {
        // `is_numbered` finds serial and identity columns. `needs_value` finds NOT NULL columns that nothing fills: no
        // default of the column or its domain, no identity, and no trigger.
        let sql = format!(
            "SELECT attname, format_type(atttypid, -1) AS type, typcategory = 'S' AS is_text,
                pg_get_expr(adbin, adrelid) AS default, attgenerated <> '' OR attidentity = 'a' AS is_generated,
                atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) AND (atthasdef OR attidentity <> '')
                    AS is_numbered,
                attnotnull AND NOT atthasdef AND attidentity = '' AND typdefault IS NULL AND NOT EXISTS (
                    SELECT FROM pg_trigger WHERE tgrelid = attrelid AND tgtype::integer & {BEFORE_EACH_INSERT} = \
                        {BEFORE_EACH_INSERT} AND NOT starts_with(tgname::text, 'waljet_')) AS needs_value
            FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
            LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
            WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
            table.oid()
        );
        let rows = self.rows(&format!("read the columns of {table}"), &sql).await?;
        let columns = rows.iter().map(|row| Column {
            name: text(row, "attname").to_owned(),
            data_type: text(row, "type").to_owned(),
            is_text: flag(row, "is_text"),
            default: optional(row, "default"),
            is_generated: flag(row, "is_generated"),
            is_numbered: flag(row, "is_numbered"),
            needs_value: flag(row, "needs_value"),
        });
        Ok(columns.collect())
    }

    /// Returns whether the outbox's owner can run code as a superuser: the owner chooses the table's triggers and
    /// defaults, which run as the inserting role.
    async fn lends_superuser(&self, outbox: &TableName) -> Result<bool, Fault> {
        let sql = format!(
            "SELECT FROM pg_class c JOIN pg_roles owner ON owner.oid = relowner, pg_roles relay \
             WHERE c.oid = {} AND relay.rolname = current_user AND relay.rolsuper AND NOT owner.rolsuper",
            outbox.oid()
        );
        Ok(!self.rows(&format!("read the owner of {outbox}"), &sql).await?.is_empty())
    }
}
