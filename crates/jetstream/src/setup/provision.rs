//! The NATS part of `waljet init`: plans the stream's settings, and creates the stream if it does not exist.
//!
//! A relay with a *journal* (its record of the event at each sequence) can *refill* a lost stream with the same events.
//! A *note* in the stream's settings tells readers so. A stream that replaces a lost one inherits its settings from the
//! journal.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint, shell_word};
use waljet_stream::{Copies, RefillNote, note_copies, note_creator};

use super::edits;
use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::connect::version::{ATOMIC_SINCE, BATCHES_SINCE, Version, version};
use crate::error;
use crate::options::{NatsOptions, StreamOptions};

/// The JetStream error for a stream whose replicas the cluster cannot place.
const NO_SUITABLE_PEERS: u64 = 10005;
/// The JetStream error of a cluster without a leader, which says nothing about the number of replicas.
const JETSTREAM_IS_BUSY: u64 = 10008;
/// How long to wait for the servers of a cluster that has just started. They report at least every ten seconds.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(15);
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The settings for a new stream, in the form of the JetStream API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StreamSettings {
    /// The stream's name.
    pub name: String,
    /// The subjects that the stream captures.
    pub subjects: Vec<String>,
    /// `limits`: consumers do not determine what is kept, so that the relay can read the stream back.
    pub retention: &'static str,
    /// `file`: a memory stream loses messages and ids at a restart.
    pub storage: &'static str,
    /// `new` if there is a size limit: a full stream rejects new events, which then wait in the database. It does not
    /// remove old ones that nobody may have read.
    pub discard: &'static str,
    /// How many servers store it, unless `init` finds that three can.
    pub num_replicas: usize,
    /// In nanoseconds; 0 means without limit.
    pub max_age: u64,
    /// In bytes; -1 means without limit.
    pub max_bytes: i64,
    /// Always -1, which means without limit.
    pub max_msgs: i64,
    /// In bytes; -1 means up to the server's `max_payload`.
    pub max_msg_size: i64,
    /// In nanoseconds.
    pub duplicate_window: u64,
    /// Allows readers to request single messages from any replica.
    pub allow_direct: bool,
    /// Allows fast-ingest batches; from server 2.14 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_batched: bool,
    /// Allows atomic batches; from server 2.12 on, and only if `publisher.mode` requires them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_atomic: bool,
}

/// Returns the settings that [`init`] would use on a server of `version`; without a version, settings that all servers
/// accept.
#[must_use]
pub fn plan(options: &StreamOptions, version: Option<Version>) -> StreamSettings {
    let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    StreamSettings {
        name: options.stream.clone(),
        subjects: options.subject_space.filters().to_vec(),
        retention: "limits",
        storage: "file",
        discard: if options.max_bytes.is_some() { "new" } else { "old" },
        num_replicas: options.replicas.unwrap_or(1),
        max_age: options.max_age.map_or(0, nanos),
        max_bytes: options.max_bytes.map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        max_msgs: -1,
        max_msg_size: options.max_msg_size.map_or(-1, i64::from),
        // The server rejects a duplicate window that is longer than the messages are kept.
        duplicate_window: nanos(
            options.max_age.map_or(options.duplicate_window, |age| age.min(options.duplicate_window)),
        ),
        allow_direct: true,
        allow_batched: version.is_some_and(|version| version >= BATCHES_SINCE),
        allow_atomic: options.atomic && version.is_some_and(|version| version >= ATOMIC_SINCE),
    }
}

/// Returns the [`plan`] for the connected server's version, as the JSON body of a request.
pub(crate) fn planned(api: &JetStreamApi, options: &StreamOptions) -> Value {
    serde_json::json!(plan(options, version(&api.server().version)))
}

/// What a new stream inherits from the relay's journal.
#[derive(Clone, Debug, Default)]
pub struct InheritedSettings {
    /// The note that tells readers that a relay can refill the stream.
    pub note: RefillNote,
    /// The sequences at which the lost stream had the copies of replays.
    pub copies: Copies,
    /// The lost stream's manually edited [settings](waljet_pipeline::journal::StreamState::settings).
    pub settings: Map<String, Value>,
}

