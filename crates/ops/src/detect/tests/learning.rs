//! Tests of pairing and template inference. Messages are written as `subject name=value… body`.

use waljet_jetstream::RecentMessage;
use waljet_pipeline::TimeZone;

use super::super::messages::StreamSample;
use super::super::pairing::Candidates;
use super::super::plan::ConfigPlan;
use super::super::secrets::{is_secret_name, is_secret_value};
use super::super::{learned_plan, time_zone, values};
use super::{assert_has, streams, table};
use crate::Redaction;

/// The columns of all cases. `#` in a message is the number of its row, and `@` is its type.
const COLUMNS: &str =
    r#"id int8 unique = 1 | 2 | 3; type text = made | paid | sent; payload jsonb = {"n":1} | {"n":2} | {"n":3}"#;

fn redaction() -> Redaction {
    Redaction::of(&waljet_config::parsed("postgres.url = 'postgres://a@b/c'"))
}

/// Builds the message for row `number` (1 to 3) from the notation above.
fn message(text: &str, number: usize) -> RecentMessage {
    let text = text.replace('#', &number.to_string()).replace('@', ["made", "paid", "sent"][number - 1]);
    let words: Vec<_> = text.split(' ').collect();
    let headers = words[1..words.len() - 1].iter().map(|word| word.split_once('=').unwrap());
    RecentMessage {
        sequence: number as u64,
        time: values::instant("2027-01-04T23:00:00Z").unwrap(),
        subject: words[0].to_owned(),
        headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        body: words[words.len() - 1].into(),
    }
}

/// Runs the detection on three rows and their messages of the form `text`. Returns the pair count and the settings.
fn learn(more_columns: &str, text: &str) -> (usize, Vec<super::Setting>) {
    learn_from(3, more_columns, text)
}

/// Like `learn`, with messages for only the first `count` rows.
fn learn_from(count: usize, more_columns: &str, text: &str) -> (usize, Vec<super::Setting>) {
    let (pairs, settings, _) = learn_messages(more_columns, (1..=count).map(|number| message(text, number)).collect());
    (pairs, settings)
}

/// Like `learn`, with any messages. Also returns the notes and warnings.
fn learn_messages(more_columns: &str, messages: Vec<RecentMessage>) -> (usize, Vec<super::Setting>, Vec<String>) {
    learn_table(&format!("{COLUMNS}{more_columns}"), messages)
}

fn learn_table(columns: &str, messages: Vec<RecentMessage>) -> (usize, Vec<super::Setting>, Vec<String>) {
    let (tables, streams) = ([table(columns)], streams(&["s.> t.*"]));
    let samples = [StreamSample { stream: &streams[0], messages, failure: None }];
    let guess = ConfigPlan::guess(&tables, &streams);
    let pairing = Candidates::new(&samples, &redaction()).pair(&guess, &tables);
    let (plan, lines) = learned_plan(&guess, &pairing, &samples, &redaction());
    (pairing.tables.iter().map(|pairs| pairs.messages.len()).sum(), plan.settings(), lines)
}

