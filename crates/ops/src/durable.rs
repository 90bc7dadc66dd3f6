//! Lists and checks the stream's durable consumers, for `waljet consumers` and `waljet check`. These are NATS's own
//! consumers, used by programs that read the stream without waljet's workers.

use waljet_config::Config;
use waljet_event::filter::overlap;
use waljet_fault::{Check, Hint, hint, shell_word};

use crate::consumers::ConsumerState;
use crate::overview::{Condition, durable_consumers, of_durable};
use crate::streams::DurableConsumers;
use crate::{Operation, OperationOutcome};

/// Appends the durable consumers to a list of other consumers, with a remark for each one that has a problem.
pub fn add_to(mut listed: OperationOutcome<Vec<ConsumerState>>, config: &Config) -> Operation<'_, Vec<ConsumerState>> {
    Box::pin(async move {
        let (consumers, last_sequence) = match durable_consumers(config).await {
            Ok(stream) => {
                listed.remarks.extend(stream.unread);
                (stream.consumers, stream.last_sequence)
            }
            Err(why) => {
                if listed.faults.is_empty() {
                    listed.remarks.push(hint!("durable consumers cannot be read: {}", why));
                }
                return Ok(listed);
            }
        };
        for consumer in consumers {
            listed.remarks.extend(of_durable(&consumer, last_sequence).map(|problem| problem.line()));
            listed.report.push(ConsumerState {
                name: consumer.name.clone(),
                stream: config.relay.stream.stream.clone(),
                subjects: consumer.subjects.clone(),
                position: consumer.position,
                lag_messages: Some(consumer.waiting),
                lag_seconds: Some(consumer.lag_seconds),
                durable: Some(consumer),
                ..ConsumerState::default()
            });
        }
        Ok(listed)
    })
}

/// Warns about durable consumers that will miss events, or are stuck.
pub(crate) fn checks(config: &Config, stream: &DurableConsumers) -> Vec<Check> {
    let stream_name = &config.relay.stream.stream;
    let relay_subjects = &config.relay.stream.subject_space;
    // A table without an aggregate type has "whole types" such as `order.created`. Their dots give a subject any number
    // of tokens, so the route's exact filters may not match it. Use the relay's whole subject space then.
    let has_whole_types = config.relay.tables().any(|(table, _)| table.columns.has_whole_type());
    let relay_filters: Vec<String> =
        if has_whole_types { relay_subjects.filters().to_vec() } else { config.relay.route.filters() };
    // The stream's subjects that belong to other publishers. A consumer may filter for those, too.
    let foreign_subjects = stream.times.bounds.subjects.iter().filter(|subject| !relay_subjects.covers(subject));
    let can_match = |filter: &String| {
        relay_filters.iter().any(|subject| overlap(filter, subject))
            || !relay_subjects.covers(filter) && foreign_subjects.clone().any(|subject| overlap(filter, subject))
    };
    let mut checks = Vec::new();
    for consumer in &stream.consumers {
        let warning =
            |what: String, hint: Hint| Check::warning("consumer", format!("{:?}: {what}", consumer.name), hint);
        if let Some(filter) = consumer.subjects.iter().find(|filter| !can_match(filter)) {
            let what = format!(
                "its filter {filter} matches no subject of the relay, which writes {}",
                relay_filters.join(", ")
            );
            let command = format!(
                "nats consumer edit {} {} --filter FILTER",
                shell_word(stream_name),
                shell_word(&consumer.name)
            );
            checks.push(warning(what, hint!("change route.subject, or the filter: {command}")));
        }
        if let Some(problem) = of_durable(consumer, stream.last_sequence)
            && problem.condition == Condition::Stuck
        {
            checks.push(warning(problem.what.plain(), problem.hint.unwrap_or_default()));
        }
    }
    checks
}
