//! Moves a durable consumer to a sequence (`waljet seek`).
//!
//! A recent server can reset a consumer in place. Otherwise the consumer is deleted, and created again with another
//! start. Where possible, it keeps the deliver policy `all`, so that a service can still declare it at startup.
//!
//! This file also lists the stored events for a *catch-up*, in which the relay publishes from the outbox table the
//! events that the stream lacks.

use std::collections::HashMap;
use std::ops::ControlFlow;

use async_nats::Client;
use serde::Deserialize;
use serde_json::{Value, json};
use waljet_event::{Position, SubjectSpace, Timestamp};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_word};
use waljet_pipeline::read_back::{ReadBackScope, read_back};
use waljet_pipeline::{IdDigest, IdSet};
use waljet_stream::stored_subjects;

use crate::connect::api::JetStreamApi;
use crate::connect::api::consumers::CONSUMER_MISSING;
use crate::connect::api_error::ApiError;
use crate::connect::stored::StoredHeaders;
use crate::connect::version::{RESET_SINCE, Version, version};
use crate::error::{CONSUMER_LOST, CONSUMER_RETENTION};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, Matching, NatsOptions};
use crate::read::scan::HeaderScan;
use crate::read::tail::info_and_tail;

/// How often to try to create a deleted consumer again.
const ATTEMPTS: u32 = 3;
/// The first version that applies a list of filters. Earlier ones ignore it.
const FILTER_LISTS_SINCE: Version = (2, 10, 0);
/// The first version that is not known to skip messages for a consumer with a list of filters.
const RELIABLE_FILTER_LISTS_SINCE: Version = (2, 14, 7);

/// Reads the ids of all events at or past a position in the WAL.
pub async fn ids_since(
    client: &Client,
    nats: &NatsOptions,
    (stream, space): (&str, &SubjectSpace),
    from: &Position,
) -> Result<IdSet, Fault> {
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let (info, tail) = info_and_tail(&api, stream, space).await?;
    let scope = ReadBackScope { from: *from, matching: Matching::Id, ..tail.scope() };
    Ok(read_back(&mut HeaderScan::new(&api, stream, space, &info), scope).await?.0.ids)
}

/// Reads the positions and commit times of the stream's events with the `wanted` ids.
pub async fn commits(
    client: &Client,
    nats: &NatsOptions,
    (stream, space): (&str, &SubjectSpace),
    wanted: &IdSet,
) -> Result<HashMap<IdDigest, (Position, Timestamp)>, Fault> {
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let info = api.state(stream).await?;
    let mut commits = HashMap::new();
    let mut take = |message: &StoredHeaders| {
        // `late` is the position of a retried dead letter.
        let position = message.position.or(message.late);
        commits.extend(message.id.filter(|id| wanted.contains(id)).zip(position.zip(message.commit_time)));
        ControlFlow::Continue(())
    };
    HeaderScan::new(&api, stream, space, &info).read_from(1, &mut take).await?;
    Ok(commits)
}

/// A durable consumer, as the server describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct ExistingConsumer {
    /// The name.
    pub name: String,
    /// Everything up to this sequence is acknowledged.
    pub acknowledged: u64,
    /// The number of messages that it has not received yet.
    pub pending: u64,
    /// The consumer's complete configuration, including fields that this version does not know.
    config: Value,
}

/// Reads a durable consumer; `None` if it does not exist.
pub async fn consumer(
    client: &Client,
    nats: &NatsOptions,
    stream: &str,
    name: &str,
) -> Result<Option<ExistingConsumer>, Fault> {
    #[derive(Deserialize)]
    struct Info {
        name: String,
        config: Value,
        ack_floor: Floor,
        #[serde(default)]
        num_pending: u64,
    }
    #[derive(Deserialize)]
    struct Floor {
        stream_seq: u64,
    }
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    match api.consumer_info::<Info>(stream, name).await {
        Ok(Info { name, config, ack_floor, num_pending }) => {
            Ok(Some(ExistingConsumer { name, acknowledged: ack_floor.stream_seq, pending: num_pending, config }))
        }
        Err(ApiError::Broker { err_code: CONSUMER_MISSING, .. }) => Ok(None),
        Err(error) => Err(error.fault("read the consumer", stream)),
    }
}

