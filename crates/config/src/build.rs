//! Builds the typed options of each component from the validated configuration values.
//!
//! This is the last step of loading, after `resolve` has parsed each key and `check` has validated their combinations.
//! So nothing here can fail.
//!
//! `Effective` holds the final value of every key, by its dotted path. A *preset* is a known layout of the outbox
//! table, such as Debezium's, which supplies the column names that the user has not set.

use std::collections::{BTreeMap, BTreeSet};

use waljet_fault::Invocation;
use waljet_jetstream::{Auth, ModeChoice, NatsOptions, PublisherOptions, StreamOptions, TlsOptions};
use waljet_pipeline::poll::{LEASE, PollOptions};
use waljet_pipeline::restore::catch_up::InDoubt;
use waljet_pipeline::{
    CloudEventMode, CloudEventOptions, ColumnZone, Columns, DeadLetterOptions, DeadLetterOrder, EventIds, FromColumn,
    HeaderOptions, LabelOptions, OutboxOptions, OutboxTable, ReplayWindow, RetryOptions, Route, TimeZone,
    WindowOptions, constant,
};
use waljet_postgres::{Messages, PolledTable, SourceOptions, SourceTable, TableName};
use waljet_relay::spans::parse_headers;
use waljet_relay::{
    CheckpointOptions, CheckpointStore, DeadLetterStore, RelayOptions, Retention, RetentionMode, TimerMode,
    TracingOptions,
};

use super::opentelemetry::{self, Ignored};
use super::origin::ValueOrigin;
use super::resolve::{Effective, ResolvedKey};
use super::servers::ServerSelection;
use super::value::ConfigValue;
use super::values::column_names;
use super::{Config, LogConfig, check, deliver, libpq, otlp, templates};

