//! Tests of subject templates, bounds and rules.

use proptest::prelude::*;
use waljet_event::InvalidSubject;

use super::*;

const TABLE: &str = "public.outbox";

impl Route {
    /// Returns the subject of an event of a table, whether or not a rule drops it.
    fn subject(&self, event: &OutboxEvent<'_>, table: &str) -> Result<Subject, RouteError> {
        let mut text = String::new();
        match self.write((event, &|_| Ok(None)), table, true, &mut text) {
            Ok(_) => Ok(Subject::from_checked(text.into())),
            Err(EventError::Route(error)) => Err(error),
            Err(other) => panic!("{other}"),
        }
    }
}

fn event<'a>(aggregate_type: &'a str, event_type: &'a str) -> OutboxEvent<'a> {
    OutboxEvent {
        id: "1",
        aggregate_type,
        aggregate_id: "42",
        event_type,
        payload: None,
        row_headers: Vec::new(),
        tenant_id: None,
        schema_version: None,
        columns: Vec::new(),
    }
}

fn route(template: &str) -> Route {
    Route::new(template, UnsafeToken::Escape).unwrap()
}

#[test]
fn a_column_is_the_whole_subject_within_the_bounds_unless_a_rule_matches() {
    let bounds = SubjectSpace::from(vec!["orders.>".to_owned(), "payments.*".to_owned()]);
    let events = Pattern { event_type: vec!["legacy".to_owned()], ..Pattern::default() };
    let rule = Rule { events, subject: Some("payments.{aggregate_id}".parse().unwrap()) };
    for type_column in ["topic", "type"] {
        let tables = vec![(TABLE.to_owned(), Template::of_column("topic", type_column))];
        let route = route("outbox.{id}").within(bounds.clone()).with(tables, vec![rule.clone()]).unwrap();
        let subject = |topic: &str| {
            let columns = vec![("topic".to_owned(), topic.to_owned())];
            let event_type = if type_column == "topic" { topic } else { "Created" };
            route.subject(&OutboxEvent { columns, ..event("", event_type) }, TABLE).map(|made| made.to_string())
        };
        for topic in ["orders.created", "orders.42.100%", "payments.zapłacono"] {
            assert_eq!(subject(topic).unwrap(), topic);
        }
        for topic in ["orders", "payments.card.taken", "outbox.1", "_WALJET_WORK.billing"] {
            assert_eq!(subject(topic), Err(RouteError::Outside(bounds.clone())));
        }
        for topic in ["orders.>", "orders.*", "orders.a b", "orders.a\r\n", "orders..a", "$JS.API.INFO"] {
            assert!(matches!(subject(topic), Err(RouteError::Subject(_))), "{topic:?}");
        }
        assert!(matches!(subject(""), Err(RouteError::Empty(_))));
        assert_eq!(route.subject(&event("", "legacy"), TABLE).unwrap().as_str(), "payments.42");
        assert_eq!(route.with_template("again.{id}").unwrap().subject_space(), "again.>".into());
    }
}

#[test]
fn a_template_may_begin_with_a_placeholder_only_within_bounds() {
    let bounds = SubjectSpace::from(vec!["order.events".to_owned(), "invoice.events".to_owned()]);
    let bounded = Route::with_bounds("{aggregate_type}.events", UnsafeToken::Escape, Some(bounds)).unwrap();
    assert_eq!(bounded.subject(&event("order", "paid"), TABLE).unwrap().as_str(), "order.events");
    for other in ["user", "_INBOX", "$JS", "*", "order.events"] {
        assert!(bounded.subject(&event(other, "paid"), TABLE).is_err(), "{other}");
    }
    let of_table = vec![(TABLE.to_owned(), "{aggregate_type}.events".parse().unwrap())];
    assert_eq!(route("outbox.{id}").with(of_table, Vec::new()), Err(InvalidTemplate::Prefix));
    assert_eq!(bounded.with_template("{aggregate_type}.again"), Err(InvalidTemplate::Prefix));
}

#[test]
fn a_whole_type_keeps_its_dots_and_stays_below_the_prefix() {
    let usual = route("outbox.{aggregate_type}.{event_type}");
    for (whole_type, subject) in [
        ("email.sign_up", "outbox.email.sign_up"),
        ("OrderCreated", "outbox.OrderCreated"),
        ("a.*.b c.>", "outbox.a.%2A.b%20c.%3E"),
        ("a..b.", "outbox.a%2E%2Eb%2E"),
    ] {
        assert_eq!(usual.subject(&event("", whole_type), TABLE).unwrap().as_str(), subject);
    }
    let strict = Route::new("o.{event_type}", UnsafeToken::Refuse).unwrap();
    assert_eq!(strict.subject(&event("", "a.b"), TABLE).unwrap().as_str(), "o.a.b");
    assert_eq!(strict.subject(&event("", "a.*"), TABLE), Err(RouteError::Unsafe("event_type".into())));
    assert!(!usual.template.needs_aggregate_type());
    for template in ["o.{aggregate_type}", "o.{aggregate_type}-{event_type}"] {
        assert!(route(template).template.needs_aggregate_type());
        assert_eq!(route(template).subject(&event("", "a"), TABLE), Err(RouteError::Empty("aggregate_type".into())));
    }
}