#[test]
fn a_message_is_paired_by_its_id_or_payload_unless_that_may_be_a_coincidence() {
    // Each case has the form of the three messages, and how many of them are paired.
    for (text, expected) in [
        (r#"s.x {"n":#}"#, 3),
        (r#"s.x {"data":"{\"n\":#.0}"}"#, 3),
        (r##"s.@ id={"schema":{},"payload":"#"} x"##, 3),
        ("s.@ Nats-Msg-Id=outbox-# x", 3),
        ("s.x Nats-Msg-Id=# x", 3),
        (r#"s.x {"n":1}"#, 1),
        (r#"s.@ {"quantity":#}"#, 0),
        (r#"s.@ {"causation_id":#}"#, 0),
    ] {
        assert_eq!(learn("", text).0, expected, "{text}");
    }
    for columns in ["; topic text = t.a | t.b | t.c", "; sent_at timestamp null = NULL | NULL | NULL"] {
        assert_eq!(learn(columns, "s.x Nats-Msg-Id=# x").0, 0, "{columns}");
    }
    assert_eq!(learn("; doc jsonb = {} | {} | {}", "s.@ Nats-Msg-Id=#0 {}").0, 0, "the ids are those of deleted rows");
}

#[test]
fn a_consumers_copies_in_the_same_stream_are_not_taken_for_the_relays_messages() {
    let (tables, streams) = ([table(COLUMNS)], streams(&["s.> t.*"]));
    let original = r#"s.@ {"id":#,"d":{"n":#}}"#;
    for copy in [
        r#"t.@ {"id":#,"d":{"n":#}}"#,
        r#"t.@ Nats-Msg-Id=audit-# {"id":#,"d":{"n":#}}"#,
        r#"s.@ Retry=1 {"id":#,"d":{"n":#}}"#,
    ] {
        let messages = (1..=3).flat_map(|number| [message(original, number), message(copy, number)]);
        let messages = messages.zip(1..).map(|(message, sequence)| RecentMessage { sequence, ..message }).collect();
        let samples = [StreamSample { stream: &streams[0], messages, failure: None }];
        let guess = ConfigPlan::guess(&tables, &streams);
        let pairing = Candidates::new(&samples, &redaction()).pair(&guess, &tables);
        let paired = Vec::from_iter(pairing.tables[0].messages.iter().map(|(_, message)| message.sequence));
        assert_eq!((paired, &pairing.copy_sequences), (vec![1, 3, 5], &[2, 4, 6].into()), "{copy}");
        let (plan, _) = learned_plan(&guess, &pairing, &samples, &redaction());
        assert_has(&plan.settings(), "route.subject=s.{event_type}? subjects=[s.>]");
    }
}

#[test]
fn the_time_zone_is_the_one_in_which_a_row_directly_precedes_its_message() {
    // The messages are from 23:00 UTC. Each case has the database's zone, the time of the newest row, and the setting.
    for (default, time, expected) in [
        ("America/Chicago", "04 16:59:58", "America/Chicago"),
        ("America/Chicago", "04 22:59:58", "UTC"),
        ("Europe/London", "04 22:59:58", "Europe/London?"),
        ("UTC", "04 23:00:01", "UTC"),
        ("UTC", "05 07:59:58", "Etc/GMT-9?"),
        ("America/Chicago", "04 16:30:00", "null?"),
        ("UTC", "01 00:00:00", "-"),
    ] {
        let times = format!("2027-01-01 00:00:00 | 2027-01-01 00:00:00 | 2027-01-{time}");
        let (tables, streams) = ([table(&format!("{COLUMNS}; created_at timestamp = {times}"))], streams(&["s.>"]));
        let messages = (1..=3).map(|number| message(r#"s.x {"n":#}"#, number)).collect();
        let samples = [StreamSample { stream: &streams[0], messages, failure: None }];
        let guess = ConfigPlan::guess(&tables, &streams);
        let pairing = Candidates::new(&samples, &redaction()).pair(&guess, &tables);
        let (plan, default) = (&guess.tables[0].columns, TimeZone::named(default));
        let setting = time_zone::setting(plan, |name| name == "created_at", pairing.tables.first(), default.as_ref());
        assert_has(setting.as_slice(), &format!("time_zone={expected}"));
    }
}

#[test]
fn a_second_numbered_table_gets_a_prefix_although_the_present_relay_sends_none() {
    let other = "id int8 serial unique = 11 | 12 | 13; type text = a | a | a; payload jsonb = {\"m\":1} | {\"m\":2} | {\"m\":3}";
    for (first, first_id, expected) in [("int8", "#", "public.bill:?"), ("text", "k#", "")] {
        let ids = Vec::from_iter((1..=3).map(|number| first_id.replace('#', &number.to_string()))).join(" | ");
        let columns = COLUMNS.replace("int8 unique = 1 | 2 | 3", &format!("{first} unique = {ids}"));
        let (mut tables, streams) = ([table(&columns), table(other)], streams(&["s.>"]));
        "bill".clone_into(&mut tables[1].name.name);
        let forms = [format!(r#"s.x Nats-Msg-Id={first_id} {{"n":#}}"#), r#"s.y Nats-Msg-Id=1# {"m":#}"#.to_owned()];
        let messages = forms.iter().flat_map(|form| (1..=3).map(|number| message(form, number))).collect();
        let samples = [StreamSample { stream: &streams[0], messages, failure: None }];
        let guess = ConfigPlan::guess(&tables, &streams);
        let pairing = Candidates::new(&samples, &redaction()).pair(&guess, &tables);
        let settings = learned_plan(&guess, &pairing, &samples, &redaction()).0.settings();
        let prefix = settings.iter().filter(|setting| setting.key == "outbox.tables.0.id_prefix").cloned();
        assert_has(&Vec::from_iter(prefix), &format!("id_prefix={expected}"));
    }
}

#[test]
fn columns_come_before_constants_but_not_those_of_the_poller() {
    for (columns, text, expected) in [
        ("", r#"s.@ {"n":#}"#, "route.subject=s.{event_type}? subjects=[s.>] stream=s.> body=-"),
        ("", r#"t.x@ {"n":#}"#, "route.subject=t.x{event_type}? subjects=[t.*]"),
        ("; zone text = eu | eu | eu", r#"s.eu.all {"n":#}"#, "route.subject=s.{column.zone}.all?"),
        ("; zone text = eu | eu | eu", r#"s.eu-west {"n":#}"#, "route.subject=s.eu-west? subjects=[s.eu-west]"),
        ("; to text = a.b | a.c | a.d", r#"s.a.x {"n":#}"#, "route.subject=s.a.x?"),
        ("; to text = x.1 | x.2 | x.3", r#"s.x.# {"n":#}"#, "route.subject=s.{event_type}? event_type=to"),
        ("; to text = s.1 | s.2 | s.3", r#"s.# {"n":#}"#, "columns.subject=to route.subject=-"),
        ("; ref text unique = k1 | k2 | k3", r#"s.x Nats-Msg-Id=o:k# {"n":#}"#, "id=ref id_prefix=o:?"),
        ("; ref text = k | k | k", r#"s.x Nats-Msg-Id=k {"n":#}"#, "id=id"),
        ("; v int4 = 1 | 1 | 1", r#"s.x V=1 W=1.0 {"n":#}"#, "headers.columns=[v:V]"),
        ("; attempts int4 = 1 | 1 | 1; status text = ok | ok | ok", r#"s.x A=1 S=ok {"n":#}"#, "headers.columns=-"),
        ("", r#"s.x Aggregate-Id=@ {"n":#}"#, "aggregate_id=type headers.columns=-"),
        (
            r#"; meta jsonb = {"a":1} | {"a":2} | {"a":3}"#,
            r#"s.x a=# {"n":#}"#,
            "columns.headers=meta headers.columns=-",
        ),
        (r#"; meta jsonb = {"a":1} | {"a":2} | {"a":3}"#, r#"s.x {"n":#}"#, "columns.headers=?"),
    ] {
        assert_has(&learn(columns, text).1, expected);
    }
}

#[test]
fn a_body_keeps_its_order_and_types_and_leaves_out_what_is_not_from_the_row() {
    for (columns, body, expected) in [
        ("", r#"{"z":#,"s":"x#","d":{"n":#}}"#, r#"{"z":"{column.id}","s":"x{column.id}","d":"{column.payload}"}"#),
        ("", r#""{\"n\":#}""#, r#""{column.payload:text}""#),
        ("", r#"{"d":{"n":#},"c":"{x}","r":#0,"token":"x"}"#, r#"{"d":"{column.payload}","c":"{{x}}"}"#),
        (
            "; a text null = NULL | NULL | NULL; b_id text null = NULL | NULL | NULL",
            r#"{"d":{"n":#},"bId":null,"c":null}"#,
            r#"{"d":"{column.payload}","bId":"{column.b_id}","c":null}"#,
        ),
        ("; doc text = [1] | [2] | [3]", r#"[[#],{"n":#}]"#, r#"["{column.doc:json}","{column.payload}"]"#),
    ] {
        let (_, settings) = learn(columns, &format!("s.x {body}"));
        assert_eq!(settings.iter().find(|setting| setting.key == "outbox.body").unwrap().value, expected);
    }
}

#[test]
fn counters_dates_attributes_and_values_of_few_payloads_stay_out_of_templates() {
    for counter in ["attempts", "try_count", "num_tries", "delivery_count", "send_count", "fail_count"] {
        let (_, settings) = learn(&format!("; {counter} int4 null = 1 | 1 | 1"), r#"s.x {"version":1,"d":{"n":#}}"#);
        assert_has(&settings, "body={version:1,d:{column.payload}}?");
    }
    let (shard, doc) = ("; shard int4 = 7 | 7 | 7", r#"; doc jsonb = {"a":[42,"ann"]} | {"a":[42,"ann"]} | {}"#);
    // Each case has the number of messages, extra columns, an extra member of the body, and the expected end of the
    // template. A bare `}` means that the member is left out.
    for (count, columns, member, expected) in [
        (3, shard, r#""version":7"#, ",version:{column.shard}}?"),
        (3, shard, r#""shard":7"#, ",shard:{column.shard}}"),
        (3, "", r#""date":"2027-01-04""#, "}"),
        (3, "", r#""path":"day/2027/01/05""#, "}"),
        (3, "", r#""api":"2024-01-01""#, ",api:2024-01-01}?"),
        (3, "", r#""a":[{"Key":"Authorization","Value":"hunter2"}]"#, "}"),
        (3, "", r#""a":[{"Header":"Authorization","StringValue":"hunter2"}]"#, "}"),
        (3, "", r#""a":[["password","hunter2"]]"#, "}"),
        (3, "", r#""a":[["region","eu"]]"#, ",a:[[region,eu]]}?"),
        (2, doc, r#""total":42"#, "}"),
        (2, doc, r#""who":"user-ann""#, "}"),
        (2, doc, r#""source":"shop""#, ",source:shop}?"),
    ] {
        let (_, settings) = learn_from(count, columns, &format!(r#"s.x {{"d":{{"n":#}},{member}}}"#));
        assert_has(&settings, &format!("body={{d:{{column.payload}}{expected}"));
    }
    assert_has(&learn("", r#"s.2027.01.04 {"n":#}"#).1, "route.subject=s.{event_type}?");
}

#[test]
fn a_member_of_a_json_column_explains_only_what_no_column_does() {
    let meta = r#"; doc jsonb = {"to":{"zone":"eu"},"v":7,"app":"shop","path":"a.b","ref":"k1"} | {"to":{"zone":"us"},"v":8,"app":"shop","path":"a.c","ref":"k2"} | {"to":{"zone":"jp"},"v":9,"app":"shop","path":"a.d","ref":"k3"}"#;
    // `ZONE` and `NUMBER` stand for the members `to.zone` and `v` of a message's row.
    for (text, expected) in [
        (r#"s.ZONE.@ {"n":#}"#, "route.subject=s.{json.doc.to.zone}.{event_type}? subjects=[s.>]"),
        (r#"s.x Zone=ZONE {"n":#}"#, "headers.text=[Zone:_{json.doc.to.zone}] headers.columns=-"),
        (r#"s.x {"d":{"n":#},"z":"ZONE","w":NUMBER}"#, "body={d:{column.payload},z:{json.doc.to.zone},w:{json.doc.v}}"),
        (r#"s.x {"d":{"n":#},"w":"NUMBER"}"#, "body={d:{column.payload},w:{json.doc.v:text}}"),
        (r#"s.x {"d":{"n":#},"t":{"zone":"ZONE"}}"#, "body={d:{column.payload},t:{json.doc.to}}"),
        // A member that never varies needs a related name.
        (r#"s.x {"d":{"n":#},"app":"shop","by":"shop"}"#, "body={d:{column.payload},app:{json.doc.app},by:shop}?"),
        // A column comes first, even with fixed text.
        (r#"s.x Ref=k# {"n":#}"#, "headers.text=[Ref:_k{column.id}]?"),
        // A member can be neither the ordering key nor the id, and its dots would be escaped.
        (r#"s.x Aggregate-Id=ZONE Nats-Msg-Id=ZONE {"n":#}"#, "aggregate_id=id? id=id headers.text=-"),
        (r#"s.a.LETTER {"n":#}"#, "route.subject=s.a.{event_type}? event_type=type"),
    ] {
        let of_row = |number: usize| {
            let text = text.replace("ZONE", ["eu", "us", "jp"][number - 1]);
            message(
                &text.replace("NUMBER", &(number + 6).to_string()).replace("LETTER", &"bcd"[number - 1..number]),
                number,
            )
        };
        let (_, mut settings, _) = learn_messages(meta, (1..=3).map(of_row).collect());
        for setting in &mut settings {
            setting.value = values::json(setting.value.to_string().replace(": ", ":_")).unwrap();
        }
        assert_has(&settings, expected);
    }
}

#[test]
fn a_payload_that_the_relay_extends_is_not_reduced_to_the_members_of_the_sample() {
    let doc = r#"id int8 unique = 1 | 2 | 3; payload jsonb = {"a":"x1y"} | {"a":"x2z"} | {"a":"x3w"}"#;
    let body = |number: usize| format!(r#"s.x Nats-Msg-Id=# {{"a":"{}","id":#}}"#, ["x1y", "x2z", "x3w"][number - 1]);
    let messages = (1..=3).map(|number| message(&body(number), number)).collect();
    let (pairs, settings, _) = learn_table(doc, messages);
    assert_eq!(pairs, 3);
    assert_has(&settings, "body=- payload=payload");
}

#[test]
fn the_commit_time_replaces_the_time_of_publication_but_no_other_time() {
    // The messages were stored at 23:00 UTC.
    let created = |hour: u8| {
        let times = [1, 2, 3].map(|n| format!("2027-01-04 {hour}:59:5{n}.5"));
        format!("; created_at timestamp = {}", times.join(" | "))
    };
    for (columns, name, time, expected) in [
        (String::new(), "at", "2027-01-04T22:59:59.#Z", Some("{commit_time}")),
        (created(22), "at", "2027-01-05T01:00:00+02:00", Some("{commit_time}")),
        (created(22), "at", "2027-01-04T22:59:5#.5Z", Some("{column.created_at}")),
        (created(16), "at", "2027-01-04T22:59:5#.5Z", None),
        (String::new(), "at", "2027-01-04T23:05:00.#Z", None),
        (String::new(), "at", "2027-01-04T22:00:00.#Z", None),
        (String::new(), "signature_time", "2027-01-04T22:59:59.#Z", None),
    ] {
        let text = format!(r#"s.x {name}={time} {{"d":{{"n":#}},"{name}":"{time}"}}"#);
        let (_, settings, lines) = learn_messages(&columns, (1..=3).map(|number| message(&text, number)).collect());
        let value = |key: &str| settings.iter().find(|setting| setting.key == key).map(|setting| setting.value.clone());
        let member = expected.map(|placeholder| format!(r#","at":"{placeholder}""#)).unwrap_or_default();
        assert_eq!(value("outbox.body").unwrap(), format!(r#"{{"d":"{{column.payload}}"{member}}}"#), "{time}");
        assert_eq!(value("headers.text"), expected.map(|placeholder| [format!("at: {placeholder}")].into()), "{time}");
        let says_so = lines.iter().any(|line| line.contains("time of publication into $.at, header at;"));
        assert_eq!(says_so, expected == Some("{commit_time}"), "{time}: {lines:?}");
    }
}

#[test]
fn an_unused_aggregate_type_gets_a_comment() {
    for (column, subject) in [("to text = x.1 | x.2 | x.3", "s.x.#"), ("to text = x | y | z", "s.@")] {
        let (_, settings) =
            learn(&format!("; aggregate_type text = a | b | c; {column}"), &format!(r#"{subject} {{"n":#}}"#));
        assert_has(&settings, if subject == "s.@" { "aggregate_type=aggregate_type" } else { "aggregate_type=?" });
    }
    let tables = [table("aggregate_type text = order; topic text = a.b")];
    assert_has(&ConfigPlan::guess(&tables, &[]).settings(), "aggregate_type=? event_type=topic");
}

#[test]
fn the_debezium_messages_of_another_service_are_not_adopted() {
    for (columns, expected) in [
        ("created_at timestamptz = 2027-01-03 23:00:00+00", "stream=t.>"),
        ("created_at timestamptz = 2027-01-04 22:59:59+00", "stream=-"),
        ("topic text = s.x", "stream=s.>"),
    ] {
        let tables = [table(&format!("id text unique = a; aggregatetype text = b; payload jsonb = []; {columns}"))];
        let streams = streams(&["s.>", "t.>"]);
        let messages = vec![message(r#"t.other id="x" {"n":#}"#, 1)];
        let samples = [StreamSample { stream: &streams[1], messages, failure: None }];
        let guess = ConfigPlan::guess(&tables, &streams);
        let pairing = Candidates::new(&samples, &redaction()).pair(&guess, &tables);
        assert_has(&learned_plan(&guess, &pairing, &samples, &redaction()).0.settings(), expected);
    }
}

#[test]
fn tokens_ids_and_times_are_secret_and_ordinary_constants_are_not() {
    let secret = "ghp_16C7e42F292c6912E7710c838347Ae178B4a 01ARZ3NDEKTSV4RRFFQ69G5FAV AKIAIOSFODNN7EXAMPLE 1767225600 \
        aaaaaaaa-aaaa-4aaa-aaaa-aaaaaaaaaaaa s3cr3t tok_abc123xyz my-secret-1 xKqPzLmWvBnRtYcD 2027-01-04T12:00:00Z ann@shop.invalid https://a:b@c.invalid";
    for text in secret.split(' ').chain(["Bearer abc"]) {
        assert!(is_secret_value(&redaction(), text), "{text}");
    }
    let ordinary = "1.0 application/cloudevents+json io.debezium.data.Json OrderPaymentConfirmedV2 /shop/orders utf-8 \
        https://schemas.shop.invalid/v1 eu-west-1 v1alpha1 auth.token.v1 2024-01-01 orders@1.2.0";
    for text in ordinary.split(' ') {
        assert!(!is_secret_value(&redaction(), text), "{text}");
    }
    for name in ["traceparent", "b3", "X-B3-Sampled", "X-Api-Key", "X-Auth", "correlationId", "X-Hub-Signature"] {
        assert!(is_secret_name(&redaction(), name), "{name}");
    }
    assert!(!is_secret_name(&redaction(), "author"));
}
