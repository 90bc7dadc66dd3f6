//! The sources that a configuration value can come from, ordered by precedence.

use std::fmt;

use super::value::RawValue;

/// Where a value comes from. A later variant has priority over an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueOrigin {
    /// The default of the key.
    Default,
    /// The preset of column names.
    Preset(String),
    /// The settings that `waljet serve` has stored in its database.
    Database,
    /// A libpq environment variable, `DATABASE_URL` or `NATS_URL`. Used only for keys that are not set otherwise.
    Libpq(&'static str),
    /// The configuration file.
    File {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: usize,
    },
    /// The `waljet serve` that is running in this directory.
    Serve,
    /// The `waljet dev` that is running in this directory.
    Dev,
    /// A standard environment variable shared with other programs, such as those of OpenTelemetry.
    Common(&'static str),
    /// A `WALJET_*` environment variable.
    Environment(String),
    /// A flag of the command line.
    Flag(&'static str),
}

impl ValueOrigin {
    /// Returns whether both are in the same layer, so that neither has priority.
    pub(crate) fn same_layer(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Preset(name) => write!(f, "preset {name}"),
            Self::File { path, line } => write!(f, "{path}:{line}"),
            Self::Database => f.write_str("waljet serve, from the database"),
            Self::Serve => f.write_str("waljet serve"),
            Self::Dev => f.write_str("waljet dev"),
            Self::Libpq(variable) | Self::Common(variable) => write!(f, "environment {variable}"),
            Self::Environment(variable) => write!(f, "environment {variable}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
        }
    }
}

/// A value as the user supplied it, before its key has been looked up or its type checked.
#[derive(Clone)]
pub(crate) struct GivenValue {
    /// The dotted path.
    pub path: String,
    /// The value.
    pub raw: RawValue,
    /// The source of the value.
    pub origin: ValueOrigin,
}
