//! The keys that say where events come from, and how they become messages.

use waljet_pipeline::Columns;

use super::{key, unset};
use crate::key::{Key, Kind};

pub(super) const KEYS: &[Key] = &[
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
        "The role to log in as. A relay that reads a slot needs a role with `REPLICATION`. If you set this key in the \
         environment, it replaces the role in a `postgres.url` of the configuration file.",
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
        "The CA certificates that are used to verify the server's certificate. If the value is `system` or is not set, \
         waljet uses the CAs that the machine trusts.",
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
        "How events are read. `wal`: through a logical replication slot. `poll`: [from the \
         table](../advanced/polling.md), for a database on which you cannot have a slot.",
    ),
    key(
        "postgres.slot",
        Kind::Slot,
        "waljet",
        "The name of the logical replication slot. Only one relay can read a slot at a time. A polling relay has no \
         slot, and uses this name for its checkpoint.",
    ),
    key("postgres.publication", Kind::Name, "waljet", "The publication that contains the outbox table."),
    key(
        "postgres.streaming",
        Kind::Bool,
        "true",
        "Lets PostgreSQL decode a large transaction before its commit, so that a migration of other tables does not \
         stall events. Events, their order and their positions are the same either way. Polling ignores this key.",
    ),
    key(
        "postgres.wait_until_visible",
        Kind::Bool,
        "true",
        "Publishes an event only after other sessions can see its transaction, so that a consumer which queries the \
         primary finds the rows that the event describes. Polling ignores this key, because it only reads visible rows.",
    ),
    key(
        "postgres.heartbeat",
        Kind::Duration { min: "0s", max: "1h" },
        "30s",
        "Only for a slot that standbys copy. If the slot has not moved for this long, the relay commits an empty \
         transaction, because a standby keeps its copy only if the slot moves. 0s turns this off.",
    ),
    key(
        "postgres.on_gap",
        Kind::Choice(&["halt", "catch-up"]),
        "halt",
        "What the relay does if events may be missing in the stream. `halt`: it exits with 4. `catch-up`: it \
         publishes them from the outbox table and continues, as `waljet run --catch-up` does. The key also affects [a \
         dispatcher and a deliverer that run with `--with`](../run/recovery.md#dispatcher-and-deliverer).",
    ),
    key(
        "postgres.in_doubt",
        Kind::Choice(&["halt", "publish", "skip"]),
        "halt",
        "What a catch-up does with old rows of which it cannot tell whether they were published. `halt`: it counts \
         them, and publishes nothing. `publish`: their events may take effect twice. `skip`: they may be lost.",
    ),
    key(
        "poll.interval",
        Kind::Duration { min: "1ms", max: "5s" },
        "25ms",
        "With `postgres.source = \"poll\"`: the time between two looks for new rows while events arrive. On average, \
         an event waits for half of this time.",
    ),
    key(
        "poll.idle_interval",
        Kind::Duration { min: "1ms", max: "5s" },
        "500ms",
        "While no events arrive, the time between two looks grows up to this value.",
    ),
    key(
        "outbox.table",
        Kind::OptionalTable,
        "public.outbox",
        "The outbox table as `schema.name`, with upper and lower case as in PostgreSQL's catalog. Put double quotes \
         around a part that contains a dot. Set \"\" if all events are logical messages.",
    ),
    key(
        "outbox.preset",
        Kind::Choice(&Columns::PRESETS),
        "waljet",
        "The layout of the table. The preset gives the names of all columns that `outbox.columns` does not set.",
    ),
    key(
        "outbox.payload_format",
        Kind::Choice(&["any", "json"]),
        "any",
        "`json`: an event whose payload is not JSON becomes a dead letter.",
    ),
    unset(
        "outbox.body",
        Kind::Text,
        "A [template](messages.md#templates) for the message body: a JSON document whose strings can contain \
         `{column.NAME}`. If it is not set, the body is the payload.",
    ),
    key(
        "outbox.null_key",
        Kind::Choice(&["refuse", "own"]),
        "refuse",
        "What happens to a row whose `aggregate_id` is NULL or empty. `refuse`: it becomes a dead letter. `own`: its \
         event gets a key of its own, so it waits for no other event.",
    ),
    unset(
        "outbox.id_prefix",
        Kind::Prefix,
        "A string that is put before each event id in `Nats-Msg-Id`. Set it if other events in the stream can have the \
         same ids as this table's rows.",
    ),
    unset(
        "outbox.message_prefix",
        Kind::Name,
        "If this is set, the relay also publishes logical messages (`pg_logical_emit_message`) with this prefix. \
         `waljet init` then creates the SQL function `waljet.emit`, which writes such messages.",
    ),
    key(
        "outbox.timers",
        Kind::BoolOrAuto,
        "auto",
        "Whether this relay moves due [timers](../build/timers.md) into the outbox. Timers go into `public.outbox` if \
         the relay reads that table, and otherwise into `outbox.table`. With `auto`, a relay that reads \
         `public.outbox` always moves timers, and any other relay moves them only if no relay reads `public.outbox`. \
         Only one relay of a database and its standbys should move timers. If `auto` would choose several relays, set \
         `false` for all but one.",
    ),
    unset("outbox.columns.id", Kind::Column, "The event id, sent as `Nats-Msg-Id`."),
    unset(
        "outbox.columns.aggregate_type",
        Kind::OptionalColumn,
        "The type of the aggregate, which is the thing that the event is about, such as `order`. Events with the same \
         aggregate type and id stay in order. With `\"\"`, `event_type` is the whole type, such as `order.created`.",
    ),
    unset("outbox.columns.aggregate_id", Kind::Column, "The id of the aggregate, such as `42`."),
    unset("outbox.columns.event_type", Kind::Column, "What happened, such as `created`."),
    unset(
        "outbox.columns.subject",
        Kind::OptionalColumn,
        "A column with the whole subject, such as `orders.created`. It replaces `route.subject`, and needs \
         `route.subjects`. If you set neither `event_type` nor a preset, the subject is also the type.",
    ),
    unset(
        "outbox.columns.payload",
        Kind::OptionalColumn,
        "The body of the message; the column can have any type. Set `\"\"` if the table has none, and `outbox.body` \
         builds the body from other columns. After you \
         [rename](../advanced/outbox.md#rename-the-table-or-a-column) any column of this section, give both names, as \
         in `body\\|payload`.",
    ),
    unset(
        "outbox.columns.headers",
        Kind::OptionalColumn,
        "A JSON object whose strings, numbers and booleans become headers. The column can also be text or `bytea`.",
    ),
    unset("outbox.columns.tenant_id", Kind::OptionalColumn, "The tenant."),
    unset("outbox.columns.schema_version", Kind::OptionalColumn, "The version of the payload's schema."),
    unset(
        "outbox.columns.sequence",
        Kind::OptionalColumn,
        "A column whose value grows with each insert. The relay orders events by it when it reads them from the table: \
         with polling, and in a catch-up, a backfill or a replay.",
    ),
    unset(
        "outbox.columns.xid",
        Kind::OptionalColumn,
        "An `xid8` column with the id of the transaction that inserted the row. With this column, a catch-up skips \
         rows that are known to be stored. Without it, a catch-up compares all ids of the table and the stream.",
    ),
    unset(
        "outbox.columns.created_at",
        Kind::OptionalColumn,
        "A `timestamptz` column with the time of the insert. `waljet replay --since` and `--until` select rows by it.",
    ),
    unset(
        "outbox.columns.renamed",
        Kind::List,
        "Earlier names of other columns that a template, a rule or a header uses. `region\\|area` reads `region`, and `area` \
         in rows from before the renaming. `region\\|` says that older rows had no such column.",
    ),
    unset(
        "outbox.tables.*.table",
        Kind::Table,
        "One more outbox table. The events of all tables are published in one order.",
    ),
    key("outbox.tables.*.preset", Kind::Choice(&Columns::PRESETS), "waljet", "As `outbox.preset`."),
    key("outbox.tables.*.payload_format", Kind::Choice(&["any", "json"]), "any", "As `outbox.payload_format`."),
    unset("outbox.tables.*.body", Kind::Text, "As `outbox.body`, which does not apply to this table."),
    key("outbox.tables.*.null_key", Kind::Choice(&["refuse", "own"]), "refuse", "As `outbox.null_key`."),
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
    unset("outbox.tables.*.columns.aggregate_type", Kind::OptionalColumn, "As `outbox.columns.aggregate_type`."),
    unset("outbox.tables.*.columns.aggregate_id", Kind::Column, "As `outbox.columns.aggregate_id`."),
    unset("outbox.tables.*.columns.event_type", Kind::Column, "As `outbox.columns.event_type`."),
    unset("outbox.tables.*.columns.subject", Kind::OptionalColumn, "As `outbox.columns.subject`."),
    unset("outbox.tables.*.columns.payload", Kind::OptionalColumn, "As `outbox.columns.payload`."),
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
        "The template for subjects. These names in braces are replaced: `id`, `aggregate_type`, `aggregate_id`, \
         `event_type`, `tenant_id`, `schema_version`, `column.NAME` for any other column, and `header.NAME` for a \
         header of the row. `{partition:N}` divides the aggregates into N groups, and gives the group's number. The \
         first token must be literal, unless `route.subjects` is set.",
    ),
    unset(
        "route.subjects",
        Kind::List,
        "Filters for all subjects of this relay, such as `orders.>`. An event with another subject becomes a dead \
         letter. Workers and webhooks read these subjects, so leave out those of other publishers. If it is not set, \
         the common prefix of the templates applies.",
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
        "The rule applies to events of these tables, such as `billing.*`; `*` matches any characters. A rule matches \
         an event if all conditions of the rule match. The first rule that matches is used.",
    ),
    unset("route.rules.*.aggregate_type", Kind::List, "The rule applies to these aggregate types."),
    unset("route.rules.*.event_type", Kind::List, "The rule applies to these event types, such as `created`."),
    unset("route.rules.*.tenant_id", Kind::List, "The rule applies to these tenants."),
    unset("route.rules.*.column", Kind::Text, "The rule applies to rows that have one of `values` in this column."),
    unset(
        "route.rules.*.values",
        Kind::List,
        "The values of `column`, as PostgreSQL writes them: a boolean is `t` or `f`. NULL matches no value.",
    ),
    unset("route.rules.*.subject", Kind::Text, "The template for the subjects of these events."),
    key(
        "route.rules.*.drop",
        Kind::Bool,
        "false",
        "If true, the relay only counts the matching events, and does not publish them.",
    ),
    key(
        "headers.aggregate_type",
        Kind::BoolOrAuto,
        "auto",
        "Whether messages get the header `Aggregate-Type`. `auto`: yes, unless the row's headers, `headers.columns` \
         or a header template already have this name. `true`: always, replacing a header of the row.",
    ),
    key("headers.event_type", Kind::BoolOrAuto, "auto", "The same choice for `Event-Type`."),
    key("headers.schema_version", Kind::BoolOrAuto, "auto", "The same choice for `Schema-Version`."),
    key(
        "headers.tenant_id",
        Kind::BoolOrAuto,
        "auto",
        "The same choice for `Tenant-Id`, which is sent only if the event has a tenant.",
    ),
    unset("headers.content_type", Kind::Text, "Sends `Content-Type` with this value if the row's headers have none."),
    unset(
        "headers.columns",
        Kind::List,
        "More columns to send as headers. `region:X-Region` sends the column `region` under another name.",
    ),
    unset(
        "headers.text",
        Kind::List,
        "Headers with a text [template](messages.md#header-templates), such as `[\"X-Key: order-{column.aggregate_id}\"]`. \
         A header is omitted if one of its columns is NULL.",
    ),
    unset("headers.json", Kind::List, "Headers with a JSON template, such as `['id: \"{column.id}\"']`."),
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
        "More columns to send as extension attributes: `COLUMN`, or `COLUMN:ATTRIBUTE` for another name.",
    ),
];
