//! `waljet config detect`: generates a configuration for an existing outbox table and stream. It changes nothing.
//!
//! This file queries the servers. `plan` makes a first guess, using `columns` and `subjects`. `messages` samples the
//! streams, `pairing` matches those messages to their rows, and `learn` corrects the guess from the pairs. `setting`
//! writes the result as TOML, `compare` tests it against the pairs, and `summary` and `preview` report the outcome.
//!
//! A "pair" is a message of the user's present relay together with the row that it came from. A "doubt" is a comment in
//! the generated file that asks the user to check a setting.

mod columns;
mod compare;
mod debezium;
mod learn;
pub(crate) mod mark;
mod messages;
mod names;
mod next_steps;
mod pairing;
pub(crate) mod plan;
mod preview;
mod secrets;
pub(crate) mod setting;
mod subjects;
mod summary;
#[cfg(test)]
mod tests;
mod time_zone;
mod values;

use serde::Serialize;
use serde_json::Value;
use waljet_config::Effective;
use waljet_config::detected::{read_back, server_settings, table_text};
use waljet_config::error::CONFIG_MISSING;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_jetstream::existing_streams;
use waljet_job::{Failure, Job, halt};
use waljet_postgres::error::{COLUMN_MISSING, TABLE_MISSING};
use waljet_postgres::existing_slot::{self, Configured};
use waljet_postgres::installation::Installation;
use waljet_postgres::time_zone::default_zone;
use waljet_postgres::{
    ConnectOptions, SampledColumn, SourceOptions, TableName, TableSample, event_tables, outbox_tables,
};
use waljet_relay::{RelayOptions, observe};

use self::columns::Essentials;
pub(crate) use self::compare::MessageComparison;
use self::messages::StreamSample;
use self::next_steps::{Handover, Slots};
use self::pairing::{Candidates, Pairing};
use self::plan::ConfigPlan;
pub(crate) use self::preview::Preview;
pub(crate) use self::setting::Setting;
use self::summary::Evidence;
use crate::servers::Choice;
use crate::{OperationOutcome, Redaction};

/// A detected configuration, with a preview of its effects.
#[derive(Debug, Serialize)]
pub struct Detected {
    /// The configuration as TOML.
    pub config: String,
    /// The configuration as individual settings.
    pub settings: Vec<Setting>,
    /// For each table, the messages that its rows would produce.
    pub tables: Vec<Preview>,
    /// The next commands, with comments between them.
    pub next: Vec<Hint>,
    /// How waljet's messages compare with those in the stream.
    pub comparison: MessageComparison,
}

/// Detects the configuration for these tables, or for the only outbox if none is named.
pub fn detect<'a>(choice: &'a Choice, named: &'a [TableName]) -> Job<'a, OperationOutcome<Detected>> {
    Box::pin(async move {
        // `given` tells which settings the user has specified. `relay` also has the defaults.
        let given = waljet_config::read(&choice.inputs).0;
        let relay = &choice.config.relay;
        let tables = Box::pin(sample(&relay.source.connect, named)).await?;
        let (mut streams, nats_failure) = match existing_streams(&relay.nats).await {
            Ok(streams) => (streams, None),
            Err(fault) => (Vec::new(), Some(fault.summary())),
        };
        streams.retain(|stream| !given.is_given("nats.stream") || stream.name == relay.stream.stream);
        let mut guess = ConfigPlan::guess(&tables, &streams);
        // A stream that the user has specified is the right one, even if no column contains its subjects.
        guess.stream = guess.stream.or(streams.first().filter(|_| given.is_given("nats.stream")));

        // Learn from the stream's messages. Then parse the resulting TOML, and test that configuration against them.
        let redaction = Redaction::of(&choice.config);
        let samples = Box::pin(messages::read(&relay.nats, &streams, &guess)).await;
        let pairing = Box::pin(pair(&relay.source.connect, &guess, &samples, &redaction)).await;
        let (mut plan, warnings) = learned_plan(&guess, &pairing, &samples, &redaction);
        Box::pin(add_time_zones(&relay.source.connect, &mut plan, &pairing)).await?;
        let mut settings = plan.settings();
        let mut detected = read_back(&setting::toml(&settings)).map_err(Failure::usage)?;
        // An existing stream is shared with the present relay. `read_back` parses only the settings that shape the
        // messages, so set `publisher.shared` here.
        detected.relay.lane.shared = plan.stream.is_some();
        let (samples, failure) = (&samples, nats_failure.as_deref());
        let evidence = Evidence { samples, pairing: &pairing, guess: &guess, plan: &plan, config: &detected, failure };
        let (comparison, mut lines) = evidence.summary()?;
        lines.extend(warnings);

        // Add the settings for the servers and the slot, and find out what the switch from the present relay needs.
        add_servers(&mut settings, &given);
        let source = SourceOptions { tables: detected.relay.source.tables.clone(), ..relay.source.clone() };
        let slots = Box::pin(add_slot(&mut settings, &source, &given)).await?;
        let handover = Box::pin(Handover::inspect(&source.connect, &tables, named, slots)).await;
        if nats_failure.is_some() {
            let doubt = "NATS could not be queried. If you have a stream, set NATS_URL and repeat the detection.";
            settings.push(Setting::new("nats.stream", Value::Null).doubt(doubt));
        }

        // A relay does not start if its subjects hold another database's events, so warn of that now.
        if let Some(existing) = plan.stream {
            let mut proposed = RelayOptions { stream: detected.relay.stream.clone(), ..relay.clone() };
            proposed.stream.stream.clone_from(&existing.name);
            // Look for another relay's events only if the sample suggests any. In a stream without events of
            // waljet, that search would read thousands of messages for nothing.
            let may_conflict = samples.iter().any(|of| of.stream.name == existing.name && of.may_have_waljet_events());
            if may_conflict && let Some(conflict) = observe::other_databases_events(&proposed).await {
                let what = format!("{} [{}]", conflict.message, conflict.code);
                lines.push(format!("warning: the relay would not start: {what}; give it subjects of its own"));
                let doubt = format!("The relay would not start: {what}. Give it subjects that no other relay uses.");
                settings.push(Setting::new("route.subjects", Value::Null).doubt(doubt));
            }
            lines.push(format!("note: {}", plan::order_and_speed(existing, detected.relay.lane.has_keys)));
        }

        // Do not suggest `verify` for a stream that removes consumed messages: it would report them all as missing.
        let verifiable = plan.stream.filter(|stream| !stream.removes_consumed);
        let next = handover.next_steps(verifiable.map(|stream| stream.name.as_str()));
        let next = if comparison.identical < comparison.compared { as_comments(&next) } else { next };
        let tables: Vec<_> =
            tables.iter().map(|table| Preview::of(table, &detected, &redaction)).collect::<Result<_, _>>()?;
        lines.extend(tables.iter().flat_map(Preview::lines).chain(handover.lines()));
        lines.push("next, read the comments in the configuration, and then:".to_owned());
        let steps = next.iter().map(|step| hint!("  {}", step));
        let remarks: Vec<_> = lines.into_iter().map(|line| Hint::from(line).escaped()).chain(steps).collect();
        let config = setting::toml(&settings);
        Ok(OperationOutcome::of(Detected { config, settings, tables, next, comparison }).remarks(remarks))
    })
}

