//! Validates `route.subjects`, the allowlist of subjects, and the subject columns and templates that it restricts.
//!
//! An outbox table gets its NATS subjects either from a template such as `outbox.{event_type}`, or from a column. If
//! row values can choose the start of a subject, `route.subjects` must list the allowed subject filters, which the code
//! calls the *bounds*. These filters also become the subjects of the stream.

use waljet_event::SubjectSpace;
use waljet_event::filter::overlap;
use waljet_fault::Fault;
use waljet_pipeline::{InvalidTemplate, Template, check_subject_filter};

use super::filter_tree::FilterTree;
use crate::resolve::Effective;

pub(super) const KEY: &str = "route.subjects";

/// Adds all errors about `route.subjects` to `faults`. `sections` are the configuration paths of the outbox tables.
pub(super) fn check(values: &Effective, sections: &[String], faults: &mut Vec<Fault>) {
    let bounds = SubjectSpace::from(values.list(KEY));
    // These are the tables that take their subjects from a column.
    for section in sections.iter().filter(|section| template_key(values, section).is_none()) {
        let (column, template) = (format!("{section}.columns.subject"), format!("{section}.subject"));
        if values.is_set(&template) {
            faults.push(values.conflict(&column, &template));
        }
        if bounds.filters().is_empty() {
            let fault = values.conflict_because(&column, "it needs route.subjects, or a row could choose any subject");
            faults.push(fault.hint(r#"list the subjects in [route], such as subjects = ["orders.>", "payments.>"]"#));
        }
    }
    if !bounds.filters().is_empty() {
        check_filters(values, bounds.filters(), faults);
        check_templates(values, sections, &bounds, faults);
    }
}

/// Checks a subject template, which may begin with a placeholder only if `route.subjects` limits its subjects.
pub(super) fn check_template(values: &Effective, text: &str) -> Result<(), InvalidTemplate> {
    let template: Template = text.parse()?;
    if values.is_set(KEY) { Ok(()) } else { template.check_prefix() }
}

/// Returns the key that holds a table's subject template, or `None` if the table takes its subjects from a column.
pub(super) fn template_key(values: &Effective, section: &str) -> Option<String> {
    if values.text_if(&format!("{section}.columns.subject")).is_some() {
        return None;
    }
    let table_key = format!("{section}.subject");
    Some(if values.plain(&table_key).is_some() { table_key } else { "route.subject".to_owned() })
}

/// Checks that the filters are valid as a stream's subjects: well-formed, not overlapping, and excluding reply inboxes.
fn check_filters(values: &Effective, filters: &[String], faults: &mut Vec<Fault>) {
    let inboxes = values.text_if("nats.inbox_prefix").map(|prefix| format!("{prefix}.>"));
    let mut earlier_filters = FilterTree::default();
    for filter in filters {
        if let Err(why) = check_subject_filter(filter) {
            faults.push(
                values.invalid_value(KEY, &format!("expected a filter such as orders.>, found {filter:?}")).cause(why),
            );
        } else if inboxes.as_ref().is_some_and(|inboxes| overlap(inboxes, filter)) {
            faults.push(values.conflict_because(KEY, &format!("{filter:?} includes the replies to nats.inbox_prefix")));
        } else if let Some(other) = earlier_filters.find_overlap(filter) {
            let what = format!("expected filters that do not overlap, found {other:?} and {filter:?}");
            faults.push(values.invalid_value(KEY, &what));
        } else {
            earlier_filters.insert(filter);
        }
    }
}

/// Checks that each template in use can produce an allowed subject. Otherwise every event would become a dead letter.
fn check_templates(values: &Effective, sections: &[String], bounds: &SubjectSpace, faults: &mut Vec<Fault>) {
    let mut keys: Vec<String> = sections.iter().filter_map(|section| template_key(values, section)).collect();
    keys.extend(values.is_set("outbox.message_prefix").then(|| "route.subject".to_owned()));
    let of_rules = (0..values.count("route.rules")).map(|number| format!("route.rules.{number}.subject"));
    let of_rules: Vec<_> = of_rules.filter(|key| values.is_set(key)).collect();
    // If rules choose the subjects, a template outside the bounds turns all other events into dead letters on purpose.
    if !of_rules.is_empty() {
        keys = of_rules;
    }
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        let Some(template) = values.plain(&key).and_then(|text| text.parse::<Template>().ok()) else { continue };
        let needed = template.subject_space();
        if !bounds.overlaps(&needed) {
            let what = format!("the subjects of {template} are outside route.subjects, which has {bounds:?}");
            faults.push(values.conflict_because(&key, &what).hint(format!("add {needed:?} to route.subjects")));
        }
    }
}
