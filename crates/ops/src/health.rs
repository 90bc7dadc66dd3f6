//! What a part says about itself.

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
