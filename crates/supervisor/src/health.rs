//! The liveness and readiness of a part (relay, dispatcher or webhook sender), as the probes report them.

use waljet_fault::{Fault, Hint, hint};

/// The result of the liveness and readiness probes.
#[derive(Clone, Debug)]
pub struct Health {
    /// Why the process should be restarted, if it should.
    pub dead: Option<&'static str>,
    /// Why events do not flow, if they do not.
    pub not_ready: Option<Hint>,
    /// The error code that belongs to `not_ready`.
    pub code: Option<String>,
    /// Whether the reason is that another process does the work.
    pub standby: bool,
}

/// How strict the readiness probe is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Ready only if events are flowing and no part has a fault.
    Working,
    /// A standby is also ready. This is for rollouts, so a single failing consumer or database of a dispatcher is
    /// ignored.
    StandbyToo,
    /// A dispatcher may have consumers or databases that it cannot serve.
    StoppedToo,
}

impl Health {
    /// Returns this health with the reason for not being ready removed.
    pub(crate) fn excused(self) -> Self {
        Self { not_ready: None, code: None, ..self }
    }

    /// Marks a dead part as not ready. A hung part still reports its last state, which may be ready.
    pub(crate) fn not_ready_if_dead(self) -> Self {
        Self { not_ready: self.not_ready.or_else(|| self.dead.map(Hint::from)), ..self }
    }
}

impl From<&Fault> for Health {
    fn from(fault: &Fault) -> Self {
        let reason = with_hint(&format!("{} [{}]", fault.summary(), fault.code), fault.advice.as_ref());
        Self { dead: None, not_ready: Some(reason), code: Some(fault.code.to_string()), standby: false }
    }
}

/// Joins a reason and its hint.
pub(crate) fn with_hint(reason: &str, hint: Option<&Hint>) -> Hint {
    hint.map_or_else(|| reason.into(), |hint| hint!("{reason}; {}", hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_does_not_respond_is_not_ready() {
        let reason = |dead| {
            let health = Health { dead, not_ready: None, code: None, standby: false };
            health.not_ready_if_dead().not_ready.map(|reason| reason.plain())
        };
        assert_eq!(reason(None), None);
        assert_eq!(reason(Some("the relay does not respond")).as_deref(), Some("the relay does not respond"));
    }
}