/// Builds the [`Config`] from values that have passed validation.
pub(super) fn build(values: &Effective) -> Config {
    let route = check::route(values).expect("the templates were checked");
    let mut headers = build_headers(values);
    let deliver = deliver::build(values);
    // The tenant header decides which customer receives a webhook, so it must always come from the tenant column. By
    // default (`Unclaimed`), a header in the row would win, and a service may have copied that from an untrusted
    // request.
    if deliver.is_used() && headers.tenant_id == FromColumn::Unclaimed {
        headers.tenant_id = FromColumn::Always;
    }
    let outbox = build_outbox(values, &route, &headers);
    let assumed = assumed_columns(values);
    let tracing = build_tracing(values);
    // Warn about unusable OpenTelemetry variables only if tracing is on, or if they would have turned it on.
    let deserves_warning = |ignored: &&Ignored| tracing.is_some() || ignored.path == opentelemetry::ENDPOINT;
    let ignored = values.ignored.iter().filter(deserves_warning).map(|ignored| ignored.why.clone()).collect();
    let mut relay = RelayOptions {
        invocation: Invocation::default(),
        source: build_source(values, &outbox, &assumed, &route),
        poll: PollOptions {
            interval: values.duration("poll.interval"),
            idle_interval: values.duration("poll.idle_interval"),
            ..PollOptions::default()
        },
        nats: build_nats(values),
        stream: StreamOptions {
            stream: values.text("nats.stream"),
            subject_space: route.subject_space(),
            replicas: values
                .is_set("nats.replicas")
                .then(|| values.size("nats.replicas"))
                .or(values.has_own_nats.then_some(1)),
            duplicate_window: values.duration("nats.duplicate_window"),
            max_age: Some(values.duration("nats.max_age")).filter(|age| !age.is_zero()),
            max_bytes: Some(values.number("nats.max_bytes")).filter(|bytes| *bytes > 0),
            row_headers: outbox.message_prefix.is_some()
                || outbox.tables.iter().any(|table| table.columns.headers.is_some()),
            atomic: values.is("publisher.mode", "atomic"),
            // Nobody else manages the stream of the built-in server, so waljet may always write its metadata.
            notes: values.bool("nats.notes") || values.has_own_nats,
            ..StreamOptions::default()
        },
        lane: PublisherOptions {
            mode: match values.text("publisher.mode").as_str() {
                "atomic" => ModeChoice::Atomic,
                "fast" => ModeChoice::Fast,
                "chain" => ModeChoice::Chain,
                "lanes" => ModeChoice::Lanes,
                "serial" => ModeChoice::Serial,
                _ => ModeChoice::Auto,
            },
            shared: values.bool("publisher.shared"),
            // If the aggregate id is the event id, each event has its own key, which orders nothing.
            has_keys: outbox.tables.iter().all(|table| table.columns.aggregate_id != table.columns.id),
            window: values.size("window.max_events"),
            ack_timeout: values.duration("publisher.ack_timeout"),
            ..PublisherOptions::default()
        },
        window: WindowOptions {
            max_events: values.size("window.max_events"),
            max_bytes: values.size("window.max_bytes"),
        },
        checkpoint: CheckpointOptions {
            store: match values.text("checkpoint.store").as_str() {
                "nats" => CheckpointStore::Nats,
                "none" => CheckpointStore::None,
                _ => CheckpointStore::Postgres,
            },
            interval: values.duration("checkpoint.interval"),
            journal: values.bool("checkpoint.journal"),
        },
        catches_up: values.is("postgres.on_gap", "catch-up"),
        in_doubt: match values.text("postgres.in_doubt").as_str() {
            "publish" => InDoubt::Publish,
            "skip" => InDoubt::Skip,
            _ => InDoubt::Halt,
        },
        replay_window: ReplayWindow {
            age: values.duration("replay.window"),
            max_bytes: Some(values.number("replay.max_bytes")).filter(|bytes| *bytes > 0),
        },
        dead_letters: DeadLetterOptions {
            order: match values.text("dead_letter.order").as_str() {
                "halt" => DeadLetterOrder::Halt,
                "pass" => DeadLetterOrder::Pass,
                _ => DeadLetterOrder::Park,
            },
            max_events: values.size("dead_letter.max_events"),
            keep: values.duration("dead_letter.keep"),
            keep_payload: values.duration("dead_letter.keep_payload"),
            by_id: false,
        },
        dead_letter_store: match values.text("dead_letter.store").as_str() {
            "nats" => DeadLetterStore::Nats,
            _ => DeadLetterStore::Postgres,
        },
        has_own_broker: values.has_own_nats,
        sets_up_tables: false,
        max_store: (!values.is("serve.max_store", "all")).then(|| values.number("serve.max_store")),
        target_replays: values.list("deliver.replays"),
        reader_databases: ["dispatch.databases", "consumers.databases"]
            .into_iter()
            .flat_map(|path| libpq::databases(values, path))
            .collect(),
        retention: Retention {
            mode: match values.text("retention.mode").as_str() {
                "delete" => Some(RetentionMode::Delete),
                "partitions" => Some(RetentionMode::Partitions),
                _ => None,
            },
            keep: values.duration("retention.keep"),
            interval: values.duration("retention.interval"),
            partition: values.duration("retention.partition"),
            detach: values.bool("retention.detach"),
            stream: values.bool("retention.stream"),
            rows_since: None,
        },
        retry: RetryOptions { min: values.duration("retry.initial"), max: values.duration("retry.max") },
        timer_mode: match values.value("outbox.timers") {
            Some(ConfigValue::Bool(true)) => TimerMode::On,
            Some(ConfigValue::Bool(false)) => TimerMode::Off,
            _ => TimerMode::Auto,
        },
        outbox,
        route,
        headers,
        assumed,
        tracing,
        ignored,
        labels: LabelOptions {
            event_type: values.bool("metrics.event_type"),
            tenant: values.bool("metrics.tenant"),
            max_series: values.size("metrics.max_series"),
        },
        drain_timeout: values.duration("shutdown.drain_timeout"),
    };
    // The journal (the relay's record of published events) is kept only if it can be used to restore the stream.
    relay.stream.has_journal = relay.why_no_journal().is_none();
    Config {
        dispatch: crate::dispatch::build(values, &relay),
        relay,
        servers: ServerSelection::of(values),
        redact: values.redacted_names(),
        consumer_databases: libpq::databases(values, "consumers.databases"),
        standby_is_ready: false,
        warnings: super::event_values::warnings(values.entries.iter().map(|entry| &entry.path), |path| {
            values.list(path)
        }),
        stored_settings: super::stored::StoredSettings::of(values),
        serve_name: values.text_if("serve.name"),
        deliver,
        admin_listen: values.text_if("admin.listen").filter(|listen| listen != "off"),
        admin_token: values.token("admin.token"),
        redacts_all: false,
        admin_is_open: false,
        log: LogConfig { format: values.text("log.format"), level: values.text("log.level") },
    }
}

