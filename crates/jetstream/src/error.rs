//! All faults of the sink, and the table of the broker's error codes with their consequences.

use waljet_fault::hint::command;
use waljet_fault::{Code, Fault, Hint, Remedy, hint, shell_word};
pub use waljet_pipeline::error::{MODE_CHANGE, STREAM_WENT_BACK};

/// The server could not be reached.
pub const UNREACHABLE: Code = Code::retry("nats-unreachable");
/// The server refused the credentials.
pub const AUTHENTICATION: Code = Code::retry("nats-authentication");
/// The TLS handshake failed.
pub const TLS: Code = Code::retry("nats-tls");
/// A server address, a credentials file or a certificate file cannot be used.
pub const OPTIONS: Code = Code::halt("nats-options");
/// The connection was lost.
pub const DISCONNECTED: Code = Code::retry("nats-disconnected");
/// The user lacks a permission.
pub const PERMISSION: Code = Code::retry("nats-permission");
/// The server is older than the sink requires.
pub const SERVER_VERSION: Code = Code::halt("nats-server-version");
/// JetStream does not answer.
pub const JETSTREAM_UNAVAILABLE: Code = Code::retry("jetstream-unavailable");
/// The broker did not answer in time.
pub const TIMEOUT: Code = Code::retry("nats-timeout");
/// The hint for a request without an answer. A missing permission looks the same as a server that is away.
pub const SILENCE_HINT: &str = "if NATS runs and does not answer, its user may lack a permission; this prints the \
    needed ones: waljet config nats-permissions";
/// The broker gave an answer that could not be parsed.
pub const UNEXPECTED_ANSWER: Code = Code::retry("nats-unexpected-answer");
/// The broker answered with an error that has no code of its own in this table.
pub const BROKER: Code = Code::retry("nats-broker-error");
/// The configured stream does not exist.
pub const STREAM_MISSING: Code = Code::retry("stream-missing");
/// The stream has no leader.
pub const STREAM_LEADERLESS: Code = Code::retry("stream-without-leader");
/// The stream does not store the subjects.
pub const STREAM_SUBJECTS: Code = Code::retry("stream-subjects");
/// Another stream stores the subjects.
pub const STREAM_OVERLAP: Code = Code::halt("stream-overlap");
/// The stream stores replies of the broker.
pub const STREAM_CAPTURES_REPLIES: Code = Code::halt("stream-captures-replies");
/// The stream does not send acknowledgements.
pub const STREAM_NO_ACK: Code = Code::halt("stream-no-ack");
/// The stream is sealed.
pub const STREAM_SEALED: Code = Code::retry("stream-sealed");
/// The stream is a mirror.
pub const STREAM_MIRROR: Code = Code::halt("stream-mirror");
/// The stream is full.
pub const STREAM_FULL: Code = Code::retry("stream-full");
/// The stream could not be created.
pub const STREAM_CREATE: Code = Code::halt("stream-create");
/// An account or a server has reached a limit.
pub const RESOURCES: Code = Code::retry("jetstream-resources");
/// The broker drops messages because it cannot store them fast enough.
pub const OVERLOADED: Code = Code::retry("jetstream-overloaded");
/// The stream's last sequence is not the expected one.
pub const FENCE: Code = Code::retry("publish-fence");
/// A batch ended before its last message.
pub const BATCH: Code = Code::retry("publish-batch");
/// The stream does not accept fast-ingest batches.
pub const STREAM_NO_BATCHES: Code = Code::retry("stream-without-batches");
/// The stream does not accept atomic batches.
pub const STREAM_NOT_ATOMIC: Code = Code::retry("stream-without-atomic-batches");
/// An atomic batch contains an id that the stream already has, or the same id twice.
pub const BATCH_DUPLICATE: Code = Code::retry("publish-batch-duplicate");
/// A duplicate of the message is being stored.
pub const DUPLICATE_IN_PROCESS: Code = Code::retry("publish-in-process");
/// An acknowledgement did not come in time.
pub const ACK_TIMEOUT: Code = Code::retry("publish-ack-timeout");
/// An acknowledgement came out of order.
pub const ACK_ORDER: Code = Code::retry("publish-ack-order");
/// An acknowledgement came from another stream.
pub const ACK_STREAM: Code = Code::retry("publish-ack-stream");
/// The message exceeds a size limit.
pub const MESSAGE_TOO_LARGE: Code = Code::dead_letter("message-too-large");
/// The headers exceed a size limit.
pub const HEADERS_TOO_LARGE: Code = Code::dead_letter("headers-too-large");
/// The subject exceeds a size limit.
pub const SUBJECT_TOO_LONG: Code = Code::dead_letter("subject-too-long");
/// A consumer cannot start again on a stream that removes consumed messages.
pub const CONSUMER_RETENTION: Code = Code::halt("consumer-retention");
/// A consumer was deleted and could not be created again.
pub const CONSUMER_LOST: Code = Code::halt("consumer-lost");
/// The stream has no event with the id that is sought.
pub const EVENT_NOT_FOUND: Code = Code::halt("event-not-found");
/// The sink was used incorrectly.
pub const MISUSE: Code = Code::halt("sink-misuse");

