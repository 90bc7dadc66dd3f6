//! The error codes of this crate, and the mapping from JetStream's error codes to them.
//!
//! A code's constructor sets the relay's default reaction: `retry`, `outage` and `rejection` try again, `halt`
//! stops the relay, and `dead_letter` sets the event aside.

use waljet_fault::hint::command;
use waljet_fault::{Code, Fault, Hint, Remedy, hint, shell_word};
pub(crate) use waljet_pipeline::error::MESSAGE_TOO_LARGE;
pub use waljet_pipeline::error::{MODE_CHANGE, STREAM_WENT_BACK};

/// The server could not be reached.
pub const UNREACHABLE: Code = Code::outage("nats-unreachable");
/// The server rejected the credentials.
pub const AUTHENTICATION: Code = Code::rejection("nats-authentication");
/// The TLS handshake failed.
pub const TLS: Code = Code::rejection("nats-tls");
/// A server address, a credentials file or a certificate file cannot be used.
pub const OPTIONS: Code = Code::halt("nats-options");
/// The connection was lost.
pub const DISCONNECTED: Code = Code::outage("nats-disconnected");
/// The user lacks a permission.
pub const PERMISSION: Code = Code::rejection("nats-permission");
/// The server is older than the sink requires.
pub(crate) const SERVER_VERSION: Code = Code::halt("nats-server-version");
/// JetStream does not respond.
pub const JETSTREAM_UNAVAILABLE: Code = Code::outage("jetstream-unavailable");
/// The server did not respond in time.
pub const TIMEOUT: Code = Code::outage("nats-timeout");
/// The hint for a request without a response. A missing permission looks the same as a server that is down.
pub const SILENCE_HINT: &str = "if NATS is running but does not respond, the NATS user may lack a permission; to list \
    the required ones, run: waljet config nats-permissions";
/// The server gave a response that could not be parsed.
pub(crate) const UNEXPECTED_RESPONSE: Code = Code::retry("nats-unexpected-answer");
/// The server responded with an error that has no code of its own in this table.
pub const BROKER: Code = Code::retry("nats-broker-error");
/// The configured stream does not exist.
pub const STREAM_MISSING: Code = Code::rejection("stream-missing");
/// The stream has no leader.
pub const STREAM_LEADERLESS: Code = Code::outage("stream-without-leader");
/// The stream does not store the subjects.
pub const STREAM_SUBJECTS: Code = Code::rejection("stream-subjects");
/// Another stream stores the subjects.
pub const STREAM_OVERLAP: Code = Code::halt("stream-overlap");
/// The stream stores replies of the server.
pub(crate) const STREAM_CAPTURES_REPLIES: Code = Code::halt("stream-captures-replies");
/// The stream does not send acknowledgements.
pub const STREAM_NO_ACK: Code = Code::halt("stream-no-ack");
/// The stream is sealed.
pub const STREAM_SEALED: Code = Code::rejection("stream-sealed");
/// The stream is a mirror.
pub const STREAM_MIRROR: Code = Code::halt("stream-mirror");
/// The stream is full.
pub const STREAM_FULL: Code = Code::retry("stream-full");
/// The stream could not be created.
pub const STREAM_CREATE: Code = Code::halt("stream-create");
/// An account or a server has reached a limit.
pub const RESOURCES: Code = Code::retry("jetstream-resources");
/// The server drops messages because it cannot store them fast enough.
pub(crate) const OVERLOADED: Code = Code::retry("jetstream-overloaded");
/// A fencing failure: the stream's last sequence is not the expected one.
pub const FENCE: Code = Code::retry("publish-fence");
/// A batch ended before its last message.
pub const BATCH: Code = Code::retry("publish-batch");
/// The stream does not accept fast-ingest batches.
pub const STREAM_NO_BATCHES: Code = Code::rejection("stream-without-batches");
/// The stream does not accept atomic batches.
pub const STREAM_NOT_ATOMIC: Code = Code::rejection("stream-without-atomic-batches");
/// An atomic batch contains an id that the stream already has, or the same id twice.
pub(crate) const BATCH_DUPLICATE: Code = Code::retry("publish-batch-duplicate");
/// A duplicate of the message is being stored.
pub(crate) const DUPLICATE_IN_PROCESS: Code = Code::retry("publish-in-process");
/// An acknowledgement did not come in time.
pub const ACK_TIMEOUT: Code = Code::retry("publish-ack-timeout");
/// An acknowledgement came out of order.
pub(crate) const ACK_ORDER: Code = Code::retry("publish-ack-order");
/// An acknowledgement came from another stream.
pub const ACK_STREAM: Code = Code::rejection("publish-ack-stream");
/// The headers exceed a size limit.
pub(crate) const HEADERS_TOO_LARGE: Code = Code::dead_letter("headers-too-large");
/// The subject exceeds a size limit.
pub(crate) const SUBJECT_TOO_LONG: Code = Code::dead_letter("subject-too-long");
/// A consumer cannot start again on a stream that removes consumed messages.
pub(crate) const CONSUMER_RETENTION: Code = Code::halt("consumer-retention");
/// A consumer was deleted and could not be created again.
pub(crate) const CONSUMER_LOST: Code = Code::halt("consumer-lost");
/// The stream has no event with the id that is sought.
pub(crate) const EVENT_NOT_FOUND: Code = Code::halt("event-not-found");
/// The sink was used incorrectly.
pub(crate) const MISUSE: Code = Code::halt("sink-misuse");

