//! The NATS part of `waljet check`: checks the server, JetStream, the stream and the permissions, with a hint for each
//! problem.

mod publisher_mode;

use std::time::Duration;

use futures_util::future::BoxFuture;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, Finding, Hint, counted, hint, shell_word};

use crate::connect::api::{ClusterInfo, JetStreamApi, StreamInfo, nanos};
use crate::connect::api_error::ApiError;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::connect::version::version;
use crate::declared::point_to_declaration;
use crate::options::{DEFAULT_DUPLICATE_WINDOW, NatsOptions, PublisherOptions, StreamOptions};
use crate::publish::limits;
use crate::setup::permission;
use crate::{error, subject};

/// The first version whose stream state and message requests work as the sink needs them.
const MIN_SERVER_VERSION: (u64, u64, u64) = (2, 9, 0);

/// Checks the server. Stops after a fault that makes the other checks impossible.
pub fn check<'a>(
    nats: &'a NatsOptions,
    options: &'a StreamOptions,
    publisher: PublisherOptions,
) -> BoxFuture<'a, Vec<Check>> {
    Box::pin(async move {
        let mut checks = Vec::new();
        let connection = match ApiConnection::open(nats, &[], Reconnect::Once).await {
            Ok(connection) => connection,
            Err(fault) => return vec![Check::fault("nats server", fault)],
        };
        let server = connection.client.server_info();
        let named = format!("{} of {}", server.server_name, nats.describe());
        let max_payload = limits::max_payload(nats).await.unwrap_or(server.max_payload);
        checks.push(Check::good("nats server", format!("{named}, max_payload {max_payload} bytes")));
        checks.push(match version(&server.version) {
            Some(found) if found < MIN_SERVER_VERSION => {
                let what = format!("nats-server is {}, expected 2.9 or newer", server.version);
                Check::fault("nats server version", Fault::new(error::SERVER_VERSION, what).hint("upgrade nats-server"))
            }
            _ => Check::good("nats server version", server.version.clone()),
        });
        let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
        match jetstream(&api, &nats.js_prefix()).await {
            Ok(check) => checks.extend(check),
            Err(check) => {
                checks.push(check);
                return checks;
            }
        }
        let name = format!("stream {:?}", options.stream);
        let info = match api.stream_info(&options.stream).await {
            Ok(info) => info,
            Err(failed) => {
                checks.push(Check::fault(name, failed.fault("read the stream", &options.stream)));
                checks.extend(overlaps(&api, options).await);
                return checks;
            }
        };
        let state = &info.state;
        checks.push(Check::good(
            name,
            format!("{}, {} bytes, last sequence {}", counted(state.messages, "message"), state.bytes, state.last_seq),
        ));
        checks.extend(subjects(&info, options, nats.inbox_prefix.as_deref()));
        checks.extend(overlaps(&api, options).await);
        checks.push(publisher_mode::check(&server.version, &info, options, publisher));
        checks.extend(settings(&info, options));
        checks.push(replicas(&info, options));
        checks.extend(differences(&info, options));
        checks.extend(fullness(&info, &options.stream));
        if !info.config.no_ack && !info.config.sealed {
            for filter in options.subject_space.filters() {
                checks.push(permission::check(&server.version, nats, filter).await);
            }
        }
        if !info.is_own() {
            checks.iter_mut().for_each(point_to_declaration);
        }
        checks
    })
}

