//! `waljet route`: where the last events would go.

use std::collections::HashMap;

use clap::Args;
use serde_json::{Value, json};
use waljet_pipeline::{Found, Selection, survey};
use waljet_postgres::{ReplayRows, TableSource};

use super::{Global, runtime};
use crate::render::{data, note, table};
use waljet_job::{Exit, Failure};
use waljet_relay::replay::replay_tables;

/// Show which subjects the last events would get, and which stream takes each.
#[derive(Debug, Args)]
pub(crate) struct RouteSample {
    /// The number of rows to read from each outbox table
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    sample: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &RouteSample) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    runtime()?.block_on(async {
        let config = config.fitted().await?;
        let rows = ReplayRows {
            connect: config.source.connect.clone(),
            tables: replay_tables(&config, true)?,
            since: None,
            until: None,
            ids: Vec::new(),
            aggregates: Vec::new(),
            last: Some(args.sample),
        };
        let (mut source, _) = TableSource::replay(&rows).await?;
        let everything = Selection { to: source.end(), ..Selection::default() };
        let mut found = Vec::new();
        let take = |one: Found<'_>| found.push(report(one));
        survey(&mut source, config.making(), &everything, take, |_| {}).await?;
        if found.is_empty() {
            note("the outbox tables are empty");
        }
        let client = waljet_jetstream::connect(&config.nats).await?;
        let mut streams: HashMap<String, Result<String, String>> = HashMap::new();
        for event in &mut found {
            let Some(subject) = event["subject"].as_str().map(str::to_owned) else { continue };
            if !streams.contains_key(&subject) {
                let stream = waljet_jetstream::stream_of(&client, &config.nats, &subject).await;
                streams.insert(subject.clone(), stream.map_err(|fault| fault.summary()));
            }
            match &streams[&subject] {
                Ok(stream) => event["stream"] = json!(stream),
                Err(why) => event["why"] = json!(why),
            }
            if event["stream"].is_string() && event["stream"] != json!(config.stream.stream) {
                event["why"] = json!(format!("nats.stream is {:?}", config.stream.stream));
            }
        }
        let wrong = found.iter().any(|event| event["why"].is_string());
        data(&if args.json { format!("{:#}\n", Value::Array(found)) } else { text(&found) })?;
        Ok(if wrong { Exit::CheckFault } else { Exit::Done })
    })
}

/// Returns the outcome for one event as JSON. Scripts rely on the member names.
fn report(found: Found<'_>) -> Value {
    match found {
        Found::Event(message) => json!({
            "id": &*message.id, "event_type": message.row.columns().event_type.map(String::from_utf8_lossy), "outcome": "published", "subject": message.subject.as_str(),
        }),
        Found::Dropped(id) => json!({ "id": id, "outcome": "dropped" }),
        Found::Refused(event) => json!({
            "id": event.raw.id.as_deref().map(String::from_utf8_lossy), "outcome": "dead letter", "why": event.fault.summary(),
        }),
    }
}

fn text(found: &[Value]) -> String {
    let word = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let mut rows = vec![["event", "type", "outcome", "subject", "stream", ""].map(str::to_owned).to_vec()];
    for event in found {
        let why = event["why"].as_str().unwrap_or_default().to_owned();
        let words = ["id", "event_type", "outcome", "subject", "stream"].map(|name| word(&event[name]));
        rows.push(words.into_iter().chain([why]).collect());
    }
    table(&rows)
}
