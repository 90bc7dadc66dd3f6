//! Reads the server's snapshot, the end of its WAL and the state of the slot in one query.
//!
//! A relay runs this query periodically for as long as it is connected. To save traffic, the values are joined into one
//! text column, since a row description would be longer than the values themselves.

use std::time::{Instant, SystemTime};

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::error;
use crate::options::SourceOptions;
use crate::setup::slot::{self, SlotState};
use crate::source::replication::state::SourceState;
use crate::sql::SEPARATOR;

/// The current position of the server.
pub(crate) struct ServerPosition {
    /// The end of its WAL.
    pub(crate) wal_end: Lsn,
    /// The snapshot before that position was read.
    pub(crate) snapshot: String,
    /// Whether the server is a standby. It may have been promoted since the connection was made.
    pub(crate) standby: bool,
    /// `synchronous_standby_names`. It is empty on a standby, where the setting has no effect.
    pub(crate) standby_names: String,
}

impl ServerPosition {
    /// Reads the snapshot, and then the WAL position and the slot. Also updates `state`, which operators see.
    pub(crate) async fn read(
        control: &ControlConnection,
        options: &SourceOptions,
        state: &watch::Sender<SourceState>,
    ) -> Result<Self, Fault> {
        // Both ends are read: the insert position bounds all commits, and the flush position is what the server can
        // send.
        let end = |at| {
            format!("CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_{at}_lsn() END")
        };
        // The snapshot is that of the statement, so it is older than all other values.
        let sql = format!(
            "SELECT concat_ws('{SEPARATOR}', pg_current_snapshot(), concat({}), concat({}), pg_is_in_recovery(), \
             CASE WHEN pg_is_in_recovery() THEN '' ELSE current_setting('synchronous_standby_names') END, ({})) AS state",
            end("insert"),
            end("flush"),
            slot::packed(&options.slot),
        );
        let row = control.repeated_row("watch the server", &sql).await?;
        // The sixth value is the packed slot, which contains separators itself. It is absent if there is no slot.
        let values: Vec<&str> = row.iter().flat_map(|row| text(row, "state").splitn(6, SEPARATOR)).collect();
        let &[snapshot, wal_end, flushed, standby, names, ref packed_slot @ ..] = values.as_slice() else {
            return Err(error::protocol("it sent too few values for the state of the server"));
        };
        let wal_end = wal_end.parse().map_err(error::protocol)?;
        let flushed = flushed.parse().map_err(error::protocol)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
        state.send_modify(|state| {
            state.server_version = Some(control.version_text.clone());
            state.wal_end = Some(flushed);
            state.slot = packed_slot.first().copied().map(SlotState::unpack);
            state.control_fault = None;
            state.refreshed_unix_seconds = Some(now);
            state.refreshed = Some(Instant::now());
        });
        Ok(Self { wal_end, snapshot: snapshot.to_owned(), standby: standby == "t", standby_names: names.to_owned() })
    }
}
