//! Tests of the detection rules. Tables are written as `name type flags = value | value; …`.

mod learning;

use waljet_config::detected::read_back;
use waljet_jetstream::ExistingStream;
use waljet_postgres::{SampledColumn, TableName, TableSample};

use super::mark;
use super::plan::plan;
use super::setting::{Setting, toml};

/// Builds the table `public.mail` from columns in the notation above.
fn table(columns: &str) -> TableSample {
    let column = |text: &str| {
        let (definition, values) = text.split_once(" = ").unwrap_or((text, ""));
        let words: Vec<_> = definition.split(' ').collect();
        SampledColumn {
            name: words[0].to_owned(),
            sql_name: words[0].to_owned(),
            type_name: words[1].to_owned(),
            is_nullable: words.contains(&"null"),
            is_serial: words.contains(&"serial"),
            is_unique: words.contains(&"unique"),
            default: words.iter().find_map(|word| word.strip_prefix("default:")).map(str::to_owned),
            values: values.split_terminator(" | ").map(|text| (text != "NULL").then(|| text.to_owned())).collect(),
            ..SampledColumn::default()
        }
    };
    TableSample {
        name: TableName::new("public", "mail"),
        columns: columns.split("; ").map(column).collect(),
        merged: None,
    }
}

/// Builds one stream from each space-separated list of filters, and names it after its first filter.
fn streams(all: &[&str]) -> Vec<ExistingStream> {
    let stream = |filters: &&str| {
        let subjects: Vec<_> = filters.split(' ').map(str::to_owned).collect();
        ExistingStream { name: subjects[0].clone(), subjects, ..ExistingStream::default() }
    };
    all.iter().map(stream).collect()
}

/// Checks settings against words such as `columns.id=uuid`, whose key may be a suffix of the full key. A trailing `?`
/// means that the setting has a doubt (a comment for the user), and the value `-` that it is absent.
fn assert_has(settings: &[Setting], expected: &str) {
    for (key, value) in expected.split(' ').map(|word| word.split_once('=').unwrap()) {
        let shown =
            |of: &Setting| of.value.to_string().replace(['"', '\\'], "") + if of.doubts.is_empty() { "" } else { "?" };
        let found = settings.iter().find(|of| format!(".{}", of.key).ends_with(&format!(".{key}"))).map(shown);
        assert_eq!(found.as_deref().unwrap_or("-"), value, "{key} of {expected} in\n{}", toml(settings));
    }
}

