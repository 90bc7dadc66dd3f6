//! The keys for the admin endpoint, the dispatcher, webhooks and `waljet serve`, and process-wide keys such as `[log]`.

use super::{key, unset};
use crate::key::{Key, ValueKind};

pub(super) const KEYS: &[Key] = &[
    key(
        "admin.listen",
        ValueKind::Listen,
        "127.0.0.1:9464",
        "The address of the status page, `/livez`, `/readyz`, `/status` and `/metrics`, or \"off\". Anyone who can \
         reach the address can read these pages, so do not use a public address.",
    ),
    unset(
        "admin.token",
        ValueKind::Secret,
        "The bearer token for actions over HTTP: looking up events, repairing dead letters, pausing and resuming. It \
         must have at least 16 characters; generate one with `openssl rand -hex 16`.",
    ),
    key(
        "metrics.event_type",
        ValueKind::Bool,
        "false",
        "Also counts stored events by event type, as `waljet_stored_events_total`.",
    ),
    key(
        "metrics.tenant",
        ValueKind::Bool,
        "false",
        "Also counts stored events by tenant, alone or together with the event type.",
    ),
    key(
        "metrics.max_series",
        ValueKind::Integer { min: 1, max: 10_000 },
        "100",
        "The maximum number of event types, tenants, or pairs of both that get their own time series. All further \
         values are counted as `other`.",
    ),
    unset(
        "consumers.databases",
        ValueKind::Databases,
        "Other databases that have consumers (workers or the `waljet-consumer` crate), as `postgres://` URLs. The \
         relay shows these consumers in its metrics and on the status page, along with the consumers in its own \
         database. If a URL has the same database name as `postgres.url`, the relay looks for consumers at that URL \
         instead of `postgres.url`, even if the host differs. The relay also deletes the consumers' discarded events \
         after `dead_letter.keep`, if the URL's role has permission to.",
    ),
    unset(
        "dispatch.databases",
        ValueKind::Databases,
        "The databases whose workers the dispatcher serves, as `postgres://` URLs that bypass any connection pooler. \
         Defaults to `postgres.url`. Each URL can list several hosts, even in an environment variable or a file. For \
         example, `postgres://u@db1,db2/shop,postgres://u@db3/shipping` specifies two databases.",
    ),
    unset(
        "dispatch.streams",
        ValueKind::List,
        "Streams of other services that the dispatcher also reads, for workers that ask for one of them. The \
         dispatcher always reads `nats.stream`.",
    ),
    unset(
        "dispatch.subjects",
        ValueKind::List,
        "The subjects that the dispatcher reads from `nats.stream`. Defaults to all subjects of the relay.",
    ),
    key(
        "dispatch.max_moved_events",
        ValueKind::Integer { min: 1, max: 100_000_000 },
        "1000000",
        "The maximum number of pending events per consumer that the dispatcher moves into the consumer's database. \
         Moving them keeps a slow, rate-limited or paused handler from delaying other handlers. Beyond the limit, \
         events stay in the stream, and `waljet status` reports this.",
    ),
    key(
        "dispatch.listen",
        ValueKind::Listen,
        "127.0.0.1:9466",
        "The address of the dispatcher's `/livez`, `/readyz`, `/status` and `/metrics`. If `admin.listen` is \"off\", \
         this key also defaults to \"off\".",
    ),
    unset(
        "serve.name",
        ValueKind::Name,
        "The name of this `waljet serve` installation, such as `production`. If it differs from the name stored in the \
         database, the database [may be a copy](../workers/deployment.md#copies-of-the-database). If this key is not set, the \
         host, port and database name are compared instead.",
    ),
    key(
        "serve.max_store",
        ValueKind::BytesOrAll("5MiB", "1024TiB"),
        "256MiB",
        "The maximum size of the temporary directory in which [the built-in NATS \
         server](../workers/deployment.md#the-built-in-nats-server) of `waljet serve` keeps the newest events. It never uses more \
         than half of the free space. If the directory is in memory, as on a tmpfs, the default is 32MiB. Below 32MiB, \
         a backlog is published more slowly. With \"all\", there is no limit, and each start copies all retained \
         events into the directory, for readers that cannot get them from PostgreSQL.",
    ),
    unset(
        "deliver.master_key",
        ValueKind::Secret,
        "The key from which the signing secrets of all webhook targets are derived. It must have at least 24 bytes; \
         generate one with `openssl rand -hex 32`. Webhooks require either this key or `deliver.master_key_file`.",
    ),
    unset(
        "deliver.master_key_file",
        ValueKind::Path,
        "A file that contains the master key, instead of `deliver.master_key`.",
    ),
    unset(
        "deliver.allow_networks",
        ValueKind::Networks,
        "Networks that webhooks may reach in addition to public addresses. Use this only in a test installation, \
         because anyone who can add a target can then send requests into these networks.",
    ),
    key("deliver.allow_http", ValueKind::Bool, "false", "Allows `http://` for all targets. Use it only for tests."),
    unset(
        "deliver.ca",
        ValueKind::Path,
        "The CA certificates for verifying the certificates of webhook targets. Defaults to the system's trust store.",
    ),
    unset(
        "deliver.proxy",
        ValueKind::Secret,
        "The URL of an HTTP proxy that allows `CONNECT`, for requests to all targets. The proxy resolves host names \
         again, so the proxy itself must reject private addresses.",
    ),
    key(
        "deliver.timeout",
        ValueKind::Duration { min: "100ms", max: "5m" },
        "15s",
        "The timeout for a whole request, including DNS resolution, connecting, sending, and reading the response.",
    ),
    key(
        "deliver.retry_initial",
        ValueKind::Duration { min: "10ms", max: "1h" },
        "5s",
        "The initial delay of the exponential backoff, for retrying a failed event or probing an unhealthy target.",
    ),
    key(
        "deliver.retry_max",
        ValueKind::Duration { min: "10ms", max: "6h" },
        "5m",
        "The maximum delay of the exponential backoff.",
    ),
    key(
        "deliver.retry_for",
        ValueKind::Duration { min: "100ms", max: "3650d" },
        "3d",
        "An event that has been failing for this long becomes a dead letter. Time during which its target is paused or \
         unhealthy does not count.",
    ),
    key(
        "deliver.max_outage",
        ValueKind::Duration { min: "1s", max: "3650d" },
        "7d",
        "A target that has been failing for this long is paused. `waljet check` warns if the stream retains messages \
         for a shorter time.",
    ),
    key(
        "deliver.max_requests",
        ValueKind::Integer { min: 1, max: 10_000 },
        "2048",
        "The maximum number of requests in flight across all targets. Each request needs two file descriptors.",
    ),
    key(
        "deliver.max_concurrency",
        ValueKind::Integer { min: 1, max: 1000 },
        "100",
        "The upper limit for the `concurrency` column of `waljet.target`. Higher values are capped to this limit.",
    ),
    unset(
        "deliver.max_rate",
        ValueKind::Rate,
        "The upper limit for the `rate` column of `waljet.target`. It also applies to targets whose `rate` is NULL.",
    ),
    unset(
        "deliver.replays",
        ValueKind::List,
        "The names of replays (`waljet replay --run NAME`) to send as webhooks. Other replays are ignored.",
    ),
    key(
        "deliver.listen",
        ValueKind::Listen,
        "127.0.0.1:9465",
        "The address of the deliverer's status page, `/livez`, `/readyz`, `/status` and `/metrics`. If `admin.listen` \
         is \"off\", this key also defaults to \"off\".",
    ),
    unset(
        "deliver.token",
        ValueKind::Secret,
        "The bearer token that enables the `/targets/…` HTTP routes at `deliver.listen`. It must have at least 16 \
         characters; generate one with `openssl rand -hex 16`.",
    ),
    key("deliver.log_successes", ValueKind::Bool, "false", "Logs successful requests too."),
    unset(
        "targets.*.name",
        ValueKind::Name,
        "The name of one of your own webhook endpoints. The target's signing secret is derived from this name.",
    ),
    unset("targets.*.url", ValueKind::Secret, "The URL to which the target's events are sent."),
    key("targets.*.events", ValueKind::List, "*", "The event types that the target receives, such as `order.*`."),
    unset(
        "targets.*.tenant_id",
        ValueKind::Text,
        "The target receives only this tenant's events. Defaults to all tenants.",
    ),
    unset(
        "targets.*.schema_versions",
        ValueKind::Numbers(&[(0, 1_000_000_000)]),
        "The target receives only events with these schema versions. Defaults to all versions.",
    ),
    unset(
        "targets.*.final_statuses",
        ValueKind::Numbers(&[(400, 409), (411, 428), (430, 599)]),
        "The HTTP status codes that are not retried: the event becomes a dead letter immediately.",
    ),
    key(
        "targets.*.order",
        ValueKind::Choice(&["aggregate", "none"]),
        "aggregate",
        "With `aggregate`, an event waits until the earlier events of its aggregate have been delivered.",
    ),
    key(
        "targets.*.concurrency",
        ValueKind::Integer { min: 1, max: 1000 },
        "10",
        "The maximum number of requests in flight.",
    ),
    unset("targets.*.rate", ValueKind::Rate, "The maximum number of requests per second, minute or hour."),
    key(
        "targets.*.body",
        ValueKind::Choice(&["envelope", "raw"]),
        "envelope",
        "The request body. `envelope`: a JSON object with the type, time and payload. `raw`: only the payload.",
    ),
    key(
        "targets.*.signature",
        ValueKind::Choice(&["hmac", "ed25519"]),
        "hmac",
        "The signature algorithm. With `ed25519`, the receiver needs only a public key.",
    ),
    unset("targets.*.timeout", ValueKind::Duration { min: "100ms", max: "5m" }, "Overrides `deliver.timeout`."),
    unset("targets.*.allow_networks", ValueKind::Networks, "Private networks that this target's address may be in."),
    key("targets.*.allow_http", ValueKind::Bool, "false", "Allows `http://` for this target."),
    unset("targets.*.headers", ValueKind::HeaderTable, "Additional headers for each request. They are never printed."),
    key(
        "targets.*.title_case_headers",
        ValueKind::Bool,
        "false",
        "Sends `Webhook-Id` instead of `webhook-id`, and so on, for receivers with case-sensitive header names.",
    ),
    unset(
        "targets.*.proxy",
        ValueKind::Secret,
        "Overrides `deliver.proxy`. If a target has its own proxy, waljet does not check the target's address.",
    ),
    unset("targets.*.ca", ValueKind::Path, "Overrides `deliver.ca`."),
    unset("targets.*.cert", ValueKind::Path, "A client certificate in PEM format."),
    unset("targets.*.key", ValueKind::Path, "The unencrypted private key of the client certificate, in PEM format."),
    key(
        "tracing.endpoint",
        ValueKind::Endpoint,
        "off",
        "The URL of an OTLP/HTTP collector, or \"off\". If the URL has no path, `/v1/traces` is appended.",
    ),
    unset(
        "tracing.headers",
        ValueKind::Headers,
        "Headers for requests to the collector, such as `api-key=…`. Values can be percent-encoded.",
    ),
    key(
        "tracing.sample_ratio",
        ValueKind::Share,
        "0",
        "The fraction of events without a `traceparent` header that start a new trace. For events with the header, its \
         sampled flag decides.",
    ),
    unset(
        "tracing.service_name",
        ValueKind::Text,
        "The relay's service name in traces. Defaults to the `service.name` attribute, or else `waljet`.",
    ),
    unset(
        "tracing.resource_attributes",
        ValueKind::Pairs,
        "Additional resource attributes for traces, such as `deployment.environment.name=production`.",
    ),
    key(
        "tracing.timeout",
        ValueKind::Duration { min: "100ms", max: "1m" },
        "10s",
        "The timeout for requests to the collector.",
    ),
    unset(
        "tracing.ca",
        ValueKind::Path,
        "The CA certificates for verifying the collector's certificate. Defaults to the system's trust store.",
    ),
    key(
        "log.format",
        ValueKind::Choice(&["auto", "text", "json"]),
        "auto",
        "The log format. `auto` uses `text` on a terminal and `json` elsewhere.",
    ),
    key(
        "log.level",
        ValueKind::Text,
        "info",
        "A log level, or a filter such as `info,waljet_postgres=debug`. The `RUST_LOG` variable takes precedence.",
    ),
    key(
        "shutdown.drain_timeout",
        ValueKind::Duration { min: "0s", max: "10m" },
        "4s",
        "How long a relay that is stopped may take to finish its current transaction, and to wait for acknowledgements. \
         Keep it shorter than the grace period after which your process supervisor kills the process.",
    ),
];
