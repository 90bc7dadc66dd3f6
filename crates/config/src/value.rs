//! Configuration values, both raw and parsed, and the parser for each kind of value.
//!
//! A `RawValue` is what the file, a variable or a flag contains. `ConfigValue::parse` converts it to the type that its
//! key declares (a `ValueKind`), and returns `None` if it does not fit; the caller builds the error message. Both types
//! hide passwords when they are printed.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use http::HeaderName;
use serde_json::json;
use toml_writer::{ToTomlValue as _, TomlStringBuilder};
use waljet_deliver::{HeaderSource, IpNet, Rate, check_header, header_in_message};
use waljet_job::units::{format_bytes, format_duration, parse_bytes, parse_duration};
use waljet_postgres::{TableName, split_urls};
use waljet_relay::spans::parse_headers;

use super::key::ValueKind;
use super::list::{self, split};
use super::otlp::{endpoint, pair};
use crate::secret::{HIDDEN, Printable, Secret, printable_urls};

/// The maximum length of a PostgreSQL identifier.
const MAX_NAME_BYTES: usize = 63;

/// A value as it is written.
#[derive(Clone)]
pub enum RawValue {
    /// Text without a type, from a flag, the environment, a file that holds a secret, or a default.
    Untyped(String),
    /// A TOML string.
    Text(String),
    /// A TOML boolean.
    Bool(bool),
    /// A TOML integer.
    Integer(i64),
    /// A TOML float.
    Decimal(f64),
    /// A TOML array of strings or integers, as text.
    List(Vec<String>),
    /// A TOML table of headers.
    Headers(Vec<(String, HeaderSource)>),
    /// The name of a TOML type that no key accepts.
    Other(&'static str),
}

impl RawValue {
    /// Returns how the value is shown in a message about `kind`.
    pub fn shown(&self, kind: ValueKind) -> String {
        let quoted = |text: &str| match kind {
            ValueKind::Urls | ValueKind::Databases => format!("{:?}", printable_urls(&split(text)).join(",")),
            ValueKind::Url | ValueKind::Endpoint => format!("{:?}", Printable::new(text).shown),
            _ => format!("{:?}", redact_if_url(text)),
        };
        match self {
            _ if kind.is_secret() => "a value that is not shown".to_owned(),
            Self::Untyped(text) | Self::Text(text) => quoted(text),
            Self::Bool(value) => value.to_string(),
            Self::Integer(value) => value.to_string(),
            Self::Decimal(value) => value.to_string(),
            Self::List(items) => format!("[{}]", items.iter().map(|item| quoted(item)).collect::<Vec<_>>().join(", ")),
            Self::Headers(_) => "a table".to_owned(),
            Self::Other(name) => (*name).to_owned(),
        }
    }

    /// Returns whether the value is a string that is empty or only whitespace.
    pub(crate) fn is_blank(&self) -> bool {
        self.text().is_some_and(|text| text.trim().is_empty())
    }

    /// Returns whether the value is a string that contains a list in an unsupported notation.
    pub(crate) fn is_unsupported_list(&self) -> bool {
        self.text().is_some_and(list::is_in_other_notation)
    }

    fn is_empty_array(&self) -> bool {
        match self {
            Self::List(items) => items.is_empty(),
            _ => self.text().and_then(list::array).is_some_and(|items| items.is_empty()),
        }
    }