/// Reads the complete rows from which the sampled messages may have come, and pairs them with the messages.
async fn pair<'a>(
    connect: &ConnectOptions,
    guess: &ConfigPlan<'_>,
    samples: &'a [StreamSample<'a>],
    redaction: &Redaction,
) -> Pairing<'a> {
    let (candidates, mut rows) = (Candidates::new(samples, redaction), Vec::new());
    if !candidates.is_empty() {
        for table in &guess.tables {
            match table.sample.with_full_rows(connect, pairing::is_key, &candidates.keys()).await {
                Ok(full) => rows.push(full),
                Err(fault) => {
                    return Pairing::failed(format!("the rows could not be read in full: {}", fault.summary()));
                }
            }
        }
    }
    candidates.pair(guess, &rows)
}

/// Corrects the guess from the pairs, or else from Debezium's messages. Returns the plan, and notes and warnings.
fn learned_plan<'a>(
    guess: &ConfigPlan<'a>,
    pairing: &Pairing<'a>,
    samples: &'a [StreamSample<'a>],
    redaction: &Redaction,
) -> (ConfigPlan<'a>, Vec<String>) {
    let (mut plan, mut lines) = (guess.clone(), Vec::new());
    // `pairing.stream` is the stream whose messages could be paired with rows. Without one, try Debezium's format.
    let recognized = if pairing.stream.is_none() { debezium::recognize(guess, samples) } else { None };
    let debezium_pairs = Vec::from_iter(recognized);
    let pairs = if debezium_pairs.is_empty() { &pairing.tables } else { &debezium_pairs };
    let first_stream = pairs.first().and_then(|pairs| pairs.messages.first()).map(|(stream, _)| *stream);
    let Some(stream) = pairing.stream.or(first_stream) else { return (plan, lines) };
    if pairing.stream.is_none() {
        lines.push(format!(
            "note: the configuration follows the format of Debezium's messages in stream {:?}; check that the subject \
             uses the column by which Debezium routes events",
            stream.name
        ));
    }
    plan.stream = Some(stream);
    // Keep this plan as a fallback, in case the learned settings are not a valid configuration.
    let unlearned = plan.clone();
    lines.extend(learn::apply(&mut plan, pairs, redaction).into_iter().chain(debezium::expansion_warning(pairs)));
    match read_back(&setting::toml(&plan.settings())) {
        Ok(_) => (plan, lines),
        Err(faults) => {
            let reasons: Vec<_> = faults.iter().map(Fault::summary).collect();
            (
                unlearned,
                vec![format!("warning: the messages imply settings that waljet rejects: {}", reasons.join("; "))],
            )
        }
    }
}

