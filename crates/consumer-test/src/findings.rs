//! Diagnoses wrong effects (the rows that the consumer wrote for events): which rule the consumer violates, and how to
//! fix it. It runs at the end of a test, and explains each lost, duplicated or reordered event by the fault that was
//! injected while the consumer processed it.

use std::collections::{HashMap, HashSet};

use serde::{Serialize, Serializer};

use super::effects::{Differences, PublishedEvent};
use super::schedule::Injection;

/// What a consumer does wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the rule, for programs.
    pub rule: &'static str,
    /// What happened.
    pub what: String,
    /// What to change.
    pub fix: &'static str,
    /// The ids of the events. The JSON has their number.
    #[serde(serialize_with = "number")]
    pub events: Vec<String>,
}

/// Serializes a list as its length.
fn number<S: Serializer>(events: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    events.len().serialize(serializer)
}

/// A rule for consumers.
struct Rule {
    name: &'static str,
    /// What happened to the events. In the output, this text follows their number.
    what: &'static str,
    fix: &'static str,
}

const COMMIT_FIRST: Rule = Rule {
    name: "commit-before-acknowledge",
    what: "lost: the consumer acknowledged the message, was killed, and had not committed the effect yet",
    fix: "acknowledge a message only after the COMMIT of its effect has returned",
};
const ONE_TRANSACTION: Rule = Rule {
    name: "one-transaction",
    what: "lost: the consumer was killed while processing the event, and treated the redelivery as already processed",
    fix: "call waljet.first_time in the same transaction as the effect; check that autocommit is off between the two",
};
const NO_ACK_AFTER_ERROR: Rule = Rule {
    name: "no-acknowledgement-after-error",
    what: "lost: the database failed while the consumer worked on the event, and it acknowledged the message",
    fix: "after an error, do not acknowledge the message: exit, or retry the same message",
};
const NOTHING_SKIPPED: Rule = Rule {
    name: "no-event-skipped",
    what: "lost: the consumer acknowledged the message without committing an effect",
    fix: "on every error, roll back the transaction and do not acknowledge the message; do not roll back to a \
          savepoint that was set after waljet.first_time; check that --effects returns the effects of all events, and \
          that the consumer handles the type that --aggregate-type and --event-type specify",
};
const KEEPS_PROGRESSING: Rule = Rule {
    name: "goes-on",
    what: "lost: the consumer stopped making progress, and left messages unprocessed",
    fix: "check the consumer's output; after an error it has to exit or retry the same message, and it has \
          to read all subjects of the stream",
};
const FIRST_TIME: Rule = Rule {
    name: "first-time-only",
    what: "took effect more than once: JetStream redelivers a message whenever it has not received an acknowledgement",
    fix: "call waljet.first_time_exact with the header Waljet-Replay-Id, or else Nats-Msg-Id, in the transaction of \
          the effect, and apply the effect only if it returns true",
};
const IN_ORDER: Rule = Rule {
    name: "one-after-the-other",
    what: "took effect after a later event of the same aggregate: the consumer processes several at once",
    fix: "create the durable consumer with max_ack_pending 1, and fetch the next message after the acknowledgement; \
          for more speed, use one consumer for each partition of the subjects",
};
const ONE_TRANSACTION_WHILE_SUSPENDED: Rule = Rule {
    what: "took effect after a later event of the same aggregate: a process was suspended while processing the event, \
        and the next process treated the event as already processed",
    ..ONE_TRANSACTION
};

// The rules for workers, which get their events from a dispatcher instead of reading the stream.
const WORKER_SKIPS: Rule = Rule {
    what: "lost: the worker reported the event as done, but no effect was committed",
    fix: "let the handler raise its errors, and finish its writes before it returns; check that --effects returns the \
          effects of all events",
    ..NOTHING_SKIPPED
};
const WORKER_FAILS: Rule = Rule {
    what: "lost: the workers did not finish the event, or an earlier one of its aggregate",
    fix: "check the workers' output; --payload sets the data that the handler gets; each kill counts as an attempt, so \
        allow at least three attempts",
    ..KEEPS_PROGRESSING
};
const WORKER_REPEATS: Rule = Rule {
    what: "took effect more than once: the effect was committed although the handler's transaction was rolled back",
    fix: "write only through the transaction that the handler is given, which begins with waljet.claim; without one, \
          use the event id as idempotency key",
    ..ONE_TRANSACTION
};
const WORKER_OVERTAKES: Rule = Rule {
    what: "took effect after a later event of the same aggregate: the effect is not in the transaction that the \
        handler is given",
    ..WORKER_REPEATS
};