    /// Returns the text of a string.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Untyped(text) | Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the items of a list: of an array, or of a text.
    fn items(&self) -> Option<Vec<String>> {
        let items: Vec<String> = match self {
            Self::List(items) => items.clone(),
            Self::Integer(value) => vec![value.to_string()],
            _ => list::items(self.text()?)?,
        };
        (!items.is_empty() && items.iter().all(|item| !item.trim().is_empty())).then_some(items)
    }
}

/// A parsed value.
#[derive(Clone, PartialEq, Eq)]
pub enum ConfigValue {
    /// A string, name, keyword, path or column.
    Text(String),
    /// A boolean.
    Bool(bool),
    /// A whole number.
    Integer(u64),
    /// A duration.
    Duration(Duration),
    /// A size in bytes.
    Bytes(u64),
    /// A ratio, in millionths.
    Share(u32),
    /// A list of strings.
    List(Vec<String>),
    /// URLs, whose passwords are not printed.
    Urls(Vec<String>),
    /// A table.
    Table(TableName),
    /// A string that is never printed.
    Secret(Secret),
    /// Headers, which are not printed.
    Headers(Vec<(HeaderName, HeaderSource)>),
}

impl ConfigValue {
    /// Parses a value of this kind; `None` if it is invalid.
    pub fn parse(kind: ValueKind, raw: &RawValue) -> Option<Self> {
        // The value as a string, unless it is blank or contains a NUL.
        let text = || raw.text().filter(|text| !text.trim().is_empty() && !text.contains('\0'));
        // `text_if` accepts a string that satisfies a condition, and `list_if` a list whose items all do.
        let text_if =
            |fits: &dyn Fn(&str) -> bool| text().filter(|text| fits(text)).map(|text| Self::Text(text.to_owned()));
        let list_if = |fits: &dyn Fn(&str) -> bool| {
            raw.items().filter(|items| items.iter().all(|item| fits(item))).map(Self::List)
        };
        match kind {
            ValueKind::Prefix | ValueKind::OptionalColumn | ValueKind::OptionalTable if raw.text() == Some("") => {
                Some(Self::Text(String::new()))
            }
            ValueKind::Text | ValueKind::Path => text_if(&|_| true),
            ValueKind::Name => text_if(&|text| text.len() <= MAX_NAME_BYTES),
            // The current name of a column may be followed by its earlier name.
            ValueKind::Column | ValueKind::OptionalColumn => {
                text_if(&|text| text.split('|').all(|name| name.len() <= MAX_NAME_BYTES))
            }
            ValueKind::Prefix => text_if(&|text| text.len() <= 63 && text.bytes().all(|byte| byte.is_ascii_graphic())),
            ValueKind::Slot => text_if(&|text| text.len() <= MAX_NAME_BYTES && text.bytes().all(is_slot_byte)),
            ValueKind::Table | ValueKind::OptionalTable => text().and_then(parse_table).map(Self::Table),
            ValueKind::Bool => match raw {
                RawValue::Bool(value) => Some(Self::Bool(*value)),
                RawValue::Untyped(text) => text.trim().to_ascii_lowercase().parse().ok().map(Self::Bool),
                _ => None,
            },
            ValueKind::BoolOrAuto => match raw.text() {
                Some("auto") => Some(Self::Text("auto".to_owned())),
                _ => Self::parse(ValueKind::Bool, raw),
            },
            ValueKind::Integer { min, max } => {
                let value: u64 = match raw {
                    RawValue::Integer(value) => u64::try_from(*value).ok()?,
                    RawValue::Untyped(text) => text.trim().parse().ok()?,
                    _ => return None,
                };
                (min..=max).contains(&value).then_some(Self::Integer(value))
            }
            ValueKind::Duration { min, max } => {
                let value = parse_duration(text()?)?;
                (parse_duration(min)? <= value && value <= parse_duration(max)?).then_some(Self::Duration(value))
            }
            ValueKind::Bytes { min, max } => {
                let value = match raw {
                    RawValue::Integer(value) => u64::try_from(*value).ok()?,
                    _ => parse_bytes(text()?)?,
                };
                (parse_bytes(min)? <= value && value <= parse_bytes(max)?).then_some(Self::Bytes(value))
            }
            ValueKind::BytesOrAll(min, max) => {
                text_if(&|text| text == "all").or(Self::parse(ValueKind::Bytes { min, max }, raw))
            }
            ValueKind::Choice(values) => text_if(&|text| values.contains(&text)),
            ValueKind::List => raw.items().map(Self::List),
            ValueKind::Ports => list_if(&|item| item.parse::<u16>().is_ok_and(|port| port > 0)),
            ValueKind::Numbers(allowed) => {
                let is_allowed = |number| allowed.iter().any(|(min, max)| (*min..=*max).contains(&number));
                list_if(&|item| item.parse().is_ok_and(is_allowed))
            }
            ValueKind::Urls => raw.items().map(Self::Urls),
            // A comma may also separate the hosts of one URL.
            ValueKind::Databases
                if raw.text().is_some_and(|text| list::array(text).is_none()) && !raw.is_unsupported_list() =>
            {
                Some(split_urls(text()?)).filter(|urls| !urls.is_empty()).map(Self::Urls)
            }
            ValueKind::Databases => raw.items().map(Self::Urls),
            ValueKind::Url => text().map(|text| Self::Urls(vec![text.trim().to_owned()])),
            ValueKind::Listen => text_if(&|text| text == "off" || is_address(text)),
            ValueKind::Endpoint => text_if(&|text| text == "off" || endpoint(text).is_some()),
            ValueKind::Share => {
                let share = match raw {
                    RawValue::Decimal(value) => *value,
                    RawValue::Integer(value) => *value as f64,
                    RawValue::Untyped(text) => text.trim().parse().ok()?,
                    _ => return None,
                };
                (0.0..=1.0).contains(&share).then_some(Self::Share((share * 1e6).round() as u32))
            }
            ValueKind::Pairs => list_if(&|item| pair(item).is_some()),
            ValueKind::Headers => {
                text().filter(|text| parse_headers(text).is_some()).map(|text| Self::Secret(Secret::new(text)))
            }
            ValueKind::HeaderTable => header_table(raw).map(Self::Headers),
            ValueKind::Networks if raw.is_blank() || raw.is_empty_array() => Some(Self::List(Vec::new())),
            ValueKind::Networks => list_if(&|item| network(item).is_some()),
            ValueKind::Rate => {
                let rate: Rate = raw.items()?.join(",").parse().ok()?;
                (!rate.is_daily()).then(|| Self::Text(rate.into()))
            }
            ValueKind::Secret => text().map(|text| Self::Secret(Secret::new(text))),
        }
    }

