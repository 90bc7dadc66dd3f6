//! Leader election for polling relays: a lease in the checkpoint's row, and the statements that only the lease owner
//! may run. Each statement checks the owner's token, which fences off a relay that has lost the lease.
//!
//! The *checkpoint* is the relay's stored position, a snapshot. A *round* is the set of rows committed between two
//! snapshots. It is recorded in `waljet.round`, and deleted when the checkpoint moves past it. A *gap* in the
//! checkpoint says that events may be missing, and stops polling until it is repaired or accepted.

use std::fmt::Display;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::error::DATABASE_CHANGED;
use waljet_pipeline::poll::{LEASE, LeaseClaim, LeaseStore, POLLED, Round, never_started};
use waljet_pipeline::{Checkpoint, Confirmed, StreamMark};

use super::counts;
use super::database::PolledDatabase;
use super::replaced::warn_of_unpolled_table;
use crate::connect::control_connection::ControlConnection;
use crate::connect::identify::{SYSTEM_ID, TIMELINE};
use crate::connect::row::{flag, if_present, parsed, text};
use crate::error::{CATCH_UP, PRIVILEGE, SLOT_ACTIVE};
use crate::setup::polling::explain_own_tables;
use crate::setup::polling::objects::{is_migrated, table_array};
use crate::setup::slot::catch_up_key;
use crate::setup::slot::waits::session_name;
use crate::sql::{quote_literal, timestamptz};
use crate::store::checkpoint::checkpoint;

/// How often a standby relay tries to acquire the lease.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The columns for [`checkpoint`].
const CHECKPOINT: &str = "c.*, (extract(epoch FROM updated_at) * 1000000)::bigint AS at";

/// The columns for [`round`].
pub(super) const ROUND: &str = "lsn, (extract(epoch FROM found_at) * 1000000)::bigint AS at, snapshot, counts";

/// Returns the SQL condition that some relay holds the lease. The lease expires early if the owner's backend process
/// ends, or if the server's clock is set back.
pub(crate) fn is_owned() -> String {
    format!(
        "coalesce(owner IS NOT NULL AND abs(extract(epoch FROM clock_timestamp() - renewed_at)) < {} \
         AND (owner_pid IS NULL OR EXISTS (SELECT FROM pg_stat_get_activity(owner_pid))), false)",
        LEASE.as_secs()
    )
}

/// Returns the statement that stores a gap if the checkpoint was restored from a dump of a cluster with the same system
/// identifier, as clusters made from one disk image have. The restored snapshot would hide new rows.
///
/// A genuine row is written after its own snapshot and WAL position. So the row was restored if `confirmed_lsn` is
/// beyond the current `position`, or if the row's `xmin` is older than its snapshot. `since` is the number of
/// transactions since the snapshot, and is negative for a snapshot in the future. The next update of the row would
/// erase this evidence.
fn store_gap_if_restored_sql(name: &str, position: &str) -> String {
    format!(
        "UPDATE waljet.checkpoint SET snapshot = NULL, confirmed_lsn = '0/0', \
         gap = 'the checkpoint was restored from a cluster with later transaction ids [{DATABASE_CHANGED}]' \
         WHERE slot = {name} AND publication = '{POLLED}' AND system_id = {SYSTEM_ID} \
         AND (confirmed_lsn > {position} OR (SELECT since < 0 OR age(xmin)::bigint - age(next::xid) > since \
             FROM pg_snapshot_xmax(pg_current_snapshot()) next, LATERAL \
             (SELECT next::text::bigint - pg_snapshot_xmin(snapshot::pg_snapshot)::text::bigint AS since) used))"
    )
}

/// Fails if a polling relay has the lease of the checkpoint that a relay with this slot would use.
pub(crate) async fn check_not_polled(control: &ControlConnection, slot: &str) -> Result<(), Fault> {
    if control.standby || !is_migrated(control).await? {
        return Ok(());
    }
    let sql = format!("SELECT FROM waljet.checkpoint WHERE slot = {} AND {}", quote_literal(slot), is_owned());
    match control.rows("look for a polling relay", &sql).await {
        Ok(rows) if rows.is_empty() => Ok(()),
        Ok(_) => Err(Fault::new(
            SLOT_ACTIVE,
            format!("a polling relay owns checkpoint {slot:?}, so the slot cannot be read as well"),
        )
        .hint("stop the polling relay, or give all relays the same postgres.source")),
        // This role keeps its checkpoint elsewhere.
        Err(fault) if fault.code == PRIVILEGE => Ok(()),
        Err(fault) => Err(fault),
    }
}

