//! Keeps the relay's status updates from releasing commits that wait for a synchronous standby.
//!
//! A session cannot opt out of `synchronous_standby_names = '*'`, and any update with a position releases the commits
//! before that position. Patroni changes the setting to `*` just when commits are waiting for a lost standby, so a poll
//! of the setting would come too late. While the server has synchronous standbys, the setting is therefore read before
//! each update. An update without positions is always harmless, and keeps the connection alive if that read fails.
//!
//! While the setting is empty, an update goes no further than the end of the WAL at which it was last seen empty. The
//! commits before that position wait for nobody, whatever the setting is by now. That costs hardly any query, because
//! the watcher and the wait for a transaction's visibility read the setting anyway.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::error::SYNCHRONOUS_STANDBY;
use crate::source::replication::visibility::VisibilityProbe;

/// How long an update waits for the setting.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Decides whether a status update may contain positions.
#[derive(Clone, Debug)]
pub(crate) struct StatusGuard(pub(crate) Arc<VisibilityProbe>);

impl StatusGuard {
    /// Returns whether an update with this position has to wait for [`allows_positions`](Self::allows_positions).
    pub(crate) fn is_needed(&self, flushed: Lsn) -> bool {
        let has_other_standbys = self.0.state.borrow().has_other_standbys;
        has_other_standbys || flushed > self.limit()
    }

    /// Returns the highest position that an update may contain.
    pub(crate) fn limit(&self) -> Lsn {
        self.0.state.borrow().no_standbys_until.unwrap_or(Lsn(u64::MAX))
    }

    /// Reads the setting. Returns `false` if that is not possible.
    ///
    /// # Errors
    ///
    /// The relay has to disconnect without another update.
    pub(crate) async fn allows_positions(self) -> Result<bool, Fault> {
        match timeout(READ_TIMEOUT, Box::pin(self.0.read_snapshot())).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(fault)) if fault.code == SYNCHRONOUS_STANDBY => Err(fault),
            Ok(Err(_)) | Err(_) => Ok(false),
        }
    }
}
