//! Which events `waljet trace` searches for (an id, an aggregate, or the newest ones), and how a message is matched.

use std::borrow::Cow;

use waljet_event::{headers, matches_pattern, pasted};
use waljet_stream::Event;

use crate::tail::Templates;
use crate::type_filter::names_type;

/// Which events a search is for. An aggregate is a text such as `order/42`, or `42` for any type.
#[derive(Clone, Debug)]
pub enum Wanted {
    /// The event with this id, or whose row has it.
    Id(String),
    /// The events of an aggregate.
    Aggregate(String),
    /// Both, for a text that the user has entered.
    IdOrAggregate(String),
    /// The aggregate, but only if no row or timer has this id. This avoids scanning a large table for the aggregate.
    IdElseAggregate(String),
    /// All events of the stream that meet these conditions.
    Newest {
        /// A type, with or without its aggregate type, or a pattern.
        event_type: Option<String>,
        /// A tenant.
        tenant: Option<String>,
    },
}

impl Wanted {
    pub(super) fn id(&self) -> Option<&str> {
        if let Self::Id(id) | Self::IdOrAggregate(id) | Self::IdElseAggregate(id) = self { Some(id) } else { None }
    }

    /// Returns the aggregate, if one is wanted.
    #[must_use]
    pub fn aggregate(&self) -> Option<&str> {
        match self {
            Self::Aggregate(text) | Self::IdOrAggregate(text) | Self::IdElseAggregate(text) => Some(text),
            Self::Id(_) | Self::Newest { .. } => None,
        }
    }

    pub(super) fn matches(&self, event: &Event, templates: &Templates) -> bool {
        if let Self::Newest { event_type, tenant } = self {
            return event_type.as_deref().is_none_or(|wanted| has_type(event, wanted))
                && tenant.as_deref().is_none_or(|wanted| event.tenant_id().as_deref() == Some(wanted));
        }
        self.has_id_of(event) || self.aggregate().is_some_and(|wanted| has_aggregate(event, wanted, templates))
    }

    /// Returns whether the event has the wanted id. A replayed copy matches by its own id, and by that of its original.
    pub(super) fn has_id_of(&self, event: &Event) -> bool {
        self.id().is_some_and(|id| pasted::is_id(id, event.id()) || pasted::is_id(id, event.original_id()))
    }
}

fn has_type(event: &Event, wanted: &str) -> bool {
    let (aggregate_type, event_type) = (event.aggregate_type(), event.event_type());
    names_type(wanted, aggregate_type.as_deref().map(str::as_bytes), event_type.as_deref().map(str::as_bytes))
        || matches_pattern(wanted, &event.full_type())
}

/// Matches an aggregate. A message without an aggregate type may belong to the wanted one, so it matches too.
fn has_aggregate(event: &Event, wanted: &str, templates: &Templates) -> bool {
    let is_wanted = |id: &Cow<'_, str>| pasted::interpretations(wanted).any(|(_, wanted)| pasted::is_id(wanted, id));
    let Some(id) = event.aggregate_id().filter(is_wanted) else { return false };
    if let Some(whole_type) = event.header(headers::WHOLE_TYPE) {
        return pasted::is_aggregate(wanted, ("", &id), &whole_type);
    }
    let in_subject = || templates.field(event.subject(), "aggregate_type").map(Cow::Owned);
    event.aggregate_type().or_else(in_subject).is_none_or(|kind| pasted::is_aggregate(wanted, (&kind, &id), ""))
}

#[cfg(test)]
mod tests {
    use waljet_stream::PackedHeaders;

    use super::*;

    fn matches(wanted: &Wanted, subject: &str, headers: &[(&str, &str)]) -> bool {
        let templates = Templates::new(&waljet_config::parsed("postgres.url = 'postgres://a@b/c'").relay);
        let event = Event::from_parts("7:replay:r".into(), subject.to_owned(), PackedHeaders::new(headers), "".into());
        wanted.matches(&event, &templates)
    }

    #[test]
    fn an_aggregate_is_named_with_or_without_its_type_which_may_be_only_in_the_subject() {
        let finds = |text: &str, subject, headers| matches(&Wanted::Aggregate(text.to_owned()), subject, headers);
        let order = &[("Aggregate-Type", "order"), ("Aggregate-Id", "42")][..];
        let found = ["order/42", "42", "user/42", "order/142", "142", "order42"].map(|text| finds(text, "", order));
        assert_eq!(found, [true, true, false, false, false, false]);
        assert!(finds("order/42", "outbox.order.paid", &order[1..]) && finds("order/42", "other", &order[1..]));
        assert!(!finds("order/42", "outbox.user.paid", &order[1..]));
        assert!(finds("file/a/\u{eb}", "", &[("Aggregate-Type", "file"), ("Aggregate-Id", "=?UTF-8?Q?a/=C3=AB?=")]));
    }

    #[test]
    fn a_copy_is_found_by_both_of_its_ids() {
        let finds = |id: &str| matches(&Wanted::Id(id.to_owned()), "", &[("Waljet-Replay", "r")]);
        assert_eq!(["7", "7:replay:r", "7:replay"].map(finds), [true, true, false]);
    }
}