impl PolledDatabase {
    /// Returns whether any relay has the lease.
    pub fn is_owned(&self) -> BoxFuture<'_, Result<bool, Fault>> {
        Box::pin(async move {
            let sql = format!("SELECT FROM waljet.checkpoint WHERE slot = {} AND {}", self.name, is_owned());
            Ok(!self.own_rows("look for a running relay", &sql).await?.is_empty())
        })
    }

    /// Creates the checkpoint's row for a backfill (which publishes the existing rows), because the lease is kept in
    /// that row. It has a gap, so that no relay polls before the backfill has finished. An existing row is kept.
    pub fn prepare_backfill(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let sql = format!(
                "INSERT INTO waljet.checkpoint (slot, system_id, timeline, confirmed_lsn, publication, gap) \
                 VALUES ({}, {SYSTEM_ID}, {TIMELINE}, '0/0', '{POLLED}', 'a backfill was not finished [{CATCH_UP}]') \
                 ON CONFLICT DO NOTHING",
                self.name
            );
            self.own_rows("store the checkpoint", &sql).await.map(drop)
        })
    }

    /// Returns the condition for the checkpoint's row while this relay owns it.
    pub(super) fn is_mine(&self) -> String {
        format!("slot = {} AND owner = {}", self.name, self.token)
    }

    /// Returns the advisory lock call that makes a new owner wait for a round that is being recorded. A row lock would
    /// write WAL for each round.
    pub(super) fn lock_rounds(&self) -> String {
        format!("pg_advisory_xact_lock(hashtextextended('waljet.round of ' || {}, 0))", self.name)
    }

    fn owned_by_other_fault(&self) -> Fault {
        Fault::new(
            SLOT_ACTIVE,
            format!("another relay owns checkpoint {:?}, and only one relay may poll the outbox", self.options().slot),
        )
        .hint(format!(
            "this relay stands by, and takes over at most {} s after the other one has ended",
            LEASE.as_secs() + 1
        ))
        .retry_within(CLAIM_RETRY_INTERVAL)
    }

    /// Runs statements on the relay's own tables over the lease connection, and explains missing tables or privileges.
    pub(super) async fn own_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.lease_rows(context, sql).await.map_err(|fault| explain_own_tables(fault, self.options().connect.user()))
    }
}

