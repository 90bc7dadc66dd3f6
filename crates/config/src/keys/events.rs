//! The keys that define where events come from, and how they become NATS messages.

use waljet_pipeline::Columns;

use super::{key, unset};
use crate::key::{Key, ValueKind};

pub(super) const KEYS: &[Key] = &[
    unset(
        "postgres.url",
        ValueKind::Url,
        "The database, as a `postgres://` URL or a connection string of `key=value` pairs. Separate multiple hosts \
         with commas.",
    ),
    unset(
        "postgres.host",
        ValueKind::List,
        "The host, or a list of hosts to try in order. An alternative to `postgres.url`.",
    ),
    unset("postgres.port", ValueKind::Ports, "One port for all hosts, or one port per host. Defaults to 5432."),
    unset(
        "postgres.user",
        ValueKind::Text,
        "The role to log in as. A relay that reads a slot needs a role with `REPLICATION`. If you set this key in the \
         environment, it overrides the role in the configuration file's `postgres.url`.",
    ),
    unset("postgres.password", ValueKind::Secret, "The role's password."),
    unset(
        "postgres.passfile",
        ValueKind::Path,
        "A libpq password file with lines of the form `host:port:database:user:password`, used if no password is set. \
         Defaults to `~/.pgpass`. The file must not be readable by other users.",
    ),
    unset(
        "postgres.dbname",
        ValueKind::Text,
        "The database that contains the outbox table. Defaults to the role name.",
    ),
    unset(
        "postgres.sslmode",
        ValueKind::Choice(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
        "Whether the connection is encrypted, and how the server's certificate is verified. Defaults to `prefer`, \
         or to `verify-ca` if `sslrootcert` names a file, or to `verify-full` if it is `system`.",
    ),
    unset(
        "postgres.sslnegotiation",
        ValueKind::Choice(&["postgres", "direct"]),
        "`postgres` asks the server whether it supports TLS. `direct` starts the TLS handshake immediately, and \
         requires PostgreSQL 17.",
    ),
    unset(
        "postgres.sslrootcert",
        ValueKind::Path,
        "The CA certificates for verifying the server's certificate. With `system`, waljet uses the system's trust \
         store. The default is `~/.postgresql/root.crt` if that file exists, and otherwise the system's trust store.",
    ),
    unset("postgres.sslcert", ValueKind::Path, "The client certificate."),
    unset("postgres.sslkey", ValueKind::Path, "The private key of the client certificate."),
    unset(
        "postgres.channel_binding",
        ValueKind::Choice(&["disable", "prefer", "require"]),
        "Whether authentication is bound to the TLS session, which protects against man-in-the-middle attacks.",
    ),
    unset(
        "postgres.target_session_attrs",
        ValueKind::Choice(&["any", "primary", "standby", "read-write", "read-only"]),
        "Which server to use if several hosts are listed. Defaults to the primary.",
    ),
    unset(
        "postgres.connect_timeout",
        ValueKind::Duration { min: "1s", max: "10m" },
        "The connection timeout for each address. Defaults to 5s.",
    ),
    unset(
        "postgres.application_name",
        ValueKind::Text,
        "The name of the relay's sessions in `pg_stat_activity`. Defaults to `waljet`.",
    ),
    key(
        "postgres.source",
        ValueKind::Choice(&["wal", "poll"]),
        "wal",
        "How events are read. `wal`: through a logical replication slot. `poll`: by [polling the \
         table](polling.md), for databases where you cannot create a slot.",
    ),
    key(
        "postgres.slot",
        ValueKind::Slot,
        "waljet",
        "The name of the logical replication slot. Only one relay can read a slot at a time. A polling relay has no \
         slot, and uses this name for its checkpoint.",
    ),
    key("postgres.publication", ValueKind::Name, "waljet", "The publication that contains the outbox table."),
    key(
        "postgres.streaming",
        ValueKind::Bool,
        "true",
        "Lets PostgreSQL stream a large transaction before it commits, so that a migration of other tables does not \
         stall events. Events, their order and their positions are the same either way. Ignored when polling.",
    ),
    key(
        "postgres.wait_until_visible",
        ValueKind::Bool,
        "true",
        "Publishes an event only after its transaction is visible to other sessions, so that a consumer that queries \
         the primary finds the rows that the event describes. Ignored when polling, which reads only visible rows.",
    ),
    key(
        "postgres.heartbeat",
        ValueKind::Duration { min: "0s", max: "1h" },
        "30s",
        "Applies only to failover slots. If the slot has not advanced for this long, the relay commits an empty \
         transaction, because a standby server keeps its copy of the slot only if the slot advances. 0s disables this.",
    ),
    key(
        "postgres.on_gap",
        ValueKind::Choice(&["halt", "catch-up"]),
        "halt",
        "What the relay does if events may be missing from the stream (a gap). `halt`: exit with code 4. `catch-up`: \
         publish the missing events from the outbox table and continue, like `waljet run --catch-up`. Also affects [a \
         dispatcher and a deliverer that run with `--with`](recovery.md#dispatcher-and-deliverer).",
    ),
    key(
        "postgres.in_doubt",
        ValueKind::Choice(&["halt", "publish", "skip"]),
        "halt",
        "What a catch-up does with old rows if it cannot tell whether they were already published. `halt`: count them \
         and publish nothing. `publish`: publish them, at the risk of duplicates. `skip`: skip them, at the risk of \
         losing events.",
    ),
    key(
        "poll.interval",
        ValueKind::Duration { min: "1ms", max: "5s" },
        "25ms",
        "With `postgres.source = \"poll\"`: the polling interval while events are arriving. On average, an event waits \
         for half of this time.",
    ),
    key(
        "poll.idle_interval",
        ValueKind::Duration { min: "1ms", max: "5s" },
        "500ms",
        "While no events arrive, the polling interval grows up to this value.",
    ),
    key(
        "outbox.table",
        ValueKind::OptionalTable,
        "public.outbox",
        "The outbox table as `schema.name`, case-sensitive as in PostgreSQL's catalog. Double-quote a part that \
         contains a dot. `*` stands for any characters, as in `tenant_*.outbox`: the relay then reads all matching \
         tables, including later ones. Set this to \"\" if all events are logical messages.",
    ),
    key(
        "outbox.preset",
        ValueKind::Choice(&Columns::PRESETS),
        "waljet",
        "The layout of the table. The preset supplies every column name that `outbox.columns` does not set.",
    ),
    key(
        "outbox.payload_format",
        ValueKind::Choice(&["any", "json"]),
        "any",
        "With `json`, an event whose payload is not valid JSON becomes a dead letter.",
    ),
    unset(
        "outbox.body",
        ValueKind::Text,
        "A [template](messages.md#templates) for the message body: a JSON document whose strings can contain \
         placeholders such as `{column.NAME}`. By default, the body is the payload.",
    ),
    key(
        "outbox.null_key",
        ValueKind::Choice(&["refuse", "own"]),
        "refuse",
        "What happens to a row whose `aggregate_id` is NULL or empty. `refuse`: the row becomes a dead letter. `own`: \
         the event gets its own ordering key, so it never waits for another event.",
    ),
    unset(
        "outbox.time_zone",
        ValueKind::Name,
        "The [time zone](messages.md#time-zones) in which your service writes columns of type `timestamp`, such as \
         `UTC` or `Europe/Berlin`. Defaults to UTC if that is the database's default zone.",
    ),
    unset(
        "outbox.id_prefix",
        ValueKind::Prefix,
        "A prefix for each event id in `Nats-Msg-Id`. Set it if other events in the stream can have the same ids as \
         this table's rows.",
    ),
    unset(
        "outbox.message_prefix",
        ValueKind::Name,
        "If set, the relay also publishes logical messages (`pg_logical_emit_message`) that have this prefix. \
         `waljet init` then creates the `waljet.emit` SQL function for writing them.",
    ),
    key(
        "outbox.timers",
        ValueKind::BoolOrAuto,
        "auto",
        "Whether this relay moves due [timers](../workers/timers.md) into the outbox. Timers go into `public.outbox` if \
         the relay reads that table, and otherwise into `outbox.table`. With `auto`, a relay that reads \
         `public.outbox` always moves timers, and any other relay moves them only if no relay reads `public.outbox`. \
         Only one relay per database, including its standby servers, should move timers. If `auto` would enable \
         several relays, set `false` on all but one. With `true`, `waljet init` also grants the privileges for \
         timers.",
    ),
    unset("outbox.columns.id", ValueKind::Column, "The event id, sent as `Nats-Msg-Id`."),
    unset(
        "outbox.columns.aggregate_type",
        ValueKind::OptionalColumn,
        "The type of the aggregate (the entity that the event is about), such as `order`. Events with the same \
         aggregate type and id stay in order. If this is `\"\"`, `event_type` holds the full type, such as \
         `order.created`.",
    ),
    unset("outbox.columns.aggregate_id", ValueKind::Column, "The id of the aggregate, such as `42`."),
    unset("outbox.columns.event_type", ValueKind::Column, "What happened, such as `created`."),
    unset(
        "outbox.columns.subject",
        ValueKind::OptionalColumn,
        "A column that holds the full subject, such as `orders.created`. It replaces `route.subject`, and requires \
         `route.subjects`. If you set neither `event_type` nor a preset, the subject is also used as the event type.",
    ),
    unset(
        "outbox.columns.payload",
        ValueKind::OptionalColumn,
        "The message body; the column can have any type. Set this to `\"\"` if the table has no payload column and \
         `outbox.body` builds the body from other columns. After you \
         [rename](messages.md#renaming-the-table-or-a-column) any column in this section, specify both names, \
         as in `body\\|payload`.",
    ),
    unset(
        "outbox.columns.headers",
        ValueKind::OptionalColumn,
        "A JSON object whose strings, numbers and booleans become headers. The column can also be text or `bytea`.",
    ),
    unset("outbox.columns.tenant_id", ValueKind::OptionalColumn, "The id of the tenant that the event belongs to."),
    unset("outbox.columns.schema_version", ValueKind::OptionalColumn, "The version of the payload's schema."),
    unset(
        "outbox.columns.sequence",
        ValueKind::OptionalColumn,
        "A column whose value increases with each insert. The relay orders events by this column when it reads them \
         from the table: when polling, and in a catch-up, a backfill or a replay.",
    ),
    unset(
        "outbox.columns.xid",
        ValueKind::OptionalColumn,
        "An `xid8` column with the id of the transaction that inserted the row. With this column, a catch-up skips \
         rows that are known to be published. Without it, a catch-up compares all ids in the table and the stream.",
    ),
    unset(
        "outbox.columns.created_at",
        ValueKind::OptionalColumn,
        "A `timestamptz` or `timestamp` column with the time of the insert. The cleanup, and the flags `--since` and \
         `--until`, select rows by it.",
    ),
    unset(
        "outbox.columns.not_before",
        ValueKind::OptionalColumn,
        "A `timestamptz` or `timestamp` column with the time before which a row must not be published. waljet does not \
         delay rows, so a row that is due more than a minute after its commit [becomes a dead \
         letter](messages.md#rows-that-are-due-later).",
    ),
    unset(
        "outbox.columns.renamed",
        ValueKind::List,
        "Previous names of other columns that a template, a rule or a header uses. `region\\|area` reads `region`, or \
         `area` in rows written before the rename. `region\\|` means that older rows did not have the column.",
    ),
    unset(
        "outbox.tables.*.table",
        ValueKind::Table,
        "An additional outbox table, or a pattern as in `outbox.table`. Events from all tables are published in a single order.",
    ),
    key("outbox.tables.*.preset", ValueKind::Choice(&Columns::PRESETS), "waljet", "As `outbox.preset`."),
    key("outbox.tables.*.payload_format", ValueKind::Choice(&["any", "json"]), "any", "As `outbox.payload_format`."),
    unset("outbox.tables.*.body", ValueKind::Text, "As `outbox.body`, whose value this table does not inherit."),
    key("outbox.tables.*.null_key", ValueKind::Choice(&["refuse", "own"]), "refuse", "As `outbox.null_key`."),
    unset("outbox.tables.*.time_zone", ValueKind::Name, "As `outbox.time_zone`, which is the default."),
    unset(
        "outbox.tables.*.id_prefix",
        ValueKind::Prefix,
        "As `outbox.id_prefix`. By default, numeric ids are prefixed with the table's name and a colon, as in \
         `billing.outbox:17`.",
    ),
    unset(
        "outbox.tables.*.subject",
        ValueKind::Text,
        "The subject template for this table's events. Defaults to `route.subject`.",
    ),
    unset("outbox.tables.*.columns.id", ValueKind::Column, "As `outbox.columns.id`."),
    unset("outbox.tables.*.columns.aggregate_type", ValueKind::OptionalColumn, "As `outbox.columns.aggregate_type`."),
    unset("outbox.tables.*.columns.aggregate_id", ValueKind::Column, "As `outbox.columns.aggregate_id`."),
    unset("outbox.tables.*.columns.event_type", ValueKind::Column, "As `outbox.columns.event_type`."),
    unset("outbox.tables.*.columns.subject", ValueKind::OptionalColumn, "As `outbox.columns.subject`."),
    unset("outbox.tables.*.columns.payload", ValueKind::OptionalColumn, "As `outbox.columns.payload`."),
    unset("outbox.tables.*.columns.headers", ValueKind::OptionalColumn, "As `outbox.columns.headers`."),
    unset("outbox.tables.*.columns.tenant_id", ValueKind::OptionalColumn, "As `outbox.columns.tenant_id`."),
    unset("outbox.tables.*.columns.schema_version", ValueKind::OptionalColumn, "As `outbox.columns.schema_version`."),
    unset("outbox.tables.*.columns.sequence", ValueKind::OptionalColumn, "As `outbox.columns.sequence`."),
    unset("outbox.tables.*.columns.xid", ValueKind::OptionalColumn, "As `outbox.columns.xid`."),
    unset("outbox.tables.*.columns.created_at", ValueKind::OptionalColumn, "As `outbox.columns.created_at`."),
    unset("outbox.tables.*.columns.not_before", ValueKind::OptionalColumn, "As `outbox.columns.not_before`."),
    unset("outbox.tables.*.columns.renamed", ValueKind::List, "As `outbox.columns.renamed`."),
    key(
        "route.subject",
        ValueKind::Text,
        "outbox.{aggregate_type}.{event_type}",
        "The subject template. The available placeholders, written in braces, are `id`, `aggregate_type`, \
         `aggregate_id`, `event_type`, `tenant_id`, `schema_version`, `column.NAME` for any other column, \
         `json.COLUMN.KEY` for a [member of a JSON column](messages.md#members-of-a-json-column), `header.NAME` for a \
         header of the row, and `schema` and `table` for the [event's table](messages.md#the-events-table). \
         `{partition:N}` divides the aggregates into N partitions, and expands to the partition number. The first token must be literal, unless `route.subjects` is set.",
    ),
    unset(
        "route.subjects",
        ValueKind::List,
        "Filters that cover all subjects of this relay, such as `orders.>`. An event with any other subject becomes a \
         dead letter. Workers and webhooks read these subjects, so do not include the subjects of other publishers. \
         Defaults to the common prefix of the templates.",
    ),
    key(
        "route.unsafe_token",
        ValueKind::Choice(&["escape", "refuse"]),
        "escape",
        "What happens to a value that is not valid in a subject. `escape`: the value is percent-encoded. `refuse`: the \
         event becomes a dead letter.",
    ),
    unset(
        "route.rules.*.table",
        ValueKind::List,
        "The rule applies to events from these tables, such as `billing.*`; `*` matches any characters. A rule matches \
         an event only if all of its conditions match. The first matching rule is used.",
    ),
    unset("route.rules.*.aggregate_type", ValueKind::List, "The rule applies to these aggregate types."),
    unset("route.rules.*.event_type", ValueKind::List, "The rule applies to these event types, such as `created`."),
    unset("route.rules.*.tenant_id", ValueKind::List, "The rule applies to these tenants."),
    unset(
        "route.rules.*.column",
        ValueKind::Text,
        "The rule applies to rows that have one of `values` in this column.",
    ),
    unset(
        "route.rules.*.values",
        ValueKind::List,
        "The values to match in `column`, in PostgreSQL's text format: a boolean is `t` or `f`. NULL never matches.",
    ),
    unset("route.rules.*.subject", ValueKind::Text, "The subject template for matching events."),
    key(
        "route.rules.*.drop",
        ValueKind::Bool,
        "false",
        "If true, the relay only counts the matching events, and does not publish them.",
    ),
    key(
        "headers.aggregate_type",
        ValueKind::BoolOrAuto,
        "auto",
        "Whether messages get the `Aggregate-Type` header. `auto`: yes, unless the row's headers, `headers.columns` \
         or a header template already set it. `true`: always, overriding the row's header.",
    ),
    key(
        "headers.event_type",
        ValueKind::BoolOrAuto,
        "auto",
        "As `headers.aggregate_type`, for the `Event-Type` header.",
    ),
    key(
        "headers.schema_version",
        ValueKind::BoolOrAuto,
        "auto",
        "As `headers.aggregate_type`, for the `Schema-Version` header.",
    ),
    key(
        "headers.tenant_id",
        ValueKind::BoolOrAuto,
        "auto",
        "As `headers.aggregate_type`, for the `Tenant-Id` header, which is sent only if the event has a tenant.",
    ),
    unset("headers.content_type", ValueKind::Text, "The `Content-Type` header to send if the row's headers have none."),
    unset(
        "headers.columns",
        ValueKind::List,
        "Additional columns to send as headers. `region:X-Region` sends the `region` column as the `X-Region` header.",
    ),
    unset(
        "headers.text",
        ValueKind::List,
        "Headers with a text [template](messages.md#header-templates), such as `[\"X-Key: order-{column.aggregate_id}\"]`. \
         A header is omitted if one of its columns is NULL.",
    ),
    unset("headers.json", ValueKind::List, "Headers with a JSON template, such as `['id: \"{column.id}\"']`."),
    key(
        "headers.verbatim",
        ValueKind::Bool,
        "false",
        "Whether your own headers keep their bytes, even if they are [not ASCII](messages.md#values-that-are-not-ascii). \
         Applies to the headers from the row, from `headers.columns` and from templates.",
    ),
    key(
        "cloudevents.mode",
        ValueKind::Choice(&["off", "binary", "structured"]),
        "off",
        "Publishes events as CloudEvents 1.0. `binary`: the attributes are headers (`ce-id`, …), and the payload is \
         unchanged. `structured`: one JSON object contains both the attributes and the payload.",
    ),
    unset("cloudevents.source", ValueKind::Text, "The `source` attribute, a URI reference such as `/shop/orders`."),
    unset(
        "cloudevents.type_prefix",
        ValueKind::Text,
        "A prefix for the event type in the `type` attribute, such as `com.example.`.",
    ),
    unset(
        "cloudevents.extensions",
        ValueKind::List,
        "Additional columns to send as extension attributes: `COLUMN`, or `COLUMN:ATTRIBUTE` to use another name.",
    ),
];
