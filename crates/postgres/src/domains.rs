//! Resolves domains to their base types, so that a column is published in the same way with or without a domain.
//!
//! Only the base types that change a message are resolved. `character(n)` is not among them: the padding of a domain
//! over that type is part of existing event ids and subjects.

use std::collections::BTreeMap;

use waljet_pgoutput::{Oid, Type};
use waljet_pipeline::TableLayout;

/// `pg_type.typname` and `pg_type.oid` of the base types that are resolved.
const BASE_TYPES: [(&str, u32); 12] = [
    ("bool", 16),
    ("bytea", 17),
    ("int8", 20),
    ("int2", 21),
    ("int4", 23),
    ("json", 114),
    ("float4", 700),
    ("float8", 701),
    ("timestamp", 1114),
    ("timestamptz", 1184),
    ("numeric", 1700),
    ("jsonb", 3802),
];

/// Returns an item for the select list of a query on `pg_attribute`: the resolved type, under the name `atttypid`.
pub(crate) fn resolved_atttypid() -> String {
    let oids = BASE_TYPES.map(|(_, oid)| oid.to_string()).join(", ");
    format!(
        "coalesce((WITH RECURSIVE chain (type) AS (SELECT atttypid \
           UNION SELECT typbasetype FROM pg_type JOIN chain ON pg_type.oid = chain.type) \
         SELECT type FROM chain WHERE type IN ({oids})), atttypid) AS atttypid"
    )
}

/// The domains that a replication session has seen. The server sends the name of a domain's base type in a Type
/// message, before each Relation message that uses the domain.
#[derive(Debug, Default)]
pub(crate) struct Domains {
    base_types: BTreeMap<Oid, Oid>,
}

impl Domains {
    /// Records a Type message.
    pub(crate) fn record(&mut self, message: &Type) {
        let is_base = |(name, _): &(&str, u32)| message.schema_name() == b"pg_catalog" && message.name == name;
        match BASE_TYPES.into_iter().find(is_base) {
            Some((_, oid)) => self.base_types.insert(message.oid, Oid(oid)),
            None => self.base_types.remove(&message.oid),
        };
    }

    /// Replaces the domains in a layout by their base types.
    pub(crate) fn resolve(&self, mut layout: TableLayout) -> TableLayout {
        for column in &mut layout.columns {
            column.type_oid = self.base_types.get(&column.type_oid).copied().unwrap_or(column.type_oid);
        }
        layout
    }
}
