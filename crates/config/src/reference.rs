//! `config reference`: `docs/config.md`, made from the table of keys.

use super::key::{Key, Kind};
use super::keys::KEYS;
use super::libpq::OPTIONS;
use super::lookup::header;

/// The text before the tables.
const INTRODUCTION: &str = "# Configuration

This page is made by `waljet config reference`.

waljet takes each value from the first of these that has it: a flag, an environment variable, the configuration file, the default. The file
is the one that `--config` names, or `waljet.toml` if it exists. Every key is also an environment variable: `outbox.columns.id` is
`WALJET_OUTBOX__COLUMNS__ID`. `waljet config show` prints the values in use and where each one comes from, without secrets.

- *or file*: the key can also end in `_file`, such as `nats.password_file`. Then it names a file that contains the value, which you can
  [replace while waljet runs](access.md#rotation). A line break at its end is ignored.
- A default such as `PGHOST` is a variable of libpq. It is used if neither the key nor `postgres.url` has the value. waljet ignores libpq's
  other variables.
- A key such as `postgres.password_file` has priority over `postgres.url`, unless the URL comes from an earlier source, such as the
  environment.
- `[tracing]` also uses [the variables of OpenTelemetry](tracing.md#configuration).
- A section in double brackets can be repeated. The first one is number 0 in the environment: `WALJET_ROUTE__RULES__0__SUBJECT`.
- Durations are written `\"250ms\"`, `\"5s\"`, `\"1m30s\"`, `\"2h\"` or `\"7d\"`, and sizes `\"512KiB\"`, `\"8MiB\"`, `\"1GiB\"` or as a number of bytes.
- Paths are relative to the folder in which waljet was started.

waljet refuses keys and variables that it does not know, and reports all errors at once.
";

const HEAD: &str = "| key | value | default | meaning |\n| --- | --- | --- | --- |\n";

/// Writes the reference as Markdown.
pub fn reference() -> String {
    let mut text = INTRODUCTION.to_owned();
    let mut section = "";
    for key in KEYS {
        let (table, name) = key.path.rsplit_once('.').unwrap_or(("", key.path));
        if table != section {
            text.push_str(&format!("\n## `{}`\n\n{HEAD}", header(table)));
            section = table;
        }
        let takes = format!("{}{}", key.kind.expects(), if key.has_file_twin() { ", *or file*" } else { "" });
        text.push_str(&format!("| `{name}` | {} | {} | {} |\n", takes.replace('|', "\\|"), default(key), key.doc));
    }
    text
}

/// Returns the default as it would be written in the file.
fn default(key: &Key) -> String {
    let quoted = match key.kind {
        Kind::Bool | Kind::Integer { .. } | Kind::Share => false,
        Kind::BoolOrAuto => key.default == Some("auto"),
        _ => true,
    };
    match key.default {
        Some("0") => "`0`".to_owned(),
        Some(text) if quoted => format!("`\"{text}\"`"),
        Some(text) => format!("`{text}`"),
        None if matches!(key.kind, Kind::Column | Kind::OptionalColumn) => "by preset".to_owned(),
        None => {
            let variable = OPTIONS.iter().find(|option| option.path == key.path).map(|option| option.variable);
            variable.map_or_else(|| "none".to_owned(), |variable| format!("`{variable}`"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_in_the_reference() {
        let text = reference();
        for key in KEYS {
            assert!(text.contains(key.doc), "{}", key.path);
        }
    }

    #[test]
    fn the_page_in_docs_is_what_the_command_prints() {
        let page = include_str!("../../../docs/config.md");
        assert_eq!(page, reference(), "run `waljet config reference > docs/config.md`");
    }
}
