//! Advice for the operator of a dispatcher. Its workers may be in any language, so a hint names a command or a setting.

use waljet_fault::shell_operand;

use crate::owner::hints::Situation;

/// Returns what to run or to set. The dispatcher starts a stopped consumer again by itself.
pub(super) fn for_operator(consumer: &str, situation: Situation<'_>) -> String {
    let name = shell_operand(consumer);
    match situation {
        // The command finds the gap's id in the database.
        Situation::Gap { .. } => {
            format!("to see how to fill the gap, or to continue without its events: waljet consumers accept-gap {name}")
        }
        Situation::StreamIsMissing => "create it with `waljet init`; the dispatcher then reports the gap".to_owned(),
        Situation::StreamIsAnother => {
            format!(
                "set nats.stream to the consumer's stream, or remove the consumer with: waljet consumers remove {name}"
            )
        }
        Situation::Removed => "a worker that is still running declares it again, as a new consumer".to_owned(),
        // `accept-gap --replay` would be refused here, because the consumer has not stopped at a gap.
        Situation::CopiesAreIgnored => format!(
            "workers take copies only to fill a gap; to repeat events that the stream still has: \
             waljet consumers rewind {name} --since 10m"
        ),
    }
}
