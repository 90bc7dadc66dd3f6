//! The origins of events: each outbox table, and the logical messages. Also the *context* of an event: a JSON object
//! with its origin and its additional columns, which a dead letter keeps.

use bytes::Bytes;

use crate::message::row_headers;
use crate::{ColumnTemplate, Columns, EventIds, OutboxOptions, OutboxTable};

/// One origin of events.
#[derive(Clone, Debug)]
pub(crate) struct EventOrigin {
    /// The table, by schema and name.
    pub(crate) name: String,
    /// The origin's name in error messages.
    pub(crate) shown: String,
    /// The context of its events if there are several origins: see [`RawEvent::context`].
    pub(crate) context: Option<Bytes>,
    pub(crate) columns: Columns,
    /// Whether it has a tenant column. A preset may name one that the table lacks, so this is corrected once the
    /// table's layout is known.
    pub(crate) has_tenant: bool,
    pub(crate) json_only: bool,
    pub(crate) body: Option<ColumnTemplate>,
    /// Whether its events are logical messages, whose members have no SQL types.
    pub(crate) is_message: bool,
    /// How its row ids become event ids.
    pub(crate) ids: EventIds,
}

impl EventOrigin {
    /// Returns all origins: the tables, and then the messages.
    pub(crate) fn all(options: &OutboxOptions) -> Vec<Self> {
        let table = |table: &OutboxTable| Self {
            name: table.to_string(),
            shown: format!("table {table}"),
            context: None,
            columns: table.columns.clone(),
            has_tenant: table.columns.tenant_id.is_some(),
            json_only: table.json_only,
            body: table.body.clone(),
            is_message: false,
            ids: options.event_ids(table),
        };
        let messages = options.message_prefix.as_ref().map(|prefix| Self {
            name: format!("message:{prefix}"),
            shown: format!("a message of prefix {prefix:?}"),
            context: None,
            columns: Columns { further: options.message_members.clone(), ..Columns::waljet() },
            has_tenant: true,
            json_only: false,
            body: None,
            is_message: true,
            ids: if options.tables.is_empty() {
                EventIds::Plain
            } else {
                EventIds::of_several(&format!("message:{prefix}"))
            },
        });
        let mut all: Vec<Self> = options.configured().map(table).chain(messages).collect();
        if all.len() > 1 {
            for origin in &mut all {
                origin.context = Some(Context { table: Some(origin.name.clone()), columns: Vec::new() }.to_json());
            }
        }
        all
    }

    /// Returns the context of an event with these additional columns; `None` if it is empty.
    pub(crate) fn context_with(&self, columns: Vec<(String, String)>) -> Option<Bytes> {
        if columns.is_empty() {
            return self.context.clone();
        }
        let table = self.context.is_some().then(|| self.name.clone());
        Some(Context { table, columns }.to_json())
    }
}

/// The content of [`RawEvent::context`].
#[derive(Debug, Default)]
pub(crate) struct Context {
    /// The origin, if there are several.
    pub(crate) table: Option<String>,
    /// Additional columns that are not NULL.
    pub(crate) columns: Vec<(String, String)>,
}

impl Context {
    /// Sets or removes the value of an additional column, and returns its previous value.
    pub(crate) fn set(&mut self, column: &str, value: Option<&str>) -> Option<String> {
        let before = self.columns.iter().position(|(name, _)| name == column).map(|index| self.columns.remove(index).1);
        self.columns.extend(value.map(|value| (column.to_owned(), value.to_owned())));
        before
    }

    pub(crate) fn to_json(&self) -> Bytes {
        let mut members = Vec::new();
        if let Some(table) = &self.table {
            members.push(("table", row_headers::text_to_json(table)));
        }
        if !self.columns.is_empty() {
            members.push(("columns", row_headers::to_json(&self.columns)));
        }
        let mut json = Vec::new();
        for (name, value) in members {
            json.extend_from_slice(if json.is_empty() { b"{" } else { b", " });
            json.extend_from_slice(format!("\"{name}\": ").as_bytes());
            json.extend_from_slice(&value);
        }
        json.push(b'}');
        json.into()
    }

    /// Reads what [`to_json`](Self::to_json) writes.
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        let mut context = Self::default();
        for (name, value) in row_headers::members(json)? {
            match &*name {
                "table" => context.table = Some(serde_json::from_str(value.get()).ok()?),
                "columns" => context.columns = row_headers::texts(value.get().as_bytes())?,
                _ => return None,
            }
        }
        Some(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_several_origins_events_contain_their_origin() {
        let table = |name: &str| OutboxTable {
            schema: "a".into(),
            name: name.into(),
            columns: Columns::waljet(),
            json_only: false,
            id_prefix: None,
            body: None,
        };
        let options = OutboxOptions {
            tables: vec![table("x"), table("y")],
            message_prefix: Some("m".into()),
            ..OutboxOptions::default()
        };
        let all = EventOrigin::all(&options);
        let contexts: Vec<_> = all.iter().map(|origin| origin.context.clone().unwrap()).collect();
        assert_eq!(contexts, [&br#"{"table": "a.x"}"#[..], br#"{"table": "a.y"}"#, br#"{"table": "message:m"}"#]);
        assert_eq!(Context::parse(&contexts[1]).unwrap().table.as_deref(), Some("a.y"));
        for json in ["", "[]", r#"{"table": 1}"#, r#"{"columns": {"a": {}}}"#, r#"{"other": 1}"#] {
            assert!(Context::parse(json.as_bytes()).is_none(), "{json}");
        }
    }
}
