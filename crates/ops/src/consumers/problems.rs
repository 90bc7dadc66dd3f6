//! Decides when a consumer needs an operator's attention: turns its wait causes and its lag into the problems that
//! `waljet status` and `waljet consumers` show. Does no I/O.

use waljet_event::check_pattern;
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint, shell_operand, shell_option};

use super::{ConsumerState, WaitCause};
use crate::problem::Condition::{Attention, Unknown};
use crate::problem::{Problem, SystemPart, dead_letters, events, late};

/// Returns the problems of a consumer. Some causes are always problems; the others only explain why an event is late.
pub(crate) fn of_consumer(consumer: &ConsumerState) -> Vec<Problem> {
    let problem = |condition, state, what: String| Problem {
        database: Some(consumer.database.clone()),
        ..Problem::new(SystemPart::Consumer, &consumer.name, condition, state, what)
    };
    let (mut problems, mut explanations) = (Vec::new(), Vec::new());
    for WaitCause { cause, what, hint, condition, has_events, .. } in consumer.causes.iter().cloned() {
        match condition {
            Some(condition) => problems.push(Problem { hint, has_events, ..problem(condition, cause, what) }),
            None => explanations.push(what),
        }
    }
    // Behind a dead letter or a pause, the oldest event may be waiting for an operator. Do not blame a rate limit or
    // another normal cause for its age then.
    if consumer.behind_dead_letters > 0 || consumer.of_workers.as_ref().is_some_and(|of| !of.paused_types.is_empty()) {
        explanations.clear();
    }
    if let Some(age) = late(consumer.lag_seconds) {
        let what = if explanations.is_empty() { age } else { format!("{age}: {}", explanations.join("; ")) };
        let late = problem(Attention, "late", what);
        problems.push(if consumer.postponed > 0 {
            late.with_events(&shell_option("--consumer", &consumer.name))
        } else if consumer.causes.is_empty() {
            late.hint("make its handlers faster, or raise their concurrency if the events are of many aggregates")
        } else {
            late
        });
    }
    // A pattern from before release 0.4.0 may be invalid. It matches no event, so the consumer looks healthy.
    for pattern in consumer.of_workers.iter().flat_map(|workers| &workers.types) {
        if let Some(why) = check_pattern(pattern).err().filter(|why| why.is_refused()) {
            let what = format!("its type {pattern:?} {why}, so it probably misses events");
            let drop = command(format!("consumers drop-type {} TYPE", shell_operand(&consumer.name)));
            problems.push(problem(Attention, "wrong type", what).hint(hint!("{}; then: {}", why.hint(), drop)));
        }
    }
    if consumer.is_age_hidden {
        let what = format!("this role may not read the age of {} in its database", events(consumer.waiting));
        problems.push(problem(Unknown, "not seen", what).hint(command("init --consumer --watcher ROLE")));
    }
    problems
}

