//! Finds the current names of columns that were renamed after a row was written.
//!
//! The replication stream describes a row with the column names of its time, but the configuration may already use the
//! new names. So the row's columns are aligned with those in the catalog, and `ColumnLayout::now` gets each new name.
//!
//! ```text
//!  columns of the row            id  kind     payload  note
//!  columns of the table now      id  kind  ×  body     note  region        × was dropped
//! ```
//!
//! The order of columns never changes, and new columns are added at the end. So the columns between two unchanged names
//! are the same as before: they were renamed or dropped.

use std::ops::Range;

use waljet_pgoutput::Oid;
use waljet_pipeline::{ColumnLayout, TableLayout};

/// A column of a table in the catalog.
#[derive(Clone, Debug)]
pub(crate) struct Attribute {
    /// `None` if the column was dropped.
    pub(crate) name: Option<String>,
    pub(crate) type_oid: Oid,
    /// Whether the column is generated. Most publications do not send generated columns.
    pub(crate) generated: bool,
}

/// What follows a range of columns whose names are not in the catalog.
#[derive(Clone, Copy)]
enum RangeEnd {
    /// A column with an unchanged name. No column can have been added before it.
    UnchangedName,
    /// The end of the table, where columns may have been added between the row and the reading of the catalog.
    EndOfTable { is_row_newer: bool },
}

/// Finds the current names of columns of the same table. `is_row_newer` means that the row was written after the
/// catalog was read.
pub(super) fn resolve_renames(layout: &mut TableLayout, attributes: &[Attribute], is_row_newer: bool) {
    let columns = &mut layout.columns;
    let sent: Vec<&Attribute> = attributes
        .iter()
        .filter(|catalog_column| !catalog_column.generated || has_name_in(columns, catalog_column))
        .collect();
    let position = |column: &ColumnLayout| {
        sent.iter().position(|catalog_column| catalog_column.name.as_ref() == Some(&column.name))
    };
    let positions: Vec<Option<usize>> = columns.iter().map(position).collect();
    if positions.iter().all(Option::is_some) {
        return;
    }
    // The unchanged names are anchors. Match the columns between each two of them, and those after the last one.
    let (mut next_column, mut next_attribute) = (0, 0);
    for (column, attribute) in longest_increasing(&positions) {
        match_range(columns, next_column..column, &sent[next_attribute..attribute], RangeEnd::UnchangedName);
        next_column = column + 1;
        next_attribute = attribute + 1;
    }
    let last_columns = next_column..columns.len();
    match_range(columns, last_columns, &sent[next_attribute..], RangeEnd::EndOfTable { is_row_newer });
}

/// Sets the current names of the row's columns in the range `unknown`, if they can be matched with certainty to the
/// catalog columns `all`, which lie between the same two unchanged names.
fn match_range(columns: &mut [ColumnLayout], unknown: Range<usize>, all: &[&Attribute], end: RangeEnd) {
    let unknown: Vec<usize> = unknown.collect();
    // A catalog column whose name the row has elsewhere was dropped and added again, so it is not a renamed one.
    let candidates: Vec<&Attribute> =
        all.iter().copied().filter(|catalog_column| !has_name_in(columns, catalog_column)).collect();
    let existing: Vec<&Attribute> =
        candidates.iter().copied().filter(|catalog_column| catalog_column.name.is_some()).collect();
    let same_type = |found: &[&Attribute]| {
        unknown.iter().zip(found).all(|(at, catalog_column)| columns[*at].type_oid == catalog_column.type_oid)
    };
    let found = match end {
        // The dropped columns were all dropped before the row was written.
        RangeEnd::UnchangedName if unknown.len() == existing.len() => &existing,
        // The dropped columns were all dropped afterwards, so the row still has them.
        RangeEnd::UnchangedName if unknown.len() == candidates.len() => &candidates,
        // The row is older than the catalog and nothing was dropped, so any extra catalog columns were added later.
        RangeEnd::EndOfTable { is_row_newer: false }
            if existing.len() == candidates.len() && unknown.len() <= existing.len() && same_type(&existing) =>
        {
            &existing
        }
        RangeEnd::EndOfTable { is_row_newer: true } if unknown.len() == existing.len() && same_type(&existing) => {
            &existing
        }
        _ => return,
    };
    for (at, catalog_column) in unknown.into_iter().zip(found) {
        columns[at].now.clone_from(&catalog_column.name);
    }
}

/// Sets the current names for a row of a table that was replaced by another one. Columns are matched by their order,
/// and only if both tables have the same number of columns and the same types.
pub(super) fn compare(layout: &mut TableLayout, attributes: &[Attribute]) {
    let columns = &mut layout.columns;
    let existing = |catalog_column: &&Attribute| {
        catalog_column.name.is_some() && (!catalog_column.generated || has_name_in(columns, catalog_column))
    };
    let existing: Vec<&Attribute> = attributes.iter().filter(existing).collect();
    let same_type = |(column, catalog_column): (&ColumnLayout, &&Attribute)| {
        column.type_oid == catalog_column.type_oid
            && (catalog_column.name.as_ref() == Some(&column.name) || !has_name_in(columns, catalog_column))
    };
    if existing.len() == columns.len() && columns.iter().zip(&existing).all(same_type) {
        for (column, catalog_column) in columns.iter_mut().zip(existing) {
            column.now = catalog_column.name.clone().filter(|name| *name != column.name);
        }
    }
}

