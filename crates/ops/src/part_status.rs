//! The health of the dispatcher or deliverer in a relay's process, as included in the relay's status.

use serde::{Deserialize, Serialize};
use waljet_fault::Hint;

/// The health of one part that is co-located with a relay.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PartStatus {
    /// The name of the part, as given to `--with`.
    pub name: String,
    /// Whether the part is working.
    pub ready: bool,
    /// Whether the part is a standby for another process.
    pub standby: bool,
    /// Why the part is not working.
    pub reason: Option<Hint>,
    /// The error code for `reason`.
    pub code: Option<String>,
}
