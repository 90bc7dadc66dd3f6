//! Chooses the NATS subject that an event is published to.
//!
//! A [`Route`] takes the subject template from the first matching rule, or else from the event's table, or else uses
//! its default template. A rule can also drop the event. The stream must capture every subject that a route can
//! produce, so the route also computes that set of subjects (its *subject space*). The *bounds* are subject filters
//! that the user has configured for that purpose. Without bounds, all templates must begin with the same literal token.

mod bounds;
#[cfg(test)]
mod properties;
mod template;
mod token;

use std::fmt;

pub use waljet_event::matches_pattern;
use waljet_event::{Subject, SubjectSpace};

pub use self::bounds::check_subject_filter;
pub(crate) use self::template::RouteError;
pub use self::template::{InvalidTemplate, Template};
pub use self::token::UnsafeToken;
use crate::OutboxEvent;

/// How subjects are made: a template such as `outbox.{aggregate_type}.{event_type}`, other templates for some tables,
/// and rules that come first.
///
/// Whatever a row contains, the subject begins with the literal prefix of its template. It has as many tokens as the
/// template, unless the table has no aggregate type: that token is then left out, and the dots of the type stay.
///
/// A route with [bounds](Self::within) can also take whole subjects or their first token from a column, and can have
/// several prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    template: Template,
    unsafe_token: UnsafeToken,
    /// The templates of tables that have their own, by table name.
    tables: Vec<(String, Template)>,
    rules: Vec<Rule>,
    /// The configured filters, outside which no event is published.
    bounds: Option<SubjectSpace>,
}

/// A rule for some events. If several rules match an event, the first one applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Which events it applies to.
    pub events: Pattern,
    /// Where they are published; `None` if they are dropped.
    pub subject: Option<Template>,
}

/// Which events a rule applies to. Each part is a list of texts, and one of them must match; `*` stands for any
/// characters. An empty list matches every event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pattern {
    /// The table, by schema and name.
    pub table: Vec<String>,
    /// The aggregate type.
    pub aggregate_type: Vec<String>,
    /// The event type.
    pub event_type: Vec<String>,
    /// The tenant; an event without one matches no text.
    pub tenant_id: Vec<String>,
    /// An additional column, and its values; NULL matches no text.
    pub column: Option<(String, Vec<String>)>,
}

impl Pattern {
    fn matches(&self, event: &OutboxEvent<'_>, table: &str) -> bool {
        let accepts = |patterns: &[String], text: &str| {
            patterns.is_empty() || patterns.iter().any(|pattern| matches_pattern(pattern, text))
        };
        let accepts_column =
            |(name, values): &(String, Vec<String>)| event.column(name).is_some_and(|value| accepts(values, value));
        accepts(&self.table, table)
            && accepts(&self.aggregate_type, event.aggregate_type)
            && accepts(&self.event_type, event.event_type)
            && (self.tenant_id.is_empty() || event.tenant_id.is_some_and(|tenant| accepts(&self.tenant_id, tenant)))
            && self.column.as_ref().is_none_or(accepts_column)
    }
}

impl Route {
    /// Reads a template, for all events.
    pub fn new(template: &str, unsafe_token: UnsafeToken) -> Result<Self, InvalidTemplate> {
        Self::with_bounds(template, unsafe_token, None)
    }

    /// Limits the subjects to [checked](check_subject_filter) filters.
    #[must_use]
    pub fn within(self, bounds: SubjectSpace) -> Self {
        Self { bounds: Some(bounds), ..self }
    }

    /// Like [`new`](Self::new) and [`within`](Self::within). With `bounds`, the template may begin with a placeholder.
    pub fn with_bounds(
        template: &str,
        unsafe_token: UnsafeToken,
        bounds: Option<SubjectSpace>,
    ) -> Result<Self, InvalidTemplate> {
        Self { template: template.parse()?, unsafe_token, tables: Vec::new(), rules: Vec::new(), bounds }
            .with(Vec::new(), Vec::new())
    }

    /// Adds the templates of tables that have their own, and rules.
    ///
    /// # Errors
    ///
    /// The route has no bounds, and its subjects have no common first token from which a filter could be made.
    pub fn with(self, tables: Vec<(String, Template)>, rules: Vec<Rule>) -> Result<Self, InvalidTemplate> {
        let route = Self { tables, rules, ..self };
        if route.bounds.is_some() {
            return Ok(route);
        }
        route.templates().try_for_each(Template::check_prefix)?;
        let space = route.template.subject_space();
        // All templates must share their first token, so that one stream filter covers them. Find one that does not.
        let has_other_first_token = |other: &&Template| {
            let other_space = other.subject_space();
            match (space.split_once('.'), other_space.split_once('.')) {
                (Some((first, _)), Some((other_first, _))) => first != other_first,
                // A subject of one token matches only itself.
                _ => space != other_space,
            }
        };
        let other = route.templates().find(has_other_first_token).map(ToString::to_string);
        match other {
            Some(other) => Err(InvalidTemplate::Apart(route.template.to_string(), other)),
            None => Ok(route),
        }
    }

    /// Makes another route, with one template for all events.
    pub fn with_template(&self, template: &str) -> Result<Self, InvalidTemplate> {
        Self::new(template, self.unsafe_token)
    }

    /// Returns whether a rule drops events.
    #[must_use]
    pub fn drops_events(&self) -> bool {
        self.rules.iter().any(|rule| rule.subject.is_none())
    }