/// All codes of this crate, with their meaning and what to do.
pub const CODES: &[(Code, &str)] = &[
    (UNREACHABLE, "No NATS server of `nats.url` could be reached. Start it, or correct the address."),
    (
        AUTHENTICATION,
        "The NATS server refused the credentials. Correct the user, password, token, nkey or credentials file; they \
         are read again for each attempt.",
    ),
    (
        TLS,
        "The TLS handshake with the NATS server failed: its certificate is invalid, it refused the client's \
         certificate, or it does not support TLS on this port. The message shows what was expected and found, and the \
         hint shows which setting or certificate to fix. Files are read again for each attempt.",
    ),
    (
        OPTIONS,
        "A NATS server address, a credentials file or a certificate file is invalid. Correct the setting in the \
         message.",
    ),
    (
        DISCONNECTED,
        "The connection to the NATS server was lost. waljet reconnects, reads which events the stream contains, and \
         continues from there.",
    ),
    (
        PERMISSION,
        "The NATS user lacks a permission. Add the subject in the message to the user's `publish` or `subscribe` \
         permissions.",
    ),
    (
        CONSUMER_RETENTION,
        "`waljet seek` cannot change where this JetStream consumer starts. Either the consumer is not durable, or the \
         stream removes consumed messages because it has work-queue or interest retention. Publish the events again \
         with `waljet replay` instead.",
    ),
    (
        EVENT_NOT_FOUND,
        "The stream has no event with the id that you gave to `waljet seek --event`. The event may have expired, or \
         may have been in an earlier stream. `waljet trace ID` shows what is known about the event.",
    ),
    (
        CONSUMER_LOST,
        "To change where a JetStream consumer starts, `waljet seek --consumer` deletes the consumer and creates it \
         again. The consumer was deleted, but could not be created. Create it yourself with the configuration in the \
         hint. The programs that read from the consumer wait until it exists.",
    ),
    (SERVER_VERSION, "The NATS server is too old. Upgrade it to 2.9 or newer."),
    (
        JETSTREAM_UNAVAILABLE,
        "JetStream does not answer. Either JetStream is off, or it is not enabled for the account, or its cluster has \
         no leader. Enable JetStream with `jetstream {}` in the server's configuration, and for the account. If the \
         cluster has no leader, wait for the election. Also check `nats.domain`.",
    ),
    (
        TIMEOUT,
        "The NATS server did not answer a request in time. It is overloaded, suspended or not reachable. The server \
         also gives no answer to a user who lacks a permission: compare the user's permissions with what `waljet \
         config nats-permissions` prints.",
    ),
    (
        UNEXPECTED_ANSWER,
        "waljet could not parse an answer of the NATS server. Check that only JetStream answers on the subject, and \
         report this as a bug, with the server's version.",
    ),
    (BROKER, "The NATS server answered with an error. The message contains its text and its error code."),
    (
        STREAM_MISSING,
        "The configured stream does not exist in this account and domain. If NATS has lost it, `waljet repair` rebuilds \
         it with its events and durable consumers. For a new installation, create it with `waljet init`.",
    ),
    (
        STREAM_LEADERLESS,
        "The stream has no leader: too few of its replicas are running. Start the missing servers; `nats stream info` \
         shows the replicas.",
    ),
    (
        STREAM_SUBJECTS,
        "The stream does not store the subjects that events are published to. Add them with `nats stream edit`, or \
         change `route.subject`. If the stream has a narrower filter that covers all events, such as `orders.*`, \
         list that filter in `route.subjects`.",
    ),
    (
        STREAM_OVERLAP,
        "Another stream already stores subjects to which the relay publishes, and two streams must not share a \
         subject. Choose another prefix in `route.subject`. If that stream is meant for these events, name it in \
         `nats.stream`.",
    ),
    (
        STREAM_CAPTURES_REPLIES,
        "The stream's subjects also match the replies of the broker, because they include `>` or an inbox. So the \
         stream would store acknowledgements as messages. Restrict its subjects with `nats stream edit`.",
    ),
    (
        STREAM_NO_ACK,
        "The stream was created with `no_ack`, so it never acknowledges messages. Turn acknowledgements on with `nats \
         stream edit --ack`.",
    ),
    (
        STREAM_SEALED,
        "The stream is sealed: it never accepts messages again. Create another one, and set `nats.stream`.",
    ),
    (
        STREAM_MIRROR,
        "The stream is a mirror: it accepts messages only from its origin. Set `nats.stream` to the origin.",
    ),
    (
        STREAM_FULL,
        "The stream has reached one of its own limits, and refuses new messages. The message names the limit: bytes, \
         messages, or messages per subject. Raise the limit with `nats stream edit`, or free space with consumers or \
         `nats stream purge`.",
    ),
    (STREAM_CREATE, "The stream could not be created. The message contains the broker's reason."),
    (
        STREAM_WENT_BACK,
        "The stream was deleted and created again, or it lost messages that it had acknowledged, for example in a \
         power failure. A relay with a journal [refills the stream](../run/recovery.md#repair). If the \
         relay has ended, run `waljet repair --yes` to publish the rows of the outbox table that the stream lacks. \
         Or run `waljet run --accept-gap` to continue without these events.",
    ),
    (
        RESOURCES,
        "The NATS account, the server or the disk has no space left for the stream. The stream's own limits are not \
         the cause. The message shows which resource is used up. Raise the JetStream limits of the account or the \
         server, or free some space.",
    ),
    (
        OVERLOADED,
        "The broker received more messages than it can store, and dropped some. waljet slows down and sends them \
         again.",
    ),
    (
        FENCE,
        "The stream's last sequence number was not the number that the relay expected. Either a message was lost, or \
         another publisher writes to the stream. waljet reads the end of the stream, and continues from there. If this \
         happens often, give the outbox a stream of its own.",
    ),
    (
        BATCH,
        "The broker ended a batch of messages before the last message. Either a message was lost, or the stream has a \
         new leader. waljet reads which events the stream contains, and continues from there. If `publisher.mode` is \
         `auto` and this happens three times in a row without progress, the relay uses another mode for ten minutes.",
    ),
    (
        STREAM_NO_BATCHES,
        "`publisher.mode` is `fast`, but the stream does not accept fast-ingest batches. They need nats-server 2.14 or \
         newer, and `allow_batched` in the stream's settings. If you upgrade the server or edit the stream, waljet \
         continues by itself. Otherwise set `publisher.mode` to `auto`.",
    ),
    (
        STREAM_NOT_ATOMIC,
        "`publisher.mode` is `atomic`, but the stream does not accept atomic batches. They need nats-server 2.12.1 or \
         newer, and `allow_atomic` in the stream's settings. If you upgrade the server or edit the stream, waljet \
         continues by itself. Otherwise set `publisher.mode` to `auto`.",
    ),
    (
        BATCH_DUPLICATE,
        "The broker refused the batch with the events of one transaction. Either the broker already knows the id of an \
         event, or two events of the batch have the same id. waljet reads the stream, and skips the events that are \
         stored. If the events are not stored, two events have the same id. The relay then publishes the events of the \
         transaction one by one, with the header `Waljet-Atomic: split`. The second event with the same id becomes a \
         dead letter with the code `same-id`. To prevent this, make the ids unique.",
    ),
    (
        DUPLICATE_IN_PROCESS,
        "The broker is still storing an earlier copy of the message. waljet sends the message again until the result \
         is known.",
    ),
    (
        ACK_TIMEOUT,
        "The broker did not acknowledge a message in time, so the relay does not know whether the message is stored. \
         waljet reads the end of the stream to see which events are stored, and continues from there.",
    ),
    (
        ACK_ORDER,
        "The acknowledgements of the stream arrived out of order, so an acknowledgement may be lost. waljet reads the \
         end of the stream to see which events are stored, and continues from there.",
    ),
    (
        ACK_STREAM,
        "A message was acknowledged by a stream other than `nats.stream`, so that other stream stores the message's \
         subject. Choose another prefix in `route.subject`, or name that stream in `nats.stream`.",
    ),
    (
        MODE_CHANGE,
        "The relay is changing its publisher mode between `fast`, `chain` and `serial`, which it does by itself. You \
         need not do anything.",
    ),
    (
        MESSAGE_TOO_LARGE,
        "The headers and the payload of an event together exceed one of three limits. These are `max_payload` of the \
         server, the account or the user, the stream's `max_msg_size`, and 32 MiB in file storage. Write smaller \
         events, or raise the limit and publish the event with `waljet dead-letters retry`. With `dead_letter.order = \
         \"halt\"`, waljet retries the event every 30 s.",
    ),
    (
        HEADERS_TOO_LARGE,
        "The headers are larger than the 65,535 bytes that JetStream accepts. Write fewer or shorter headers.",
    ),
    (
        SUBJECT_TOO_LONG,
        "Subject and reply subject together are too long for one line of the protocol (4,096 bytes). Shorten \
         `route.subject` or `nats.inbox_prefix`.",
    ),
    (
        MISUSE,
        "waljet used its own code for publishing to NATS incorrectly. This is a bug. Please report it with the \
         message.",
    ),
];

