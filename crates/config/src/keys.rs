//! The table of all keys. Reading, checking, `config show` and `docs/config.md` all come from it.

use waljet_pipeline::Columns;

use super::key::{Key, Kind};

/// Makes a key that is unset by default.
const fn unset(path: &'static str, kind: Kind, doc: &'static str) -> Key {
    Key { path, kind, default: None, doc }
}

/// Makes a key with a default.
const fn key(path: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> Key {
    Key { path, kind, default: Some(default), doc }
}

/// All keys, in the order of the reference.
pub const KEYS: &[Key] = &[
    unset(
        "postgres.url",
        Kind::Url,
        "The database: a `postgres://` URL, or a connection string of `key=value` pairs. Separate several hosts by \
         commas.",
    ),
    unset("postgres.host", Kind::List, "The host, or several that are tried in this order, instead of `postgres.url`."),
    unset("postgres.port", Kind::Ports, "The port: one for all hosts, or one for each. 5432 if it is not set."),
    unset(
        "postgres.user",
        Kind::Text,
        "The role to log in as. A relay with a slot needs `REPLICATION`. In the environment, it replaces the role of a \
         `postgres.url` in the file.",
    ),
    unset("postgres.password", Kind::Secret, "The role's password."),
    unset(
        "postgres.passfile",
        Kind::Path,
        "A password file of libpq with lines `host:port:database:user:password`, used if no password is set; \
         `~/.pgpass` by default. Other users must not be able to read it.",
    ),
    unset("postgres.dbname", Kind::Text, "The database with the outbox table. The name of the role if it is not set."),
    unset(
        "postgres.sslmode",
        Kind::Choice(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
        "Whether the connection is encrypted, and how the server's certificate is verified. `prefer` if it is not set.",
    ),
    unset(
        "postgres.sslnegotiation",
        Kind::Choice(&["postgres", "direct"]),
        "`postgres` asks the server for TLS first; `direct` begins with TLS at once, which needs PostgreSQL 17.",
    ),
    unset(
        "postgres.sslrootcert",
        Kind::Path,
        "The certificates of the authorities that may have signed the server's certificate. `system`, or not set: \
         those that the machine trusts.",
    ),
    unset("postgres.sslcert", Kind::Path, "The client's certificate."),
    unset("postgres.sslkey", Kind::Path, "The client's key."),
    unset(
        "postgres.channel_binding",
        Kind::Choice(&["disable", "prefer", "require"]),
        "Whether the login is bound to this TLS session, so that nobody between waljet and the server can use it.",
    ),
    unset(
        "postgres.target_session_attrs",
        Kind::Choice(&["any", "primary", "standby", "read-write", "read-only"]),
        "Which one of several servers waljet uses. The primary if it is not set.",
    ),
    unset(
        "postgres.connect_timeout",
        Kind::Duration { min: "1s", max: "10m" },
        "How long waljet waits for the answer of one address. 5s if it is not set.",
    ),
    unset(
        "postgres.application_name",
        Kind::Text,
        "The name of the relay's sessions in `pg_stat_activity`. `waljet` if it is not set.",
    ),
    key(
        "postgres.source",
        Kind::Choice(&["wal", "poll"]),
        "wal",
        "How events are read. `wal`: through a logical replication slot. `poll`: [from the table](polling.md), for a \
         database on which you cannot have a slot.",
    ),
    key(
        "postgres.slot",
        Kind::Slot,
        "waljet",
        "The logical replication slot. Only one relay can use it at a time. With polling, only the name of the \
         checkpoint.",
    ),
    key("postgres.publication", Kind::Name, "waljet", "The publication that contains the outbox table."),
    key(
        "postgres.heartbeat",
        Kind::Duration { min: "0s", max: "1h" },
        "30s",
        "For slots that standbys copy: how long an idle slot may stay at one position before the relay writes an empty \
         logical message. A standby keeps its copy only of a slot that moves. 0s: never.",
    ),
    key(
        "postgres.on_gap",
        Kind::Choice(&["halt", "catch-up"]),
        "halt",
        "What the relay does if events may be missing in the stream. `halt`: it ends with exit code 4. `catch-up`: it \
         publishes them from the outbox table and continues, as `waljet run --catch-up` does. That also holds for \
         [the parts of `--with`](recovery.md#dispatcher-and-deliverer).",
    ),
    key(
        "poll.interval",
        Kind::Duration { min: "1ms", max: "5s" },
        "25ms",
        "With `postgres.source = \"poll\"`: the time from one round to the next while there are events. An event waits \
         half of it on average.",
    ),
    key(
        "poll.idle_interval",
        Kind::Duration { min: "1ms", max: "5s" },
        "500ms",
        "Without events, the time between two rounds grows up to this.",
    ),
    key(
        "outbox.table",
        Kind::OptionalTable,
        "public.outbox",
        "The outbox table as `schema.name`, with upper and lower case as in the catalog. Quote a part that has a dot. \
         \"\" if all events are logical messages.",
    ),
    key(
        "outbox.preset",
        Kind::Choice(&Columns::PRESETS),
        "waljet",
        "The layout of the table: which column names apply if `outbox.columns` does not set them.",
    ),
    key(
        "outbox.payload_format",
        Kind::Choice(&["any", "json"]),
        "any",
        "`json`: an event whose payload is not JSON becomes a dead letter.",
    ),
    unset(
        "outbox.id_prefix",
        Kind::Prefix,
        "A string before the ids in `Nats-Msg-Id`, for tables whose ids are not unique in the whole stream.",
    ),
    unset(
        "outbox.message_prefix",
        Kind::Name,
        "Also publishes logical messages with this prefix (`pg_logical_emit_message`). `waljet init` then creates the \
         SQL function `waljet.emit`, which writes them.",
    ),
    key(
        "outbox.timers",
        Kind::BoolOrAuto,
        "auto",
        "Moves due [timers](timers.md) into `public.outbox` if that is one of the tables, and otherwise into the first \
         table. `auto`: unless another relay reads `public.outbox`. Only one relay of a database and its standbys \
         should move them.",
    ),
    unset("outbox.columns.id", Kind::Column, "The event id, sent as `Nats-Msg-Id`."),
    unset(
        "outbox.columns.aggregate_type",
        Kind::Column,
        "The kind of thing that the event is about, such as `order`. Events with the same aggregate type and id stay \
         in order.",
    ),
    unset("outbox.columns.aggregate_id", Kind::Column, "Which one it is, such as `42`."),
    unset("outbox.columns.event_type", Kind::Column, "What happened, such as `created`."),
    unset(
        "outbox.columns.payload",
        Kind::Column,
        "The body of the message, of any type. Each of these keys accepts a second name for a column that was renamed \
         while events waited: `body\\|payload` finds `payload` in rows that were written before.",
    ),
    unset(
        "outbox.columns.headers",
        Kind::OptionalColumn,
        "A JSON object whose strings, numbers and booleans become headers.",
    ),
    unset("outbox.columns.tenant_id", Kind::OptionalColumn, "The tenant."),
    unset("outbox.columns.schema_version", Kind::OptionalColumn, "The version of the payload's schema."),
    unset(
        "outbox.columns.sequence",
        Kind::OptionalColumn,
        "A column that grows with each insert. It gives the order of events that come from the table: in a catch-up, a \
         backfill or a replay.",
    ),
    unset(
        "outbox.columns.xid",
        Kind::OptionalColumn,
        "An `xid8` column with the transaction that inserted the row. With it, a catch-up skips rows that are known to \
         be stored. Without it, all ids of the table are compared with all ids of the stream.",
    ),
    unset(
        "outbox.columns.created_at",
        Kind::OptionalColumn,
        "A `timestamptz` column with the time of the insert. `waljet replay --since` and `--until` select rows by it.",
    ),
    unset(
        "outbox.columns.renamed",
        Kind::List,
        "Earlier names of other columns that the subject or a header uses: `region\\|area` finds `area` in rows that \
         were written before it was renamed. `region\\|` says that these rows had no such column.",
    ),
    unset(
        "outbox.tables.*.table",
        Kind::Table,
        "One more outbox table. The events of all tables are published in one order.",
    ),
    key("outbox.tables.*.preset", Kind::Choice(&Columns::PRESETS), "waljet", "As `outbox.preset`."),
    key("outbox.tables.*.payload_format", Kind::Choice(&["any", "json"]), "any", "As `outbox.payload_format`."),
    unset(
        "outbox.tables.*.id_prefix",
        Kind::Prefix,
        "As `outbox.id_prefix`. If it is not set, ids that are numbers get the table's name and a colon: \
         `billing.outbox:17`.",
    ),
    unset(
        "outbox.tables.*.subject",
        Kind::Text,
        "The template for the subjects of its events. `route.subject` if it is not set.",
    ),
    unset("outbox.tables.*.columns.id", Kind::Column, "As `outbox.columns.id`."),
    unset("outbox.tables.*.columns.aggregate_type", Kind::Column, "As `outbox.columns.aggregate_type`."),
    unset("outbox.tables.*.columns.aggregate_id", Kind::Column, "As `outbox.columns.aggregate_id`."),
    unset("outbox.tables.*.columns.event_type", Kind::Column, "As `outbox.columns.event_type`."),
    unset("outbox.tables.*.columns.payload", Kind::Column, "As `outbox.columns.payload`."),
    unset("outbox.tables.*.columns.headers", Kind::OptionalColumn, "As `outbox.columns.headers`."),
    unset("outbox.tables.*.columns.tenant_id", Kind::OptionalColumn, "As `outbox.columns.tenant_id`."),
    unset("outbox.tables.*.columns.schema_version", Kind::OptionalColumn, "As `outbox.columns.schema_version`."),
    unset("outbox.tables.*.columns.sequence", Kind::OptionalColumn, "As `outbox.columns.sequence`."),
    unset("outbox.tables.*.columns.xid", Kind::OptionalColumn, "As `outbox.columns.xid`."),
    unset("outbox.tables.*.columns.created_at", Kind::OptionalColumn, "As `outbox.columns.created_at`."),
    unset("outbox.tables.*.columns.renamed", Kind::List, "As `outbox.columns.renamed`."),
    key(
        "route.subject",
        Kind::Text,
        "outbox.{aggregate_type}.{event_type}",
        "The template for subjects. In braces: `id`, `aggregate_type`, `aggregate_id`, `event_type`, `tenant_id`, \
         `schema_version`, `column.NAME` for any other column, `header.NAME` for a header of the row, `partition:16` \
         for the aggregate's partition of 16.",
    ),
    key(
        "route.unsafe_token",
        Kind::Choice(&["escape", "refuse"]),
        "escape",
        "What happens to a value that cannot be part of a subject. `escape`: it is percent-encoded. `refuse`: the \
         event becomes a dead letter.",
    ),
    unset(
        "route.rules.*.table",
        Kind::List,
        "The rule applies to events of these tables, such as `billing.*`; `*` matches any characters. The first rule \
         that matches an event is used.",
    ),
    unset("route.rules.*.aggregate_type", Kind::List, "The rule applies to these aggregate types."),
    unset("route.rules.*.event_type", Kind::List, "The rule applies to these event types, such as `order.*`."),
    unset("route.rules.*.tenant_id", Kind::List, "The rule applies to these tenants."),
    unset("route.rules.*.column", Kind::Text, "The rule applies to rows that have one of `values` in this column."),
    unset(
        "route.rules.*.values",
        Kind::List,
        "The values of `column`, as PostgreSQL writes them: a boolean is `t` or `f`. NULL matches no value.",
    ),
    unset("route.rules.*.subject", Kind::Text, "The template for the subjects of these events."),
    key("route.rules.*.drop", Kind::Bool, "false", "Publishes none of these events. They are counted."),
    key(
        "headers.aggregate_type",
        Kind::BoolOrAuto,
        "auto",
        "Sends `Aggregate-Type`. `auto`: if neither the row's headers nor `headers.columns` have this name. `true`: \
         always, in place of the row's.",
    ),
    key("headers.event_type", Kind::BoolOrAuto, "auto", "Sends `Event-Type`, in the same way."),
    key("headers.schema_version", Kind::BoolOrAuto, "auto", "Sends `Schema-Version`, in the same way."),
    key("headers.tenant_id", Kind::BoolOrAuto, "auto", "Sends `Tenant-Id` if the event has a tenant, in the same way."),
    unset("headers.content_type", Kind::Text, "Sends `Content-Type` with this value if the row's headers have none."),
    unset(
        "headers.columns",
        Kind::List,
        "More columns to send as headers: `region`, or `region:X-Region` for another name.",
    ),
    key(
        "cloudevents.mode",
        Kind::Choice(&["off", "binary", "structured"]),
        "off",
        "Publishes CloudEvents 1.0. `binary`: the attributes are headers (`ce-id`, …), and the payload stays as it is. \
         `structured`: one JSON object has both.",
    ),
    unset("cloudevents.source", Kind::Text, "The attribute `source`, a URI reference such as `/shop/orders`."),
    unset(
        "cloudevents.type_prefix",
        Kind::Text,
        "A string before the event type in the attribute `type`, such as `com.example.`.",
    ),
    unset(
        "cloudevents.extensions",
        Kind::List,
        "More columns to send as extension attributes: `region`, or `Region:region` for another name.",
    ),
    key(
        "nats.url",
        Kind::Urls,
        "nats://127.0.0.1:4222",
        "The servers: `nats://` or `tls://` URLs, as a list or separated by commas.",
    ),
    key(
        "nats.stream",
        Kind::Text,
        "OUTBOX",
        "The stream. `waljet init` creates it if it is missing, and `waljet run` checks it.",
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
        "How long the created stream remembers the ids of its messages, to refuse duplicates.",
    ),
    key(
        "nats.max_age",
        Kind::Duration { min: "0s", max: "3650d" },
        "0s",
        "How long the created stream keeps messages. 0s: for ever.",
    ),
    key(
        "nats.max_bytes",
        Kind::Bytes { min: "0", max: "1024TiB" },
        "0",
        "How large the created stream can become. 0: no limit of its own.",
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
        "How the relay keeps events in order. `fast`: in the broker's fast-ingest batches (nats-server 2.14, stream \
         with `allow_batched`). `chain`: each message names the expected last sequence. `lanes`: one event of each \
         aggregate at a time. `serial`: one event at a time. `auto` uses the first of these that keeps the order. \
         `atomic`, which `auto` never uses, stores all events of a transaction at once (nats-server 2.12.1, stream \
         with `allow_atomic`); a large transaction is split.",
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
        "How much memory these events can use, with all that waljet stores about them.",
    ),
    key(
        "checkpoint.store",
        Kind::Choice(&["postgres", "nats", "none"]),
        "postgres",
        "Where the relay stores its position, so that the next start notices a slot or a stream that was changed in \
         between. `postgres`: in the table `waljet.checkpoint`. `nats`: in the JetStream bucket `waljet`, for roles \
         that may not write and for standbys. `none`: nowhere.",
    ),
    key(
        "checkpoint.interval",
        Kind::Duration { min: "10ms", max: "1m" },
        "1s",
        "The shortest time between two writes of the checkpoint. A position is confirmed to PostgreSQL after it was \
         written.",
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
        "Whether the relay removes rows from the outbox tables. `delete`: in small batches. `partitions`: it drops \
         whole partitions and creates new ones, for tables that are partitioned by time (`waljet init --partitioned`). \
         It removes only rows that are stored in the stream, and no dead letters.",
    ),
    key(
        "retention.keep",
        Kind::Duration { min: "0s", max: "3650d" },
        "1h",
        "How long a row stays after it was written, for instance for a replay from the table.",
    ),
    key(
        "retention.interval",
        Kind::Duration { min: "100ms", max: "1d" },
        "10s",
        "The time from the end of one clean-up to the next.",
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
        "The longest first pause after a failure. It doubles with each further failure.",
    ),
    key("retry.max", Kind::Duration { min: "10ms", max: "10m" }, "5s", "The longest pause between two attempts."),
    key(
        "dead_letter.store",
        Kind::Choice(&["postgres", "nats"]),
        "postgres",
        "Where dead letters are stored: events that can never be published as they are. `postgres`: in the table \
         `waljet.dead_letter`. `nats`: in the JetStream bucket `waljet_dead_letters`, for roles that may not write and \
         for standbys.",
    ),
    key(
        "dead_letter.order",
        Kind::Choice(&["park", "pass", "halt"]),
        "park",
        "What happens to later events of the same aggregate. `park`: they wait until the dead letter is retried or \
         discarded, so that their order stays. `pass`: they are published. `halt`: there are no dead letters, and the \
         relay stops at such an event.",
    ),
    key(
        "dead_letter.max_events",
        Kind::Integer { min: 1, max: 10_000_000 },
        "100000",
        "How many events can wait: dead letters, and later events of their aggregates. At the next one, the \
         relay stops publishing. Each uses about 200 bytes of memory.",
    ),
    key(
        "dead_letter.keep",
        Kind::Duration { min: "1m", max: "3650d" },
        "30d",
        "How long a dead letter is stored after it was published or discarded. One that waits is stored for ever.",
    ),
    key(
        "dead_letter.keep_payload",
        Kind::Duration { min: "0s", max: "3650d" },
        "7d",
        "How long its payload is stored after that.",
    ),
    key(
        "dead_letter.redact",
        Kind::List,
        "authorization, cookie, password, secret, token",
        "Names of headers, columns and JSON members whose values no command, route or page \
         [shows](security.md#hidden-values). Upper and lower case do not matter.",
    ),
    key(
        "admin.listen",
        Kind::Listen,
        "127.0.0.1:9464",
        "The address of the status page, `/livez`, `/readyz`, `/status` and `/metrics`, or \"off\". Whoever reaches it \
         can read them, so do not use a public address.",
    ),
    unset(
        "admin.token",
        Kind::Secret,
        "Allows actions to whoever has this token: look up events, repair dead letters, pause and resume. At \
         least 16 characters, for instance from `openssl rand -hex 16`.",
    ),
    key(
        "metrics.event_type",
        Kind::Bool,
        "false",
        "Also counts stored events by event type, as `waljet_stored_events_total`.",
    ),
    key("metrics.tenant", Kind::Bool, "false", "Also counts them by tenant, alone or together with the event type."),
    key(
        "metrics.max_series",
        Kind::Integer { min: 1, max: 10_000 },
        "100",
        "How many different event types, tenants, or pairs of both have a series of their own. Later ones count as \
         `other`.",
    ),
    unset(
        "consumers.databases",
        Kind::Databases,
        "Other databases with workers or the crate `waljet-consumer`, as `postgres://` URLs. The relay shows their \
         consumers in its metrics and on the status page, like those of its own database. If one of them has the name \
         of its own, it counts as that one. If its role there may, it also deletes their discarded \
         events after `dead_letter.keep`.",
    ),
    unset(
        "dispatch.databases",
        Kind::Databases,
        "The databases whose workers the dispatcher serves, as `postgres://` URLs without a pooler. `postgres.url` if \
         it is not set. A URL can have several hosts, also in a variable or a file: \
         `postgres://u@db1,db2/shop,postgres://u@db3/shipping`.",
    ),
    unset(
        "dispatch.streams",
        Kind::List,
        "Streams of other services, which the dispatcher reads for the workers that name them. It always reads \
         `nats.stream`.",
    ),
    unset(
        "dispatch.subjects",
        Kind::List,
        "The subjects that the dispatcher reads in `nats.stream`. All of waljet's if it is not set.",
    ),
    key(
        "dispatch.max_moved_events",
        Kind::Integer { min: 1, max: 100_000_000 },
        "1000000",
        "How many waiting events of a consumer are moved into its database, so that a slow, limited or paused handler \
         holds back no other. Beyond that, the rest stays in the stream, and `waljet status` says so.",
    ),
    key(
        "dispatch.listen",
        Kind::Listen,
        "127.0.0.1:9466",
        "The address of the dispatcher's `/livez`, `/readyz`, `/status` and `/metrics`. The default is not used if \
         `admin.listen` is \"off\".",
    ),
    unset(
        "deliver.master_key_file",
        Kind::Path,
        "The file with the key from which the secrets of all targets are derived: at least 24 bytes, for instance from \
         `openssl rand -hex 32`. Webhooks need it.",
    ),
    unset(
        "deliver.allow_networks",
        Kind::Networks,
        "Networks that all targets may be in, besides public addresses. For a test installation: whoever can add a \
         target can send requests there.",
    ),
    key(
        "deliver.allow_http",
        Kind::Bool,
        "false",
        "Allows unencrypted requests to all targets. For a test installation.",
    ),
    unset(
        "deliver.ca",
        Kind::Path,
        "The certificates of the authorities that may have signed those of targets. Those that the machine trusts if \
         it is not set.",
    ),
    unset(
        "deliver.proxy",
        Kind::Secret,
        "The URL of an HTTP proxy that allows `CONNECT`, for the requests to all targets. It resolves names again, \
         so it has to refuse private addresses itself.",
    ),
    key(
        "deliver.timeout",
        Kind::Duration { min: "100ms", max: "5m" },
        "15s",
        "The deadline of a whole request: resolving the name, connecting, sending, and the answer.",
    ),
    key(
        "deliver.retry_initial",
        Kind::Duration { min: "10ms", max: "1h" },
        "5s",
        "The first pause before a failed event is tried again, and before an unhealthy target is probed.",
    ),
    key("deliver.retry_max", Kind::Duration { min: "10ms", max: "6h" }, "5m", "The longest of these pauses."),
    key(
        "deliver.retry_for",
        Kind::Duration { min: "100ms", max: "3650d" },
        "3d",
        "An event that has failed for this long is a dead letter. The time does not run while its target is paused \
         or unhealthy.",
    ),
    key(
        "deliver.max_outage",
        Kind::Duration { min: "1s", max: "3650d" },
        "7d",
        "A target that has failed for this long is paused. `waljet check` warns if the stream keeps messages for a \
         shorter time.",
    ),
    key(
        "deliver.max_requests",
        Kind::Integer { min: 1, max: 10_000 },
        "2048",
        "The most requests in flight, to all targets together. Each needs two open files.",
    ),
    key(
        "deliver.max_concurrency",
        Kind::Integer { min: 1, max: 1000 },
        "100",
        "The limit for the column `concurrency` of `waljet.target`. A higher value counts as this one.",
    ),
    unset("deliver.max_rate", Kind::Rate, "The limit for the column `rate` of `waljet.target`, also where it is NULL."),
    unset(
        "deliver.replays",
        Kind::List,
        "The names of the runs of `waljet replay` whose copies are delivered. All other copies are ignored.",
    ),
    key(
        "deliver.listen",
        Kind::Listen,
        "127.0.0.1:9465",
        "The address of the deliverer's status page, `/livez`, `/readyz`, `/status` and `/metrics`. The default is not \
         used if `admin.listen` is \"off\".",
    ),
    unset(
        "deliver.token",
        Kind::Secret,
        "Turns on the routes `/targets/…` at `deliver.listen`, for whoever has this token. At least 16 characters, \
         for instance from `openssl rand -hex 16`.",
    ),
    key("deliver.log_successes", Kind::Bool, "false", "Logs each request that succeeds, too."),
    unset("targets.*.name", Kind::Name, "The name of an endpoint of your own. Its secret is derived from it."),
    unset("targets.*.url", Kind::Secret, "Where its events are sent."),
    key("targets.*.events", Kind::List, "*", "The types of its events, such as `order.*`."),
    unset("targets.*.tenant_id", Kind::Text, "The tenant of its events. All tenants if it is not set."),
    unset(
        "targets.*.schema_versions",
        Kind::Numbers(&[(0, 1_000_000_000)]),
        "The schema versions of its events. All if it is not set.",
    ),
    unset(
        "targets.*.final_statuses",
        Kind::Numbers(&[(400, 409), (411, 428), (430, 599)]),
        "The statuses that make an event a dead letter at once.",
    ),
    key(
        "targets.*.order",
        Kind::Choice(&["aggregate", "none"]),
        "aggregate",
        "Whether an event waits until the earlier ones of its aggregate are delivered.",
    ),
    key("targets.*.concurrency", Kind::Integer { min: 1, max: 1000 }, "10", "The most requests in flight."),
    unset("targets.*.rate", Kind::Rate, "The most requests in a second, a minute or an hour."),
    key(
        "targets.*.body",
        Kind::Choice(&["envelope", "raw"]),
        "envelope",
        "`envelope`: JSON with type, time and payload. `raw`: the payload alone.",
    ),
    key(
        "targets.*.signature",
        Kind::Choice(&["hmac", "ed25519"]),
        "hmac",
        "With `ed25519`, the receiver needs only a public key.",
    ),
    unset("targets.*.timeout", Kind::Duration { min: "100ms", max: "5m" }, "Replaces `deliver.timeout`."),
    unset("targets.*.allow_networks", Kind::Networks, "Private networks that it may be in."),
    key("targets.*.allow_http", Kind::Bool, "false", "Allows unencrypted requests to it."),
    unset("targets.*.headers", Kind::HeaderTable, "Further headers of each request. They are never printed."),
    key(
        "targets.*.title_case_headers",
        Kind::Bool,
        "false",
        "Sends `Webhook-Id` instead of `webhook-id`, and so on, for a receiver that finds only this spelling.",
    ),
    unset(
        "targets.*.proxy",
        Kind::Secret,
        "Replaces `deliver.proxy`. With its own proxy, waljet does not check the target's address.",
    ),
    unset("targets.*.ca", Kind::Path, "Replaces `deliver.ca`."),
    unset("targets.*.cert", Kind::Path, "A client certificate, as PEM."),
    unset("targets.*.key", Kind::Path, "Its key, as PEM, not encrypted."),
    key(
        "tracing.endpoint",
        Kind::Endpoint,
        "off",
        "The URL of a collector for OTLP over HTTP, or \"off\". A URL without a path gets `/v1/traces`.",
    ),
    unset(
        "tracing.headers",
        Kind::Headers,
        "Headers of the requests to the collector, such as `api-key=…`. Values can be percent-encoded.",
    ),
    key(
        "tracing.sample_ratio",
        Kind::Share,
        "0",
        "The share of events without a `traceparent` that get a trace of their own. If an event has one, its sampled \
         flag decides.",
    ),
    unset(
        "tracing.service_name",
        Kind::Text,
        "The name of the relay in traces. `waljet` if neither this nor the attribute `service.name` is set.",
    ),
    unset(
        "tracing.resource_attributes",
        Kind::Pairs,
        "More attributes of the relay in traces, such as `deployment.environment.name=production`.",
    ),
    key(
        "tracing.timeout",
        Kind::Duration { min: "100ms", max: "1m" },
        "10s",
        "How long waljet waits for the collector's answer to a request.",
    ),
    unset(
        "tracing.ca",
        Kind::Path,
        "The certificates of the authorities that may have signed the collector's certificate. Those that the machine \
         trusts if it is not set.",
    ),
    key(
        "log.format",
        Kind::Choice(&["auto", "text", "json"]),
        "auto",
        "`text` for people, `json` for programs. `auto`: text on a terminal, JSON elsewhere.",
    ),
    key(
        "log.level",
        Kind::Text,
        "info",
        "A level, or a filter such as `info,waljet_postgres=debug`. The variable `RUST_LOG` has priority.",
    ),
    key(
        "shutdown.drain_timeout",
        Kind::Duration { min: "0s", max: "10m" },
        "4s",
        "How long a stopping relay waits for acknowledgements. Set it to less than the time after which your \
         supervisor kills the process.",
    ),
];
