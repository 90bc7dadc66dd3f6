//! The origins of events: each outbox table, and the logical messages. Also the *context* of an event: a JSON object
//! with its origin and its additional columns, which a dead letter keeps.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use waljet_event::matches_pattern;

use crate::message::row_headers;
use crate::{ColumnTemplate, Columns, EventError, EventIds, OutboxOptions, OutboxTable, TableIdentity};

/// The schema and the name of a table.
type SchemaAndName<'a> = (Cow<'a, str>, Cow<'a, str>);

/// One origin of events.
#[derive(Clone, Debug)]
pub(crate) struct EventOrigin {
    /// The table, by schema and name.
    pub(crate) name: String,
    /// The two parts of a table's name; `None` for logical messages.
    table: Option<(String, String)>,
    /// Whether there is no other origin.
    is_only: bool,
    /// The origin's name in error messages.
    pub(crate) shown: String,
    /// The context of its events if there are several origins, or if a template names the table: see [`RawEvent::context`].
    pub(crate) context: Option<Bytes>,
    pub(crate) columns: Arc<Columns>,
    /// Whether it has a tenant column. A preset may name one that the table lacks, so this is corrected once the
    /// table's layout is known.
    pub(crate) has_tenant: bool,
    pub(crate) json_only: bool,
    pub(crate) body: Option<ColumnTemplate>,
    /// Whether its events are logical messages, whose members have no SQL types.
    pub(crate) is_message: bool,
    /// How its row ids become event ids.
    pub(crate) ids: EventIds,
    /// See [`TableIdentity::key_scope`].
    pub(crate) key_scope: Option<String>,
}

/// Finds an origin among many, by its place in their list.
#[derive(Clone, Debug)]
pub(crate) struct OriginIndex {
    by_name: HashMap<String, usize>,
    by_context: HashMap<Bytes, usize>,
    patterns: Vec<OutboxTable>,
    /// The origin of the logical messages.
    pub(crate) messages: Option<usize>,
}

impl OriginIndex {
    pub(crate) fn new(origins: &[EventOrigin], options: &OutboxOptions) -> Self {
        let (patterns, messages) = (options.patterns.clone(), origins.iter().position(|origin| origin.is_message));
        let mut index = Self { by_name: HashMap::new(), by_context: HashMap::new(), patterns, messages };
        origins.iter().enumerate().for_each(|(place, origin)| index.add(place, origin));
        index
    }

    fn add(&mut self, place: usize, origin: &EventOrigin) {
        self.by_name.entry(origin.name.clone()).or_insert(place);
        if let Some(context) = &origin.context {
            self.by_context.entry(context.clone()).or_insert(place);
        }
    }

    /// Returns the origin whose events have exactly this context.
    pub(crate) fn with_context(&self, context: &[u8]) -> Option<usize> {
        self.by_context.get(context).copied()
    }

    /// Returns the origin with this name. A table that matches a pattern is added to `origins` if they lack it, since
    /// the WAL and the dead letters still have events of tables that no longer exist.
    pub(crate) fn named(&mut self, name: &str, origins: &mut Vec<EventOrigin>) -> Option<usize> {
        if let Some(place) = self.by_name.get(name) {
            return Some(*place);
        }
        // The schema and the name may have dots of their own.
        let parts = name.match_indices('.').map(|(dot, _)| (&name[..dot], &name[dot + 1..]));
        let (pattern, (schema, own_name)) = self.patterns.iter().find_map(|pattern| {
            let fits = |(schema, name): &(&str, &str)| {
                matches_pattern(&pattern.schema, schema) && matches_pattern(&pattern.name, name)
            };
            Some((pattern, parts.clone().find(fits)?))
        })?;
        let options = OutboxOptions {
            tables: vec![OutboxTable { schema: schema.to_owned(), name: own_name.to_owned(), ..pattern.clone() }],
            patterns: vec![pattern.clone()],
            matched: [(name.to_owned(), TableIdentity::named(name.to_owned()))].into(),
            ..OutboxOptions::default()
        };
        let origin = EventOrigin::all(&options).pop()?;
        self.add(origins.len(), &origin);
        origins.push(origin);
        Some(origins.len() - 1)
    }
}

