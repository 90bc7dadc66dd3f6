//! `waljet config detect`: generates a configuration for an existing outbox table and stream. It changes nothing.
//!
//! This file runs the steps. `tables` samples the outbox, and `placement` decides which relay publishes it. `plan` makes a first guess, using `columns` and `subjects`. `messages` samples the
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
mod other_streams;
mod pairing;
mod placement;
pub(crate) mod plan;
mod preview;
mod secrets;
pub(crate) mod setting;
mod subjects;
mod summary;
mod tables;
#[cfg(test)]
mod tests;
mod time_zone;
mod values;

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use waljet_config::detected::{is_from_file, read_back, server_settings};
use waljet_config::{Config, Effective};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_jetstream::{ExistingStream, existing_streams};
use waljet_job::{Failure, Job, halt};
use waljet_postgres::existing_slot::{self, Configured};
use waljet_postgres::installation::Installation;
use waljet_postgres::time_zone::default_zone;
use waljet_postgres::{ConnectOptions, SampledColumn, SourceOptions, TableName, TableSample};
use waljet_relay::{RelayOptions, observe, patterns};

pub(crate) use self::compare::MessageComparison;
use self::messages::StreamSample;
use self::next_steps::{Handover, Slots};
use self::pairing::{Candidates, Pairing, Pairs};
use self::placement::{Placement, Relays};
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