/// All codes of this crate, with their meaning and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        UNREACHABLE,
        "waljet could not connect to any NATS server in `nats.url`. Usually the server is down, or the address is \
         wrong. Start the server, or correct the address.",
    ),
    (
        AUTHENTICATION,
        "The NATS server rejected the credentials. They are usually wrong or expired. Correct the user, password, \
         token, nkey or credentials file; they are read again for each attempt.",
    ),
    (
        TLS,
        "The TLS handshake with the NATS server failed. Usually the server's certificate is invalid, the server \
         rejected the client certificate, or the port does not support TLS. The message shows what was expected and \
         what was found. Fix the setting or certificate that the hint names; files are read again for each attempt.",
    ),
    (
        OPTIONS,
        "waljet cannot use a NATS server address, a credentials file or a certificate file. Usually the address is \
         malformed, or the file is missing or has the wrong content. Correct the setting that the message names.",
    ),
    (
        DISCONNECTED,
        "The connection to the NATS server was lost, usually because of a server restart or a network failure. waljet \
         reconnects, checks which events the stream contains, and resumes from there. If this happens often, check \
         the server's log.",
    ),
    (
        PERMISSION,
        "The NATS server denied an operation, because the NATS user lacks a permission. Add the subject from the \
         message to the user's `publish` or `subscribe` permissions.",
    ),
    (
        CONSUMER_RETENTION,
        "`waljet seek` cannot change where this JetStream consumer starts. Either the consumer is not durable, or the \
         stream removes consumed messages because it has work-queue or interest retention. Publish the events again \
         with `waljet replay` instead.",
    ),
    (
        EVENT_NOT_FOUND,
        "The stream has no event with the id that you passed to `waljet seek --event`. The event may have expired, or \
         may have been in an earlier stream. Run `waljet trace ID` to see what is known about the event.",
    ),
    (
        CONSUMER_LOST,
        "`waljet seek --consumer` deleted a JetStream consumer to change where it starts, but could not recreate it. \
         Usually NATS became unavailable or rejected the configuration. Create the consumer yourself with the \
         configuration in the hint. Applications that read from the consumer wait until it exists.",
    ),
    (
        SERVER_VERSION,
        "The NATS server is too old for waljet. Upgrade it to 2.9 or newer, or to the version that the message names.",
    ),
    (
        JETSTREAM_UNAVAILABLE,
        "JetStream does not respond. Usually it is disabled on the server or for the account, or its cluster has no \
         leader. Enable JetStream with `jetstream {}` in the server's configuration, and for the account. If the \
         cluster has no leader, wait for the election. Also check `nats.domain`.",
    ),
    (
        TIMEOUT,
        "A request to the NATS server timed out. Usually the server is overloaded, suspended or unreachable. NATS \
         also does not respond to a user who lacks a permission. Check the server, and compare the user's permissions \
         with the output of `waljet config nats-permissions`.",
    ),
    (
        UNEXPECTED_RESPONSE,
        "waljet could not parse a response from NATS. Usually another client responds on the same subject. Check that \
         only JetStream responds there. If it does, report this as a bug, and include the server's version.",
    ),
    (
        BROKER,
        "The NATS server responded with an error for which waljet has no specific code. The message contains the \
         server's description and error code. Correct the problem that it describes, and check the server's log for \
         details.",
    ),
    (
        STREAM_MISSING,
        "The configured stream does not exist in this account and domain. Either it was never created, or NATS has \
         lost it. If NATS has lost it, run `waljet repair` to rebuild it with its events and durable consumers. For a \
         new installation, create it with `waljet init`.",
    ),
    (
        STREAM_LEADERLESS,
        "The stream has no leader, usually because too few of its replicas are running. Start the missing servers; \
         `nats stream info` shows the replicas.",
    ),
    (
        STREAM_SUBJECTS,
        "The stream does not store the subjects that events are published to. Usually `route.subject` or the stream's \
         subjects were changed. Add the subjects with `nats stream edit`, or change `route.subject`. If the stream \
         has a narrower filter that covers all events, such as `orders.*`, list that filter in `route.subjects`.",
    ),
    (
        STREAM_OVERLAP,
        "Another stream already stores subjects that the relay publishes to, and NATS does not let two streams share \
         a subject. Usually another application uses the same prefix. Choose a different prefix in `route.subject`. \
         If the other stream is meant for these events, set `nats.stream` to its name.",
    ),
    (
        STREAM_CAPTURES_REPLIES,
        "The stream would store JetStream's acknowledgements as messages, because its subjects include `>` or an \
         inbox prefix. Restrict its subjects with `nats stream edit`.",
    ),
    (
        STREAM_NO_ACK,
        "The stream never acknowledges messages, because it was created with `no_ack`. Turn acknowledgements on with \
         `nats stream edit --ack`.",
    ),
    (
        STREAM_SEALED,
        "The stream rejects all messages, because someone has sealed it. Sealing cannot be undone. Create another \
         stream, and set `nats.stream` to its name.",
    ),
    (
        STREAM_MIRROR,
        "The relay cannot publish to the stream, because `nats.stream` names a mirror, which accepts messages only \
         from its origin. Set `nats.stream` to the origin stream.",
    ),
    (
        STREAM_FULL,
        "The stream rejects new messages, because it has reached one of its own limits. The message names the limit: \
         bytes, messages, or messages per subject. Raise the limit with `nats stream edit`, or free space by \
         consuming messages or with `nats stream purge`.",
    ),
    (
        STREAM_CREATE,
        "NATS rejected the request to create the stream. Usually a setting is invalid, or the cluster has too few \
         servers for `nats.replicas`. Correct the problem that the message quotes from NATS, and run the command \
         again.",
    ),
    (
        STREAM_WENT_BACK,
        "The stream no longer has messages that it had acknowledged. Usually it was deleted and recreated, or its \
         server lost data in a power failure. A relay that keeps a journal of published events [republishes the lost \
         ones](recovery.md#the-repair-command). If the relay has exited, run `waljet repair --yes` to publish the outbox \
         rows that the stream lacks. To continue without these events, run `waljet run --accept-gap`.",
    ),
    (
        RESOURCES,
        "JetStream has no space left for the stream. The NATS account, the server or the disk is at its limit; the \
         stream's own limits are not the cause. The message shows which resource is exhausted. Raise the JetStream \
         limits of the account or the server, or free some space.",
    ),
    (
        OVERLOADED,
        "NATS dropped messages, because they arrived faster than it could store them. waljet slows down and sends \
         them again. If this happens often, lower `window.max_events`.",
    ),
    (
        FENCE,
        "NATS rejected a write, because the stream's last sequence was not the one that the relay expected. This \
         check (fencing) keeps events in order. Either an earlier message was lost, or another publisher writes to \
         the stream. waljet reads the end of the stream, and resumes from there. If this happens often, give the \
         outbox a stream of its own.",
    ),
    (
        BATCH,
        "NATS ended a batch before its last message. Either a message was lost, or the stream has a new leader. No \
         action is needed: the relay checks which events the stream contains, and resumes from there. If \
         `publisher.mode` is `auto` and this happens three times in a row without progress, the relay uses another \
         mode for ten minutes.",
    ),
    (
        STREAM_NO_BATCHES,
        "`publisher.mode` is `fast`, but the stream does not accept fast-ingest batches. These require nats-server \
         2.14 or newer, and `allow_batched` in the stream's settings. Upgrade the server or edit the stream, and the \
         relay resumes automatically. Otherwise, set `publisher.mode` to `auto`.",
    ),
    (
        STREAM_NOT_ATOMIC,
        "`publisher.mode` is `atomic`, but the stream does not accept atomic batches. These require nats-server \
         2.12.1 or newer, and `allow_atomic` in the stream's settings. Upgrade the server or edit the stream, and the \
         relay resumes automatically. Otherwise, set `publisher.mode` to `auto`.",
    ),
    (
        BATCH_DUPLICATE,
        "NATS rejected the batch with the events of one transaction because of a duplicate id. Either the events are \
         already stored, or two different events have the same id. waljet reads the stream, and skips the events that \
         are stored. If they are not stored, the relay publishes the transaction's events one by one, with the header \
         `Waljet-Atomic: split`, and sets the second event with the same id aside as a dead letter with the code \
         `same-id`. To prevent this, make the ids unique.",
    ),
    (
        DUPLICATE_IN_PROCESS,
        "NATS is still storing an earlier copy of the message, usually after a reconnect or a leader change. No \
         action is needed: the relay resends the message until it knows the result.",
    ),
    (
        ACK_TIMEOUT,
        "NATS did not acknowledge a message in time, so the relay does not know whether the message is stored. \
         Usually the server is overloaded, or the stream is electing a leader. waljet reads the end of the stream to \
         see which events are stored, and resumes from there. If this persists, check the server's log and disk.",
    ),
    (
        ACK_ORDER,
        "The stream's acknowledgements arrived out of order, usually because one of them was lost. No action is \
         needed: the relay reads the end of the stream to see which events are stored, and resumes from there.",
    ),
    (
        ACK_STREAM,
        "A stream other than `nats.stream` acknowledged a message, because that other stream stores the message's \
         subject. Choose a different prefix in `route.subject`, or set `nats.stream` to the other stream.",
    ),
    (
        MODE_CHANGE,
        "The relay is switching its publisher mode between `fast`, `chain` and `serial`. It does this automatically, \
         for example when a replay starts, or when a faster mode becomes usable again. No action is needed.",
    ),
    (
        MESSAGE_TOO_LARGE,
        "NATS cannot store an event, because its headers and payload together exceed a size limit: `max_payload` of \
         the server, the account or the user, the stream's `max_msg_size`, or 32 MiB in file storage. Write smaller \
         events, or raise the limit and publish the event with `waljet dead-letters retry`. With `dead_letter.order = \
         \"halt\"`, waljet retries the event every 30 s. The relay does not load a value of more than 32 MiB, so \
         the dead letter has a placeholder instead. Replace that with `waljet dead-letters edit --payload FILE`.",
    ),
    (
        HEADERS_TOO_LARGE,
        "NATS cannot store an event, because its headers exceed JetStream's limit of 65,535 bytes. Usually the row's \
         own headers are too large. Write fewer or shorter headers.",
    ),
    (
        SUBJECT_TOO_LONG,
        "An event cannot be published, because its subject and reply subject together exceed the limit for a NATS \
         protocol line (4,096 bytes). Usually the subject includes a very long column value. Shorten `route.subject` \
         or `nats.inbox_prefix`.",
    ),
    (
        MISUSE,
        "The relay called its own NATS publisher incorrectly. This is a bug in waljet. Please report it, and include \
         the error message.",
    ),
];