    /// Returns the value for `config show --json`.
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Bool(value) => json!(value),
            Self::Integer(value) => json!(value),
            Self::List(items) => json!(items.iter().map(|item| redact_if_url(item)).collect::<Vec<_>>()),
            Self::Urls(urls) => json!(shown(urls)),
            Self::Secret(_) | Self::Headers(_) => json!(HIDDEN),
            Self::Text(text) => json!(redact_if_url(text)),
            Self::Duration(duration) => json!(format_duration(*duration)),
            Self::Bytes(bytes) => json!(format_bytes(*bytes)),
            Self::Share(millionths) => json!(f64::from(*millionths) / 1e6),
            Self::Table(table) => json!(table_text(table)),
        }
    }
}

impl fmt::Display for ConfigValue {
    /// Prints the value as TOML, without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // JSON would write 0 as 0.0.
            Self::Share(millionths) => write!(f, "{}", f64::from(*millionths) / 1e6),
            _ => f.write_str(&toml_text(&self.to_json())),
        }
    }
}

impl fmt::Debug for ConfigValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Writes the JSON form of a value as TOML. A list of one item needs no brackets.
fn toml_text(json: &serde_json::Value) -> String {
    match json.as_array().map(Vec::as_slice) {
        Some([item]) => toml_text(item),
        Some(items) => format!("[{}]", items.iter().map(toml_text).collect::<Vec<_>>().join(", ")),
        None => json
            .as_str()
            .map_or_else(|| json.to_string(), |text| TomlStringBuilder::new(text).as_basic().to_toml_value()),
    }
}

/// Writes a table as it is typed in the configuration.
pub(super) fn table_text(table: &TableName) -> String {
    let part = |text: &str| {
        if text.contains(['.', '"', ' ']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.to_owned() }
    };
    format!("{}.{}", part(&table.schema), part(&table.name))
}

/// Reads a table of headers whose names are allowed.
fn header_table(raw: &RawValue) -> Option<Vec<(HeaderName, HeaderSource)>> {
    headers(raw)?.into_iter().map(|(name, source)| Some((check_header(&name).ok()?, source))).collect()
}

/// Describes the first header in a table that is not allowed, and why.
pub(super) fn rejected_header(raw: &RawValue) -> Option<String> {
    let refusal = |name: &str| Some(format!("{}: {}", header_in_message(name), check_header(name).err()?));
    headers(raw)?.iter().find_map(|(name, _)| refusal(name))
}

/// Parses a table of headers. In the environment, it is written as `name=value,other=value`.
fn headers(raw: &RawValue) -> Option<Vec<(String, HeaderSource)>> {
    if let RawValue::Headers(all) = raw {
        return Some(all.clone());
    }
    let all = parse_headers(raw.text()?)?;
    Some(all.iter().map(|(name, value)| (name.to_string(), HeaderSource::Value(value.clone()))).collect())
}

/// Reads a network, or a single address.
pub(super) fn network(text: &str) -> Option<IpNet> {
    text.trim().parse().ok().or_else(|| text.trim().parse::<IpAddr>().ok().map(IpNet::from))
}

/// Returns URLs with their secrets hidden. A single item is treated as one URL, in which commas separate hosts.
fn shown(urls: &[String]) -> Vec<String> {
    if let [url] = urls { vec![Printable::new(url).shown] } else { printable_urls(urls) }
}

/// Returns a text unchanged, but hides secrets if it is a URL or a connection string in the wrong key.
fn redact_if_url(text: &str) -> String {
    let may_be_url_with_secret = text.contains("://") && text.contains(['@', '?']);
    let may_be_connection_string = text.contains('=') && text.contains("password");
    if may_be_url_with_secret || may_be_connection_string { Printable::new(text).shown } else { text.to_owned() }
}

/// Returns whether PostgreSQL allows the byte in the name of a slot.
fn is_slot_byte(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_'
}

/// Returns whether `text` is `host:port`; a name is resolved when it is bound.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host_fits = match bracketed {
        Some(address) => address.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6()),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'.' || b == b'-'),
    };
    host_fits && port.parse::<u16>().is_ok()
}