/// The result of `init` for one stream or bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InitResult {
    /// A description of the object, such as `stream "OUTBOX"`.
    pub what: String,
    /// Whether it was created.
    pub outcome: InitOutcome,
    /// What the operator has to know about its settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<Hint>,
}

/// Whether `init` had to create an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum InitOutcome {
    /// The object did not exist, and was created.
    Created,
    /// The object already existed. If `init` changed it, there is a warning.
    Existed,
}

/// Checks that JetStream responds, before [`init`] changes anything.
///
/// # Errors
///
/// The connection failed, or JetStream is off.
pub fn check_init<'a>(nats: &'a NatsOptions, options: &'a StreamOptions) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let client = crate::connect::client::connect(nats).await?;
        let api = JetStreamApi::on_client(&client, nats, nats.connect_timeout);
        api.find_stream("look for the stream", &options.stream).await.map(drop)
    })
}

/// Creates the stream if it does not exist. `inherited` is `None` for a relay without a journal.
///
/// An existing stream is not changed, except that waljet's own gets or loses its [`RefillNote`] with the journal. Many
/// installations lack the permission for this, so a failure is not an error.
pub fn init<'a>(
    nats: &'a NatsOptions,
    options: &'a StreamOptions,
    inherited: Option<&'a InheritedSettings>,
) -> BoxFuture<'a, Result<Vec<InitResult>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        let (api, name) = (JetStreamApi::new(&connection, nats, nats.connect_timeout), &options.stream);
        let (outcome, warning) = match api.find_stream("read the stream", name).await? {
            None => create(&api, options, inherited).await.map(|(outcome, text)| (outcome, text.map(Hint::from)))?,
            Some(info) => {
                let is_wanted = options.notes && inherited.is_some() && info.allows_journal();
                let is_outdated = info.is_own() && (!options.notes || info.note().is_some() != is_wanted);
                // A failure is worth a warning only if the configuration forbids notes.
                let warning = if is_outdated { set_note(&api, name, options, is_wanted).await } else { None };
                let warning = warning.filter(|_| !options.notes);
                (InitOutcome::Existed, warning)
            }
        };
        Ok(vec![InitResult { what: format!("stream {name:?}"), outcome, warning }])
    })
}

/// Adds or removes the refill note of waljet's own stream, which stays waljet's if notes are allowed. Returns a warning
/// if that fails.
async fn set_note(api: &JetStreamApi, name: &str, options: &StreamOptions, is_wanted: bool) -> Option<Hint> {
    let change = |settings: &mut Value| {
        RefillNote::set(is_wanted.then(RefillNote::default).as_ref(), settings, api.has_metadata());
        note_copies(&Copies::new(), settings, api.has_metadata());
        note_creator(options.notes && !is_wanted, settings, api.has_metadata());
    };
    let fault = api.edit(name, change).await.err()?.fault("remove the note waljet.journal from the stream", name);
    Some(hint!("{}; as a user of NATS that may update the stream, run: {}", fault.summary(), Init))
}

