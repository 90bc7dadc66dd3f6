//! Hints for the operator of a dispatcher, mostly for a consumer that has stopped at a gap (a possible loss of events).
//! Workers may be in any language, so a hint names a command or a setting.

use waljet_engine::database::TypeRange;
use waljet_engine::error::TYPE_UNSURE;
use waljet_engine::hints::Situation;
use waljet_engine::lifecycle::Halt;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand};

/// The prefix of the id of a gap that concerns a declared type, and not messages missing from the stream.
pub const UNSURE_TYPE_GAP: &str = "unsure-type-";

/// Continues a sentence about a consumer that waits for its workers to choose a start.
pub const PAUSED_WITHOUT_START: &str = "is paused: it is new, its workers have no start option, and it would process old \
    events, whose effects may exist already";

/// Returns the ways to end that pause.
#[must_use]
pub fn start_hint(consumer: &str) -> Hint {
    let name = shell_operand(consumer);
    hint!(
        "to skip the old events, deploy the workers with start=\"new\"; to process them, with start=\"first\". If it \
         replaces another consumer, stop its workers, and run `{}` and `{}`",
        command(format!("consumers remove --yes {name}")),
        command(format!("consumers rename --yes OLD_NAME {name}"))
    )
}

/// Returns what to run or to set. The dispatcher restarts a stopped consumer automatically.
pub(super) fn for_operator(consumer: &str, situation: Situation<'_>) -> Hint {
    let name = shell_operand(consumer);
    match situation {
        // The hint omits the gap's id, because `accept-gap` looks it up in the database.
        Situation::Gap { .. } => {
            hint!(
                "first check whether the missing events can be restored to the stream in their original order: {}; if \
                 not, this shows how to republish them, or how to continue without them: {}",
                command("repair"),
                command(format!("consumers accept-gap {name}"))
            )
        }
        Situation::StreamIsMissing => {
            hint!("create it with `{}`; the dispatcher then reports which events are missing", Init)
        }
        Situation::StreamIsAnother => {
            "the consumer has just been moved to another stream; the dispatcher switches to it automatically".into()
        }
        Situation::Removed => {
            "any worker that is still running will declare the consumer again as a new one; stop the workers to \
             prevent that"
                .into()
        }
        // `accept-gap --replay` would be rejected here, because the consumer has not stopped at a gap.
        Situation::CopiesAreIgnored => hint!(
            "workers get replayed copies only to replace events that the stream has lost; to reprocess events that it \
             still has: {}",
            command(format!("consumers rewind {name} --since 10m"))
        ),
    }
}

/// Returns the error for a type that may have been declared earlier than the database says, as after a restore.
pub(super) fn unsure_type(consumer: &str, declared: &TypeRange) -> Halt {
    let what = format!(
        "events may be missing: consumer {consumer:?} declared the type {:?} right after a restart of its database, \
         and the stream has earlier events of that type; a restore may have lost an older declaration",
        declared.pattern
    );
    let hint = hint!(
        "to continue, specify whether the database was restored from a backup: {}",
        command(format!("consumers accept-gap {}", shell_operand(consumer)))
    );
    let gap = Some(format!("{UNSURE_TYPE_GAP}{}", declared.since.unwrap_or_default()));
    Halt { fault: Fault::new(TYPE_UNSURE, what).hint(hint), gap }
}