impl EventOrigin {
    /// Returns all origins: the tables, and then the messages.
    pub(crate) fn all(options: &OutboxOptions) -> Vec<Self> {
        let table = |table: &OutboxTable| Self {
            name: table.to_string(),
            table: Some((table.schema.clone(), table.name.clone())),
            is_only: true,
            shown: format!("table {table}"),
            context: None,
            columns: Arc::clone(&table.columns),
            has_tenant: table.columns.tenant_id.is_some(),
            json_only: table.json_only,
            body: table.body.clone(),
            is_message: false,
            ids: options.event_ids(table),
            key_scope: options.matched.get(&table.to_string()).and_then(|identity| identity.key_scope.clone()),
        };
        let messages = options.message_prefix.as_ref().map(|prefix| Self {
            name: format!("message:{prefix}"),
            table: None,
            is_only: true,
            shown: format!("a message of prefix {prefix:?}"),
            context: None,
            columns: Arc::new(Columns { further: options.message_members.clone(), ..Columns::waljet() }),
            has_tenant: true,
            json_only: false,
            body: None,
            is_message: true,
            key_scope: None,
            ids: if options.tables.is_empty() && options.patterns.is_empty() {
                EventIds::Plain
            } else {
                EventIds::of_several(&format!("message:{prefix}"))
            },
        });
        let mut all: Vec<Self> = options.configured().map(table).chain(messages).collect();
        if all.len() > 1 || options.has_patterns() {
            for origin in &mut all {
                origin.is_only = false;
                origin.name_in_context();
            }
        }
        all
    }

    /// Makes the context of each event name this origin.
    pub(crate) fn name_in_context(&mut self) {
        self.context = Some(
            Context { table: Some(self.name.clone()), key_scope: self.key_scope.clone(), columns: Vec::new() }
                .to_json(),
        );
    }

    /// Returns the table of the event with this context; `None` for a logical message.
    ///
    /// A dead letter whose own origin is gone or unknown is read with the settings of another one. It must not get that
    /// origin's name, or one tenant's event would be published as another's.
    pub(crate) fn table_of(&self, context: Option<&[u8]>) -> Result<Option<SchemaAndName<'_>>, EventError> {
        let own = self.table.as_ref().map(|(schema, name)| (schema.into(), name.into()));
        // The context of a row begins like that of its origin, so it need not be parsed.
        let beginning = self.context.as_deref().and_then(|json| json.strip_suffix(b"}"));
        if context.zip(beginning).is_some_and(|(context, beginning)| context.starts_with(beginning)) {
            return Ok(own);
        }
        match context.and_then(Context::parse).and_then(|context| context.table) {
            None if self.is_only => Ok(own),
            Some(name) if name == self.name => Ok(own),
            Some(name) if name.starts_with("message:") => Ok(None),
            // With a second dot, it is unknown where the schema ends.
            name => match name.as_deref().and_then(|name| name.split_once('.')).filter(|(_, name)| !name.contains('.'))
            {
                Some((schema, name)) => Ok(Some((schema.to_owned().into(), name.to_owned().into()))),
                None => Err(EventError::UnknownTable),
            },
        }
    }

    /// Returns the context of an event with these additional columns; `None` if it is empty.
    pub(crate) fn context_with(&self, columns: Vec<(String, String)>) -> Option<Bytes> {
        if columns.is_empty() {
            return self.context.clone();
        }
        let table = self.context.is_some().then(|| self.name.clone());
        Some(Context { table, key_scope: self.key_scope.clone(), columns }.to_json())
    }
}

/// The content of [`RawEvent::context`].
#[derive(Debug, Default)]
pub(crate) struct Context {
    /// The origin, if there are several, or if a template names the table.
    pub(crate) table: Option<String>,
    /// See [`TableIdentity::key_scope`].
    pub(crate) key_scope: Option<String>,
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
        if let Some(scope) = &self.key_scope {
            members.push(("scope", row_headers::text_to_json(scope)));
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
                "scope" => context.key_scope = serde_json::from_str(value.get()).ok()?,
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
            columns: Columns::waljet().into(),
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