/// Creates the stream, and returns the [warning](InitResult::warning) with the outcome.
///
/// The settings are the planned ones, plus the manual edits that the journal has recorded for a lost stream.
async fn create(
    api: &JetStreamApi,
    options: &StreamOptions,
    inherited: Option<&InheritedSettings>,
) -> Result<(InitOutcome, Option<String>), Fault> {
    let (name, planned) = (&options.stream, planned(api, options));
    // The replacement of a service's stream has to match the service's declaration, too.
    let is_declared = inherited.is_some_and(|lost| edits::is_declared(&lost.settings));
    let create = |mut settings: Value| async move {
        if let Some(InheritedSettings { note, copies, .. }) = inherited.filter(|_| options.notes && !is_declared) {
            RefillNote::set(Some(note), &mut settings, api.has_metadata());
            note_copies(copies, &mut settings, api.has_metadata());
        } else if options.notes && !is_declared {
            note_creator(true, &mut settings, api.has_metadata());
        }
        create_replicated(api, name, &settings, options.replicas.is_none() && !is_declared).await
    };
    let edited = inherited.map(|lost| edits::apply(&lost.settings, &planned)).filter(|edited| *edited != planned);
    let mut created = create(edited.clone().unwrap_or_else(|| planned.clone())).await;
    // The recorded limits may be stale: someone may have raised them while no relay was running.
    let limits = edited.as_ref().map(|settings| edits::other_limits(settings, &planned).join(", "));
    let mut warning = limits.filter(|limits| !limits.is_empty()).map(|limits| {
        format!(
            "stream {name:?} has the limits that the relay last saw on the lost stream ({limits}); if they are out of \
             date, change them before the relay restores the events: nats stream edit {}",
            shell_word(name)
        )
    });
    // If the server rejects the inherited settings, fall back to the configured ones. It may be smaller or older than
    // the server that lost the stream.
    if let (Some(settings), Err(ApiError::Broker { description, .. })) = (edited, &created) {
        warning = Some(format!(
            "stream {name:?} has the configured settings, because the server rejected those of the lost stream with \
             {description:?}: {settings}"
        ));
        created = create(planned).await;
    }
    match created {
        Ok(()) => Ok((InitOutcome::Created, warning)),
        // Another client has just created it with other settings.
        Err(ApiError::Broker { err_code: 10058, .. }) => Ok((InitOutcome::Existed, None)),
        Err(ApiError::Broker { err_code, description }) => Err(refused(api, options, err_code, &description).await),
        Err(error) => Err(error.fault(&format!("create stream {name:?}"), name)),
    }
}

/// Creates a stream. With `chooses_replicas`, a stream that would have one replica gets three if NATS accepts that.
/// Only the attempt shows whether it does: the connected server may be a leaf node, and the account may have limits.
pub(crate) async fn create_replicated(
    api: &JetStreamApi,
    name: &str,
    settings: &Value,
    chooses_replicas: bool,
) -> Result<(), ApiError> {
    if chooses_replicas && settings["num_replicas"] == 1 {
        let mut replicated = settings.clone();
        replicated["num_replicas"] = 3.into();
        match retry_placement(PLACEMENT_TIMEOUT, || api.create_stream(name, &replicated)).await {
            // A server that is offline comes back, while the stream would keep its single replica.
            Err(ApiError::Broker { err_code, description })
                if err_code != JETSTREAM_IS_BUSY && !is_peer_offline(err_code, &description) => {}
            result => return result,
        }
    }
    retry_placement(PLACEMENT_TIMEOUT, || api.create_stream(name, settings)).await
}