/// Detects the configuration for these tables, or for the only outbox if none is named. `stream` chooses one of several
/// streams to which the present relay publishes.
pub fn detect<'a>(
    choice: &'a Choice,
    named: &'a [TableName],
    stream: Option<&'a str>,
) -> Job<'a, OperationOutcome<Detected>> {
    Box::pin(async move {
        // `given` tells which settings the user has specified. `relay` also has the defaults.
        let given = waljet_config::read(&choice.inputs).0;
        let (relay, connect) = (&choice.config.relay, &choice.config.relay.source.connect);
        let mut tables = Box::pin(tables::sample(connect, named)).await?;
        let relays = Relays::read(relay).await;
        let kept = relays.take_kept(&given, &mut tables);
        let has_new_table = tables.iter().any(|table| relays.lack(table));
        let (mut streams, nats_failure) = match existing_streams(&relay.nats).await {
            Ok(streams) => (streams, None),
            Err(fault) if stream.is_some() => return Err(fault.into()),
            Err(fault) => (Vec::new(), Some(fault.summary())),
        };
        // The stream in the file of a running relay need not be that of another table.
        let is_restricted = stream.is_none()
            && given.is_given("nats.stream")
            && !(has_new_table && is_from_file(&given, "nats.stream"));
        streams.retain(|stream| !is_restricted || stream.name == relay.stream.stream);
        let chosen = stream.map(|name| find_stream(&streams, name)).transpose()?;
        let mut guess = ConfigPlan::guess_for(&tables, &streams, chosen);
        // A stream that the user has specified is the right one, even if no column contains its subjects.
        let configured = streams.iter().find(|stream| stream.name == relay.stream.stream);
        guess.stream = guess.stream.or(configured.filter(|_| is_restricted || has_new_table));

        // Pair the streams' messages with rows, and choose the relay.
        let redaction = Redaction::of(&choice.config);
        let samples = Box::pin(messages::read(&relay.nats, &streams, &guess)).await;
        let (mut pairing, elsewhere) = Box::pin(pair(connect, &guess, (&streams, &samples), chosen, &redaction)).await;
        let target = pairing.stream.or(guess.stream).map(|stream| stream.name.as_str());
        let other_streams = Vec::from_iter(elsewhere.streams.iter().copied().filter(|name| Some(*name) != target));
        let placement = relays.place(&tables, target, chosen.is_some() && !other_streams.is_empty());
        guess.kept = kept.filter(|_| placement == Placement::Existing);
        if placement == Placement::Existing && guess.kept.is_none() {
            relays.require_own_tables(&tables)?;
        }

        // Learn from the pairs. Then parse the resulting TOML, and test that configuration against them.
        let (mut plan, warnings) = learned_plan(&guess, &pairing, &samples, &redaction);
        Box::pin(add_time_zones(connect, &mut plan, &pairing)).await?;
        if chosen.is_some() {
            let without_rules = parsed(&plan)?;
            other_streams::add_rules(&mut plan, &without_rules, (&pairing.tables, &elsewhere.pairs), &streams)?;
            pairing.tables.extend(elsewhere.pairs.into_iter().filter(|pairs| !pairs.messages.is_empty()));
        }
        let (mut settings, detected) = (plan.settings(), parsed(&plan)?);
        let (samples, failure) = (&samples, nats_failure.as_deref());
        let evidence = Evidence { samples, pairing: &pairing, guess: &guess, plan: &plan, config: &detected, failure };
        let (comparison, mut lines) = evidence.summary()?;
        lines.extend(warnings);

        // Add the settings for the servers and the slot, and find out what the switch from the present relay needs.
        let mut servers = Vec::from_iter(server_settings(&given).into_iter().map(Setting::copied));
        servers.retain(|setting| setting.key != "nats.stream" || is_restricted || plan.stream.is_none());
        if placement == Placement::Separate {
            servers.extend(relays.settings_of_separate(&tables, plan.stream, &streams));
        }
        for setting in servers {
            settings.retain(|earlier| earlier.key != setting.key);
            settings.push(setting);
        }
        let source = SourceOptions { tables: detected.relay.source.tables.clone(), ..relay.source.clone() };
        let slots = Box::pin(add_slot(&mut settings, &source, &given, (&relays, placement))).await?;
        let stream_option = stream.map(|name| format!(" {}", shell_option("--stream", name))).unwrap_or_default();
        let options = tables::options(named) + &stream_option;
        let moving =
            Vec::from_iter(tables.iter().filter(|table| placement != Placement::Existing || relays.lack(table)));
        let handover = Box::pin(Handover::inspect(connect, &moving, options, placement, slots)).await;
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

        let next = if chosen.is_none() && elsewhere.streams.len() > 1 {
            lines.insert(1, format!("warning: your present relay publishes to the streams {:?}", elsewhere.streams));
            steps_for_each_stream(named, &elsewhere.streams)
        } else {
            // Do not suggest `verify` for a stream that removes consumed messages: it would report them all as missing.
            let verifiable = plan.stream.filter(|stream| !stream.removes_consumed);
            let next = handover.next_steps(verifiable.map(|stream| stream.name.as_str()), &other_streams);
            if comparison.identical < comparison.compared { as_comments(&next) } else { next }
        };
        if plan.kept.is_some() && comparison.identical < comparison.compared {
            let note =
                "note: the tables of a relay share its headers; for a separate relay, add --slot with a new name";
            lines.push(note.to_owned());
        }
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

fn find_stream<'a>(streams: &'a [ExistingStream], name: &str) -> Result<&'a ExistingStream, Fault> {
    streams.iter().find(|stream| stream.name == name).ok_or_else(|| {
        let advice = "check nats.url; without --stream, the command lists the streams of your present relay";
        halt(STREAM_MISSING, format!("there is no stream {name:?}")).hint(advice)
    })
}

fn steps_for_each_stream(named: &[TableName], streams: &BTreeSet<&str>) -> Vec<Hint> {
    let detect =
        |name: &&str| command(format!("config detect{} {}", tables::options(named), shell_option("--stream", name)));
    let comment = "# a relay has one stream, so do not use this configuration; generate one for each stream instead";
    [Hint::from(comment)].into_iter().chain(streams.iter().map(detect)).collect()
}

/// Returns the configuration that the relay would make of a plan, with the sampled tables in place of a pattern.
fn parsed(plan: &ConfigPlan<'_>) -> Result<Box<Config>, Failure> {
    let mut config = Box::new(read_back(&setting::toml(&plan.settings())).map_err(Failure::usage)?);
    // An existing stream is shared with the present relay. `read_back` parses only the settings that shape the
    // messages, so set `publisher.shared` here.
    config.relay.lane.shared = plan.stream.is_some();
    let tables: Vec<_> = plan.tables.iter().flat_map(|table| table.sample.sampled_tables()).cloned().collect();
    config.relay = patterns::with_tables(&config.relay, &tables);
    Ok(config)
}