/// JetStream's own error codes, each with the waljet code that decides what the relay does next.
///
/// The HTTP-like `code` beside them (400, 503) is useless for this: a full account is a 400.
pub const JETSTREAM_ERRORS: &[(&[u64], Code)] = &[
    (&[10054], MESSAGE_TOO_LARGE),
    (&[10097], HEADERS_TOO_LARGE),
    // The stream's last sequence is not the expected one: read it again, then send again.
    (&[10070, 10071, 10164], FENCE),
    (&[10002, 10023, 10028, 10047], RESOURCES),
    (&[10004, 10006, 10008, 10009, 10039, 10076], JETSTREAM_UNAVAILABLE),
    (&[10059], STREAM_MISSING),
    (&[10060], STREAM_SUBJECTS),
    (&[10077], STREAM_FULL),
    (&[10109], STREAM_SEALED),
    (&[10118], STREAM_LEADERLESS),
    (&[10158], DUPLICATE_IN_PROCESS),
    (&[10167, 10210, 10211], OVERLOADED),
    (&[10174], STREAM_NOT_ATOMIC),
    (&[10176, 10199, 10208], BATCH),
    (&[10201], BATCH_DUPLICATE),
    (&[10205], STREAM_NO_BATCHES),
];

/// Classifies an error by JetStream's own error code. All unlisted errors are retried, so that no event is lost because
/// of an unknown error.
pub(crate) fn classify(err_code: u64) -> Code {
    JETSTREAM_ERRORS.iter().find(|(err_codes, _)| err_codes.contains(&err_code)).map_or(BROKER, |(_, code)| *code)
}

