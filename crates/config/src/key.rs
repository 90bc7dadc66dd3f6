//! The definition of a configuration key: its path, value type, default and description.

/// One key of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The dotted path, such as `outbox.columns.id`. In an array of tables such as `[[route.rules]]`, `*` stands for
    /// the zero-based index of the table.
    pub path: &'static str,
    /// The type of its value.
    pub kind: ValueKind,
    /// The default, as it would be written; `None` if the key is unset by default.
    pub default: Option<&'static str>,
    /// The description for the reference page.
    pub doc: &'static str,
}

/// The type of a key's value.
#[derive(Clone, Copy, Debug)]
pub enum ValueKind {
    /// Any non-empty string.
    Text,
    /// The name of a database object: up to 63 bytes, case-sensitive and unquoted.
    Name,
    /// The name of a replication slot.
    Slot,
    /// A column that must exist.
    Column,
    /// An optional column; the empty text means none.
    OptionalColumn,
    /// The prefix of an id; may be empty.
    Prefix,
    /// `schema.table`.
    Table,
    /// An optional table; the empty text means none.
    OptionalTable,
    /// `true` or `false`.
    Bool,
    /// `true`, `false` or `"auto"`.
    BoolOrAuto,
    /// A whole number in a range.
    Integer {
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// A duration such as `"5s"`, with bounds written the same way.
    Duration {
        /// The minimum.
        min: &'static str,
        /// The maximum.
        max: &'static str,
    },
    /// A size such as `"8MiB"`, in a range written the same way.
    Bytes {
        /// The minimum.
        min: &'static str,
        /// The maximum.
        max: &'static str,
    },
    /// A size between the two bounds, or `"all"` for no limit.
    BytesOrAll(&'static str, &'static str),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A list of strings: an array, or one string that contains an array or comma-separated items.
    List,
    /// Port numbers: one, or as many as there are hosts.
    Ports,
    /// Whole numbers in these ranges.
    Numbers(&'static [(u32, u32)]),
    /// URLs that may hold a password.
    Urls,
    /// PostgreSQL URLs, each of which may have several hosts.
    Databases,
    /// One URL or connection string that may hold a password.
    Url,
    /// The path of a file.
    Path,
    /// `address:port` or `"off"`.
    Listen,
    /// An HTTP URL or `"off"`.
    Endpoint,
    /// A ratio from 0 to 1.
    Share,
    /// Strings of the form `name=value`.
    Pairs,
    /// HTTP headers as `name=value`, separated by commas, which are never printed.
    Headers,
    /// HTTP headers as a table whose values are strings or file references. They are never printed.
    HeaderTable,
    /// Networks or single addresses; may be empty.
    Networks,
    /// A number of requests per second, minute or hour.
    Rate,
    /// A string that is never printed.
    Secret,
}

impl ValueKind {
    /// Describes the accepted values, for messages and for the reference.
    pub fn expects(&self) -> String {
        match self {
            Self::Text => "a string".to_owned(),
            Self::Name => "a name of 1 to 63 bytes".to_owned(),
            Self::Slot => "1 to 63 lower-case letters, digits and underscores".to_owned(),
            Self::Column => "the name of a column".to_owned(),
            Self::Prefix => "up to 63 visible ASCII characters, or \"\" for none".to_owned(),
            Self::OptionalColumn => "the name of a column, or \"\" for none".to_owned(),
            Self::Table => "a table such as \"public.outbox\"".to_owned(),
            Self::OptionalTable => "a table such as \"public.outbox\", or \"\" for none".to_owned(),
            Self::Bool => "true or false".to_owned(),
            Self::BoolOrAuto => "true, false or \"auto\"".to_owned(),
            Self::Integer { min, max } => format!("a whole number from {min} to {max}"),
            Self::Duration { min, max } => format!("a duration such as \"5s\", from {min} to {max}"),
            Self::Bytes { min, max } => format!("a size such as \"8MiB\", from {min} to {max}"),
            Self::BytesOrAll(min, max) => Self::Bytes { min, max }.expects() + ", or \"all\"",
            Self::Choice(words) => words.iter().map(|word| format!("\"{word}\"")).collect::<Vec<_>>().join(" or "),
            Self::List => "a list of strings".to_owned(),
            Self::Ports => "a port number, or a list of them".to_owned(),
            Self::Numbers(allowed) => {
                let ranges: Vec<_> = allowed.iter().map(|(min, max)| format!("{min} to {max}")).collect();
                format!("a list of whole numbers: {}", ranges.join(", "))
            }
            Self::Urls | Self::Databases => "a URL or a list of URLs".to_owned(),
            Self::Url => "a URL".to_owned(),
            Self::Path => "the path of a file".to_owned(),
            Self::Listen => "an address such as \"127.0.0.1:9464\", or \"off\"".to_owned(),
            Self::Endpoint => "a URL such as \"http://127.0.0.1:4318\", or \"off\"".to_owned(),
            Self::Share => "a number from 0 to 1".to_owned(),
            Self::Pairs => "a list of strings such as \"name=value\"".to_owned(),
            Self::Headers => "HTTP headers such as \"name=value,other=value\", never printed".to_owned(),
            Self::HeaderTable => "a table such as { X-Key = \"value\", Authorization = { file = \"path\" } }, without \
                headers such as Content-Length"
                .to_owned(),
            Self::Networks => "a list of networks such as \"10.0.0.0/8\"".to_owned(),
            Self::Rate => "a rate such as \"300/s\", \"20/m\" or \"100/h\"".to_owned(),
            Self::Secret => "a string that is never printed".to_owned(),
        }
    }

    /// Returns whether a value of this kind is a list.
    pub(crate) fn is_list(&self) -> bool {
        matches!(
            self,
            Self::List | Self::Ports | Self::Numbers(_) | Self::Urls | Self::Databases | Self::Pairs | Self::Networks
        )
    }

    /// Returns whether a value of this kind is itself a secret.
    pub fn is_secret(&self) -> bool {
        matches!(self, Self::Secret | Self::Headers | Self::HeaderTable)
    }
}

impl Key {
    /// Returns the path of the array of tables that contains the key, such as `route.rules`.
    pub fn list(&self) -> Option<&'static str> {
        self.path.split_once(".*").map(|(list, _)| list)
    }

    /// Returns whether the key also exists with the ending `_file`, to read its value from a file.
    pub fn has_file_twin(&self) -> bool {
        // `deliver.master_key_file` is a separate key, because the file may contain arbitrary bytes.
        matches!(
            self.kind,
            ValueKind::Secret | ValueKind::Headers | ValueKind::Url | ValueKind::Urls | ValueKind::Databases
        ) && self.path != "deliver.master_key"
    }
}

/// Returns the environment variable of a path.
pub(crate) fn variable(path: &str) -> String {
    format!("WALJET_{}", path.to_ascii_uppercase().replace('.', "__"))
}
