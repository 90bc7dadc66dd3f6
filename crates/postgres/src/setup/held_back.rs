//! Finds what retains WAL on the server even though the relay keeps up: old transactions and inactive slots.
//!
//! A slot keeps WAL from the start of the oldest open transaction. So a forgotten prepared transaction keeps all WAL
//! since then.

use std::time::Duration;

use serde::Serialize;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Fault, counted};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{optional, text};
use crate::sql::quote_literal;

/// After this time, a prepared transaction counts as forgotten. Normally it is committed at once.
const PREPARED_AGE_THRESHOLD: Duration = Duration::from_secs(5);
/// After this time, an open transaction of a session is reported.
const OPEN_AGE_THRESHOLD: Duration = Duration::from_secs(60);
/// The largest number of reported transactions.
const MAX_REPORTED: usize = 10;

/// Something that keeps WAL on the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WalHolder {
    /// A description with its name.
    pub what: String,
    /// The statement that ends it.
    pub remedy: String,
}

impl WalHolder {
    /// Describes an open transaction. A prepared one has a `gid`. Any other belongs to the session with this `pid`.
    pub(crate) fn transaction(what: String, gid: Option<&str>, pid: &str) -> Self {
        let remedy = match gid.map(quote_literal) {
            Some(gid) => format!("in that database: ROLLBACK PREPARED {gid}; or COMMIT PREPARED {gid};"),
            None => format!("wait for it, or as its role or an administrator: SELECT pg_terminate_backend({pid});"),
        };
        Self { what, remedy }
    }
}

/// Reads what keeps WAL, besides the reader of `slot`: first the oldest transactions, then slots that keep more WAL
/// than this one.
pub(crate) async fn read(control: &ControlConnection, slot: &str) -> Result<Vec<WalHolder>, Fault> {
    let old = old_transactions(control, PREPARED_AGE_THRESHOLD, OPEN_AGE_THRESHOLD).await?;
    let mut all: Vec<WalHolder> = old.iter().take(MAX_REPORTED).map(OldTransaction::holder).collect();
    all.extend((old.len() > MAX_REPORTED).then(|| WalHolder {
        what: counted(old.len() - MAX_REPORTED, "more transaction"),
        remedy: "the views pg_stat_activity and pg_prepared_xacts list them".to_owned(),
    }));
    let sql = format!(
        "SELECT s.slot_name AS name, pg_wal_lsn_diff(own.restart_lsn, s.restart_lsn)::bigint AS more \
         FROM pg_replication_slots s, pg_replication_slots own \
         WHERE own.slot_name = {} AND s.restart_lsn < own.restart_lsn \
         AND NOT s.active AND NOT s.temporary AND NOT pg_is_in_recovery() ORDER BY s.restart_lsn",
        quote_literal(slot)
    );
    let slots = control.rows("look for slots that nobody reads", &sql).await?;
    all.extend(slots.iter().map(|row| {
        let (name, more) = (text(row, "name"), text(row, "more"));
        WalHolder {
            what: format!("slot {name:?}, which nobody reads; it keeps {more} bytes more WAL than this slot"),
            remedy: format!(
                "start its reader; if the reader does not exist any more ({DROP_SLOT_WARNING}): \
                 SELECT pg_drop_replication_slot({});",
                quote_literal(name)
            ),
        }
    }));
    Ok(all)
}

/// Returns the oldest open transaction.
pub(crate) async fn oldest_transaction(control: &ControlConnection) -> Option<WalHolder> {
    old_transactions(control, Duration::ZERO, Duration::ZERO).await.ok()?.first().map(OldTransaction::holder)
}

/// A transaction that has been open for a long time.
pub(crate) struct OldTransaction {
    /// The name of a prepared transaction; `None` if it belongs to a session.
    pub(crate) gid: Option<String>,
    pub(crate) pid: String,
    /// The database of a prepared transaction; otherwise the session's `application_name`.
    pub(crate) origin: String,
    since: String,
    /// How long it has been open.
    pub(crate) age: String,
}

/// Finds transactions that have been prepared, or open in another session, for at least this time. The oldest is first.
pub(crate) async fn old_transactions(
    control: &ControlConnection,
    prepared: Duration,
    open: Duration,
) -> Result<Vec<OldTransaction>, Fault> {
    let before = |age: Duration| format!("<= now() - interval '1 second' * {}", age.as_secs());
    let sql = format!(
        "SELECT gid, pid, place, to_char(since AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"') AS since, \
         date_trunc('second', now() - since)::text AS age FROM ( \
           SELECT gid, NULL::int AS pid, database::text AS place, prepared AS since FROM pg_prepared_xacts \
           WHERE prepared {} UNION ALL SELECT NULL, pid, application_name, xact_start FROM pg_stat_activity \
           WHERE backend_xid IS NOT NULL AND pid <> pg_backend_pid() AND xact_start {}) AS open ORDER BY open.since",
        before(prepared),
        before(open)
    );
    Ok(control.rows("look for old transactions", &sql).await?.iter().map(OldTransaction::from_row).collect())
}

impl OldTransaction {
    fn from_row(row: &SimpleQueryRow) -> Self {
        let own = |column| text(row, column).to_owned();
        Self { gid: optional(row, "gid"), pid: own("pid"), origin: own("place"), since: own("since"), age: own("age") }
    }

    fn holder(&self) -> WalHolder {
        let Self { gid, pid, origin, since, .. } = self;
        let what = match gid {
            Some(gid) => format!("the prepared transaction {gid:?} in database {origin:?}, open since {since}"),
            None if origin.is_empty() => format!("a transaction of pid {pid}, open since {since}"),
            None => format!("a transaction of pid {pid} ({origin}), open since {since}"),
        };
        WalHolder::transaction(what, gid.as_deref(), pid)
    }
}