#[test]
fn the_default_template_makes_three_tokens() {
    let route = route("outbox.{aggregate_type}.{event_type}");
    assert_eq!(route.subject(&event("order", "created"), TABLE).unwrap().as_str(), "outbox.order.created");
    assert_eq!(route.subject_space().to_string(), "outbox.>");
    assert_eq!(route.to_string(), "outbox.{aggregate_type}.{event_type}");
}

#[test]
fn the_subject_space_is_the_literal_tokens_before_the_first_field() {
    assert_eq!(route("a.b.x-{id}.c").subject_space().to_string(), "a.b.>");
    assert_eq!(route("fixed.subject").subject_space().to_string(), "fixed.subject");
}

#[test]
fn a_subject_chosen_by_an_operator_must_be_within_the_route() {
    let route = route("a.b.{id}");
    assert_eq!(route.admit("a.b.c.d").unwrap().as_str(), "a.b.c.d");
    assert_eq!(route.admit("a.c"), Err(RouteError::Outside("a.b.>".into())));
    assert_eq!(route.admit("a.b."), Err(RouteError::Subject(InvalidSubject::EmptyToken)));
    assert_eq!(route.admit("a.b.>"), Err(RouteError::Subject(InvalidSubject::Character)));
}

#[test]
fn a_template_whose_first_token_is_not_literal_is_refused() {
    let why = |template: &str| Route::new(template, UnsafeToken::Escape).map(|_| ());
    assert_eq!(why("{event_type}.x"), Err(InvalidTemplate::Prefix));
    assert_eq!(why("outbox-{event_type}.x"), Err(InvalidTemplate::Prefix));
    for name in ["colour", "column.", "header."] {
        assert_eq!(why(&format!("a.{{{name}}}")), Err(InvalidTemplate::Field(name.into())));
    }
    for template in ["a.{id", "a.id}", "a.{id}}"] {
        assert_eq!(why(template), Err(InvalidTemplate::Brace), "{template}");
    }
    assert_eq!(why("a..{id}"), Err(InvalidTemplate::Literal(InvalidSubject::EmptyToken)));
    assert_eq!(why("$JS.{id}"), Err(InvalidTemplate::Literal(InvalidSubject::Reserved)));
}

#[test]
fn a_value_that_could_add_tokens_or_wildcards_is_escaped_or_refused() {
    let subject = route("o.{aggregate_type}.{event_type}").subject(&event("a.b *>%", "x\ty"), TABLE).unwrap();
    assert_eq!(subject.as_str(), "o.a%2Eb%20%2A%3E%25.x%09y");
    let strict = Route::new("o.{aggregate_type}", UnsafeToken::Refuse).unwrap();
    assert_eq!(strict.subject(&event("a.b", "x"), TABLE), Err(RouteError::Unsafe("aggregate_type".into())));
}

#[test]
fn an_empty_or_missing_value_is_refused_with_its_name() {
    let why = |template: &str| route(template).subject(&event("a", ""), TABLE).unwrap_err();
    for name in ["event_type", "tenant_id", "column.region", "header.region"] {
        assert_eq!(why(&format!("o.{{{name}}}")), RouteError::Empty(name.into()));
    }
}

#[test]
fn further_columns_and_headers_can_be_tokens() {
    let route = route("o.{column.Region}.{header.x-kind}.{id}");
    let mut event = event("a", "b");
    event.columns = vec![("Region".into(), "eu.west".into())];
    event.row_headers = vec![("X-Kind".into(), "k".into())];
    assert_eq!(route.subject(&event, TABLE).unwrap().as_str(), "o.eu%2Ewest.k.1");
    assert_eq!(route.columns_of(TABLE), ["Region"]);
    assert_eq!(route.to_string(), "o.{column.Region}.{header.x-kind}.{id}");
}

#[test]
fn a_partition_depends_on_the_ordering_key_only() {
    let route = route("o.{event_type}.{partition:16}");
    assert_eq!(route.to_string(), "o.{event_type}.{partition:16}");
    // What nats-server 2.15 makes of outbox.order.42 with {{partition(16,1,2)}}.
    for what in ["created", "paid"] {
        assert_eq!(route.subject(&event("order", what), TABLE).unwrap().as_str(), format!("o.{what}.1"));
    }
    for number in ["", "0", "-1", "65537", "x"] {
        let why = Route::new(&format!("o.{{partition:{number}}}"), UnsafeToken::Escape).map(|_| ());
        assert_eq!(why, Err(InvalidTemplate::Partitions(number.into())));
    }
}