    /// Returns filters that together match every subject that it can write, such as `outbox.*.*`.
    #[must_use]
    pub fn filters(&self) -> Vec<String> {
        match &self.bounds {
            Some(bounds) => bounds.filters().to_vec(),
            None => self.templates().map(Template::filter).collect(),
        }
    }

    fn templates(&self) -> impl Iterator<Item = &Template> {
        let of_tables = self.tables.iter().map(|(_, template)| template);
        let of_rules = self.rules.iter().filter_map(|rule| rule.subject.as_ref());
        std::iter::once(&self.template).chain(of_tables).chain(of_rules)
    }

    /// Returns the additional columns that the subjects and rules of a table may use.
    #[must_use]
    pub fn columns_of(&self, table: &str) -> Vec<&str> {
        let rules = self.rules_of(table);
        let matched = rules.clone().filter_map(|rule| rule.events.column.as_ref()).map(|(name, _)| name.as_str());
        let all = rules.filter_map(|rule| rule.subject.as_ref()).chain([self.template_of(table)]);
        all.flat_map(Template::columns).chain(matched).collect()
    }

    /// Returns the columns by which rules drop the events of a table.
    #[must_use]
    pub fn drop_columns_of(&self, table: &str) -> Vec<&str> {
        let dropping = self.rules_of(table).filter(|rule| rule.subject.is_none());
        dropping.filter_map(|rule| rule.events.column.as_ref()).map(|(name, _)| name.as_str()).collect()
    }

    fn rules_of(&self, table: &str) -> impl Iterator<Item = &Rule> + Clone {
        self.rules.iter().filter(move |rule| {
            rule.events.table.is_empty() || rule.events.table.iter().any(|one| matches_pattern(one, table))
        })
    }

    /// Returns the template of a table's events that no rule applies to.
    #[must_use]
    pub fn template_of(&self, table: &str) -> &Template {
        self.tables.iter().find(|(name, _)| name == table).map_or(&self.template, |(_, template)| template)
    }

    /// Returns all possible subjects.
    #[must_use]
    pub fn subject_space(&self) -> SubjectSpace {
        self.bounds.clone().unwrap_or_else(|| vec![self.common_filter()].into())
    }

    /// Returns one filter for all templates: the literal tokens that they begin with, and `>`.
    fn common_filter(&self) -> String {
        let spaces: Vec<String> = self.templates().map(Template::subject_space).collect();
        let whole = &spaces[0];
        if spaces.iter().all(|space| space == whole) {
            return whole.clone();
        }
        // Drop each filter's last token (`>`, or the end of a literal subject), and keep the tokens that all share.
        let prefixes = spaces.iter().map(|space| space.rsplit_once('.').map_or(space.as_str(), |(prefix, _)| prefix));
        let common = prefixes
            .map(|prefix| prefix.split('.').collect::<Vec<_>>())
            .reduce(|a, b| a.into_iter().zip(b).take_while(|(a, b)| a == b).map(|(a, _)| a).collect());
        format!("{}.>", common.unwrap_or_default().join("."))
    }

    /// Checks a subject that an operator chose.
    ///
    /// # Errors
    ///
    /// It is not a valid subject, or it is not one of the route.
    pub fn admit(&self, subject: &str) -> Result<Subject, RouteError> {
        check_within(&self.subject_space(), subject)?;
        Ok(Subject::from_checked(subject.into()))
    }

    /// Appends the subject of an event of a table to `text`. Returns `false` if a rule drops the event, unless
    /// `ignores_drop` is set.
    ///
    /// # Errors
    ///
    /// The event cannot be published with its template.
    pub(crate) fn write(
        &self,
        event: &OutboxEvent<'_>,
        table: &str,
        ignores_drop: bool,
        text: &mut String,
    ) -> Result<bool, RouteError> {
        let rule = self.rules.iter().find(|rule| rule.events.matches(event, table));
        if !ignores_drop && rule.is_some_and(|rule| rule.subject.is_none()) {
            return Ok(false);
        }
        let template = rule.and_then(|rule| rule.subject.as_ref()).unwrap_or_else(|| self.template_of(table));
        let begin = text.len();
        template.write(event, self.unsafe_token, text)?;
        if let Some(bounds) = &self.bounds {
            check_within(bounds, &text[begin..])?;
        }
        Ok(true)
    }

    /// Returns the subject of an event of a table, whether or not a rule drops it.
    ///
    /// # Errors
    ///
    /// The event cannot be published with its template.
    pub fn subject(&self, event: &OutboxEvent<'_>, table: &str) -> Result<Subject, RouteError> {
        let mut text = String::new();
        self.write(event, table, true, &mut text)?;
        Ok(Subject::from_checked(text.into()))
    }
}

fn check_within(space: &SubjectSpace, subject: &str) -> Result<(), RouteError> {
    Subject::check(subject)?;
    if space.covers(subject) { Ok(()) } else { Err(RouteError::Outside(space.clone())) }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.template.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use waljet_event::InvalidSubject;

    use super::*;

    const TABLE: &str = "public.outbox";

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
            assert_eq!(
                route(template).subject(&event("", "a"), TABLE),
                Err(RouteError::Empty("aggregate_type".into()))
            );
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
        let drops = |event: &OutboxEvent<'_>, table| route.write(event, table, false, &mut String::new()) == Ok(false);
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
        for (pattern, text) in
            [("*", ""), ("a*", "a"), ("a*c", "abc"), ("*b*", "abc"), ("a*b*c", "a-b-b-c"), ("x", "x")]
        {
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
}