/// Makes a durable consumer start at `sequence`. `before` is the existing consumer; if it is `None`, a new one is
/// created on the subjects of `space`.
///
/// If the server cannot move an existing one, it is deleted and created again. Only the start in its configuration then
/// changes. Its readers get an error, and must bind to it again.
///
/// Returns a warning if its service has to change its setup call, or if the consumer needs several filters and the
/// server does not apply them reliably.
///
/// # Errors
///
/// The stream removes consumed messages, so that the consumer could not read them again, or a request failed.
/// `CONSUMER_LOST` if the old consumer was deleted and the new one could not be created; the hint then contains its
/// configuration.
pub async fn seek_consumer(
    client: &Client,
    nats: &NatsOptions,
    (stream, space): (&str, &SubjectSpace),
    name: &str,
    before: Option<&ExistingConsumer>,
    sequence: u64,
) -> Result<Option<Hint>, Fault> {
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let info = api.state(stream).await?;
    if info.removes_consumed() {
        let what = format!(
            "could not move the consumer, which means deleting and recreating it: stream {stream:?} has {} retention: \
             consumed messages are removed, and deleting a consumer would remove more",
            info.config.retention
        );
        return Err(Fault::new(CONSUMER_RETENTION, what)
            .hint(hint!("publish the events again instead: {}", command("replay --since TIME"))));
    }
    if before.is_some_and(|before| before.config["durable_name"].as_str().is_none()) {
        let what =
            format!("consumer {name:?} is not durable, and could not be created again as it is, so it was not moved");
        return Err(Fault::new(CONSUMER_RETENTION, what)
            .hint("have the application that reads from it recreate it with the new start sequence"));
    }
    let filters = stored_subjects(space, info.config.subject_transform.as_ref());
    let filter_count =
        before.map_or(filters.len(), |before| before.config["filter_subjects"].as_array().map_or(0, Vec::len));
    let server = client.server_info().version;
    let warning = filter_warning(name, filter_count, &server);
    let can_reset = version(&server) >= Some(RESET_SINCE);
    if before.is_some() && can_reset {
        // Try to move it in place. That fails for a sequence before its configured start, or without the permission;
        // then it is deleted and recreated below.
        if api.reset_consumer(stream, name, sequence.max(1)).await.is_ok() {
            return Ok(warning);
        }
    }
    // `None` means the start of the stream, which needs no explicit sequence.
    let start = Some(sequence).filter(|sequence| *sequence > info.state.first_seq.max(1));
    let mut exists = before.is_some();
    if start.is_some() && before.is_none() && can_reset {
        // Create the consumer with the deliver policy "all", and then move it. A service usually declares that policy
        // at startup, and NATS would reject the declaration if the consumer had another one.
        let created = api.create_durable(stream, name, &config_with_start(name, &filters, None, None)).await;
        created.map_err(|error| error.fault("create the consumer", stream))?;
        if api.reset_consumer(stream, name, sequence).await.is_ok() {
            return Ok(warning);
        }
        exists = true;
    }
    let config = config_with_start(name, &filters, before.map(|before| &before.config), start);
    let warning = match (warning, policy_warning(name, before, &config)) {
        (Some(filters), Some(policy)) => Some(hint!("{}\n{}", filters, policy)),
        (filters, policy) => filters.or(policy),
    };
    if exists {
        match api.delete_consumer(stream, name).await {
            Ok(()) => {}
            Err(error @ ApiError::Broker { .. }) => return Err(error.fault("delete the consumer", stream)),
            // It may have been deleted nevertheless, so it is created again in any case.
            Err(ApiError::Other(fault)) => {
                tracing::warn!(error = fault.summary(), "the request to delete the consumer got no response");
            }
        }
    }
    let mut attempt = 1;
    loop {
        let error = match api.create_durable(stream, name, &config).await {
            Ok(()) => return Ok(warning),
            Err(error) => error,
        };
        if attempt < ATTEMPTS && before.is_some() {
            attempt += 1;
            continue;
        }
        let fault = error.fault("create the consumer", stream);
        if before.is_none() {
            return Err(fault);
        }
        let what = format!("consumer {name:?} was deleted and could not be created again");
        return Err(Fault::new(CONSUMER_LOST, what).cause(fault).hint(format!(
            "save this as consumer.json, then nats consumer add {} {} --config consumer.json: {config}",
            shell_word(stream),
            shell_word(name)
        )));
    }
}