/// Warns of each configured setting that the stream does not have. They apply only when the stream is created.
fn differences(StreamInfo { config, .. }: &StreamInfo, options: &StreamOptions) -> Vec<Check> {
    let seconds = |age: Duration| format!("{}s", age.as_secs_f64());
    let limit = |is_limited: bool, value: String| if is_limited { value } else { "no limit".to_owned() };
    let compared = [
        ("max_age", options.max_age.map(seconds), limit(config.max_age > 0, seconds(nanos(config.max_age)))),
        (
            "max_bytes",
            options.max_bytes.map(|bytes| bytes.to_string()),
            limit(config.max_bytes > 0, config.max_bytes.to_string()),
        ),
        ("replicas", options.replicas.map(|count| count.to_string()), config.num_replicas.to_string()),
    ];
    let warn = |(key, wanted, found): (&str, Option<String>, String)| {
        let (stream, wanted) = (&options.stream, wanted.filter(|wanted| *wanted != found)?);
        let name = shell_word(stream);
        let edit = match key {
            "max_age" => format!("nats stream edit {name} --max-age={wanted}"),
            "max_bytes" => format!("nats stream edit {name} --max-bytes={wanted}"),
            _ => format!("nats stream edit {name} --replicas={wanted}"),
        };
        Some(Check::warning(
            "stream configuration",
            format!("nats.{key} is {wanted}, but applies only to a new stream, and stream {stream:?} has {found}"),
            format!("correct nats.{key}, or run: {edit}"),
        ))
    };
    compared.into_iter().filter_map(warn).collect()
}

/// Returns the settings of an existing stream that keep a relay with these options from publishing to it. This needs
/// only the permission to read the stream's information.
///
/// # Errors
///
/// The connection failed, or JetStream is off.
pub fn stream_conflicts<'a>(
    nats: &'a NatsOptions,
    options: &'a StreamOptions,
    publisher: PublisherOptions,
) -> BoxFuture<'a, Result<Vec<Fault>, Fault>> {
    Box::pin(async move {
        let client = crate::connect::client::connect(nats).await?;
        let api = JetStreamApi::on_client(&client, nats, nats.connect_timeout);
        let Some(info) = api.find_stream("look for the stream", &options.stream).await? else { return Ok(Vec::new()) };
        let mut checks = subjects(&info, options, nats.inbox_prefix.as_deref());
        checks.push(publisher_mode::check(&api.server().version, &info, options, publisher));
        checks.extend(settings(&info, options));
        if !info.is_own() {
            checks.iter_mut().for_each(point_to_declaration);
        }
        let conflict = |check: Check| match check.finding {
            Finding::Fault(fault) => Some(fault),
            Finding::Good(_) | Finding::Warning { .. } => None,
        };
        Ok(checks.into_iter().filter_map(conflict).collect())
    })
}

/// Checks that JetStream is enabled for the account. `Err` is a failed check that makes the later ones pointless.
/// `Ok(None)` means that the user may not read the account's information, but may still be able to publish.
async fn jetstream(api: &JetStreamApi, prefix: &str) -> Result<Option<Check>, Check> {
    let fault = match api.account().await {
        Ok(()) => return Ok(Some(Check::good("jetstream", format!("responds on {prefix}")))),
        Err(ApiError::Other(fault)) if fault.code == error::PERMISSION => return Ok(None),
        Err(ApiError::Broker { err_code, description }) => {
            error::broker_fault(err_code, &description, "ask for JetStream", "")
        }
        Err(ApiError::Other(fault)) => fault,
    };
    let hint = format!(
        "enable JetStream: jetstream {{}} in the server's configuration, or start it with nats-server -js; with \
         accounts, jetstream: enabled for this one; requests went to {prefix} (nats.domain)"
    );
    Err(Check::fault("jetstream", fault.hint(hint)))
}