/// The error for a message that could not be stored, whatever the reason.
const STORE_FAILED: u64 = 10077;
/// The error of an account that is at its limit.
const ACCOUNT_FULL: u64 = 10002;

/// The causes of [`STORE_FAILED`], which only the server's description tells apart: a phrase from the description, the
/// waljet code, and the hint.
const STORE_FAILURES: [(&str, Code, &str); 5] = [
    ("maximum messages per subject exceeded", STREAM_FULL, "nats stream edit {} --max-msgs-per-subject=N"),
    ("maximum messages exceeded", STREAM_FULL, "nats stream edit {} --max-msgs=N, or nats stream purge {} --keep=N"),
    ("maximum bytes exceeded", STREAM_FULL, "nats stream edit {} --max-bytes=SIZE, or nats stream purge {} --keep=N"),
    // This is the spelling in 2.9.
    ("message to large", MESSAGE_TOO_LARGE, TOO_LARGE_FOR_FILE),
    ("message too large", MESSAGE_TOO_LARGE, TOO_LARGE_FOR_FILE),
];
const TOO_LARGE_FOR_FILE: &str = "write a smaller event: JetStream stores no message over 32 MiB in a file";

/// Returns what to do if another stream stores the relay's subjects. Its own publishers may need them there.
pub(crate) fn overlap_hint(other: &str) -> String {
    format!(
        "choose another prefix in route.subject; or, if no other relay uses {other}, set nats.stream to that stream"
    )
}

