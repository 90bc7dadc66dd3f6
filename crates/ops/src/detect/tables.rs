//! Chooses and samples the outbox tables for `waljet config detect`, and proposes a pattern for tables of one shape.

use std::collections::HashSet;

use waljet_config::detected::table_text;
use waljet_config::error::CONFIG_MISSING;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_job::halt;
use waljet_postgres::error::{COLUMN_MISSING, TABLE_MISSING};
use waljet_postgres::installation::patterns::matching;
use waljet_postgres::{ConnectOptions, TableName, TableSample, by_shape, event_tables, outbox_tables};

use super::columns::Essentials;

/// The maximum number of candidates in a message.
const MAX_LISTED: usize = 20;

/// Samples the named tables, or else the only outbox. Fails without an id or a payload column.
pub(super) async fn sample(connect: &ConnectOptions, named: &[TableName]) -> Result<Vec<TableSample>, Fault> {
    let names = if named.is_empty() { vec![only_outbox(connect).await?] } else { named.to_vec() };
    let mut tables: Vec<TableSample> = Vec::new();
    for name in &names {
        let table = if name.is_pattern() {
            TableSample::of_pattern(connect, name, &matching(connect, std::slice::from_ref(name)).await?).await?
        } else {
            let mut table = TableSample::without_rows(connect, name).await?;
            if !table.columns.is_empty() {
                table.read_rows(connect).await?;
            }
            table
        };
        if table.tables().is_empty() || table.columns.is_empty() && !name.is_pattern() {
            let what = format!("there is no table {name} in {}", connect.describe());
            return Err(with_candidates(halt(TABLE_MISSING, what), &event_tables(connect).await?));
        }
        let Essentials { id, payload } = Essentials::of(&table);
        if id.is_none() || payload.is_none() {
            let part = if id.is_none() { "a unique id" } else { "a payload" };
            let of = if name.is_pattern() { format!("that all tables {name} have") } else { format!("of {name}") };
            let hint = "add such a column, write [outbox.columns] yourself, or specify another table with --table";
            return Err(halt(COLUMN_MISSING, format!("no column {of} looks like {part}")).hint(hint));
        }
        if tables.iter().all(|earlier| earlier.name != *name) {
            tables.push(table);
        }
    }
    Ok(tables)
}

/// Returns the only table that looks like an outbox, or the pattern of all such tables.
async fn only_outbox(connect: &ConnectOptions) -> Result<TableName, Fault> {
    let names = outbox_tables(connect).await?;
    let none_or_several = |what| halt(CONFIG_MISSING, format!("{what} like an outbox in {}", connect.describe()));
    match names.as_slice() {
        [] => return Err(with_candidates(none_or_several("no table looks"), &event_tables(connect).await?)),
        [only] => return Ok(only.clone()),
        _ => {}
    }
    let mut proposed = Vec::new();
    for group in by_shape(connect, &names).await? {
        let pattern = pattern_of(&group);
        let matched =
            if group.len() > 1 { matching(connect, std::slice::from_ref(&pattern)).await? } else { Vec::new() };
        let is_exact = matched.iter().collect::<HashSet<_>>() == group.iter().collect::<HashSet<_>>();
        proposed.extend(if is_exact { vec![pattern] } else { group });
    }
    // Names without a common beginning, as in `*.outbox`, may be those of modules that move one by one.
    if let [pattern] = proposed.as_slice()
        && !pattern.schema.starts_with('*')
        && !pattern.name.starts_with('*')
    {
        return Ok(pattern.clone());
    }
    let mut fault = with_candidates(none_or_several("several tables look"), &names);
    if proposed.len() < names.len() && proposed.len() <= MAX_LISTED {
        let all = hint!("; tables with the same columns can share a pattern: {}", detect_command(&proposed));
        let advice = fault.advice.take().unwrap_or_default();
        fault = fault.hint(hint!("{}{}", advice, all));
    }
    Err(fault)
}

fn pattern_of(tables: &[TableName]) -> TableName {
    let schemas: Vec<_> = tables.iter().map(|table| table.schema.as_str()).collect();
    let names: Vec<_> = tables.iter().map(|table| table.name.as_str()).collect();
    TableName::new(generalize(&schemas), generalize(&names))
}

/// Replaces the part in which names differ with `*`. Only whole words stay, so that the names of later tenants match
/// too: `tenant_1` and `tenant_12` give `tenant_*`.
fn generalize(names: &[&str]) -> String {
    let first = names.first().copied().unwrap_or_default();
    if names.iter().all(|name| *name == first) {
        return first.to_owned();
    }
    let is_separator = |c: char| !c.is_alphanumeric();
    let prefixes = first.match_indices(is_separator).map(|(at, separator)| &first[..at + separator.len()]);
    // A word can also end at a number, as in `tenant1`.
    let stem = first.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_numbered = names.iter().all(|name| name.trim_end_matches(|c: char| c.is_ascii_digit()) == stem);
    let mut prefixes = prefixes.chain(is_numbered.then_some(stem));
    let prefix = prefixes.rfind(|prefix| names.iter().all(|name| name.starts_with(prefix))).unwrap_or_default();
    let rest = &first[prefix.len()..];
    let mut suffixes = rest.match_indices(is_separator).map(|(at, _)| &rest[at..]);
    let suffix = suffixes.find(|suffix| names.iter().all(|name| name[prefix.len()..].ends_with(suffix)));
    format!("{prefix}*{}", suffix.unwrap_or_default())
}

/// Returns the options that name these tables, each after a space.
pub(super) fn options(tables: &[TableName]) -> String {
    tables.iter().map(|name| format!(" {}", shell_option("--table", &table_text(name)))).collect()
}

fn detect_command(tables: &[TableName]) -> waljet_fault::Hint {
    command(format!("config detect{}", options(tables)))
}

fn with_candidates(mut fault: Fault, candidates: &[TableName]) -> Fault {
    let Some(first) = candidates.get(..1) else {
        let detect = command("config detect --table NAME");
        return fault.hint(hint!("specify your table with {}, or create one with {}", detect, command("init")));
    };
    let mut names: Vec<_> = candidates.iter().take(MAX_LISTED).map(table_text).collect();
    names.extend((candidates.len() > MAX_LISTED).then(|| format!("and {} more", candidates.len() - MAX_LISTED)));
    fault.message = format!("{}; candidates: {}", fault.message, names.join(", "));
    fault.hint(hint!("specify each of your outbox tables with --table, as in: {}", detect_command(first)))
}

#[cfg(test)]
mod tests {
    use super::generalize;

    #[test]
    fn a_pattern_keeps_only_whole_words() {
        for (names, pattern) in [
            ("outbox outbox", "outbox"),
            ("tenant_1 tenant_12", "tenant_*"),
            ("tenant1 tenant12", "tenant*"),
            ("shop_acme_eu shop_apex_eu", "shop_*_eu"),
            ("acme apex", "*"),
            ("a_outbox b_outbox", "*_outbox"),
            ("größe–1 größe–2", "größe–*"),
        ] {
            assert_eq!(generalize(&names.split(' ').collect::<Vec<_>>()), pattern);
        }
    }
}