/// Compares the subjects of the stream with those that events are published to.
fn subjects(info: &StreamInfo, options: &StreamOptions, inbox_prefix: Option<&str>) -> Vec<Check> {
    let (stream, space, filters) = (&options.stream, &options.subject_space, &info.config.subjects);
    let stored_subjects = filters.join(", ");
    let inboxes = format!("{}.>", inbox_prefix.unwrap_or("_INBOX"));
    let captures_replies = |filter: &&String| subject::overlap(filter, &inboxes) || *filter == ">";
    // Build the subject list for the suggested `nats stream edit`. That command replaces the whole list, so keep the
    // subjects that other publishers may need, and add the relay's.
    let kept = filters.iter().filter(|filter| !space.covers(filter) && !captures_replies(filter));
    let mut all: Vec<String> = kept.cloned().collect();
    for own in space.filters() {
        if !all.iter().any(|filter| subject::covers(filter, own)) {
            all.push(own.clone());
        }
    }
    let mut checks = Vec::new();
    if let Some(wide) = filters.iter().find(captures_replies) {
        let what = format!("stream {stream:?} stores {wide:?}, which also captures JetStream's replies");
        let fault = Fault::new(error::STREAM_CAPTURES_REPLIES, what);
        let hint = format!(
            "replace {wide:?} with specific subjects, adding any that other publishers need: {}",
            set_subjects(stream, &all)
        );
        checks.push(Check::fault("stream subjects", fault.hint(hint)));
    } else if space.is_within(filters) {
        checks.push(Check::good("stream subjects", format!("{stored_subjects} covers {space}")));
    } else {
        let what = format!("stream {stream:?} stores {stored_subjects}, expected {space}");
        let fault = Fault::acting(error::STREAM_SUBJECTS, Action::Halt, what);
        let narrower: Vec<&String> = filters.iter().filter(|filter| space.covers(filter)).collect();
        let restrict = if narrower.is_empty() {
            String::new()
        } else {
            format!("if these subjects cover all of your events, set route.subjects = {narrower:?}; ")
        };
        let hint = hint!(
            "{restrict}if another relay uses this stream, set nats.stream to a new name and run {}; otherwise: {}",
            Init,
            set_subjects(stream, &all)
        );
        checks.push(Check::fault("stream subjects", fault.hint(hint)));
    }
    checks
}

/// Returns the command that replaces the subjects of a stream.
fn set_subjects(stream: &str, subjects: &[String]) -> String {
    format!("nats stream edit {} --subjects={}", shell_word(stream), shell_word(&subjects.join(",")))
}

/// Finds other streams with the same subjects.
async fn overlaps(api: &JetStreamApi, options: &StreamOptions) -> Option<Check> {
    let mut others = api.streams_in(&options.subject_space).await.ok()?;
    others.retain(|name| *name != options.stream);
    if others.is_empty() {
        return None;
    }
    let others = others.join(", ");
    let what = format!("subjects of {:?} belong to stream {others}", options.subject_space);
    let hint = error::overlap_hint(&others);
    Some(Check::fault("other streams", Fault::new(error::STREAM_OVERLAP, what).hint(hint)))
}

/// Reports a stream that rejects every event because it is full. The relay waits until the stream has capacity again.
fn fullness(StreamInfo { config, state, .. }: &StreamInfo, stream: &str) -> Option<Check> {
    /// No event takes fewer bytes, with its headers.
    const MIN_EVENT_BYTES: u64 = 200;
    let reaches = |limit: i64, needed: u64| u64::try_from(limit).is_ok_and(|limit| limit > 0 && needed > limit);
    let is_full =
        reaches(config.max_msgs, state.messages + 1) || reaches(config.max_bytes, state.bytes + MIN_EVENT_BYTES);
    (is_full && config.discard == "new").then(|| {
        let what = format!(
            "stream {stream:?} is at its limit with {} and {} bytes",
            counted(state.messages, "message"),
            state.bytes
        );
        let fault = Fault::acting(error::STREAM_FULL, Action::Retry, what);
        Check::fault("stream limits", fault.with_advice(error::remedy(error::STREAM_FULL, stream).map(Hint::from)))
    })
}

