//! Detects whether a waljet process is currently using the database.
//!
//! The name of a session is not enough, because it can be configured, and a pooler hides it. So this also watches the
//! leases that polling relays, the webhook deliverer and the owners of consumers renew in their tables. A lease counts
//! only if it is renewed meanwhile: a fresh copy has the leases of its original, and a killed process leaves its own.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_schema::CONSUMER_LEASE;

use super::Installation;
use crate::connect::options::DEFAULT_APPLICATION_NAME;
use crate::connect::row::text;
use crate::source::polling::is_owned;

/// How long the server may still list the sessions of a process that has ended.
const SESSION_CLOSE_DELAY: Duration = Duration::from_secs(1);
/// The longest time to watch for a renewal: every live owner renews its lease within it. A lease's timestamp is not
/// enough to tell that it has expired, because it may come from another server's clock.
const MAX_LEASE_TTL: Duration = CONSUMER_LEASE;
/// How often sessions and leases are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Which processes count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// Processes of the `waljet` binary.
    Program,
    /// Processes of the binary, and services that own a consumer through the crate `waljet-consumer`.
    ProgramAndServices,
}

/// A lease as one poll saw it. A renewal makes it unequal to the earlier observation.
#[derive(PartialEq, Eq)]
struct ObservedLease {
    holder: String,
    renewed: String,
}

impl Installation {
    /// Describes a process that works with the database, if there is one. If there are leases, it watches them for up
    /// to `MAX_LEASE_TTL` to see whether one is renewed.
    pub async fn running_process(&self, counted: Counted) -> Result<Option<String>, Fault> {
        let (began, initial_leases) = (Instant::now(), self.leases(counted).await?);
        loop {
            let leases = self.leases(counted).await?;
            if let Some(renewed) = leases.iter().find(|lease| !initial_leases.contains(lease)) {
                return Ok(Some(renewed.holder.clone()));
            }
            match self.other_session().await? {
                Some(session) if began.elapsed() >= SESSION_CLOSE_DELAY => return Ok(Some(session)),
                None if leases.is_empty() || began.elapsed() >= MAX_LEASE_TTL => return Ok(None),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Describes a session that has waljet's default name, or reads the slot of a relay. This needs no privilege. The
    /// name is ignored if this process uses it too, because the session might then be one of its own.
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
    async fn leases(&self, counted: Counted) -> Result<Vec<ObservedLease>, Fault> {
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
        // Each query runs only if its table exists. `waljet.round` shows that the database is set up for polling.
        let mut leases = Vec::new();
        for (table, query) in [("round", &*of_relays), ("delivery", of_deliverer), (needed, &*of_consumers)] {
            if self.has(table) {
                for row in self.control.rows("look for running processes", query).await? {
                    leases.push(ObservedLease {
                        holder: text(&row, "holder").into(),
                        renewed: text(&row, "renewed").into(),
                    });
                }
            }
        }
        Ok(leases)
    }
}
