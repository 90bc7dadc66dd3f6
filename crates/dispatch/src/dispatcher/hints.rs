//! Advice for the operator of a dispatcher. Its workers may be in any language, so a hint names a command or a setting.

use waljet_engine::database::TypeRange;
use waljet_engine::error::TYPE_UNSURE;
use waljet_engine::hints::Situation;
use waljet_engine::lifecycle::Halt;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand};

/// The beginning of the id of a gap that is about a type, and not about the stream.
pub const UNSURE_TYPE_GAP: &str = "unsure-type-";

/// Returns what to run or to set. The dispatcher starts a stopped consumer again by itself.
pub(super) fn for_operator(consumer: &str, situation: Situation<'_>) -> Hint {
    let name = shell_operand(consumer);
    match situation {
        // The command finds the gap's id in the database.
        Situation::Gap { .. } => {
            hint!(
                "first see whether the stream can get the events back in their order: {}; if not, this shows how to \
                 fill the gap, or to continue without its events: {}",
                command("repair"),
                command(format!("consumers accept-gap {name}"))
            )
        }
        Situation::StreamIsMissing => hint!("create it with `{}`; the dispatcher then reports the gap", Init),
        Situation::StreamIsAnother => "somebody has just moved the consumer; the dispatcher follows".into(),
        Situation::Removed => "a worker that is still running declares it again, as a new consumer".into(),
        // `accept-gap --replay` would be refused here, because the consumer has not stopped at a gap.
        Situation::CopiesAreIgnored => hint!(
            "workers take copies only to fill a gap; to repeat events that the stream still has: {}",
            command(format!("consumers rewind {name} --since 10m"))
        ),
    }
}

/// Returns why a consumer stops at a type that may be older than its declaration.
pub(super) fn unsure_type(consumer: &str, declared: &TypeRange) -> Halt {
    let what = format!(
        "events may be missing: consumer {consumer:?} has got the type {:?} right after a restart of its database, and \
         the stream has earlier events of that type",
        declared.pattern
    );
    let hint = hint!(
        "to say whether the database was restored: {}",
        command(format!("consumers accept-gap {}", shell_operand(consumer)))
    );
    let gap = Some(format!("{UNSURE_TYPE_GAP}{}", declared.since.unwrap_or_default()));
    Halt { fault: Fault::new(TYPE_UNSURE, what).hint(hint), gap }
}