/// Returns a fault for each setting that makes publishing impossible.
fn blocking_settings(info: &StreamInfo, stream: &str) -> Vec<Check> {
    let config = &info.config;
    let mut checks = Vec::new();
    let edit = |option: &str| format!("nats stream edit {} {option}", shell_word(stream));
    let mut halt = |name: &str, code, what: &str, hint: &str| {
        let fault = Fault::acting(code, Action::Halt, format!("stream {stream:?} {what}"));
        checks.push(Check::fault(name, fault.hint(hint)));
    };
    if config.sealed {
        let hint = format!("create another stream and set nats.stream; nats stream info {}", shell_word(stream));
        halt("stream sealed", error::STREAM_SEALED, "is sealed and never accepts messages again", &hint);
    }
    if config.no_ack {
        halt("stream acknowledgements", error::STREAM_NO_ACK, "sends no acknowledgements (no_ack)", &edit("--ack"));
    }
    if config.mirror.is_some() {
        let hint = "set nats.stream to the mirror's origin";
        halt("stream mirror", error::STREAM_MIRROR, "is a mirror and accepts no messages", hint);
    }
    checks
}

/// Checks the settings that determine whether an event can be stored, found again and identified.
fn settings(info: &StreamInfo, options: &StreamOptions) -> Vec<Check> {
    let (stream, config) = (&options.stream, &info.config);
    let mut checks = blocking_settings(info, stream);
    let edit = |option: &str| format!("nats stream edit {} {option}", shell_word(stream));
    let mut warn = |name: &str, what: String, hint: Hint| checks.push(Check::warning(name, what, hint));
    if config.retention == "interest" && info.state.consumer_count == 0 {
        warn(
            "stream retention",
            "retention is interest, and there is no consumer: events are acknowledged and removed at once".into(),
            hint!(
                "create the consumers first, or create stream {stream:?} with retention limits ({})",
                command("init --print")
            ),
        );
    } else if info.removes_consumed() {
        warn(
            "stream retention",
            format!(
                "retention is {}: consumed events are removed, but a restart needs to read them back",
                config.retention
            ),
            hint!("create stream {stream:?} with retention limits ({})", command("init --print")),
        );
    }
    if config.storage == "memory" {
        warn(
            "stream storage",
            "storage is memory: a restart of the server loses events".into(),
            "create the stream with storage file".into(),
        );
    }
    if config.persist_mode.as_deref() == Some("async") {
        warn(
            "stream persistence",
            "messages are acknowledged before they are written".into(),
            "create the stream without persist_mode async".into(),
        );
    }
    let window = nanos(config.duplicate_window);
    if window < DEFAULT_DUPLICATE_WINDOW {
        warn(
            "duplicate window",
            format!("NATS remembers message ids for {window:?}, which is shorter than a restart may take"),
            edit("--dupe-window=2m").into(),
        );
    }
    if config.max_age > 0 && nanos(config.max_age) < options.duplicate_window {
        warn(
            "stream age",
            format!("messages are kept for {:?} only, and their ids with them", nanos(config.max_age)),
            edit("--max-age=TIME").into(),
        );
    }
    let limited = config.max_bytes > 0 || config.max_msgs > 0;
    if limited && config.discard != "new" {
        warn(
            "stream discard",
            "at its limit, the stream removes its oldest events, even if nobody has read them".into(),
            format!("to make new events wait in the database instead, run: {}", edit("--discard=new")).into(),
        );
    }
    if config.max_msgs_per_subject > 0 {
        let max = config.max_msgs_per_subject;
        warn(
            "stream messages per subject",
            if config.discard_new_per_subject && config.discard == "new" {
                format!("each subject stores only {}; later events wait, also on other subjects", counted(max, "event"))
            } else {
                format!("each subject keeps only its last {}", counted(max, "event"))
            },
            edit("--max-msgs-per-subject=-1").into(),
        );
    }
    if config.subject_transform.is_some() {
        warn(
            "subject transform",
            "the stream stores events under other subjects than they are published to".into(),
            "read them by their new subjects; the transform should keep the literal prefix".into(),
        );
    }
    if config.sources.is_some() {
        warn(
            "stream sources",
            "the stream also stores messages from other streams".into(),
            "give the outbox a stream of its own".into(),
        );
    }
    if config.allow_rollup_hdrs && options.row_headers {
        warn(
            "stream rollup",
            "the stream allows rollup headers, which remove messages; waljet rejects them in rows, but other \
             publishers may send them"
                .into(),
            edit("--no-allow-rollup").into(),
        );
    }
    checks
}

