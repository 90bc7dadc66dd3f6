//! Formats the results of `waljet trace` as human-readable text: how far an event has come on its way from the outbox,
//! through the stream, to the consumers and the targets (webhook endpoints).
//!
//! The search itself is in `waljet_ops::trace`. Each function here turns one piece of its result into labelled lines.
//! An event's *effects* are its states at the consumers and targets. One of them has *passed over* the event if the
//! event is not meant for it, and the event is *unwanted* if all of them have.

use waljet_fault::shell_option;
use waljet_ops::HOW_TO_ASK;
use waljet_ops::timers::Timer;
use waljet_ops::trace::{
    Effects, EventListing, EventNames, EventState, Letter, ListedTimer, PassedOver, RelayResponse, ReplayedCopy,
    Searched, Summary, Trace,
};

use crate::render::{command, labelled_lines, printed, value_text};

/// Output lines, each a label and its text.
type Rows = Vec<(&'static str, String)>;

/// Formats the path of one event, from the outbox to each consumer and target.
pub(super) fn of_event(trace: &Trace) -> String {
    let Trace { event, timer, table, stream, copies, relay, searched, unread, warnings, .. } = trace;
    let row = match (table.committed, table.written_at) {
        (Some(true), Some(time)) => format!("{}, written {}", table.name, value_text(&time)),
        (Some(true), None) => format!("{}, there", table.name),
        (Some(false), _) => format!("{}, no committed row with this id, or it was cleaned up", table.name),
        (None, _) => format!("not read: {}; hint: {}", value_text(&table.fault), value_text(&table.hint)),
    };
    let mut rows = vec![("event", event.names.id.clone())];
    rows.extend(event.names.event_type.as_ref().map(|_| ("type", type_and_owner(&event.names))));
    rows.push(state(event));
    rows.extend(timer.iter().flat_map(timer_rows));
    if let Some(name) = &event.other_stream {
        rows.push(("from", format!("another service, through stream {name}")));
    } else if event.state != EventState::Scheduled {
        rows.push(("table", row));
    }
    if let Some(sequence) = stream.sequence {
        rows.push(("stream", format!("{}, sequence {sequence}, subject {}", stream.name, value_text(&stream.subject))));
        rows.push(("committed", format!("{}, at {}", value_text(&stream.commit_time), value_text(&stream.position))));
        rows.push(("stored", value_text(&stream.stored_at)));
    }
    for ReplayedCopy { run, sequence, stored_at } in copies {
        rows.push(("copy", format!("of replay {run}, sequence {sequence}, stored {}", value_text(stored_at))));
    }
    rows.extend(event.dead_letter.iter().flat_map(dead_letter_rows));
    rows.extend(relay.iter().flat_map(relay_rows));
    rows.extend(effect_rows(&event.effects));
    rows.extend(unread.iter().chain(warnings).map(|why| ("attention", printed(why))));
    rows.extend(searched.as_ref().map(search_extent));
    rows.extend((event.state == EventState::Unknown).then(search_hint));
    labelled_lines(rows)
}

/// Formats a paragraph for each event and timer of an aggregate, followed by one about the search.
pub(super) fn of_aggregate(aggregate: &str, listing: &EventListing) -> String {
    let EventListing { events, timers, relay, searched, unread, warnings } = listing;
    // An id without a type may match several aggregates, so name the aggregate if it differs from the query.
    let title = |names: &EventNames| {
        let other = names.aggregate.as_ref().filter(|own| *own != aggregate).map(|own| format!(" of {own}"));
        format!("{}{}, id {}", value_text(&names.event_type), other.unwrap_or_default(), names.id)
    };
    let blank_line = || ("", String::new());
    let mut rows = Rows::new();
    for event in events {
        rows.push(("event", format!("{}, at {}", title(&event.names), value_text(&event.at))));
        rows.extend((event.state != EventState::Stored).then(|| state(event)));
        rows.extend(event.dead_letter.iter().flat_map(dead_letter_rows));
        rows.extend(effect_rows(&event.effects));
        rows.push(blank_line());
    }
    for ListedTimer { names, timer } in timers {
        rows.push(("timer", title(names)));
        rows.extend(timer_rows(timer));
        rows.push(blank_line());
    }
    if rows.is_empty() {
        rows.push(("found", format!("no event and no timer of {aggregate}; its events may have expired")));
        rows.push(search_hint());
    }
    rows.extend(relay.iter().flat_map(relay_rows));
    rows.extend(unread.iter().chain(warnings).map(|why| ("attention", printed(why))));
    rows.extend(searched.as_ref().map(search_extent));
    if let Some(before) = searched.as_ref().and_then(|searched| searched.before) {
        rows.push(("further", command(format!("trace {} --before {before}", shell_option("--aggregate", aggregate)))));
    }
    labelled_lines(rows)
}

fn search_hint() -> (&'static str, String) {
    ("hint", format!("{HOW_TO_ASK}; the events of a type: {}", command("tail --type TYPE")))
}

fn type_and_owner(EventNames { event_type, aggregate, tenant_id, .. }: &EventNames) -> String {
    let owners =
        [aggregate.as_ref().map(|own| format!("of {own}")), tenant_id.as_ref().map(|own| format!("tenant {own}"))];
    [event_type.clone()].into_iter().chain(owners).flatten().collect::<Vec<_>>().join(", ")
}

fn state(Summary { state, meaning, .. }: &Summary) -> (&'static str, String) {
    ("state", format!("{}: {meaning}", value_text(state)))
}

fn timer_rows(Timer { due_at, every, zone, refusal, paused, .. }: &Timer) -> Rows {
    let mut rows = vec![("due", value_text(due_at))];
    rows.extend(every.as_ref().zip(zone.as_ref()).map(|(every, zone)| ("every", format!("{every} in {zone}"))));
    rows.extend(refusal.as_ref().map(|error| ("refused", format!("{error}; the relay will retry it"))));
    rows.extend(paused.then(|| ("paused", format!("this database is a copy; hint: {}", command("timers resume")))));
    rows
}

/// Formats the event's dead letter at the relay.
fn dead_letter_rows(Letter { letter, state, reason, error }: &Letter) -> Rows {
    let what = format!("{letter}, {}: {error} [{reason}]", value_text(state));
    vec![("dead letter", what), ("hint", command(format!("dead-letters show {letter}")))]
}

fn relay_rows(RelayResponse { reason, readiness, .. }: &RelayResponse) -> Rows {
    let summary = match readiness {
        Some(readiness) if readiness.ready => "ready: the event will be published soon".to_owned(),
        _ => format!("not ready: {}", reason.as_deref().unwrap_or("no reason was reported")),
    };
    let hint = readiness.as_ref().and_then(|readiness| readiness.hint.as_ref().map(printed));
    [("relay", summary)].into_iter().chain(hint.map(|hint| ("hint", hint))).collect()
}

/// Formats the event's state at each consumer and target, and why others have passed it over.
fn effect_rows(Effects { consumers, targets, passed_over, more_passed_over, unwanted }: &Effects) -> Rows {
    let mut rows = Rows::new();
    for (part, steps) in [("consumer", consumers), ("target", targets)] {
        for step in steps {
            rows.push((part, format!("{}: {}: {}", step.name, value_text(&step.state), step.what)));
            rows.extend(step.hint.as_ref().map(|hint| ("hint", printed(hint))));
        }
    }
    let line = |PassedOver { part, name, why, .. }: &PassedOver| {
        ("not for", format!("{} {name}: {}", value_text(part), why.printed()))
    };
    if let Some(unwanted) = unwanted {
        rows.push(("unwanted", unwanted.clone()));
        rows.extend(passed_over.iter().map(line));
        rows.extend((*more_passed_over > 0).then(|| ("not for", format!("{more_passed_over} more"))));
    } else {
        // Some consumer or target wants the event, so mention only the others that have its type.
        rows.extend(passed_over.iter().filter(|other| other.has_type).map(line));
    }
    rows
}

/// Formats how much of the stream was searched.
fn search_extent(Searched { back_to, messages, of, before, whole_outbox }: &Searched) -> (&'static str, String) {
    let part = if before.is_some() {
        format!("the newest {messages} of the stream's {of} messages")
    } else {
        "the whole stream".to_owned()
    };
    let back_to = back_to.map(|time| format!(", back to {}", value_text(&time))).unwrap_or_default();
    let outbox =
        if *whole_outbox && before.is_some() { "the whole outbox, which is as old as the stream, and " } else { "" };
    ("searched", format!("{outbox}{part}{back_to}"))
}