/// Returns the hint for a missing stream, for callers that cannot tell whether it ever existed.
pub(crate) fn missing_stream_hint() -> Hint {
    hint!("if NATS has lost the stream: {}; for a new installation: {}", command("repair"), Remedy::Init)
}

/// Returns how to fix a fault of `code` that concerns `stream`, as a command or a setting.
pub(crate) fn remedy(code: Code, stream: &str) -> Option<String> {
    let stream = shell_word(stream);
    Some(match code {
        STREAM_MISSING => missing_stream_hint().plain(),
        STREAM_FULL => {
            format!("raise the limit that nats stream info {stream} shows, or nats stream purge {stream} --keep=N")
        }
        STREAM_SEALED => {
            format!(
                "create another stream and set nats.stream: a sealed stream never accepts messages again (nats stream \
                 info {stream})"
            )
        }
        STREAM_SUBJECTS => format!(
            "if the stream's subjects cover all of your events, list them in route.subjects; \
            or give this relay a stream of its own with nats.stream and waljet init; or run nats stream edit {stream} \
            --subjects=SUBJECT,... with both the existing and the new subjects, because the command replaces the \
            list"
        ),
        STREAM_LEADERLESS => format!("start the missing servers; see nats stream info {stream}"),
        RESOURCES => {
            "nats account info shows the limits; raise max_file of the server or of the account, or free space"
                .to_owned()
        }
        JETSTREAM_UNAVAILABLE => {
            "enable JetStream on the server: add jetstream {} to its configuration, or start it with nats-server -js; \
             with accounts, enable it for this one, too; in a cluster, wait for the leader"
                .to_owned()
        }
        MESSAGE_TOO_LARGE => {
            format!(
                "raise the server's max_payload and the stream's limit: nats stream edit {stream} --max-msg-size=SIZE"
            )
        }
        HEADERS_TOO_LARGE => "write fewer or shorter headers".to_owned(),
        SUBJECT_TOO_LONG => "shorten route.subject or nats.inbox_prefix".to_owned(),
        STREAM_NO_BATCHES => format!("nats stream edit {stream} --allow-fast"),
        STREAM_NOT_ATOMIC => format!("nats stream edit {stream} --allow-batch"),
        _ => return None,
    })
}