/// JetStream's own error codes, and the code here that determines the consequence.
///
/// The HTTP-like `code` beside them (400, 503) is useless for this: a full account is a 400.
pub const ANSWERS: &[(&[u64], Code)] = &[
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
    ANSWERS.iter().find(|(answers, _)| answers.contains(&err_code)).map_or(BROKER, |(_, code)| *code)
}

/// The error for a message that could not be stored, whatever the reason.
const STORE_FAILED: u64 = 10077;
/// The error of an account that is at its limit.
const ACCOUNT_FULL: u64 = 10002;

/// Why a message could not be stored. Only the broker's description shows this: a part of it, the code, and how to fix
/// it.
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
            format!("create another stream: a sealed one never accepts messages again (nats stream info {stream})")
        }
        STREAM_SUBJECTS => format!(
            "if the stream's subjects cover all of your events, list them in route.subjects; \
            or give this relay a stream of its own with nats.stream and waljet init; or nats \
            stream edit {stream} --subjects=SUBJECT,... with the present subjects and the new ones, because it \
            replaces the list"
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
            format!("raise max_payload of the server and: nats stream edit {stream} --max-msg-size=SIZE")
        }
        HEADERS_TOO_LARGE => "write fewer or shorter headers".to_owned(),
        SUBJECT_TOO_LONG => "shorten route.subject or nats.inbox_prefix".to_owned(),
        STREAM_NO_BATCHES => format!("nats stream edit {stream} --interactive, and set allow_batched: true"),
        STREAM_NOT_ATOMIC => format!("nats stream edit {stream} --interactive, and set allow_atomic: true"),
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

/// Creates the fault for an error answer of the broker; `what` is a verb and its object: `write to the bucket`.
pub(crate) fn broker_fault(err_code: u64, description: &str, what: &str, stream: &str) -> Fault {
    let failure = STORE_FAILURES.iter().find(|(words, ..)| err_code == STORE_FAILED && description.contains(words));
    let (code, hint) = match (err_code, failure) {
        (_, Some((_, code, hint))) => (*code, Some(hint.replace("{}", &shell_word(stream)))),
        (STORE_FAILED, None) => {
            (BROKER, Some(format!("see the log of the stream's leader: nats stream info {}", shell_word(stream))))
        }
        (ACCOUNT_FULL, None) => {
            (RESOURCES, Some("raise the account's limits, which nats account info shows, or free space".to_owned()))
        }
        _ => (classify(err_code), remedy(classify(err_code), stream)),
    };
    Fault::new(code, format!("could not {what}: the broker answered {description:?} (error {err_code})"))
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