/// Adds the time zone of each table whose times have none.
async fn add_time_zones(
    connect: &ConnectOptions,
    plan: &mut ConfigPlan<'_>,
    pairing: &Pairing<'_>,
) -> Result<(), Fault> {
    let is_local = |column: &SampledColumn| column.type_name == "timestamp";
    if !plan.tables.iter().flat_map(|table| &table.sample.columns).any(is_local) {
        return Ok(());
    }
    let default = default_zone(connect).await?;
    for (index, table) in plan.tables.iter_mut().enumerate() {
        let columns = &table.sample.columns;
        let is_local = |name: &str| columns.iter().any(|column| column.name == name && is_local(column));
        table.time_zone = time_zone::setting(&table.columns, is_local, pairing.tables.get(index), default.as_ref());
    }
    Ok(())
}

/// Comments out the steps, so that the user does not paste them without reviewing the differences.
fn as_comments(steps: &[Hint]) -> Vec<Hint> {
    let comment = |step: &Hint| if step.plain().starts_with('#') { step.clone() } else { hint!("#   {}", step) };
    ["# if you accept these differences:".into()].into_iter().chain(steps.iter().map(comment)).collect()
}

/// Samples the named tables, or else the only table that looks like an outbox. Fails without an id or a payload column.
async fn sample(connect: &ConnectOptions, named: &[TableName]) -> Result<Vec<TableSample>, Fault> {
    let names = if named.is_empty() { outbox_tables(connect).await? } else { named.to_vec() };
    if named.is_empty() && names.len() != 1 {
        let what = if names.is_empty() { "no table looks" } else { "several tables look" };
        let what = format!("{what} like an outbox in {}", connect.describe());
        let candidates = if names.is_empty() { event_tables(connect).await? } else { names };
        return Err(with_candidates(halt(CONFIG_MISSING, what), &candidates));
    }
    let mut tables: Vec<TableSample> = Vec::new();
    for name in &names {
        let mut table = TableSample::without_rows(connect, name).await?;
        if table.columns.is_empty() {
            let what = format!("there is no table {name} in {}", connect.describe());
            return Err(with_candidates(halt(TABLE_MISSING, what), &event_tables(connect).await?));
        }
        table.read_rows(connect).await?;
        let Essentials { id, payload } = Essentials::of(&table);
        if id.is_none() || payload.is_none() {
            let part = if id.is_none() { "a unique id" } else { "a payload" };
            let hint = "add such a column, write [outbox.columns] yourself, or specify another table with --table";
            return Err(halt(COLUMN_MISSING, format!("no column of {name} looks like {part}")).hint(hint));
        }
        if tables.iter().all(|earlier| earlier.name != *name) {
            tables.push(table);
        }
    }
    Ok(tables)
}

fn with_candidates(mut fault: Fault, candidates: &[TableName]) -> Fault {
    let names: Vec<_> = candidates.iter().map(table_text).collect();
    let detect = |name: &str| command(format!("config detect {}", shell_option("--table", name)));
    let Some(first) = names.first() else {
        return fault.hint(hint!("specify your table with {}, or create one with {}", detect("NAME"), command("init")));
    };
    fault.message = format!("{}; candidates: {}", fault.message, names.join(", "));
    fault.hint(hint!("specify each of your outbox tables with --table, as in: {}", detect(first)))
}

/// Keeps the server settings of the current file. Environment variables are not copied: they differ between machines.
fn add_servers(settings: &mut Vec<Setting>, given: &Effective) {
    for (key, value) in server_settings(given) {
        let doubt = format!("{key} contains a secret, and is left out. Set it again, here or in the environment.");
        settings.retain(|detected| detected.key != key);
        settings.push(Setting::new(key, value.clone()).doubt_if(value.is_none(), doubt));
    }
}

/// Adds the publication of the configured slot, if that slot exists. Other slots are only suggested, because reading a
/// slot consumes changes that its owner then never gets.
async fn add_slot(settings: &mut Vec<Setting>, source: &SourceOptions, given: &Effective) -> Result<Slots, Fault> {
    let is_named = given.is_given("postgres.slot");
    let Some(slot) = (if is_named { existing_slot::inspect(source).await? } else { None }) else {
        let mut add_doubt = |doubt: String| settings.push(Setting::new("postgres.slot", Value::Null).doubt(doubt));
        if is_named {
            add_doubt("This database has no usable slot of that name, and a new one has no earlier events.".to_owned());
        }
        let mut others = Installation::inspect(source).await?.usable_slots().await?;
        for slot in &others {
            add_doubt(format!(
                "If slot {slot:?} belongs to your present relay, repeat the detection with --slot {slot}."
            ));
        }
        others.retain(|slot| *slot != source.slot);
        return Ok(Slots::Others(others));
    };
    if let [first, others @ ..] = slot.others.as_slice()
        && slot.configured != Configured::Fits
        && !given.is_given("postgres.publication")
    {
        let doubt = "Several publications include the outbox. Specify the one that your present relay reads.";
        settings.push(Setting::new("postgres.publication", first.name.as_str()).doubt_if(!others.is_empty(), doubt));
    }
    Ok(Slots::Named)
}