/// Returns how to fix a dead letter with the code `reason`, if its message exceeds a limit of NATS or of `stream`.
#[must_use]
pub fn size_limit_hint(reason: &str, stream: &str) -> Option<String> {
    let code =
        [MESSAGE_TOO_LARGE, HEADERS_TOO_LARGE, SUBJECT_TOO_LONG].into_iter().find(|code| code.name() == reason)?;
    remedy(code, stream)
}

/// Creates the fault for an error response of the server; `what` is a verb and its object: `write to the bucket`.
pub(crate) fn broker_fault(err_code: u64, description: &str, what: &str, stream: &str) -> Fault {
    let failure = STORE_FAILURES.iter().find(|(words, ..)| err_code == STORE_FAILED && description.contains(words));
    let (code, hint) = match (err_code, failure) {
        (_, Some((_, code, hint))) => (*code, Some(hint.replace("{}", &shell_word(stream)))),
        (STORE_FAILED, None) => (
            BROKER,
            Some(format!(
                "see the log of the stream's leader; to find the leader, run: nats stream info {}",
                shell_word(stream)
            )),
        ),
        (ACCOUNT_FULL, None) => {
            (RESOURCES, Some("raise the account's limits, which nats account info shows, or free space".to_owned()))
        }
        _ => (classify(err_code), remedy(classify(err_code), stream)),
    };
    Fault::new(code, format!("could not {what}: NATS responded with {description:?} (error {err_code})"))
        .with_advice(hint.map(Hint::from))
}

#[cfg(test)]
mod tests {
    use waljet_fault::Action;

    use super::*;