#[test]
fn names_types_constraints_and_rows_decide_about_the_columns() {
    for (columns, expected) in [
        ("id int8 serial unique; eventId uuid unique", "id=eventId sequence=id"),
        ("id int8 unique; event_id uuid", "id=id sequence=?"),
        ("id int8 unique; dedup_key text null unique", "id=id"),
        ("no int8 serial unique; MessageId uuid = a | b", "id=MessageId?"),
        ("no int8 serial unique; MessageId uuid = a | a", "id=no"),
        ("version int4 serial = 1 | 1", "sequence=?"),
        ("sequence_number int8 null", "sequence=?"),
        ("event text; metadata jsonb; doc jsonb", "payload=doc? event_type=event headers=metadata?"),
        ("type text; event text = {}", "payload=event event_type=type"),
        ("EventPayloadJson text; options jsonb", "payload=EventPayloadJson event_type==mail?"),
        ("aggregate_type text = order; type text = paid", "aggregate_type=aggregate_type event_type=type"),
        ("aggregate_type text = order; type text = order.paid", "aggregate_type=? route.subject=outbox.{event_type}?"),
        ("aggregate_type text null = NULL; type text = paid", "aggregate_type="),
        ("id uuid unique", "aggregate_id=id? null_key=-"),
        ("key text null", "aggregate_id=key null_key=own"),
        ("partition_key text null = NULL; aggregate_id text = 7", "aggregate_id=aggregate_id null_key=-"),
        (r"headers bytea = \x7b7d | \x5b5d", "headers=headers"),
        (r#"metadata jsonb = {"user": {}}"#, "headers=?"),
        (r#"id text unique = a; headers text = {"Nats-Msg-Id": "a"}"#, "headers=headers"),
        (r#"id text unique = a; headers text = {"Nats-Msg-Id": "b"}"#, "headers=?"),
        ("updatedAt timestamp; OccurredOnUtc timestamp", "created_at=OccurredOnUtc"),
        ("available_at timestamptz; done timestamptz null; sent_at timestamptz", "created_at=sent_at?"),
        ("next_retry timestamptz null; available_at timestamptz", "not_before=available_at verbatim=-"),
        ("headers jsonb", "not_before=- verbatim=true"),
    ] {
        assert_has(&plan(&[table(columns)], &[]), expected);
    }
}

#[test]
fn the_streams_decide_about_the_subjects() {
    // Each case has the columns, the filters of the existing streams, and the expected settings.
    let cases: [(&str, &[&str], &str); 13] = [
        ("topic text = a.x | b.y", &["c.>", "a.> b.*"], "subjects=[a.>,b.*] stream=a.> notes=- shared=true?"),
        ("topic text = a.x", &["a.> b.>"], "columns.subject=topic subjects=[a.>]? route.subject=-"),
        ("topic text = a.x | a.y | b.x", &["b.>", "a.>"], "subjects=[a.>]? stream=a.>"),
        ("topic text = kafka; what text = a.x", &["a.>"], "columns.subject=what"),
        ("type text = a.x; subject text = a.y", &["a.>"], "columns.subject=subject event_type=type"),
        ("topic text = a.x; body text = x", &["a.>"], "payload=body?"),
        ("topic text = a.x", &["*.x"], "subjects=[a.x]?"),
        ("topic text = a.x | b", &[], "subjects=[a.>,b]? stream=- notes=-"),
        ("topic text = _INBOX.x", &[], "columns.subject=- event_type=topic?"),
        ("destination text = queue:a", &[], "columns.subject=-"),
        ("topic text", &["a.> b.>"], "columns.subject=topic subjects=[a.>,b.>]?"),
        ("topic text", &["a.>", "b.>"], "columns.subject=- stream=-"),
        ("type text = a.x", &["b.>", "outbox.>"], "columns.subject=- stream=outbox.>"),
    ];
    for (columns, all, expected) in cases {
        assert_has(&plan(&[table(columns)], &streams(all)), expected);
    }
}

#[test]
fn the_mark_gives_the_condition_for_unsent_rows() {
    // An empty expectation means that no condition can be derived.
    for (columns, expected) in [
        ("sent_at timestamptz; published_at timestamptz null", "published_at IS NULL"),
        ("is_processed bool null", "is_processed IS NOT TRUE"),
        ("published int2 null default:0", "coalesce(published, 0) = 0"),
        ("status text = SENT | NEW; sent_at timestamp null = x | NULL", "sent_at IS NULL"),
        ("status text = SENT | DEAD; sent_at timestamp null = NULL | NULL", "status NOT IN ('SENT', 'DEAD')"),
        ("status text null = done", "status NOT IN ('done') OR status IS NULL"),
        ("status text default:'open'::text", "status = 'open'"),
        ("published_at timestamp null = NULL; processed bool = t", "processed IS NOT TRUE"),
        ("status text default:'PENDING'::text = PENDING | RETRY", ""),
        ("state int4 default:0 = 0 | 2; sent_at timestamp null = NULL | NULL", ""),
        ("state int4 default:f()", ""),
        ("state int4 = 0 | 2", ""),
        ("times_sent int4", ""),
        ("pushed bool", "pushed IS NOT TRUE"),
        ("consumed_at timestamp null", "consumed_at IS NULL"),
        ("is_acked bool", "is_acked IS NOT TRUE"),
        ("created_at timestamp = x; enqueued_at timestamp null = x", "enqueued_at IS NULL"),
        ("enqueued_at timestamp null = x | NULL", "enqueued_at IS NULL"),
        ("enqueued_at timestamp null = x | x", ""),
        ("created_at timestamp = x; enqueued_at timestamp null = x; status text = done", "status NOT IN ('done')"),
        ("status text = enqueued | sent", "status NOT IN ('sent')"),
    ] {
        let found = mark::find(&table(columns).columns).and_then(|mark| mark.unsent);
        assert_eq!(found.unwrap_or_default(), expected, "{columns}");
    }
    let beside = |columns: &str| mark::find(&table(columns).columns).unwrap().status;
    assert_eq!(["state text; sent bool", "state text"].map(beside), [Some("state".to_owned()), None]);
}

#[test]
fn due_times_are_recognized_by_their_names_and_types() {
    for name in ["available_at", "next_at", "next_attempt", "NextRetryAt", "retry_after"] {
        let columns = table(&format!("next_attempt_no int4; retried_at timestamp; {name} timestamptz")).columns;
        assert_eq!(Vec::from_iter(mark::due_times(&columns).map(|column| column.name.as_str())), [name]);
    }
}

#[test]
fn any_names_of_several_tables_are_read_back() {
    let odd = "a\"\\\n\u{7f}#éที่\u{202e}";
    let mut second = table(&format!("{odd} int8 unique; key text null; body text"));
    second.name = TableName::new("a.b", odd);
    let tables = [table("id uuid unique = 1; topic text = a.x; body text = x"), second];
    let read = read_back(&toml(&plan(&tables, &streams(&["a.>"])))).unwrap().relay;
    assert_eq!(read.source.tables[1].name, tables[1].name);
    assert_eq!(read.outbox.tables[1].columns.id, odd);
    assert_eq!(read.stream.subject_space.filters(), ["a.>", "outbox.>"]);
}