/// Returns, for each table, the optional columns that are named only by its preset and may therefore not exist.
fn assumed_columns(values: &Effective) -> Vec<Vec<String>> {
    let preset_column = |path: String| match values.entry(&path)? {
        ResolvedKey { origin: ValueOrigin::Preset(_), value: Some(ConfigValue::Text(column)), .. } => {
            Some(column.clone())
        }
        _ => None,
    };
    let names = ["headers", "tenant_id", "schema_version", "sequence", "xid", "created_at"];
    let columns = |(section, _): (String, TableName)| {
        names.iter().filter_map(|name| preset_column(format!("{section}.columns.{name}"))).collect()
    };
    check::tables(values).into_iter().map(columns).collect()
}

/// Builds `[postgres]`, with the columns that each table must have, and the `assumed` ones that it may lack.
fn build_source(values: &Effective, outbox: &OutboxOptions, assumed: &[Vec<String>], route: &Route) -> SourceOptions {
    let connect = libpq::connect(values).expect("the connection options were checked");
    let table = |(table, assumed): (&OutboxTable, &Vec<String>)| {
        let columns = &table.columns;
        let optional =
            [&columns.headers, &columns.tenant_id, &columns.schema_version, &columns.not_before].into_iter().flatten();
        let optional = optional.map(String::as_str).filter(|name| constant(name).is_none());
        // An optional column is required if the user has named it, but may be missing if only the preset names it.
        let (named_by_preset, named_by_user): (Vec<&str>, Vec<&str>) =
            optional.partition(|name| assumed.iter().any(|one| one == name));
        let subject_columns = route.template_of(&table.to_string()).columns();
        // Without its column, a rule would publish the events that it is meant to drop. But with several sources, it
        // may be meant for only some of them.
        let is_only_source = outbox.tables.len() == 1 && outbox.message_prefix.is_none();
        let drop_columns = route.drop_columns_of(&table.to_string()).into_iter().filter(|_| is_only_source);
        let mut all: Vec<String> = Vec::new();
        for name in columns.required().chain(named_by_user).chain(subject_columns).chain(drop_columns) {
            if !all.iter().any(|known| known == name) {
                all.push(name.to_owned());
            }
        }
        let assumed = named_by_preset.into_iter().map(str::to_owned).filter(|name| !all.contains(name)).collect();
        let earlier = columns.earlier.iter().map(|(_, earlier)| earlier).filter(|name| !name.is_empty());
        SourceTable {
            name: TableName::new(&table.schema, &table.name),
            columns: all.into(),
            assumed,
            further: columns.further.iter().chain(&columns.optional_in_templates).cloned().collect(),
            earlier: earlier.cloned().collect(),
            plain_ids: outbox.event_ids(table) == EventIds::Plain,
        }
    };
    let tables = outbox.tables.iter().zip(assumed).map(table).collect();
    let source = SourceOptions {
        messages: outbox.message_prefix.clone().map_or(Messages::Off, Messages::On),
        streaming: values.bool("postgres.streaming"),
        wait_until_visible: values.bool("postgres.wait_until_visible"),
        heartbeat: values.duration("postgres.heartbeat"),
        // A short `wal_sender_timeout` lets a standby relay take over as quickly as with polling. It is not used with a
        // replay window, because it can cause needless reconnects, and each one decodes the whole window again.
        default_sender_timeout: values.duration("replay.window").is_zero().then_some(LEASE),
        ..SourceOptions::new(connect, values.text("postgres.slot"), values.text("postgres.publication"), tables)
    };
    if values.is("postgres.source", "poll") {
        source.polling(outbox.tables.iter().map(PolledTable::of).collect())
    } else {
        source
    }
}