/// Checks the stream's replication: whether it has a leader, and what the failure of one server would do.
fn replicas(info: &StreamInfo, options: &StreamOptions) -> Check {
    let (name, stream, count) = ("stream replicas", &options.stream, info.config.num_replicas);
    let ClusterInfo { name: cluster, leader, replicas, .. } = info.cluster.clone().unwrap_or_default();
    let leader = leader.as_deref().unwrap_or_default();
    let start_servers = error::remedy(error::STREAM_LEADERLESS, stream).unwrap_or_default();
    if count > 1 && leader.is_empty() {
        let fault = Fault::new(error::STREAM_LEADERLESS, format!("stream {stream:?} has no leader"));
        return Check::fault(name, fault.hint(start_servers));
    }
    if let Some(replica) = replicas.iter().flatten().find(|replica| replica.offline) {
        let what = format!("{count}, led by {leader}, but the replica on server {:?} is offline", replica.name);
        return Check::warning(name, what, start_servers);
    }
    if count > 1 {
        return Check::good(name, format!("{count}, led by {leader}"));
    }
    let raise_replicas = format!("nats stream edit {} --replicas=3", shell_word(stream));
    // With a journal in PostgreSQL (an index of the published events), the relay can refill the stream: it republishes
    // the events that NATS has lost.
    let can_refill = info.allows_journal() && options.has_journal;
    let loss = if can_refill {
        "after a power failure, the relay has to publish the lost events again"
    } else {
        "a power failure can destroy acknowledged events"
    };
    // A single leaf node reports its own name as that of a cluster.
    if let Some(cluster) = cluster.filter(|cluster| cluster != leader) {
        let what = format!(
            "stream {stream:?} has 1 replica in cluster {cluster:?}, expected 3: events wait while its server is \
             down, and {loss}"
        );
        Check::warning(
            name,
            what,
            format!("with at least three servers, set nats.replicas = 3, and run: {raise_replicas}"),
        )
    } else if can_refill {
        Check::good(name, format!("1; {loss}"))
    } else {
        let hint = format!(
            "use three replicas ({raise_replicas}), or set sync_interval: always in the server's jetstream block"
        );
        Check::warning(name, format!("one server stores the stream: {loss}"), hint)
    }
}

#[cfg(test)]
mod tests {
    use waljet_fault::Code;

    use super::*;
    use crate::connect::api::StreamConfig;

    fn info(config: StreamConfig) -> StreamInfo {
        let duplicate_window = if config.duplicate_window == 0 { 120_000_000_000 } else { config.duplicate_window };
        let subjects = if config.subjects.is_empty() { vec!["outbox.>".into()] } else { config.subjects };
        StreamInfo {
            config: StreamConfig { duplicate_window, subjects, num_replicas: 3, ..config },
            ..StreamInfo::default()
        }
    }

    fn codes(checks: &[Check]) -> Vec<Code> {
        checks
            .iter()
            .filter_map(|check| if let Finding::Fault(fault) = &check.finding { Some(fault.code) } else { None })
            .collect()
    }

    fn warnings(config: StreamConfig) -> Vec<String> {
        let checks = settings(&info(config), &StreamOptions::default());
        checks
            .into_iter()
            .filter(|check| matches!(check.finding, Finding::Warning { .. }))
            .map(|check| check.name)
            .collect()
    }

