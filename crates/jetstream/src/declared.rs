//! Hints for a stream that waljet did not create. A service may declare that stream at each start, and NATS rejects
//! the declaration once the stream has been edited.

use waljet_fault::{Check, Fault, Finding, Hint, hint};

/// Makes a check's hint that edits the stream name the stream's declaration first.
pub fn point_to_declaration(check: &mut Check) {
    match &mut check.finding {
        Finding::Good(_) => {}
        Finding::Warning { hint, .. } => {
            if let Some(advice) = check.advice.as_ref().and_then(amended) {
                (*hint, check.advice) = (advice.plain(), Some(advice));
            }
        }
        Finding::Fault(fault) => amend(fault),
    }
}

/// Like [`point_to_declaration`], for a fault.
pub(crate) fn amend(fault: &mut Fault) {
    if let Some(advice) = fault.advice.as_ref().and_then(amended) {
        fault.set_advice(Some(advice));
    }
}

fn amended(advice: &Hint) -> Option<Hint> {
    const FIRST: &str =
        "if a service declares this stream, make the following change in that service, or it will no longer start";
    let text = advice.plain();
    (text.contains(" stream edit ") && !text.starts_with(FIRST)).then(|| hint!("{FIRST}: {}", advice))
}
