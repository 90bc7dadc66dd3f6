//! What a part says about itself.

use serde::{Deserialize, Serialize};

/// The answers to probes.
#[derive(Debug)]
pub struct Health {
    /// Why the process should be restarted, if it should.
    pub dead: Option<&'static str>,
    /// Why events do not flow, if they do not.
    pub not_ready: Option<String>,
    /// The code of that fault.
    pub code: Option<String>,
    /// Whether the reason is that another process does the work.
    pub standby: bool,
}

/// The health of a part beside a relay, as the relay's status has it.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PartStatus {
    pub(crate) name: String,
    pub(crate) ready: bool,
    pub(crate) standby: bool,
    pub(crate) reason: Option<String>,
    pub(crate) code: Option<String>,
}