/// Builds `[headers]` and `[cloudevents]`.
fn build_headers(values: &Effective) -> HeaderOptions {
    let mode = match values.text("cloudevents.mode").as_str() {
        "binary" => Some(CloudEventMode::Binary),
        "structured" => Some(CloudEventMode::Structured),
        _ => None,
    };
    HeaderOptions {
        aggregate_type: values.header("headers.aggregate_type"),
        event_type: values.header("headers.event_type"),
        schema_version: values.header("headers.schema_version"),
        tenant_id: values.header("headers.tenant_id"),
        content_type: values.text_if("headers.content_type"),
        columns: values.named_columns("headers.columns"),
        templates: templates::headers(values),
        verbatim: values.bool("headers.verbatim"),
        cloud_events: mode.map(|mode| CloudEventOptions {
            mode,
            source: values.text("cloudevents.source"),
            type_prefix: values.text_if("cloudevents.type_prefix").unwrap_or_default(),
            extensions: values.named_columns("cloudevents.extensions"),
        }),
    }
}

/// The `outbox.columns` keys of the columns that make up an event.
const COLUMN_KEYS: [&str; 11] = [
    "id",
    "aggregate_type",
    "aggregate_id",
    "event_type",
    "subject",
    "payload",
    "headers",
    "tenant_id",
    "schema_version",
    "xid",
    "not_before",
];

/// The constant that stands in for the payload of a table whose body template needs none.
const NO_PAYLOAD: &str = "={}";

/// Builds `[outbox]` and `[[outbox.tables]]`; the presets have filled in the columns.
fn build_outbox(values: &Effective, route: &Route, headers: &HeaderOptions) -> OutboxOptions {
    let sections = check::tables(values);
    let message_prefix = values.text_if("outbox.message_prefix");
    let header_template_columns: BTreeSet<&str> =
        headers.templates.iter().flat_map(|header| header.value.columns()).collect();
    // Header templates apply to all tables and logical messages. With several of these sources, some may lack a
    // template's column, so the column is required only if there is a single source.
    let is_only_source = sections.len() == 1 && message_prefix.is_none();

    let mut tables = Vec::new();
    for (section, TableName { schema, name }) in sections {
        let body = templates::body(values, &section);
        let mut in_templates: BTreeSet<&str> = body.iter().flat_map(|body| body.columns()).collect();
        if is_only_source {
            in_templates.extend(&header_template_columns);
        }
        let table = format!("{schema}.{name}");
        in_templates.extend(route.template_of(&table).json_columns());
        let mut optional = header_template_columns.clone();
        optional.extend(route.json_columns_of(&table));
        let column = |key: &str| column_names(&values.text(&format!("{section}.columns.{key}"))).current;
        let column_if = |key: &str| Some(column_names(&values.text_if(&format!("{section}.columns.{key}"))?).current);
        let columns = Columns {
            id: column("id"),
            aggregate_type: column_if("aggregate_type").unwrap_or_else(|| Columns::NO_AGGREGATE_TYPE.to_owned()),
            aggregate_id: column("aggregate_id"),
            allows_null_key: values.is(&format!("{section}.null_key"), "own"),
            event_type: column("event_type"),
            payload: column_if("payload").unwrap_or_else(|| NO_PAYLOAD.to_owned()),
            headers: column_if("headers"),
            tenant_id: column_if("tenant_id"),
            schema_version: column_if("schema_version"),
            sequence: column_if("sequence"),
            xid: column_if("xid"),
            created_at: column_if("created_at"),
            created_at_zone: ColumnZone::Exact,
            not_before: column_if("not_before"),
            time_zone: (values.text_if(&format!("{section}.time_zone")))
                .or_else(|| values.text_if("outbox.time_zone"))
                .and_then(|name| TimeZone::named(&name)),
            further: extra_columns(route, headers, &table),
            optional_in_templates: optional.difference(&in_templates).map(ToString::to_string).collect(),
            in_templates: in_templates.into_iter().map(str::to_owned).collect(),
            earlier: renamed_columns(values, &section),
        };
        let json_only = values.text(&format!("{section}.payload_format")) == "json";
        let id_prefix = values.plain(&format!("{section}.id_prefix"));
        tables.push(OutboxTable { schema, name, columns: columns.into(), json_only, id_prefix, body });
    }

    // A logical message has no columns, so routing and headers read the JSON members with these names instead.
    let mut members: BTreeSet<String> = BTreeSet::new();
    if let Some(prefix) = &message_prefix {
        members.extend(extra_columns(route, headers, &format!("message:{prefix}")));
        let is_extra = |name: &&str| Columns::waljet().required().all(|field| field != *name);
        // Those members cannot be objects, so `{json.COLUMN.KEY}` reads only the payload and the headers of a message.
        let whole_columns = headers.templates.iter().flat_map(|header| header.value.whole_columns());
        members.extend(whole_columns.filter(is_extra).map(str::to_owned));
    }
    OutboxOptions { tables, message_members: members.into_iter().collect(), message_prefix, ..OutboxOptions::default() }
}

