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
#[cfg(test)]
mod tests;
mod token;

use std::fmt;

pub use waljet_event::matches_pattern;
use waljet_event::patterns_overlap;
use waljet_event::{Subject, SubjectSpace};

pub use self::bounds::check_subject_filter;
pub(crate) use self::template::RouteError;
pub use self::template::{InvalidTemplate, Template};
pub use self::token::UnsafeToken;
use crate::message::placeholder::Lookup;
use crate::{EventError, OutboxEvent};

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
        let matched =
            self.rules_of(table).filter_map(|rule| rule.events.column.as_ref()).map(|(name, _)| name.as_str());
        self.templates_of(table).flat_map(Template::columns).chain(matched).collect()
    }

    /// Returns the columns whose JSON members the subjects of a table may use.
    #[must_use]
    pub fn json_columns_of(&self, table: &str) -> Vec<&str> {
        self.templates_of(table).flat_map(Template::json_columns).collect()
    }

    fn templates_of(&self, table: &str) -> impl Iterator<Item = &Template> {
        self.rules_of(table).filter_map(|rule| rule.subject.as_ref()).chain([self.template_of(table)])
    }

    /// Returns whether a template has `{schema}` or `{table}`.
    pub(crate) fn names_table(&self) -> bool {
        self.templates().any(Template::names_table)
    }

    /// Returns whether the events of an origin need `{schema}` or `{table}`, unless a rule singles them out.
    #[must_use]
    pub fn needs_table(&self, origin: &str) -> bool {
        let takes_all = |rule: &&Rule| Pattern { table: Vec::new(), ..rule.events.clone() } == Pattern::default();
        let template =
            self.rules_of(origin).find(takes_all).map_or(Some(self.template_of(origin)), |rule| rule.subject.as_ref());
        template.is_some_and(Template::names_table)
    }

    /// Returns the columns by which rules drop the events of a table.
    #[must_use]
    pub fn drop_columns_of(&self, table: &str) -> Vec<&str> {
        let dropping = self.rules_of(table).filter(|rule| rule.subject.is_none());
        dropping.filter_map(|rule| rule.events.column.as_ref()).map(|(name, _)| name.as_str()).collect()
    }

    fn rules_of(&self, table: &str) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| {
            // `table` may be a pattern, too.
            rule.events.table.is_empty() || rule.events.table.iter().any(|one| patterns_overlap(one, table))
        })
    }

    /// Returns the template of a table's events that no rule applies to.
    #[must_use]
    pub fn template_of(&self, table: &str) -> &Template {
        self.tables
            .iter()
            .find(|(name, _)| matches_pattern(name, table))
            .map_or(&self.template, |(_, template)| template)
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
        (event, lookup): (&OutboxEvent<'_>, Lookup<'_, '_>),
        table: &str,
        ignores_drop: bool,
        text: &mut String,
    ) -> Result<bool, EventError> {
        let rule = self.rules.iter().find(|rule| rule.events.matches(event, table));
        if !ignores_drop && rule.is_some_and(|rule| rule.subject.is_none()) {
            return Ok(false);
        }
        let template = rule.and_then(|rule| rule.subject.as_ref()).unwrap_or_else(|| self.template_of(table));
        let begin = text.len();
        template.write((event, lookup), self.unsafe_token, text)?;
        if let Some(bounds) = &self.bounds {
            check_within(bounds, &text[begin..])?;
        }
        Ok(true)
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