/// Returns the current columns that are missing in a row but may be there under an older name: the row has an unknown
/// column of the same type.
pub(super) fn unclear(layout: &TableLayout, attributes: &[Attribute]) -> Vec<String> {
    let existing = |column: &ColumnLayout| {
        attributes.iter().any(|catalog_column| catalog_column.name.as_ref() == Some(&column.name))
    };
    let gone: Vec<&ColumnLayout> =
        layout.columns.iter().filter(|column| column.now.is_none() && !existing(column)).collect();
    let is_new = |name: &&String| {
        !layout.columns.iter().any(|column| column.name == **name || column.now.as_ref() == Some(*name))
    };
    let replaces = |catalog_column: &&Attribute| gone.iter().any(|column| column.type_oid == catalog_column.type_oid);
    attributes
        .iter()
        .filter(replaces)
        .filter_map(|catalog_column| catalog_column.name.as_ref())
        .filter(is_new)
        .cloned()
        .collect()
}

/// Returns whether one of the row's columns has the name of this catalog column.
fn has_name_in(columns: &[ColumnLayout], attribute: &Attribute) -> bool {
    attribute.name.as_ref().is_some_and(|name| columns.iter().any(|column| column.name == *name))
}

/// Returns the longest sequence of (index in the row, position in the catalog) whose positions increase. This leaves
/// out a column that was dropped and added again, which has the same name but a later position.
fn longest_increasing(positions: &[Option<usize>]) -> Vec<(usize, usize)> {
    let found: Vec<(usize, usize)> =
        positions.iter().enumerate().filter_map(|(at, position)| Some((at, (*position)?))).collect();
    let mut runs: Vec<Vec<(usize, usize)>> = Vec::new();
    for (at, position) in found {
        let before = runs.iter().filter(|run| run.last().is_some_and(|(_, last)| *last < position));
        let mut run = before.max_by_key(|run| run.len()).cloned().unwrap_or_default();
        run.push((at, position));
        runs.push(run);
    }
    runs.into_iter().max_by_key(Vec::len).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use waljet_pipeline::Moves;

    use super::*;

    /// The type of a column: `jsonb` if its name begins with a capital letter, and otherwise `text`.
    fn type_of(name: &str) -> Oid {
        Oid(if name.starts_with(char::is_uppercase) { 3802 } else { 25 })
    }

    fn written(columns: &str) -> TableLayout {
        let column = |name: &str| ColumnLayout { name: name.into(), now: None, type_oid: type_of(name) };
        let columns = columns.split(' ').map(column).collect();
        TableLayout { table: Oid(1), outbox: None, moves: Moves::Never, columns, unclear: Vec::new() }
    }

    /// `×` is a column that was dropped.
    fn attributes(columns: &str) -> Vec<Attribute> {
        let attribute = |name: &str| Attribute {
            name: (name != "×").then(|| name.into()),
            type_oid: if name == "×" { Oid(0) } else { type_of(name) },
            generated: false,
        };
        columns.split(' ').map(attribute).collect()
    }

    /// Shows each renamed column as `old>new`, and each unclear one as `?name`.
    fn shown(layout: &TableLayout) -> String {
        let renamed = |column: &ColumnLayout| Some(format!("{}>{}", column.name, column.now.as_ref()?));
        let mut all: Vec<String> = layout.columns.iter().filter_map(renamed).collect();
        all.extend(layout.unclear.iter().map(|name| format!("?{name}")));
        all.join(" ")
    }

    #[test]
    fn a_renamed_column_is_the_one_at_the_same_position() {
        for (before, now, expected) in [
            ("id kind Payload note", "id kind Payload note", ""),
            ("id kind Payload note", "id kind Body note", "Payload>Body"),
            ("id kind Payload note", "id kind Body note region", "Payload>Body"),
            ("id kind Payload note", "key type Body text", "id>key kind>type Payload>Body note>text"),
            // The type has changed as well.
            ("id kind payload note", "id kind Body note", "payload>Body"),
            // Other columns were dropped, before or after the row was written.
            ("id kind Payload note", "id kind × Body note", "Payload>Body"),
            ("id old kind Payload note", "id × kind Body note", "Payload>Body"),
            ("id old Payload note", "id × Body note", "Payload>Body"),
            // Dropped and added again, with the same name and with another name.
            ("id Payload note", "id × note Payload", ""),
            ("id Payload note", "id × note Body", "?Body"),
            ("id kind Payload note", "id × Body note kind", "Payload>Body"),
            // The last column.
            ("id Payload", "id Body", "Payload>Body"),
            ("id Payload", "id Body more", "Payload>Body"),
            ("id Payload", "id × Body", "?Body"),
            ("id note", "id × Body", ""),
        ] {
            let mut layout = written(before);
            resolve_renames(&mut layout, &attributes(now), false);
            layout.unclear = unclear(&layout, &attributes(now));
            assert_eq!(shown(&layout), expected, "{before} / {now}");
        }
    }

    #[test]
    fn of_a_newer_row_the_last_columns_may_be_new() {
        for (then, row, expected) in [
            ("id Payload note", "id Body note", "Body>Payload"),
            ("id note", "id note Payload", ""),
            ("id Payload note", "id note Body", ""),
            ("id Payload", "id Body", "Body>Payload"),
            ("id Payload Headers", "id Body", ""),
        ] {
            let mut layout = written(row);
            resolve_renames(&mut layout, &attributes(then), true);
            assert_eq!(shown(&layout), expected, "{then} / {row}");
        }
    }

    #[test]
    fn a_table_in_the_place_of_another_has_the_same_columns_or_none_that_are_known() {
        for (before, now, expected) in [
            ("id kind Payload", "id kind Body", "Payload>Body"),
            ("id kind Payload", "id Payload kind", ""),
            ("id kind Payload", "id kind body", ""),
            ("id kind Payload", "id kind Body more", ""),
            ("id a b", "id b c", ""),
        ] {
            let mut layout = written(before);
            compare(&mut layout, &attributes(now));
            assert_eq!(shown(&layout), expected, "{before} / {now}");
        }
    }
}
