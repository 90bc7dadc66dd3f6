//! Finds out whether a relay is publishing when its admin endpoint cannot be asked, as from another machine. A relay
//! keeps its slot or its lease while it is stuck, so those prove nothing.

use std::time::Duration;

use waljet_event::Lsn;
use waljet_pipeline::diagnosis::Facts;
use waljet_relay::commit_point::CommitPoint;
use waljet_relay::{RelayOptions, observe};

use crate::overview::{Condition, Problem, SystemPart};

/// A checkpoint that is this young shows that the relay is publishing.
const RECENT: Duration = Duration::from_secs(10);

/// Returns a problem if the relay does not store what is committed now, and makes no progress towards that either. A
/// failed read is ignored, because an unreachable server is reported elsewhere.
pub(super) async fn problem(relay: &RelayOptions, facts: &Facts) -> Option<Problem> {
    let before = facts.checkpoint.known()?;
    // The checkpoint has the time of another machine, whose clock may be ahead.
    let is_recent =
        Duration::from_micros(waljet_job::now().0.abs_diff(before.at.0)) < RECENT + relay.checkpoint.interval;
    // A standby has no end of WAL, and nothing can make its idle relay save a position.
    let has_read_all = |end: Lsn| end.bytes_since(before.confirmed.lsn) <= facts.settings.own_wal;
    if is_recent || !relay.polls() && has_read_all(facts.server.known()?.wal_end?) {
        return None;
    }
    let (after, has_passed) = CommitPoint::now(relay).await.ok()?.wait(relay).await.ok()?;
    // The checkpoint also stands still during a large transaction, but the stream then grows.
    if has_passed
        || after?.confirmed != before.confirmed
        || observe::last_stored(relay).await.ok()? != facts.last_event()
    {
        return None;
    }
    let what = format!("a relay is connected, but has published nothing after {}", before.confirmed.lsn);
    let hint = "read its log, or repeat this command on its machine, where the relay itself says why";
    Some(Problem::new(SystemPart::Relay, "", Condition::Stuck, "not publishing", what).hint(hint))
}
