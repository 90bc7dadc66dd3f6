//! Derives an event's id, type and aggregate from the message headers, or from the subject and its template.
//!
//! `waljet tail` and `waljet trace` need this, because the headers for these fields are optional.

use percent_encoding::percent_decode_str;
use waljet_event::headers;
use waljet_relay::RelayOptions;
use waljet_stream::Message;

use crate::Redaction;

/// The templates of subjects, each as its tokens.
pub(crate) struct Templates(Vec<Vec<String>>);

/// The fields of an event that could be derived from its message.
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize)]
#[allow(missing_docs, reason = "the columns of the outbox table")]
pub struct Fields {
    pub id: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub event_type: Option<String>,
}

impl Templates {
    /// Reads the templates from the configuration.
    pub(crate) fn new(config: &RelayOptions) -> Self {
        let own = config.tables().map(|(_, name)| config.route.template_of(&name.to_string()).to_string());
        let mut all: Vec<Vec<String>> = own.chain([config.route.to_string()]).map(|text| tokens(&text)).collect();
        all.dedup();
        Self(all)
    }

    /// Reads a field from a subject, with the first template that matches the subject.
    pub(crate) fn field(&self, subject: &str, field: &str) -> Option<String> {
        let parts: Vec<&str> = subject.split('.').collect();
        let fits = |template: &&Vec<String>| {
            let same = |(token, part): (&String, &&str)| token.contains('{') || token == part;
            template.len() == parts.len() && template.iter().zip(&parts).all(same)
        };
        let template = self.0.iter().find(fits)?;
        let at = template
            .iter()
            .position(|token| token.strip_prefix('{').and_then(|name| name.strip_suffix('}')) == Some(field))?;
        Some(percent_decode_str(parts.get(at)?).decode_utf8_lossy().into_owned())
    }

    /// Reads what a message says about its event.
    pub(super) fn read(&self, message: &Message) -> Fields {
        // Reads header `name`, or else the subject token for `field`. An empty `field` means the header only.
        let of = |name: &str, field: &str| {
            message
                .headers
                .get(name)
                .map(|value| headers::decoded(value).into_owned())
                .or_else(|| self.field(&message.subject, field))
        };
        // A replayed copy has its own message id, so prefer the id of the original.
        let id = of(headers::REPLAY_ID, "").or_else(|| of(headers::MSG_ID, "id"));
        if let Some(whole) = message.headers.get(headers::WHOLE_TYPE) {
            // This type may contain dots, so the subject's tokens do not line up with the template. Use only headers.
            let (aggregate_id, event_type) =
                (of(headers::AGGREGATE_ID, ""), Some(headers::decoded(whole).into_owned()));
            return Fields { id, aggregate_type: Some(String::new()), aggregate_id, event_type };
        }
        Fields {
            id,
            aggregate_type: of(headers::AGGREGATE_TYPE, "aggregate_type"),
            aggregate_id: of(headers::AGGREGATE_ID, "aggregate_id"),
            event_type: of(headers::EVENT_TYPE, "event_type"),
        }
    }
}

impl Fields {
    /// Formats the aggregate as commands accept it, such as `order/42`.
    pub fn aggregate(&self) -> Option<String> {
        let id = self.aggregate_id.as_ref()?;
        Some(match self.aggregate_type.as_deref() {
            None | Some("") => id.clone(),
            Some(kind) => format!("{kind}/{id}"),
        })
    }

    pub(super) fn without_hidden(self, redaction: &Redaction) -> Self {
        let shown = |name, value: Option<String>| value.map(|value| redaction.column(name, value));
        Self {
            id: shown("id", self.id),
            aggregate_type: shown("aggregate_type", self.aggregate_type),
            aggregate_id: shown("aggregate_id", self.aggregate_id),
            event_type: shown("event_type", self.event_type),
        }
    }
}

/// Splits a template at its dots; those in braces belong to a name.
fn tokens(template: &str) -> Vec<String> {
    let mut in_braces = false;
    let separates = |character| {
        in_braces = character == '{' || in_braces && character != '}';
        character == '.' && !in_braces
    };
    template.split(separates).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(subject: &str, headers: &[(&str, &str)]) -> Message {
        let headers = waljet_stream::PackedHeaders::new(headers);
        Message { subject: subject.to_owned(), headers, ..Message::default() }
    }

    #[test]
    fn a_subject_contains_what_its_template_names() {
        let all = ["outbox.{aggregate_type}.{event_type}", "fixed.{column.a.b}.x-{id}"].map(tokens);
        assert_eq!(all[1], ["fixed", "{column.a.b}", "x-{id}"]);
        let templates = Templates(all.into());
        let found =
            templates.read(&message("outbox.order.line%2Eadded", &[("Nats-Msg-Id", "7"), ("Aggregate-Id", "42")]));
        let own = |text: &str| Some(text.to_owned());
        assert_eq!(
            found,
            Fields {
                id: own("7"),
                aggregate_type: own("order"),
                aggregate_id: own("42"),
                event_type: own("line.added")
            }
        );
        assert_eq!(found.aggregate().as_deref(), Some("order/42"));
        assert_eq!(templates.read(&message("elsewhere.order.created", &[])), Fields::default());
    }

    #[test]
    fn a_header_overrides_the_subject_and_a_copy_has_the_id_of_its_event() {
        let templates = Templates(vec![tokens("outbox.{event_type}")]);
        let headers = [("Event-Type", "=?UTF-8?Q?a_b?="), ("Nats-Msg-Id", "7:replay:r"), ("Waljet-Replay-Id", "7")];
        let found = templates.read(&message("outbox.other", &headers));
        assert_eq!((found.event_type.as_deref(), found.id.as_deref()), (Some("a b"), Some("7")));
    }
}
