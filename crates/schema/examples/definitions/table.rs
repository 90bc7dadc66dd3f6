//! One table, into whose `CREATE TABLE` the later `ALTER TABLE` are merged.

use crate::text::{Parenthesized, Piece, first_word, lines, split};

/// The first words of the items of a table that are not columns.
const NOT_COLUMNS: [&str; 6] = ["CONSTRAINT", "PRIMARY", "UNIQUE", "FOREIGN", "CHECK", "LIKE"];

pub(crate) struct TableDefinition {
    pub(crate) name: String,
    /// The lines of the comment above the table.
    pub(crate) above: Vec<String>,
    /// The table's columns and constraints.
    items: Vec<Piece>,
    /// What follows the list, such as `WITH (fillfactor = 10)`.
    options: String,
    /// The table's indexes, the defaults that `LIKE` leaves out, and the `COMMENT ON` statements for it and its columns.
    pub(crate) statements: Vec<Piece>,
}

impl TableDefinition {
    pub(crate) fn new(name: &str, create: &Piece) -> Self {
        let Parenthesized { inside, after, .. } = Parenthesized::find(&create.code).unwrap();
        let (above, items) = (create.above.clone(), split(inside.trim_start_matches('\n'), ','));
        Self { name: name.to_owned(), above, items, options: after.to_owned(), statements: Vec::new() }
    }

    /// Applies the actions of the statement `alter`. The items that it adds form a paragraph.
    pub(crate) fn alter(&mut self, alter: &Piece, actions: &str) {
        if self.items.iter().any(|item| item.code.starts_with("LIKE ")) {
            return self.set_defaults(alter, actions);
        }
        let mut added = 0;
        for action in split(actions, ',') {
            let after = |beginnings: &[&str]| beginnings.iter().find_map(|start| action.code.strip_prefix(start));
            if let Some(name) = after(&["DROP CONSTRAINT IF EXISTS ", "DROP CONSTRAINT "]) {
                self.drop_constraint(name);
            } else if let Some(item) = after(&["ADD COLUMN IF NOT EXISTS ", "ADD COLUMN ", "ADD "]) {
                self.items.push(Piece { code: item.to_owned(), ..action.clone() });
                added += 1;
            } else if let Some(change) = after(&["ALTER COLUMN "]) {
                self.alter_column(alter, change);
            } else {
                panic!("this action of ALTER TABLE has to be added to {}: {}", file!(), action.code);
            }
        }
        let first_added = self.items.len() - added;
        if let [first, ..] = &mut self.items[first_added..] {
            first.begins_paragraph = true;
            first.above.splice(..0, alter.above.clone());
        }
        if let ([.., last], Some(comment)) = (&mut self.items[first_added..], &alter.beside) {
            last.beside = Some(comment.clone());
        }
    }

    /// Merges a default into its column. PostgreSQL 15's `CREATE TABLE` has no syntax for the other changes.
    fn alter_column(&mut self, alter: &Piece, change: &str) {
        let (name, setting) = first_word(change);
        let column = self.items.iter_mut().find(|item| first_word(&item.code).0 == name).unwrap();
        match setting.strip_prefix("SET DEFAULT ") {
            Some(default) => {
                let without_default = column.code.split(" DEFAULT ").next().unwrap();
                column.code = format!("{without_default} DEFAULT {default}");
            }
            None => self.statements.push(alter.clone()),
        }
    }

    /// A table with `LIKE` gets the added columns from the table that it names, but not their defaults.
    fn set_defaults(&mut self, alter: &Piece, actions: &str) {
        let mut defaults = Vec::new();
        for action in split(actions, ',') {
            let Some(column) = action.code.strip_prefix("ADD COLUMN IF NOT EXISTS ") else {
                panic!("this action for a table with LIKE has to be added to {}: {}", file!(), action.code)
            };
            if let Some((_, default)) = column.split_once(" DEFAULT ") {
                defaults.push(format!("\n    ALTER COLUMN {} SET DEFAULT {default}", first_word(column).0));
            }
        }
        if !defaults.is_empty() {
            let code = format!("ALTER TABLE {}{}", self.name, defaults.join(","));
            self.statements.push(Piece { code, ..alter.clone() });
        }
    }

    /// Removes a constraint that PostgreSQL has named: `TABLE_pkey`, or `TABLE_COLUMN_check` or `TABLE_COLUMN_key` at
    /// the end of a column.
    fn drop_constraint(&mut self, constraint: &str) {
        let table = self.name.trim_start_matches("waljet.");
        if constraint == format!("{table}_pkey") {
            self.items.remove(self.items.iter().position(|item| item.code.starts_with("PRIMARY KEY")).unwrap());
            return;
        }
        for (suffix, beginning) in [("check", " CHECK ("), ("key", " UNIQUE")] {
            let has_it = |item: &&mut Piece| constraint == format!("{table}_{}_{suffix}", first_word(&item.code).0);
            if let Some(column) = self.items.iter_mut().find(has_it) {
                return column.code.truncate(column.code.find(beginning).unwrap());
            }
        }
        panic!("dropping a constraint such as {constraint} has to be added to {}", file!())
    }

    pub(crate) fn write(&self) -> String {
        let columns = || self.items.iter().filter_map(|item| Column::of(&item.code));
        let name_width = columns().map(|column| column.name.len()).max().unwrap_or_default();
        let type_width = columns().map(|column| column.data_type.len()).max().unwrap_or_default();
        let mut text = format!("{}CREATE TABLE {} (\n", lines(&self.above, ""), self.name);
        for (index, item) in self.items.iter().enumerate() {
            let code = match Column::of(&item.code) {
                Some(Column { name, data_type, rest }) => format!("{name:name_width$} {data_type:type_width$} {rest}"),
                None => item.code.clone(),
            };
            // A constraint on the next line must leave no blanks at the end of this one.
            let code = code.lines().map(str::trim_end).collect::<Vec<_>>().join("\n");
            let paragraph = if item.begins_paragraph { "\n" } else { "" };
            let comma = if index + 1 < self.items.len() { "," } else { "" };
            let beside = item.beside.as_ref().map(|comment| format!("  {comment}")).unwrap_or_default();
            text += &format!("{paragraph}{}    {code}{comma}{beside}\n", lines(&item.above, "    "));
        }
        text += &format!("){};\n", self.options);
        let (comments, indexes): (Vec<_>, Vec<_>) =
            self.statements.iter().partition(|statement| statement.code.starts_with("COMMENT"));
        text.extend(indexes.into_iter().chain(comments).map(Piece::statement));
        text
    }
}

/// The definition of a column, in the parts that are aligned with those of the other columns.
struct Column<'a> {
    name: &'a str,
    data_type: &'a str,
    rest: &'a str,
}

impl<'a> Column<'a> {
    fn of(item: &'a str) -> Option<Self> {
        const COLLATION: &str = " COLLATE \"C\"";
        let (name, definition) = first_word(item);
        let mut type_length = first_word(definition).0.len();
        if definition[type_length..].starts_with(COLLATION) {
            type_length += COLLATION.len();
        }
        let (data_type, rest) = definition.split_at(type_length);
        (!NOT_COLUMNS.contains(&name)).then(|| Self { name, data_type, rest: rest.trim_start_matches(' ') })
    }
}
