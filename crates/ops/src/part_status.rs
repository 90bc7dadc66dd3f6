//! What the status of a relay says about the other parts of its process.

use serde::{Deserialize, Serialize};
use waljet_fault::Hint;

/// The health of a part beside a relay.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PartStatus {
    /// Its name after `--with`.
    pub name: String,
    /// Whether it works.
    pub ready: bool,
    /// Whether another process does its work.
    pub standby: bool,
    /// Why it does not work.
    pub reason: Option<Hint>,
    /// The code of that fault.
    pub code: Option<String>,
}