#[test]
fn the_first_rule_that_fits_decides_and_then_the_tables_own_template() {
    let list = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let rule = |events, subject: Option<&str>| Rule { events, subject: subject.map(|text| text.parse().unwrap()) };
    let rules = vec![
        rule(Pattern { event_type: list(&["debug.*", "noise"]), ..Pattern::default() }, None),
        rule(
            Pattern { aggregate_type: list(&["order"]), tenant_id: list(&["acme"]), ..Pattern::default() },
            Some("outbox.big.{event_type}"),
        ),
        rule(Pattern { table: list(&["billing.*"]), ..Pattern::default() }, Some("outbox.money.{column.currency}")),
    ];
    let own = vec![("app.events".to_owned(), "outbox.app.{id}".parse().unwrap())];
    let route = route("outbox.all.{event_type}").with(own, rules).unwrap();
    let subject = |event: &OutboxEvent<'_>, table| route.subject(event, table).map(|subject| subject.to_string());
    let acme = OutboxEvent { tenant_id: Some("acme"), ..event("order", "paid") };
    let drops = |event: &OutboxEvent<'_>, table| {
        route.write((event, &|_| Ok(None)), table, false, &mut String::new()) == Ok(false)
    };
    assert!(drops(&event("a", "debug.x"), TABLE) && drops(&event("a", "noise"), "billing.x"));
    assert!(!drops(&acme, TABLE) && !drops(&event("a", "noisy"), TABLE));
    assert_eq!(subject(&acme, TABLE).unwrap(), "outbox.big.paid");
    assert_eq!(subject(&event("order", "paid"), TABLE).unwrap(), "outbox.all.paid");
    assert_eq!(subject(&event("order", "paid"), "app.events").unwrap(), "outbox.app.1");
    assert_eq!(subject(&event("order", "paid"), "billing.x"), Err(RouteError::Empty("column.currency".into())));
    // An event that an operator retries has a subject although a rule drops it.
    assert_eq!(subject(&event("order", "noise"), TABLE).unwrap(), "outbox.all.noise");
    assert_eq!(route.subject_space().to_string(), "outbox.>");
    assert_eq!((route.columns_of("billing.x"), route.columns_of(TABLE)), (vec!["currency"], vec![]));
}

#[test]
fn the_subject_space_is_the_longest_common_prefix() {
    let with = |template: &str, other: &str| {
        let other = vec![("t".to_owned(), other.parse().unwrap())];
        route(template).with(other, Vec::new()).map(|route| route.subject_space().to_string())
    };
    assert_eq!(with("a.b.{id}", "a.b.c.{id}").unwrap(), "a.b.>");
    assert_eq!(with("a.b", "a.c").unwrap(), "a.>");
    assert_eq!(with("a.b", "a.b").unwrap(), "a.b");
    assert_eq!(with("a.{id}", "b.{id}"), Err(InvalidTemplate::Apart("a.{id}".into(), "b.{id}".into())));
}

#[test]
fn a_star_stands_for_any_characters() {
    for (pattern, text) in [("*", ""), ("a*", "a"), ("a*c", "abc"), ("*b*", "abc"), ("a*b*c", "a-b-b-c"), ("x", "x")] {
        assert!(matches_pattern(pattern, text), "{pattern} {text}");
    }
    for (pattern, text) in [("", "a"), ("a*", "ba"), ("a*a", "a"), ("*b*", "ac"), ("a*b*c", "acb"), ("x", "xy")] {
        assert!(!matches_pattern(pattern, text), "{pattern} {text}");
    }
}

proptest! {
    #[test]
    fn no_value_leaves_the_prefix_or_changes_the_number_of_tokens(kind in ".{1,40}", what in ".{1,40}") {
        let route = route("outbox.{aggregate_type}.{event_type}");
        if let Ok(subject) = route.subject(&event(&kind, &what), TABLE) {
            prop_assert!(subject.as_str().starts_with("outbox."));
            prop_assert_eq!(subject.as_str().split('.').count(), 3);
        }
    }

    #[test]
    fn different_values_never_share_a_subject(a in ".{1,20}", b in ".{1,20}") {
        let route = route("o.{aggregate_type}");
        let (x, y) = (route.subject(&event(&a, "e"), TABLE).unwrap(), route.subject(&event(&b, "e"), TABLE).unwrap());
        prop_assert_eq!(a == b, x == y);
    }
}