    #[test]
    fn a_stream_on_other_subjects_is_a_fault_and_a_wider_one_is_not() {
        let of = |subjects: &[&str]| codes(&super::subjects(&on(subjects), &StreamOptions::default(), None));
        assert_eq!(of(&["outbox.>"]), []);
        assert_eq!(of(&["outbox.>", "other.>"]), []);
        assert_eq!(of(&["outbox.*"]), [error::STREAM_SUBJECTS]);
        assert_eq!(of(&["elsewhere"]), [error::STREAM_SUBJECTS]);
        assert_eq!(of(&[">"]), [error::STREAM_CAPTURES_REPLIES]);
        assert_eq!(of(&["outbox.>", "_INBOX.>"]), [error::STREAM_CAPTURES_REPLIES]);
    }

    fn on(subjects: &[&str]) -> StreamInfo {
        info(StreamConfig { subjects: subjects.iter().map(|s| (*s).into()).collect(), ..StreamConfig::default() })
    }

    #[test]
    fn a_replicated_stream_is_good_only_with_a_leader_and_all_replicas() {
        let of = |cluster: &str| {
            let info = StreamInfo { cluster: serde_json::from_str(cluster).ok(), ..on(&[]) };
            replicas(&info, &StreamOptions::default()).finding
        };
        assert!(matches!(of(r#"{"leader": "a", "replicas": [{"name": "b"}]}"#), Finding::Good(_)));
        let offline = of(r#"{"leader": "a", "replicas": [{"name": "b", "offline": true}]}"#);
        assert!(matches!(offline, Finding::Warning { .. }));
        assert!(matches!(of(r#"{"replicas": [{"name": "b"}]}"#), Finding::Fault(_)));
    }

    #[test]
    fn each_surprising_setting_is_a_warning() {
        let default = StreamConfig::default;
        assert!(warnings(default()).is_empty());
        assert_eq!(warnings(StreamConfig { retention: "workqueue".into(), ..default() }), ["stream retention"]);
        assert_eq!(warnings(StreamConfig { storage: "memory".into(), ..default() }), ["stream storage"]);
        assert_eq!(warnings(StreamConfig { duplicate_window: 1_000_000_000, ..default() }), ["duplicate window"]);
        assert_eq!(warnings(StreamConfig { max_age: 1_000_000_000, ..default() }), ["stream age"]);
        assert_eq!(warnings(StreamConfig { max_bytes: 1, ..default() }), ["stream discard"]);
        assert!(warnings(StreamConfig { max_bytes: 1, discard: "new".into(), ..default() }).is_empty());
        assert_eq!(warnings(StreamConfig { allow_rollup_hdrs: true, ..default() }), ["stream rollup"]);
    }

    #[test]
    fn only_a_configured_setting_that_differs_is_reported() {
        let stream = info(StreamConfig { max_age: 60_000_000_000, max_bytes: -1, ..StreamConfig::default() });
        let count = |options: StreamOptions| differences(&stream, &options).len();
        let (default, minutes) = (StreamOptions::default, |count: u64| Some(Duration::from_secs(60 * count)));
        assert_eq!(count(default()), 0);
        assert_eq!(count(StreamOptions { max_age: minutes(1), replicas: Some(3), ..default() }), 0);
        assert_eq!(count(StreamOptions { max_age: minutes(2), max_bytes: Some(1), replicas: Some(1), ..default() }), 3);
    }

    #[test]
    fn a_stream_that_cannot_store_is_a_fault() {
        let of = |config| codes(&settings(&info(config), &StreamOptions::default()));
        assert_eq!(of(StreamConfig { sealed: true, ..StreamConfig::default() }), [error::STREAM_SEALED]);
        assert_eq!(of(StreamConfig { no_ack: true, ..StreamConfig::default() }), [error::STREAM_NO_ACK]);
        let mirror = Some(serde_json::json!({ "name": "origin" }));
        assert_eq!(of(StreamConfig { mirror, ..StreamConfig::default() }), [error::STREAM_MIRROR]);
    }
}