/// Returns a remark about a consumer's dead letters, if all of them are too old to count as a problem.
pub(crate) fn remark(consumer: &ConsumerState) -> Option<Hint> {
    let old = Some(consumer.passed_long_ago).filter(|old| *old > 0 && *old == consumer.dead_letters)?;
    let what = format!("{} from more than a day ago, for which no event waits", dead_letters(old, 0));
    let whose = shell_option("--consumer", &consumer.name);
    let discard = command(format!("dead-letters discard --all --reason old {whose}"));
    Some(SystemPart::Consumer.line(&consumer.name, &what.into(), Some(&hint!("to clear the list: {}", discard))))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use waljet_dispatch::store::{DeclarationRow, WorkerSet};
    use waljet_dispatch::store::{Pauses, Settings};

    use super::*;
    use crate::consumers::causes;
    use crate::consumers::state::WorkersState;
    use crate::problem::Condition::Stuck;
    use crate::problem::LATE;

    fn problems(consumer: &ConsumerState) -> Vec<Problem> {
        of_consumer(&ConsumerState { causes: causes::of(consumer), ..consumer.clone() })
    }

    fn states(consumer: &ConsumerState) -> Vec<&'static str> {
        problems(consumer).iter().map(|problem| problem.state).collect()
    }

    /// Returns a consumer with one worker, whose dispatcher has written `report`.
    fn reported(report: &Value) -> ConsumerState {
        let crew = Some(WorkerSet { workers: 1, unserved_types: Vec::new(), report: Some(report.to_string()) });
        let (name, types) = (String::new(), Vec::new());
        let declaration = DeclarationRow {
            name,
            types,
            late_types: Vec::new(),
            crew,
            is_just_declared: false,
            is_between_owners: false,
            is_in_copy: false,
            gap: None,
            pauses: Pauses::default(),
            settings: Settings::default(),
        };
        ConsumerState { of_workers: Some(declaration.into()), ..ConsumerState::default() }
    }

    #[test]
    fn a_consumer_is_fine_only_if_it_runs_and_no_event_has_failed() {
        let running = ConsumerState { owner: Some("a:1".to_owned()), waiting: 9, ..ConsumerState::default() };
        assert_eq!(states(&running), [""; 0]);
        assert_eq!(states(&ConsumerState { failing: 1, ..running.clone() }), ["retrying"]);
        assert_eq!(states(&ConsumerState { lag_seconds: Some(LATE), ..running.clone() }), ["late"]);
        assert_eq!(states(&ConsumerState { is_age_hidden: true, ..running.clone() }), ["not seen"]);
        assert_eq!(
            states(&ConsumerState { owner: None, dead_letters: 1, ..running.clone() }),
            ["not running", "dead letters"]
        );
        for (workers, unserved, state) in
            [(None, None, "no dispatcher"), (Some(0), None, "no worker"), (Some(1), Some("a.b"), "no handler")]
        {
            let unserved_types = unserved.map(str::to_owned).into_iter().collect();
            let of_workers = Some(WorkersState { workers, unserved_types, ..WorkersState::default() });
            assert_eq!(states(&ConsumerState { of_workers, ..running.clone() }), [state]);
        }
    }

    #[test]
    fn a_passed_dead_letter_needs_attention_for_a_day_and_hides_no_other_one() {
        let running = ConsumerState { owner: Some("a:1".to_owned()), dead_letters: 2, ..ConsumerState::default() };
        // Of two dead letters: how many block nothing, how many of those are over a day old, and the severity.
        let cases = [(1, 0, Some(Stuck)), (1, 1, Some(Stuck)), (2, 1, Some(Attention)), (2, 2, None)];
        for (passed, passed_long_ago, condition) in cases {
            let consumer = ConsumerState { passed, passed_long_ago, ..running.clone() };
            assert_eq!(problems(&consumer).pop().map(|problem| problem.condition), condition);
            assert_eq!(remark(&consumer).is_some(), condition.is_none());
        }
    }

    #[test]
    fn a_declared_type_that_matches_no_event_is_a_problem() {
        let types = ["order.*", "Shop.Paid, Shop", "order.>"].map(str::to_owned).into();
        let of_workers = Some(WorkersState { workers: Some(1), types, ..WorkersState::default() });
        assert_eq!(states(&ConsumerState { of_workers, ..ConsumerState::default() }), ["wrong type"]);
    }

    #[test]
    fn an_outage_is_a_problem_at_once_and_a_limit_only_explains_a_late_event() {
        let handler = |hindrance| json!({ "handlers": [{ "types": ["a.b"], "rate": "10/s", "hindrance": hindrance }] });
        assert_eq!(states(&reported(&handler("down"))), ["down"]);
        assert_eq!(states(&reported(&json!({ "returning": "no such role" }))), ["tasks returned"]);
        assert_eq!(states(&reported(&json!({ "is_move_limit_reached": true }))), ["move limit"]);
        for (hindrance, why) in [("limited", "limited to 10/s"), ("paused", "for a pause"), ("conflicts", "conflict")] {
            let consumer = reported(&handler(hindrance));
            assert_eq!(states(&consumer), [""; 0]);
            let late = problems(&ConsumerState { lag_seconds: Some(LATE), ..consumer.clone() })[0].what.plain();
            assert!(late.contains("has waited for 1m") && late.contains(why), "{late}");
            let mut paused = ConsumerState { lag_seconds: Some(LATE), ..consumer };
            paused.of_workers.as_mut().unwrap().paused_types.push("c.d".to_owned());
            assert!(problems(&paused).iter().all(|problem| !problem.what.plain().contains(why)));
        }
    }
}