    #[test]
    fn every_error_code_of_the_broker_has_a_consequence() {
        let table = [
            (10002, RESOURCES, Action::Retry),
            (10004, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10006, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10008, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10009, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10023, RESOURCES, Action::Retry),
            (10028, RESOURCES, Action::Retry),
            (10039, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10047, RESOURCES, Action::Retry),
            (10054, MESSAGE_TOO_LARGE, Action::DeadLetter),
            (10059, STREAM_MISSING, Action::Retry),
            (10060, STREAM_SUBJECTS, Action::Retry),
            (10070, FENCE, Action::Retry),
            (10071, FENCE, Action::Retry),
            (10076, JETSTREAM_UNAVAILABLE, Action::Retry),
            (10077, STREAM_FULL, Action::Retry),
            (10097, HEADERS_TOO_LARGE, Action::DeadLetter),
            (10109, STREAM_SEALED, Action::Retry),
            (10118, STREAM_LEADERLESS, Action::Retry),
            (10158, DUPLICATE_IN_PROCESS, Action::Retry),
            (10164, FENCE, Action::Retry),
            (10167, OVERLOADED, Action::Retry),
            (10174, STREAM_NOT_ATOMIC, Action::Retry),
            (10176, BATCH, Action::Retry),
            (10199, BATCH, Action::Retry),
            (10201, BATCH_DUPLICATE, Action::Retry),
            (10205, STREAM_NO_BATCHES, Action::Retry),
            (10208, BATCH, Action::Retry),
            (10210, OVERLOADED, Action::Retry),
            (10211, OVERLOADED, Action::Retry),
        ];
        for (err_code, code, action) in table {
            let found = classify(err_code);
            assert_eq!((found, found.action()), (code, action), "{err_code}");
        }
        let listed: Vec<u64> = table.iter().map(|(err_code, ..)| *err_code).collect();
        for err_code in (0..=500).chain(10_000..=10_400).filter(|code| !listed.contains(code)) {
            assert_eq!(classify(err_code), BROKER, "{err_code}");
        }
    }

    #[test]
    fn codes_are_unique_and_described() {
        for (index, (code, text)) in CODES.iter().enumerate() {
            assert!(text.ends_with('.') && text.len() > 30, "{code}");
            assert!(!CODES[..index].iter().any(|(other, _)| other == code), "{code} is listed twice");
            assert!(code.name().bytes().all(|b| b.is_ascii_lowercase() || b == b'-'), "{code}");
        }
    }

    #[test]
    fn the_reason_decides_about_a_message_that_was_not_stored() {
        let of = |description| {
            let fault = broker_fault(10077, description, "publish", "S");
            (fault.code, fault.action, fault.hint.unwrap_or_default())
        };
        for (description, hint) in [
            ("maximum bytes exceeded", "nats stream edit S --max-bytes="),
            ("maximum messages exceeded", "nats stream edit S --max-msgs="),
            ("maximum messages per subject exceeded", "nats stream edit S --max-msgs-per-subject="),
        ] {
            let (code, action, found) = of(description);
            assert!((code, action) == (STREAM_FULL, Action::Retry) && found.starts_with(hint), "{found}");
        }
        for description in ["message to large", "message too large"] {
            assert_eq!((of(description).0, of(description).1), (MESSAGE_TOO_LARGE, Action::DeadLetter));
        }
        assert_eq!((of("store is closed").0, of("store is closed").1), (BROKER, Action::Retry));
    }

    #[test]
    fn a_full_stream_is_retried_and_a_large_message_refused() {
        assert_eq!(broker_fault(10077, "maximum bytes exceeded", "publish", "S").action, Action::Retry);
        assert_eq!(
            broker_fault(10054, "message size exceeds maximum allowed", "publish", "S").action,
            Action::DeadLetter
        );
        assert_eq!(broker_fault(1, "x", "publish", "S").code, BROKER);
    }
}
