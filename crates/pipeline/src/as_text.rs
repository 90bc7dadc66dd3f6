//! How positions and other values with a text form are written to JSON.

use std::fmt::Display;

use serde::{Serialize, Serializer};

/// Serialises an optional value in its text form.
pub fn as_text<T: Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
    value.as_ref().map(T::to_string).serialize(serializer)
}