/// Returns a warning if the consumer's start differs from what its service's setup call is likely to state.
fn policy_warning(name: &str, before: Option<&ExistingConsumer>, config: &Value) -> Option<Hint> {
    let (policy, start) = (&config["deliver_policy"], &config["opt_start_seq"]);
    let is_unchanged = match before {
        Some(before) => before.config["deliver_policy"] == *policy && before.config["opt_start_seq"] == *start,
        None => start.is_null(),
    };
    let start = start.as_u64().map(|sequence| format!(" and opt_start_seq {sequence}")).unwrap_or_default();
    (!is_unchanged).then(|| {
        hint!(
            "warning: consumer {name:?} now has deliver_policy {policy}{start}; if its service creates or updates the \
             consumer at startup, use the same settings there, or NATS rejects the call"
        )
    })
}

/// Returns a warning for a consumer with this number of filters, if the server's version needs one.
fn filter_warning(name: &str, filters: usize, server: &str) -> Option<Hint> {
    let version = version(server).filter(|version| filters > 1 && *version < RELIABLE_FILTER_LISTS_SINCE)?;
    let problem = if version < FILTER_LISTS_SINCE {
        format!("supports only one filter per consumer, so consumer {name:?} has none, and receives all subjects")
    } else {
        format!("can skip messages for a consumer with several filters, and consumer {name:?} has {filters}")
    };
    Some(hint!(
        "warning: nats-server {server} {problem}; upgrade the server to 2.14.7 or later, or create one consumer for each \
         filter: {}",
        command("seek --time TIME --consumer NAME --subject FILTER")
    ))
}

/// Returns the configuration of a consumer that starts at a sequence, or with the first message of the stream.
fn config_with_start(name: &str, filters: &[String], before: Option<&Value>, start: Option<u64>) -> Value {
    let mut config = before.cloned().unwrap_or_else(|| {
        // Allow one unacknowledged message. With more, a redelivered message would be overtaken by later ones.
        let mut new = json!({ "durable_name": name, "ack_policy": "explicit", "max_ack_pending": 1 });
        match filters {
            [filter] => new["filter_subject"] = json!(filter),
            filters => new["filter_subjects"] = json!(filters),
        }
        new
    });
    if let Some(config) = config.as_object_mut() {
        config.retain(|setting, _| !setting.starts_with("opt_start_"));
        // An application that declares its consumer at each start expects "all", and NATS rejects a change of the
        // policy.
        config.insert("deliver_policy".to_owned(), json!(if start.is_some() { "by_start_sequence" } else { "all" }));
        config.extend(start.map(|sequence| ("opt_start_seq".to_owned(), json!(sequence))));
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_keeps_its_configuration_except_its_start() {
        let old = json!({
            "durable_name": "orders", "ack_policy": "all", "deliver_policy": "by_start_time",
            "opt_start_time": "2026-01-01T00:00:00Z", "max_deliver": 5, "something_new": [1, 2],
        });
        let config = config_with_start("orders", &["outbox.>".to_owned()], Some(&old), Some(42));
        let expected = json!({
            "durable_name": "orders", "ack_policy": "all", "deliver_policy": "by_start_sequence",
            "opt_start_seq": 42, "max_deliver": 5, "something_new": [1, 2],
        });
        assert_eq!(config, expected);
    }

    #[test]
    fn several_filters_cause_a_warning_on_the_affected_servers() {
        let warning =
            |filters, server| filter_warning("orders", filters, server).map(|hint| hint.printed().to_string());
        assert!(warning(2, "2.9.25").is_some_and(|text| text.contains("receives all subjects")));
        for server in ["2.10.27", "2.11.11", "2.12.3", "2.14.6"] {
            assert!(warning(2, server).is_some_and(|text| text.contains("can skip messages")), "{server}");
            assert_eq!(warning(1, server), None);
        }
        assert_eq!((warning(2, "2.14.7"), warning(2, "2.15.1")), (None, None));
    }

    #[test]
    fn a_new_consumer_reads_the_subjects_of_the_relay_in_order() {
        let expected = json!({
            "durable_name": "orders", "ack_policy": "explicit", "deliver_policy": "all",
            "filter_subject": "outbox.>", "max_ack_pending": 1,
        });
        assert_eq!(config_with_start("orders", &["outbox.>".to_owned()], None, None), expected);
    }
}
