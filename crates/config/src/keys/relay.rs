//! The keys that say how the relay stores messages, and what it keeps.

use super::{key, unset};
use crate::key::{Key, Kind};

pub(super) const KEYS: &[Key] = &[
    key(
        "nats.url",
        Kind::Urls,
        "nats://127.0.0.1:4222",
        "The servers: `nats://` or `tls://` URLs, as a list or separated by commas. The variable `NATS_URL` comes \
         before the default.",
    ),
    key(
        "nats.stream",
        Kind::Text,
        "OUTBOX",
        "The stream. `waljet init` creates it if it is missing, and `waljet run` checks it.",
    ),
    key(
        "nats.notes",
        Kind::Bool,
        "true",
        "Whether waljet may note in the stream's settings that it can refill the stream. Turn this off if [your service \
         sets up the stream](../advanced/setup.md#a-stream-that-your-service-sets-up).",
    ),
    key(
        "nats.replicas",
        Kind::Integer { min: 1, max: 5 },
        "1",
        "On how many servers `waljet init` creates the stream.",
    ),
    key(
        "nats.duplicate_window",
        Kind::Duration { min: "100ms", max: "7d" },
        "2m",
        "For a stream that `waljet init` creates: how long it remembers message ids for deduplication.",
    ),
    key(
        "nats.max_age",
        Kind::Duration { min: "0s", max: "3650d" },
        "0s",
        "For a stream that `waljet init` creates: how long it keeps messages. 0s means for ever.",
    ),
    key(
        "nats.max_bytes",
        Kind::Bytes { min: "0", max: "1024TiB" },
        "0",
        "For a stream that `waljet init` creates: its largest size. 0 means that it has no limit of its own.",
    ),
    unset("nats.credentials", Kind::Path, "A credentials file (`.creds`) with JWT and key."),
    unset("nats.nkey", Kind::Secret, "The seed of an NKey (`SU…`)."),
    unset("nats.jwt", Kind::Secret, "A user JWT. Its key is `nats.nkey`."),
    unset("nats.token", Kind::Secret, "An authentication token."),
    unset("nats.user", Kind::Text, "The user to log in as."),
    unset("nats.password", Kind::Secret, "The user's password."),
    unset("nats.domain", Kind::Text, "The JetStream domain of the stream."),
    unset(
        "nats.api_prefix",
        Kind::Text,
        "The prefix of the JetStream API, if the account imports it under another subject.",
    ),
    unset(
        "nats.inbox_prefix",
        Kind::Text,
        "The prefix of reply subjects, if the user may not subscribe to `_INBOX.>`.",
    ),
    key("nats.tls.required", Kind::Bool, "false", "Refuses a connection without TLS."),
    key("nats.tls.first", Kind::Bool, "false", "Begins with TLS at once, for servers with `handshake_first`."),
    unset(
        "nats.tls.ca",
        Kind::Path,
        "The certificates of the authorities that may have signed the servers' certificates.",
    ),
    unset("nats.tls.cert", Kind::Path, "The client's certificate."),
    unset("nats.tls.key", Kind::Path, "The client's key."),
    key(
        "publisher.mode",
        Kind::Choice(&["auto", "fast", "chain", "lanes", "serial", "atomic"]),
        "auto",
        "How the relay keeps events in order. [Publisher modes](publisher-modes.md) describes what each mode needs. \
         `atomic` stores [all events of a transaction at once](publisher-modes.md#whole-transactions).",
    ),
    key(
        "publisher.shared",
        Kind::Bool,
        "false",
        "Set this if other publishers write to the stream, or if consumers copy its messages. The relay then sends no \
         `Nats-Expected-…` headers. [Publisher modes](publisher-modes.md) describes the effect on order and throughput.",
    ),
    key(
        "publisher.ack_timeout",
        Kind::Duration { min: "100ms", max: "10m" },
        "5s",
        "How long the relay waits for an acknowledgement before it sends the event again.",
    ),
    key(
        "window.max_events",
        Kind::Integer { min: 1, max: 4096 },
        "4096",
        "How many events can be in flight: received from PostgreSQL, and not yet acknowledged by the stream.",
    ),
    key(
        "window.max_bytes",
        Kind::Bytes { min: "64KiB", max: "4GiB" },
        "8MiB",
        "How much memory the events in flight can use, including all that waljet stores about them.",
    ),
    key(
        "checkpoint.store",
        Kind::Choice(&["postgres", "nats", "none"]),
        "postgres",
        "Where the relay stores its position, so that its next start notices if the slot or the stream was changed \
         meanwhile. `postgres`: in the table `waljet.checkpoint`. `nats`: in the JetStream bucket `waljet`; use this \
         for [a relay that may not write](../advanced/read-only.md). `none`: nowhere.",
    ),
    key(
        "checkpoint.interval",
        Kind::Duration { min: "10ms", max: "1m" },
        "1s",
        "The shortest time between two writes of the checkpoint. The relay confirms a position to PostgreSQL only \
         after it has written that position to the checkpoint.",
    ),
    key(
        "checkpoint.journal",
        Kind::Bool,
        "true",
        "Whether the relay records in PostgreSQL which events it has published, so that it can \
         [repair](../run/recovery.md#repair) a lost slot, or a stream that has lost messages.",
    ),
    key(
        "replay.window",
        Kind::Duration { min: "0s", max: "30d" },
        "0s",
        "How long PostgreSQL keeps WAL that was already confirmed, so that `waljet replay` can publish these events \
         again. 0s: no longer than necessary.",
    ),
    key(
        "replay.max_bytes",
        Kind::Bytes { min: "0", max: "1024TiB" },
        "4GiB",
        "How much WAL is kept for `replay.window` at most. 0: no limit except the disk.",
    ),
    key(
        "retention.mode",
        Kind::Choice(&["off", "delete", "partitions"]),
        "off",
        "Whether the relay removes old rows from the outbox tables. `delete`: it deletes rows in small batches. \
         `partitions`: it drops whole partitions and creates new ones, which needs a table that is partitioned by time \
         (`waljet init --partitioned`). It removes only rows that it has read past, and keeps those of dead letters. \
         It also removes [rows that it has never published](../advanced/outbox.md#cleanup-and-retention), such as \
         those from before its first start.",
    ),
    key(
        "retention.keep",
        Kind::Duration { min: "0s", max: "3650d" },
        "1h",
        "How long a row stays after it was written, for instance for a replay from the table. An installation that \
         `waljet serve` has created keeps rows for 7 days by default, and removes them without further settings.",
    ),
    key(
        "retention.stream",
        Kind::Bool,
        "false",
        "Whether the relay also removes events from the stream and the journal after `retention.keep`. It then removes \
         neither a message nor a row that a consumer or a target of its databases still needs. It removes \
         no message outside its own subjects, and none from a `workqueue` or `interest` stream. This needs the \
         [journal](gaps.md#the-journal).",
    ),
    key(
        "retention.interval",
        Kind::Duration { min: "100ms", max: "1d" },
        "10s",
        "The time from the end of one cleanup to the next.",
    ),
    key(
        "retention.partition",
        Kind::Duration { min: "1h", max: "3650d" },
        "1d",
        "The time that a new partition covers, in whole hours, in UTC.",
    ),
    key(
        "retention.detach",
        Kind::Bool,
        "false",
        "With mode `partitions`: detaches old partitions instead of dropping them. They stay as ordinary tables, for \
         you to archive and drop. No row is deleted.",
    ),
    key(
        "retry.initial",
        Kind::Duration { min: "1ms", max: "1m" },
        "50ms",
        "The relay retries with exponential backoff and jitter. This is the upper limit of its first pause. The limit \
         doubles with each further failure.",
    ),
    key("retry.max", Kind::Duration { min: "10ms", max: "10m" }, "5s", "The longest pause between two attempts."),
    key(
        "dead_letter.store",
        Kind::Choice(&["postgres", "nats"]),
        "postgres",
        "Where the relay stores dead letters: events that cannot be published until you fix them. `postgres`: in the \
         table `waljet.dead_letter`. `nats`: in the JetStream bucket `waljet_dead_letters`; use this for [a relay that \
         may not write](../advanced/read-only.md).",
    ),
    key(
        "dead_letter.order",
        Kind::Choice(&["park", "pass", "halt"]),
        "park",
        "What happens to the later events of a dead letter's aggregate. `park`: they wait until the dead letter is \
         retried or discarded, which keeps their order. `pass`: they are published. `halt`: the relay makes no dead \
         letters, and stops at an event that it cannot publish. It applies to the relay and to webhooks, but not to \
         workers, which have the option `on_dead`.",
    ),
    key(
        "dead_letter.max_events",
        Kind::Integer { min: 1, max: 10_000_000 },
        "100000",
        "The limit for dead letters and the later events that wait behind them, counted together. If one more event \
         would exceed the limit, the relay stops publishing. Each such event uses about 200 bytes of memory.",
    ),
    key(
        "dead_letter.keep",
        Kind::Duration { min: "1m", max: "3650d" },
        "30d",
        "How long a dead letter is kept after a retry has published its event, or after you have discarded it. All \
         other dead letters are kept without a limit.",
    ),
    key(
        "dead_letter.keep_payload",
        Kind::Duration { min: "0s", max: "3650d" },
        "7d",
        "How long the payload of a dead letter is kept after it was published or discarded.",
    ),
    key(
        "dead_letter.redact",
        Kind::List,
        "api_key, authorization, card_number, cookie, credential, cvc, cvv, jwt, otp, passphrase, passwd, password, \
         private_key, secret, token",
        "Names of headers, columns and JSON members whose values no command, route or page \
         [shows](../advanced/personal-data.md#hidden-values). A name also counts as a part of a longer one: `token` \
         hides `access_token` and `refreshToken`. Your list replaces the default.",
    ),
];
