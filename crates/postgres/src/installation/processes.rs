//! Finds a process that works with the database now.
//!
//! The name of a session is not enough, because it can be configured, and a pooler hides it. A lease is not enough
//! either: a fresh copy has the leases of its original, and a process that was killed leaves its own. So a lease counts
//! only if it is renewed while it is watched.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_schema::CONSUMER_LEASE;

use super::Installation;
use crate::connect::options::DEFAULT_APPLICATION_NAME;
use crate::connect::row::text;
use crate::source::polling::is_owned;

/// For how long the server may still list the sessions of a process that has ended.
const CLOSING: Duration = Duration::from_secs(1);
/// Every living owner renews its lease within this time. The clock does not show that for a lease from another server.
const LONGEST_LEASE: Duration = CONSUMER_LEASE;
/// The pause between two looks.
const LOOK: Duration = Duration::from_millis(100);

/// Which processes count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// Those of the program `waljet`.
    Program,
    /// Also services that own a consumer through the crate `waljet-consumer`.
    ProgramAndServices,
}

#[derive(PartialEq, Eq)]
struct Lease {
    holder: String,
    renewed: String,
}

impl Installation {
    /// Describes a process that works with the database, if there is one. It may wait for the end of a lease.
    pub async fn running_process(&self, counted: Counted) -> Result<Option<String>, Fault> {
        let (began, first) = (Instant::now(), self.leases(counted).await?);
        loop {
            let leases = self.leases(counted).await?;
            if let Some(renewed) = leases.iter().find(|lease| !first.contains(lease)) {
                return Ok(Some(renewed.holder.clone()));
            }
            match self.other_session().await? {
                Some(session) if began.elapsed() >= CLOSING => return Ok(Some(session)),
                None if leases.is_empty() || began.elapsed() >= LONGEST_LEASE => return Ok(None),
                _ => sleep(LOOK).await,
            }
        }
    }

    /// Finds a session that has the program's name, or reads the slot of a relay. Every role may see that. If this
    /// process has the same name, the session may be its own.
    async fn other_session(&self) -> Result<Option<String>, Fault> {
        let sql = format!(
            "SELECT format('server process %s of role \"%s\"', pid, usename) FROM pg_stat_activity
            WHERE datname = current_database() AND (
                application_name = '{DEFAULT_APPLICATION_NAME}'
                    AND application_name <> current_setting('application_name')
                OR pid IN (SELECT active_pid FROM pg_replication_slots WHERE {}))
            ORDER BY pid LIMIT 1",
            self.is_slot_of_relay()
        );
        Ok(self.texts(&[], &sql).await?.pop())
    }

    /// Reads the leases that have not ended.
    async fn leases(&self, counted: Counted) -> Result<Vec<Lease>, Fault> {
        let of_relays = format!(
            "SELECT format('the relay of checkpoint \"%s\"', slot) AS holder, renewed_at AS renewed
            FROM waljet.checkpoint WHERE {}",
            is_owned()
        );
        let of_deliverer = "SELECT 'the deliverer ' || owner AS holder, lease_until AS renewed
            FROM waljet.delivery WHERE lease_until >= now()";
        let (needed, declared) = match counted {
            Counted::Program => ("consumer_declaration", "JOIN waljet.consumer_declaration USING (name)"),
            Counted::ProgramAndServices => ("consumer", ""),
        };
        let of_consumers = format!(
            "SELECT format('the owner %s of consumer \"%s\"', c.owner, c.name) AS holder, p.seen_at AS renewed
            FROM waljet.consumer c {declared} JOIN waljet.consumer_position p ON p.consumer = c.id
            WHERE p.backend IN (SELECT pid FROM pg_stat_activity WHERE datname = current_database())"
        );
        let mut leases = Vec::new();
        for (table, query) in [("round", &*of_relays), ("delivery", of_deliverer), (needed, &*of_consumers)] {
            if self.has(table) {
                for row in self.control.rows("look for running processes", query).await? {
                    leases.push(Lease { holder: text(&row, "holder").into(), renewed: text(&row, "renewed").into() });
                }
            }
        }
        Ok(leases)
    }
}
