//! The keys for NATS, publishing, checkpoints, replay, retention, retries and dead letters.

use super::{REDACTED, key, unset};
use crate::key::{Key, ValueKind};

pub(super) const KEYS: &[Key] = &[
    key(
        "nats.url",
        ValueKind::Urls,
        "nats://127.0.0.1:4222",
        "The NATS servers, as a list of `nats://` or `tls://` URLs or one comma-separated string. If this key is not \
         set, the `NATS_URL` variable takes precedence over the default.",
    ),
    key(
        "nats.stream",
        ValueKind::Text,
        "OUTBOX",
        "The name of the stream. `waljet init` creates it if it is missing, and `waljet run` checks it.",
    ),
    key(
        "nats.notes",
        ValueKind::Bool,
        "true",
        "Whether a stream that waljet has created gets a note that lost messages can be restored (a refill). \
         [A stream that your service has created](install.md#a-stream-that-your-service-creates) is never changed.",
    ),
    unset(
        "nats.replicas",
        ValueKind::Integer { min: 1, max: 5 },
        "For a stream that `waljet init` creates: the number of replicas. Defaults to 3 if three servers of a cluster \
         can hold the stream, and otherwise to 1.",
    ),
    key(
        "nats.duplicate_window",
        ValueKind::Duration { min: "100ms", max: "7d" },
        "2m",
        "For a stream that `waljet init` creates: how long it remembers message ids for deduplication.",
    ),
    key(
        "nats.max_age",
        ValueKind::Duration { min: "0s", max: "3650d" },
        "0s",
        "For a stream that `waljet init` creates: how long it keeps messages. 0s means forever.",
    ),
    key(
        "nats.max_bytes",
        ValueKind::Bytes { min: "0", max: "1024TiB" },
        "0",
        "For a stream that `waljet init` creates: its maximum size. 0 means no stream-level limit.",
    ),
    unset("nats.credentials", ValueKind::Path, "A credentials file (`.creds`) that contains a JWT and its key."),
    unset("nats.nkey", ValueKind::Secret, "The seed of an NKey (`SU…`)."),
    unset("nats.jwt", ValueKind::Secret, "A user JWT. Set its key in `nats.nkey`."),
    unset("nats.token", ValueKind::Secret, "An authentication token."),
    unset("nats.user", ValueKind::Text, "The user to log in as."),
    unset("nats.password", ValueKind::Secret, "The user's password."),
    unset("nats.domain", ValueKind::Text, "The JetStream domain of the stream."),
    unset(
        "nats.api_prefix",
        ValueKind::Text,
        "The prefix of the JetStream API, if the account imports it under another subject.",
    ),
    unset(
        "nats.inbox_prefix",
        ValueKind::Text,
        "The prefix for reply subjects, if the NATS user is not allowed to subscribe to `_INBOX.>`.",
    ),
    key(
        "nats.tls.required",
        ValueKind::Bool,
        "false",
        "Rejects connections without TLS. A `tls://` URL, `ca` and `cert` each have the same effect.",
    ),
    key(
        "nats.tls.first",
        ValueKind::Bool,
        "false",
        "Starts the TLS handshake immediately, for servers with `handshake_first`.",
    ),
    unset("nats.tls.ca", ValueKind::Path, "The CA certificates for verifying the servers' certificates."),
    unset("nats.tls.cert", ValueKind::Path, "The client certificate."),
    unset("nats.tls.key", ValueKind::Path, "The private key of the client certificate."),
    key(
        "publisher.mode",
        ValueKind::Choice(&["auto", "fast", "chain", "lanes", "serial", "atomic"]),
        "auto",
        "How the relay keeps events in order. [Publisher modes](publisher-modes.md) describes what each mode needs. \
         `atomic` stores [all events of a transaction at once](publisher-modes.md#publishing-transactions-atomically).",
    ),
    key(
        "publisher.shared",
        ValueKind::Bool,
        "false",
        "Set this if other publishers write to the stream, or if consumers copy its messages. The relay then sends no \
         `Nats-Expected-…` headers. [Publisher modes](publisher-modes.md) describes the effect on order and throughput.",
    ),
    key(
        "publisher.ack_timeout",
        ValueKind::Duration { min: "100ms", max: "10m" },
        "5s",
        "How long the relay waits for an acknowledgement before it sends the event again.",
    ),
    key(
        "window.max_events",
        ValueKind::Integer { min: 1, max: 4096 },
        "4096",
        "How many events can be in flight: received from PostgreSQL, and not yet acknowledged by the stream.",
    ),
    key(
        "window.max_bytes",
        ValueKind::Bytes { min: "64KiB", max: "4GiB" },
        "8MiB",
        "The maximum memory for events in flight, including the relay's own bookkeeping for them.",
    ),
    key(
        "checkpoint.store",
        ValueKind::Choice(&["postgres", "nats", "none"]),
        "postgres",
        "Where the relay stores its position, so that it can detect at startup whether the slot or the stream changed \
         while it was stopped. `postgres`: in the `waljet.checkpoint` table. `nats`: in the `waljet` JetStream bucket; \
         use this for [a relay without write access](privileges.md#running-a-relay-without-write-access). `none`: no checkpoint is stored.",
    ),
    key(
        "checkpoint.interval",
        ValueKind::Duration { min: "10ms", max: "1m" },
        "1s",
        "The minimum interval between checkpoint writes. The relay confirms a position to PostgreSQL only \
         after it has written that position to the checkpoint.",
    ),
    key(
        "checkpoint.journal",
        ValueKind::Bool,
        "true",
        "Whether the relay records in PostgreSQL which events it has published, so that it can \
         [repair](recovery.md#the-repair-command) a lost slot, or a stream that has lost messages.",
    ),
    key(
        "replay.window",
        ValueKind::Duration { min: "0s", max: "30d" },
        "0s",
        "How long PostgreSQL retains WAL that has already been published, so that `waljet replay` can republish its \
         events. 0s means no longer than necessary.",
    ),
    key(
        "replay.max_bytes",
        ValueKind::Bytes { min: "0", max: "1024TiB" },
        "4GiB",
        "The maximum amount of WAL retained for `replay.window`. 0 means no limit.",
    ),
    key(
        "retention.mode",
        ValueKind::Choice(&["off", "delete", "partitions"]),
        "off",
        "Whether the relay removes old rows from the outbox tables. `delete`: delete rows in small batches. \
         `partitions`: drop whole partitions and create new ones, which requires a table partitioned by time \
         (`waljet init --partitioned`). The relay removes only rows that it has read past, and keeps the rows of dead \
         letters. It also removes [rows that it never published](messages.md#cleanup), such as \
         rows from before its first start.",
    ),
    key(
        "retention.keep",
        ValueKind::Duration { min: "0s", max: "3650d" },
        "7d",
        "How long a row is kept after it was written. A repair or a replay needs the rows of the events that it \
         publishes.",
    ),
    key(
        "retention.stream",
        ValueKind::Bool,
        "false",
        "Whether the relay also removes events from the stream and the journal after `retention.keep`. If enabled, the \
         relay keeps every message and row that a durable consumer has not acknowledged, or that a consumer or \
         webhook target in its databases still needs. It never removes messages outside its own subjects, or from a \
         `workqueue` or `interest` stream. Requires the [journal](recovery.md#the-journal), and the NATS permission \
         to list the stream's consumers.",
    ),
    key(
        "retention.interval",
        ValueKind::Duration { min: "100ms", max: "1d" },
        "10s",
        "The time from the end of one cleanup to the next. With `retention.stream`, each cleanup lists the stream's \
         consumers, so the relay extends an interval of less than a minute: by a factor of up to six, and to at most \
         a minute.",
    ),
    key(
        "retention.partition",
        ValueKind::Duration { min: "1h", max: "3650d" },
        "1d",
        "The time span of each new partition, in whole hours, in UTC.",
    ),
    key(
        "retention.detach",
        ValueKind::Bool,
        "false",
        "In `partitions` mode, detaches old partitions instead of dropping them. They remain as ordinary tables for \
         you to archive and drop. No rows are deleted.",
    ),
    key(
        "retry.initial",
        ValueKind::Duration { min: "1ms", max: "1m" },
        "50ms",
        "The relay retries with exponential backoff and jitter. This is the upper bound of the first delay, which \
         doubles with each further failure.",
    ),
    key("retry.max", ValueKind::Duration { min: "10ms", max: "10m" }, "5s", "The maximum delay between attempts."),
    key(
        "dead_letter.store",
        ValueKind::Choice(&["postgres", "nats"]),
        "postgres",
        "Where the relay stores dead letters: events that cannot be published until you fix them. `postgres`: in the \
         `waljet.dead_letter` table. `nats`: in the `waljet_dead_letters` JetStream bucket; use this for [a relay \
         without write access](privileges.md#running-a-relay-without-write-access).",
    ),
    key(
        "dead_letter.order",
        ValueKind::Choice(&["park", "pass", "halt"]),
        "park",
        "What happens to later events of the same aggregate as a dead letter. `park`: they wait until the dead letter \
         is retried or discarded, which preserves their order. `pass`: they are published. `halt`: the relay creates \
         no dead letters, and stops at the first event that it cannot publish. Applies to the relay and to webhooks; \
         workers use their `on_dead` option instead.",
    ),
    key(
        "dead_letter.max_events",
        ValueKind::Integer { min: 1, max: 10_000_000 },
        "100000",
        "The maximum combined number of dead letters and later events that they block. If another event would exceed \
         the limit, the relay stops publishing. Each of these events uses about 200 bytes of memory.",
    ),
    key(
        "dead_letter.keep",
        ValueKind::Duration { min: "1m", max: "3650d" },
        "30d",
        "How long a dead letter is kept after a retry has published it or you have discarded it. Unresolved dead \
         letters are kept indefinitely.",
    ),
    key(
        "dead_letter.keep_payload",
        ValueKind::Duration { min: "0s", max: "3650d" },
        "7d",
        "How long the payload of a dead letter is kept after it was published or discarded.",
    ),
    key(
        "dead_letter.redact",
        ValueKind::List,
        REDACTED,
        "Names of headers, columns and JSON keys whose values are [hidden](personal-data.md#redaction) \
         in all commands, HTTP routes and pages. A name also matches as part of a longer name: `token` hides \
         `access_token` and `refreshToken`. Your list adds to the default.",
    ),
];
