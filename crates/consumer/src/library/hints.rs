//! Hints for the developer of a service that reads the stream itself, such as how to continue after a gap (events that
//! are missing from the stream).

use waljet_engine::hints::Situation;
use waljet_fault::{Hint, hint};

/// The hint if the consumer's tables cannot be created or upgraded.
pub(super) const PREPARE: &str = "check its URL; if the role may not create or upgrade the tables, run `waljet init \
    --consumer --database URL` as their owner, and then the grants in the comments of waljet_consumer::SCHEMA";

/// Returns what to change in the service. Such a consumer has its settings in its code.
pub(super) fn for_service(_consumer: &str, situation: Situation<'_>) -> Hint {
    match situation {
        Situation::Gap { id } => {
            let then = match id {
                Some(id) => format!("continue with `.accept_gap({id:?}).replay(\"RUN\")`"),
                None => "start the consumer again".to_owned(),
            };
            hint!(
                "republish the missing events with `waljet replay`, and {then}; an event that a replay or a catch-up \
                 republishes is processed again, after later events"
            )
        }
        Situation::StreamIsMissing => {
            "create it with `waljet init`, and start the consumer again: it then reports the gap".into()
        }
        Situation::StreamIsAnother => "give the consumer of the other stream another name".into(),
        Situation::Removed => {
            "if you start it again, it is a new consumer and processes the events of the stream again".into()
        }
        Situation::CopiesAreIgnored => "`.replay(\"RUN\")` processes them".into(),
    }
}
