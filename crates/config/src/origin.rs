//! Where a value comes from, and the layers in which values are given.

use std::fmt;

use super::value::Raw;

/// Where a value comes from. A later variant has priority over an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueOrigin {
    /// The default of the key.
    Default,
    /// The preset of column names.
    Preset(String),
    /// The settings that `waljet serve` has stored in its database.
    Database,
    /// An environment variable of libpq, `DATABASE_URL` or `NATS_URL`. It is used for what is not set otherwise.
    Libpq(&'static str),
    /// The configuration file.
    File {
        /// Its path.
        path: String,
        /// The line, from 1.
        line: usize,
    },
    /// The `waljet serve` that runs in this folder.
    Serve,
    /// The `waljet dev` that runs in this folder.
    Dev,
    /// An environment variable that is not waljet's own.
    Common(&'static str),
    /// An environment variable.
    Environment(String),
    /// A flag of the command line.
    Flag(&'static str),
}

impl ValueOrigin {
    /// Returns whether both are in the same layer, so that neither has priority.
    pub fn same_layer(&self, other: &Self) -> bool {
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

/// One value as it was given, before it is known whether the key exists.
#[derive(Clone)]
pub(crate) struct Given {
    /// The dotted path.
    pub path: String,
    /// The value.
    pub raw: Raw,
    /// Where it was given.
    pub origin: ValueOrigin,
}