/// Explains the differences for a worker. `done` has the events that the worker reported as done.
pub(crate) fn findings_for_workers(differences: &Differences, done: &HashSet<String>) -> Vec<Finding> {
    let lost = differences.lost.iter().map(|id| (if done.contains(id) { &WORKER_SKIPS } else { &WORKER_FAILS }, id));
    let duplicated = differences.duplicated.iter().map(|id| (&WORKER_REPEATS, id));
    grouped(lost.chain(duplicated).chain(differences.reordered.iter().map(|id| (&WORKER_OVERTAKES, id))))
}

/// Explains each difference by the fault injected while the consumer processed the event. `injected` has the faults by
/// sequence, and `unprocessed` is the number of unprocessed messages.
pub(crate) fn findings(
    differences: &Differences,
    generated: &[PublishedEvent],
    injected: &HashMap<u64, Injection>,
    unprocessed: u64,
) -> Vec<Finding> {
    let sequences: HashMap<&str, u64> =
        generated.iter().zip(1..).map(|(event, sequence)| (&*event.id, sequence)).collect();
    let injected = |id: &String| sequences.get(&**id).and_then(|sequence| injected.get(sequence));
    // If messages are left, the consumer has stalled, which explains a loss by itself. Only an event that was
    // acknowledged just before a kill is certainly lost for another reason.
    let rule_of_lost = |id: &String| match injected(id) {
        Some(Injection::KillAfterAck) => &COMMIT_FIRST,
        Some(fault) if unprocessed == 0 && fault.is_database_fault() => &NO_ACK_AFTER_ERROR,
        Some(_) if unprocessed == 0 => &ONE_TRANSACTION,
        None if unprocessed == 0 => &NOTHING_SKIPPED,
        _ => &KEEPS_PROGRESSING,
    };
    let lost = differences.lost.iter().map(|id| (rule_of_lost(id), id));
    let duplicated = differences.duplicated.iter().map(|id| (&FIRST_TIME, id));
    let rule_of_reordered = |id: &String| match injected(id) {
        Some(Injection::Stop) => &ONE_TRANSACTION_WHILE_SUSPENDED,
        _ => &IN_ORDER,
    };
    let reordered = differences.reordered.iter().map(|id| (rule_of_reordered(id), id));
    grouped(lost.chain(duplicated).chain(reordered))
}

/// Makes one finding of all events that break the same rule in the same way.
fn grouped<'a>(breaches: impl Iterator<Item = (&'static Rule, &'a String)>) -> Vec<Finding> {
    let mut broken: Vec<(&Rule, Vec<String>)> = Vec::new();
    for (rule, id) in breaches {
        match broken.iter_mut().find(|(known, _)| known.what == rule.what) {
            Some((_, events)) => events.push(id.clone()),
            None => broken.push((rule, vec![id.clone()])),
        }
    }
    let finding = |(rule, events): (&Rule, Vec<String>)| {
        let what = format!("{} {} {}", events.len(), if events.len() == 1 { "event" } else { "events" }, rule.what);
        Finding { rule: rule.name, what, fix: rule.fix, events }
    };
    broken.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each broken rule with its events. Of the events `a` to `d`, `a` had a kill after its acknowledgement,
    /// `b` a kill during the work, `c` no fault, and `d` a suspension.
    fn rules(differences: &Differences, unprocessed: u64) -> Vec<(&'static str, String)> {
        let generated = |id: &str| PublishedEvent { id: id.to_owned(), key: "1".to_owned() };
        let generated: Vec<PublishedEvent> = ["a", "b", "c", "d"].map(generated).into();
        let injected = HashMap::from([(1, Injection::KillAfterAck), (2, Injection::KillAtWork), (4, Injection::Stop)]);
        let found = findings(differences, &generated, &injected, unprocessed);
        found.into_iter().map(|finding| (finding.rule, finding.events.join(" "))).collect()
    }

    #[test]
    fn a_lost_event_is_explained_by_what_came_while_it_was_processed() {
        let lost = Differences { lost: ["a", "b", "c", "d"].map(str::to_owned).into(), ..Differences::default() };
        let expected = [
            ("commit-before-acknowledge", "a".to_owned()),
            ("one-transaction", "b d".to_owned()),
            ("no-event-skipped", "c".to_owned()),
        ];
        assert_eq!(rules(&lost, 0), expected);
        assert_eq!(rules(&lost, 3)[1], ("goes-on", "b c d".to_owned()));
    }

    #[test]
    fn each_kind_of_difference_breaks_a_rule_of_its_own() {
        let differences = Differences {
            lost: Vec::new(),
            duplicated: vec!["a".to_owned()],
            reordered: vec!["b".to_owned(), "d".to_owned()],
        };
        let expected = [
            ("first-time-only", "a".to_owned()),
            ("one-after-the-other", "b".to_owned()),
            ("one-transaction", "d".to_owned()),
        ];
        assert_eq!(rules(&differences, 0), expected);
        assert_eq!(rules(&Differences::default(), 0), []);
    }
}