/// Repeats `create` while the cluster reports an offline peer.
///
/// The leader of a new cluster places no replica on a server until it has received that server's statistics. They can
/// arrive seconds after the election, when every health check already passes.
async fn retry_placement<F>(timeout: Duration, mut create: impl FnMut() -> F) -> Result<(), ApiError>
where
    F: Future<Output = Result<(), ApiError>>,
{
    let deadline = Instant::now() + timeout;
    loop {
        match create().await {
            Err(ApiError::Broker { err_code, description })
                if is_peer_offline(err_code, &description) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(PLACEMENT_RETRY_INTERVAL).await;
    }
}

fn is_peer_offline(err_code: u64, description: &str) -> bool {
    err_code == NO_SUITABLE_PEERS && description.contains("peer offline")
}

/// Returns why the server does not create the stream, and how to fix it.
async fn refused(api: &JetStreamApi, options: &StreamOptions, err_code: u64, description: &str) -> Fault {
    let name = &options.stream;
    let mut message =
        format!("could not create stream {name:?}: NATS responded with {description:?} (error {err_code})");
    let (code, hint) = match err_code {
        // The subjects overlap with those of another stream.
        10065 => {
            let others = api.streams_in(&options.subject_space).await.unwrap_or_default().join(", ");
            message = format!(
                "could not create stream {name:?} on {:?}: stream {others} already stores such subjects",
                options.subject_space
            );
            (error::STREAM_OVERLAP, error::overlap_hint(&others).into())
        }
        _ if is_peer_offline(err_code, description) => {
            let hint = "a server of the NATS cluster is offline; start it, and run this command again, or set \
                        nats.replicas to the number of servers that remain";
            return Fault::acting(error::STREAM_CREATE, Action::Retry, message).hint(hint);
        }
        NO_SUITABLE_PEERS | 10074 => {
            let replicas = options.replicas.unwrap_or(1);
            (
                error::STREAM_CREATE,
                hint!("{replicas} replicas need as many JetStream servers in one cluster: set nats.replicas lower"),
            )
        }
        // A limit of the account or the server.
        10002 | 10023 | 10026 | 10027 | 10028 | 10047 | 10113 | 10122 => (
            error::RESOURCES,
            "raise the account's or the server's JetStream limits, or set nats.max_bytes; nats account info shows them"
                .into(),
        ),
        // JetStream is not enabled, or is temporarily unavailable.
        10039 | 10076 | JETSTREAM_IS_BUSY => {
            (error::JETSTREAM_UNAVAILABLE, error::remedy(error::JETSTREAM_UNAVAILABLE, name).unwrap_or_default().into())
        }
        _ => (
            error::STREAM_CREATE,
            hint!(
                "{} shows the settings; correct the one that the NATS error names, or if it names a limit, raise that \
                 JetStream limit of the NATS account, which can depend on nats.replicas",
                command("init --print")
            ),
        ),
    };
    Fault::acting(code, Action::Halt, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn creating_a_stream_is_retried_only_while_a_peer_is_offline_and_only_until_the_timeout() {
        let (offline, too_few) = ("no suitable peers for placement, peer offline", "no suitable peers for placement");
        let minute = Duration::from_secs(60);
        for (description, timeout, expected) in
            [(offline, minute, (true, 3)), (offline, Duration::ZERO, (false, 1)), (too_few, minute, (false, 1))]
        {
            let mut attempts = 0;
            let fail_twice = || {
                attempts += 1;
                let error = ApiError::Broker { err_code: NO_SUITABLE_PEERS, description: description.to_owned() };
                std::future::ready(if attempts > 2 { Ok(()) } else { Err(error) })
            };
            let created = retry_placement(timeout, fail_twice).await.is_ok();
            assert_eq!((created, attempts), expected, "{description}");
        }
    }

    #[test]
    fn with_a_size_limit_the_stream_refuses_new_events_and_keeps_old_ones() {
        let options = StreamOptions::default();
        assert_eq!(plan(&options, None).discard, "old");
        let limited = StreamOptions { max_bytes: Some(1 << 30), ..options };
        let plan = plan(&limited, None);
        assert_eq!((plan.discard, plan.max_bytes), ("new", 1 << 30));
    }

    #[test]
    fn batches_are_allowed_if_the_server_supports_them() {
        let options = StreamOptions::default();
        let json = |version| serde_json::json!(plan(&options, version)).to_string();
        assert!(!json(Some((2, 9, 10))).contains("allow_batched"));
        assert!(!json(None).contains("allow_batched"));
        assert!(json(Some((2, 14, 0))).contains(r#""allow_batched":true"#));
    }

    #[test]
    fn atomic_batches_are_allowed_if_configured_and_supported() {
        let options = StreamOptions { atomic: true, ..StreamOptions::default() };
        let allowed = |options, version| plan(options, Some(version)).allow_atomic;
        assert!(allowed(&options, (2, 12, 1)) && !allowed(&options, (2, 12, 0)));
        assert!(!allowed(&StreamOptions::default(), (2, 15, 1)));
    }

    #[test]
    fn the_duplicate_window_is_never_longer_than_the_messages_are_kept() {
        let options = StreamOptions { max_age: Some(Duration::from_secs(30)), ..StreamOptions::default() };
        assert_eq!(plan(&options, None).duplicate_window, 30_000_000_000);
    }
}