/// Returns the additional columns that routing, headers and CloudEvents extensions read from a table, sorted by name.
fn extra_columns(route: &Route, headers: &HeaderOptions, table: &str) -> Vec<String> {
    let extensions = headers.cloud_events.iter().flat_map(|options| &options.extensions);
    let header_columns = headers.columns.iter().chain(extensions).map(|(column, _)| column.as_str());
    let all: BTreeSet<&str> = route.columns_of(table).into_iter().chain(header_columns).collect();
    all.into_iter().map(str::to_owned).collect()
}

/// Returns a pair (current name, earlier name) for each renamed column of the table in `section`.
fn renamed_columns(values: &Effective, section: &str) -> Vec<(String, String)> {
    let event_columns = COLUMN_KEYS.iter().filter_map(|key| values.text_if(&format!("{section}.columns.{key}")));
    let other_columns = values.list(&format!("{section}.columns.renamed"));
    event_columns.chain(other_columns).flat_map(|column| column_names(&column).renames).collect()
}

/// Builds `[tracing]`. Returns `None` if tracing is off.
fn build_tracing(values: &Effective) -> Option<TracingOptions> {
    // A later value replaces an earlier one.
    let mut resource = BTreeMap::from([(SERVICE_NAME.to_owned(), "waljet".to_owned())]);
    for item in values.list("tracing.resource_attributes") {
        resource.extend(otlp::pair(&item).map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    resource.extend(values.text_if("tracing.service_name").map(|name| (SERVICE_NAME.to_owned(), name)));
    Some(TracingOptions {
        endpoint: otlp::endpoint(&values.text("tracing.endpoint"))?,
        headers: values.exposed("tracing.headers").and_then(|text| parse_headers(&text)).unwrap_or_default(),
        headers_file: values.renewable_file("tracing.headers"),
        resource,
        sample_ratio: values.share("tracing.sample_ratio"),
        timeout: values.duration("tracing.timeout"),
        ca_file: values.path("tracing.ca"),
        stream: values.text("nats.stream"),
    })
}

/// The attribute that names a service.
const SERVICE_NAME: &str = "service.name";

/// Builds `[nats]`.
fn build_nats(values: &Effective) -> NatsOptions {
    let tls = TlsOptions {
        required: values.bool("nats.tls.required"),
        first: values.bool("nats.tls.first"),
        ca_file: values.path("nats.tls.ca"),
        cert_file: values.path("nats.tls.cert"),
        key_file: values.path("nats.tls.key"),
    };
    NatsOptions {
        servers: values.urls("nats.url"),
        servers_file: values.file("nats.url"),
        auth: build_auth(values),
        // The built-in server listens only on loopback, and has no certificate.
        tls: if values.has_own_nats { TlsOptions::default() } else { tls },
        domain: values.text_if("nats.domain"),
        api_prefix: values.text_if("nats.api_prefix"),
        inbox_prefix: values.text_if("nats.inbox_prefix"),
        ..NatsOptions::default()
    }
}

/// Returns the NATS authentication method that is configured. Validation has ensured that there is at most one.
fn build_auth(values: &Effective) -> Auth {
    let secret = |path| values.secret(path);
    if let Some(file) = values.path("nats.credentials") {
        return Auth::Credentials(file);
    }
    if let Some(token) = secret("nats.token") {
        return Auth::Token(token);
    }
    match (values.text_if("nats.user"), secret("nats.password"), secret("nats.nkey"), secret("nats.jwt")) {
        (Some(user), Some(password), _, _) => Auth::UserPassword { user, password },
        (_, _, Some(seed), Some(jwt)) => Auth::Jwt { jwt, seed },
        (_, _, Some(seed), None) => Auth::NKey(seed),
        _ => Auth::None,
    }
}