/// What the sample shows beyond one stream.
struct Elsewhere<'a> {
    /// All streams to which the present relay publishes.
    streams: BTreeSet<&'a str>,
    /// For each table, the pairs outside the chosen stream.
    pairs: Vec<Pairs<'a>>,
}

/// Reads the complete rows from which the sampled messages may have come, and pairs them with the messages: those of
/// the `chosen` stream, or else all.
async fn pair<'a>(
    connect: &ConnectOptions,
    guess: &ConfigPlan<'_>,
    (streams, samples): (&'a [ExistingStream], &'a [StreamSample<'a>]),
    chosen: Option<&ExistingStream>,
    redaction: &Redaction,
) -> (Pairing<'a>, Elsewhere<'a>) {
    let (candidates, mut rows) = (Candidates::new(samples, redaction), Vec::<TableSample>::new());
    if !candidates.is_empty() {
        for table in &guess.tables {
            match table.sample.with_full_rows(connect, pairing::is_key, &candidates.keys()).await {
                Ok(full) => rows.push(full),
                Err(fault) => {
                    let failed = Pairing::failed(format!("the rows could not be read in full: {}", fault.summary()));
                    let streams = other_streams::names(guess, &failed, streams);
                    return (failed, Elsewhere { streams, pairs: Vec::new() });
                }
            }
        }
    }
    let all = candidates.pair(guess, &rows);
    let streams = other_streams::names(guess, &all, streams);
    let Some(chosen) = chosen else { return (all, Elsewhere { streams, pairs: Vec::new() }) };
    // The user has said that this stream has originals, so other streams do not make its messages copies.
    let sample = samples.iter().find(|sample| sample.stream.name == chosen.name);
    let own = Candidates::new(sample.map(std::slice::from_ref).unwrap_or_default(), redaction).pair(guess, &rows);
    let pairs = other_streams::pairs(guess, &all, &own, &chosen.name);
    (own, Elsewhere { streams, pairs })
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

/// Adds the publication of the configured slot, if that slot exists. Other slots are only suggested, because reading a
/// slot consumes changes that its owner then never gets.
async fn add_slot(
    settings: &mut Vec<Setting>,
    source: &SourceOptions,
    given: &Effective,
    (relays, placement): (&Relays<'_>, Placement),
) -> Result<Slots, Fault> {
    let is_named = match placement {
        Placement::Existing => return Ok(Slots::Others(Vec::new())),
        // The slot in the file is that of another relay.
        Placement::Separate => given.is_given("postgres.slot") && !is_from_file(given, "postgres.slot"),
        Placement::New => given.is_given("postgres.slot"),
    };
    let Some(slot) = (if is_named { existing_slot::inspect(source).await? } else { None }) else {
        let mut add_doubt = |doubt: String| settings.push(Setting::new("postgres.slot", Value::Null).doubt(doubt));
        if is_named && placement == Placement::New {
            add_doubt("This database has no usable slot of that name, and a new one has no earlier events.".to_owned());
        }
        let mut others = Installation::inspect(source).await?.usable_slots().await?;
        // A relay that is set up but has not run yet can be recognized only by the name of its slot.
        let is_sibling = |slot: &str| placement == Placement::Separate && slot.starts_with("waljet");
        others.retain(|slot| !relays.have_slot(slot) && !is_sibling(slot));
        for slot in &others {
            add_doubt(format!(
                "If slot {slot:?} belongs to your present relay, repeat the detection with --slot {slot}."
            ));
        }
        others.retain(|slot| *slot != source.slot);
        return Ok(Slots::Others(others));
    };
    // A slot that is taken over needs its own publication, and not that of a new relay.
    let names_publication = given.is_given("postgres.publication")
        && (placement == Placement::New || !is_from_file(given, "postgres.publication"));
    settings.retain(|setting| setting.key != "postgres.publication" || names_publication);
    if let [first, others @ ..] = slot.others.as_slice()
        && slot.configured != Configured::Fits
        && !names_publication
    {
        let doubt = "Several publications include the outbox. Specify the one that your present relay reads.";
        settings.push(Setting::new("postgres.publication", first.name.as_str()).doubt_if(!others.is_empty(), doubt));
    }
    Ok(Slots::Named)
}