/// Reads `name`, `schema.name` or `"schema"."name"`; the schema is `public` where none is named.
fn parse_table(text: &str) -> Option<TableName> {
    let (first, rest) = parse_identifier(text)?;
    let table = if rest.is_empty() {
        TableName::new("public", first)
    } else {
        let (name, "") = parse_identifier(rest.strip_prefix('.')?)? else { return None };
        TableName::new(first, name)
    };
    let fits = |text: &str| (1..=MAX_NAME_BYTES).contains(&text.len());
    (fits(&table.schema) && fits(&table.name)).then_some(table)
}

/// Splits off one identifier, either quoted or up to the next dot, preserving its case.
fn parse_identifier(text: &str) -> Option<(String, &str)> {
    let Some(body) = text.strip_prefix('"') else {
        let end = text.find('.').unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        return (!name.contains(['"', ' '])).then(|| (name.to_owned(), rest));
    };
    let mut name = String::new();
    let mut chars = body.char_indices().peekable();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' if chars.next_if(|(_, next)| *next == '"').is_some() => name.push('"'),
            '"' => return Some((name, &body[at + 1..])),
            c => name.push(c),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn untyped(kind: ValueKind, text: &str) -> Option<String> {
        ConfigValue::parse(kind, &RawValue::Untyped(text.to_owned())).map(|value| value.to_string())
    }

    #[test]
    fn tables_are_read_by_schema_and_name_with_their_case() {
        let read = |text: &str| untyped(ValueKind::Table, text);
        assert_eq!(read("outbox").as_deref(), Some("\"public.outbox\""));
        assert_eq!(read("app.OutBox").as_deref(), Some("\"app.OutBox\""));
        assert_eq!(
            ConfigValue::parse(ValueKind::Table, &RawValue::Text("\"a.b\".\"c\"\"d\"".into())),
            Some(ConfigValue::Table(TableName { schema: "a.b".into(), name: "c\"d".into() }))
        );
        for text in ["", ".", "a.", ".b", "a.b.c", "\"a", "a b.c", "\"a\"x.b"] {
            assert_eq!(read(text), None, "{text}");
        }
        assert_eq!(read(&"x".repeat(64)), None);
    }

    #[test]
    fn slots_take_only_what_postgresql_takes() {
        assert!(untyped(ValueKind::Slot, "relay_1").is_some());
        for text in ["Relay", "relay-1", "", &"x".repeat(64)] {
            assert_eq!(untyped(ValueKind::Slot, text), None, "{text}");
        }
    }

    #[test]
    fn numbers_stay_in_their_range_and_keep_their_type() {
        let kind = ValueKind::Integer { min: 1, max: 10 };
        assert_eq!(untyped(kind, "10").as_deref(), Some("10"));
        for raw in [
            RawValue::Integer(0),
            RawValue::Integer(11),
            RawValue::Integer(-1),
            RawValue::Text("5".into()),
            RawValue::Bool(true),
        ] {
            assert_eq!(ConfigValue::parse(kind, &raw), None, "{}", raw.shown(kind));
        }
        assert_eq!(
            ConfigValue::parse(ValueKind::Bytes { min: "1", max: "8MiB" }, &RawValue::Integer(5)),
            Some(ConfigValue::Bytes(5))
        );
        assert_eq!(untyped(ValueKind::Duration { min: "1s", max: "1m" }, "999ms"), None);
        assert_eq!(ConfigValue::parse(ValueKind::Bool, &RawValue::Text("true".into())), None);
        assert_eq!(untyped(ValueKind::Bool, "True").as_deref(), Some("true"));
        assert_eq!(untyped(ValueKind::Ports, "5432,65536"), None);
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for text in ["127.0.0.1:9464", "[::1]:0", "localhost:80", "off"] {
            assert!(untyped(ValueKind::Listen, text).is_some(), "{text}");
        }
        for text in ["9464", ":9464", "127.0.0.1", "::1:80", "a b:1", "host:99999", "on"] {
            assert_eq!(untyped(ValueKind::Listen, text), None, "{text}");
        }
    }

    #[test]
    fn no_form_of_printing_shows_a_secret() {
        let secret = ConfigValue::Secret(Secret::new("hunter2"));
        let url = ConfigValue::Urls(vec!["nats://u:hunter2@h:1".into(), "nats://hunter2@h:2".into()]);
        let host = ConfigValue::List(vec!["postgres://u:hunter2@h:1/d".into()]);
        let name = ConfigValue::Text("host=h password=hunter2".into());
        let raw = RawValue::Untyped("nats://a:hunter2@h,nats://b:hunter2@h".into());
        let text = format!(
            "{secret} {secret:?} {} {url} {url:?} {} {} {} {host} {} {name} {}",
            secret.to_json(),
            url.to_json(),
            raw.shown(ValueKind::Urls),
            raw.shown(ValueKind::Secret),
            host.to_json(),
            name.to_json()
        );
        assert!(!text.contains("hunter2"), "{text}");
    }
}