impl LeaseStore for PolledDatabase {
    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        let sql = format!("SELECT {CHECKPOINT} FROM waljet.checkpoint c WHERE slot = {}", self.name);
        self.own_rows("read the checkpoint", &sql).await?.first().map(checkpoint).transpose()
    }

    async fn claim(&self) -> Result<LeaseClaim, Fault> {
        let (name, token, mine) = (&self.name, &self.token, self.is_mine());
        let wal = self.wal_functions().await?;
        let (position, timeline) = (wal.position(), wal.timeline());
        // One request runs five statements:
        // 1. Store a gap if the checkpoint was restored from a dump.
        // 2. Take the lease if it is free or already ours. `owner_epoch` counts the changes of owner.
        // 3. Wait for a round that the last owner is still recording.
        // 4. Read the checkpoint, the server's current state, and whether another checkpoint `shares` the stream.
        // 5. Read the unconfirmed rounds.
        //
        // A relay that reads a slot of this name, or runs a catch-up (a repair from the table) for it, uses the same
        // row without a lease. So the lease is only taken if that slot is inactive and the catch-up's lock is free.
        let sql = format!(
            "{mark_restored}; \
             UPDATE waljet.checkpoint \
             SET owner = {token}, owner_pid = pg_backend_pid(), renewed_at = clock_timestamp(), \
             owner_epoch = coalesce(owner_epoch, 0) + (owner IS DISTINCT FROM {token})::int \
             WHERE slot = {name} AND (owner = {token} OR NOT {owned}) AND NOT EXISTS (SELECT FROM pg_replication_slots \
               WHERE slot_name = {name} AND active AND database = current_database()) \
             AND pg_try_advisory_xact_lock_shared({catch_up}) RETURNING slot; \
             SELECT {lock} FROM waljet.checkpoint WHERE {mine}; \
             SELECT {CHECKPOINT}, {SYSTEM_ID} AS system_now, {timeline} AS timeline_now, \
             pg_current_snapshot() AS snapshot_now, {position} AS wal_end, EXISTS (SELECT FROM waljet.checkpoint other \
               WHERE other.slot <> c.slot AND (other.stream = c.stream) IS NOT FALSE) \
             AS shares, {holder} AS holder FROM waljet.checkpoint c WHERE slot = {name}; \
             SELECT {ROUND} FROM waljet.round WHERE slot = {name} \
             AND lsn > (SELECT confirmed_lsn FROM waljet.checkpoint WHERE {mine}) ORDER BY lsn",
            mark_restored = store_gap_if_restored_sql(name, position),
            owned = is_owned(),
            holder = session_name("c.owner_pid"),
            catch_up = catch_up_key(&self.options().slot),
            lock = self.lock_rounds(),
        );
        let rows = self.own_rows("take the lease", &sql).await?;
        // Statements 2 and 3 return a row only if this relay has got the lease. Otherwise the first row is from
        // statement 4, and names the holder.
        let (row, rounds) = match rows.as_slice() {
            [] => return Err(never_started(&self.options().slot)),
            [updated, _locked, row, rounds @ ..] if if_present(updated, "slot").is_some() => (row, rounds),
            [row, ..] => {
                let mut fault = self.owned_by_other_fault();
                fault.message.extend(if_present(row, "holder").map(|holder| format!(": {holder}")));
                return Err(fault);
            }
        };
        // Behind a pooler, the renewal may already run in another backend process. It then clears `owner_pid`, so that
        // the lease outlives the first process.
        self.renew().await?;
        Box::pin(self.follow_tables()).await?;
        let mut checkpoint = checkpoint(row)?;
        Box::pin(self.cover_tables(&mut checkpoint)).await?;
        Ok(LeaseClaim {
            history: History { system_id: parsed(row, "system_now")?, timeline: parsed(row, "timeline_now")? },
            wal_end: parsed(row, "wal_end")?,
            snapshot: parsed(row, "snapshot_now")?,
            epoch: parsed(row, "owner_epoch")?,
            checkpoint,
            rounds: rounds.iter().map(round).collect::<Result<_, _>>()?,
            shares_stream: flag(row, "shares"),
        })
    }

    async fn renew(&self) -> Result<Lsn, Fault> {
        let sql = format!(
            "UPDATE waljet.checkpoint SET renewed_at = clock_timestamp(), \
             owner_pid = CASE WHEN owner_pid = pg_backend_pid() THEN owner_pid END WHERE {} RETURNING confirmed_lsn",
            self.is_mine()
        );
        parsed(
            self.own_rows("renew the lease", &sql).await?.first().ok_or_else(|| self.owned_by_other_fault())?,
            "confirmed_lsn",
        )
    }

    async fn release(&self) -> Result<(), Fault> {
        let sql = format!("UPDATE waljet.checkpoint SET owner = NULL, owner_pid = NULL WHERE {}", self.is_mine());
        self.own_rows("release the lease", &sql).await.map(drop)
    }

    async fn withdraw(&self, after: Lsn) -> Result<(), Fault> {
        let after = after.max(self.state().compared_at);
        // The server may still be recording a round, and that may wait for a migration.
        let sql = format!(
            "SET LOCAL lock_timeout = 400; SELECT {}; \
             DELETE FROM waljet.round WHERE slot = (SELECT slot FROM waljet.checkpoint WHERE {}) AND lsn > '{after}'",
            self.lock_rounds(),
            self.is_mine()
        );
        self.own_rows("remove the unread rounds", &sql).await.map(drop)
    }

    async fn confirm(&self, end: Lsn, stream: Option<&StreamMark>) -> Result<(), Fault> {
        let (name, mine) = (&self.name, self.is_mine());
        let stream = stream.map(|stream| format!(", {}", set_stream(Some(stream)))).unwrap_or_default();
        let coverage = self.set_coverage(end);
        // Moves the checkpoint to the round that ends at `end`, and deletes the rounds up to it. The lower bound on
        // `lsn` avoids scanning rounds that were deleted earlier, which VACUUM cannot remove while an old transaction
        // is open.
        let sql = format!(
            "WITH reached AS (SELECT snapshot FROM waljet.round WHERE slot = {name} AND lsn = '{end}'), \
             moved AS (UPDATE waljet.checkpoint SET confirmed_lsn = '{end}'{coverage}, \
               updated_at = now(), snapshot = coalesce((TABLE reached), snapshot){stream} \
               WHERE {mine} AND publication = '{POLLED}' AND gap IS NULL \
               AND (confirmed_lsn = '{end}' OR confirmed_lsn < '{end}' AND EXISTS (TABLE reached)) RETURNING slot) \
             DELETE FROM waljet.round WHERE slot = {name} AND lsn <= '{end}' AND EXISTS (TABLE moved) \
             AND lsn > (SELECT confirmed_lsn FROM waljet.checkpoint WHERE slot = {name})"
        );
        self.own_rows("store the checkpoint", &sql).await?;
        Box::pin(self.remove_commit_numbers()).await
    }

    async fn note_gap(&self, gap: &str) -> Result<(), Fault> {
        let (gap, mine) = (quote_literal(gap), self.is_mine());
        let sql = format!(
            "UPDATE waljet.checkpoint SET gap = {gap} WHERE {mine} AND publication = '{POLLED}' AND gap IS NULL"
        );
        self.own_rows("store the gap", &sql).await.map(drop)
    }

    async fn replace(&self, checkpoint: &Checkpoint, rounds: &[Round]) -> Result<(), Fault> {
        let Confirmed { history: History { system_id, timeline }, lsn } = checkpoint.confirmed;
        let (mine, visible) = (self.is_mine(), checkpoint.visible.as_ref());
        // A checkpoint without a gap covers all configured tables: either a catch-up has read them, or the operator has
        // accepted the loss of their rows. With a gap, the stored list of tables stays as it is.
        let tables =
            if checkpoint.gap.is_none() { table_array(self.options().polled_tables()) } else { "tables".to_owned() };
        if checkpoint.gap.is_none() {
            self.state().replaced.iter().for_each(|old| warn_of_unpolled_table(&old.table.name.to_string()));
        }
        let mut sql = format!(
            "UPDATE waljet.checkpoint SET system_id = {system_id}, timeline = {timeline}, \
             confirmed_lsn = '{lsn}', snapshot = {}, snapshot_after = {}, publication = {}, \
             gap = {}, tables = {tables}, updated_at = now(), {} WHERE {mine} RETURNING slot; \
             DELETE FROM waljet.round WHERE slot = (SELECT slot FROM waljet.checkpoint WHERE {mine})",
            literal(visible.map(|visible| &visible.snapshot)),
            literal(visible.map(|visible| visible.after)),
            literal(checkpoint.publication.as_ref()),
            literal(checkpoint.gap.as_ref()),
            set_stream(checkpoint.stream.as_ref()),
        );
        for round @ Round { end, at, snapshot, .. } in rounds {
            sql.push_str(&format!(
                "; \
                 INSERT INTO waljet.round (slot, lsn, found_at, snapshot, counts) \
                 SELECT slot, '{end}', {}, {}, '{}' \
                 FROM waljet.checkpoint WHERE {mine}",
                timestamptz(*at),
                quote_literal(snapshot),
                counts::write(round)
            ));
        }
        if self.own_rows("store the checkpoint", &sql).await?.is_empty() {
            Err(self.owned_by_other_fault())
        } else {
            Ok(())
        }
    }
}

/// Returns the assignments for the checkpoint's columns about the stream.
fn set_stream(stream: Option<&StreamMark>) -> String {
    format!(
        "stream = {}, stream_created = {}, stream_sequence = {}, stream_event = {}",
        literal(stream.map(|stream| &stream.stream)),
        literal(stream.map(|stream| &stream.created)),
        literal(stream.map(|stream| stream.last_sequence)),
        literal(stream.and_then(|stream| stream.event)),
    )
}

fn literal(value: Option<impl Display>) -> String {
    value.map_or_else(|| "NULL".to_owned(), |value| quote_literal(&value.to_string()))
}

/// Reads the columns of [`ROUND`].
pub(super) fn round(row: &SimpleQueryRow) -> Result<Round, Fault> {
    let (counts, by_commit) = counts::parse(text(row, "counts"))?;
    Ok(Round {
        end: parsed(row, "lsn")?,
        at: Timestamp::from_unix_micros(parsed(row, "at")?),
        snapshot: parsed(row, "snapshot")?,
        counts,
        by_commit,
    })
}
