//! Applies the migrations of a part to a list of its objects, and writes that list.
//!
//! `waljet schema` finds the sections of the file by their headings: see `crates/ops/src/schema.rs`.

use crate::notes::Notes;
use crate::statement::Statement;
use crate::table::TableDefinition;
use crate::text::{Piece, lines, split};

const GENERATED: &str = "-- Generated from migrations/ and schema/notes.txt. Do not edit: see schema/README.md.";

const ROW_SECURITY: &str = "\
-- Grants decide who may use the tables. Some databases turn this on for every new table, and then only its owner sees a
-- row.
";

/// `NAMES` stands for the names of the part's objects.
const OWNERS: &str = "\
-- The owner of a schema may replace its tables, and so choose the code that a SECURITY DEFINER function runs. If a role
-- with more privileges has created these objects, they go to the owner of the schema.
DO $$
DECLARE
    names constant name[] := '{NAMES}';
    statement text;
BEGIN
    FOR statement IN
        SELECT format('ALTER %s %s OWNER TO %I', o.kind, o.name, heir.rolname)
        FROM (SELECT 'TABLE', oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relname = ANY (names)
              UNION ALL
              SELECT 'FUNCTION', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
              WHERE proname = ANY (names)
        ) AS o (kind, name, owner, namespace)
        JOIN pg_namespace n ON n.oid = o.namespace AND n.nspname = 'waljet' AND n.nspowner <> o.owner
        JOIN pg_roles heir ON heir.oid = n.nspowner AND NOT heir.rolsuper
        WHERE pg_has_role(o.owner, 'USAGE') AND pg_has_role(o.owner, heir.oid, 'USAGE')
    LOOP
        EXECUTE statement;
    END LOOP;
END
$$;
";

/// What the migrations so far have made of a part.
#[derive(Default)]
pub(crate) struct Definitions {
    part: &'static str,
    sequences: Vec<Object>,
    tables: Vec<TableDefinition>,
    row_security: Vec<Piece>,
    functions: Vec<Object>,
    views: Vec<Object>,
    triggers: Vec<Object>,
    enabled_triggers: Vec<Piece>,
    privileges: Vec<Piece>,
}

/// An object that one statement defines.
struct Object {
    name: String,
    definition: Piece,
    /// The object's `COMMENT ON` statement.
    description: Option<Piece>,
}

impl Definitions {
    pub(crate) fn new(part: &'static str) -> Self {
        Self { part, ..Self::default() }
    }

    pub(crate) fn apply(&mut self, migration: &str) {
        for piece in split(migration, ';') {
            // The comment above one of several similar statements is about their migration, not about today's schema.
            let bare = || Piece { above: Vec::new(), ..piece.clone() };
            match Statement::of(&piece.code) {
                Statement::Schema => {}
                Statement::Sequence { name } => define(&mut self.sequences, name, piece.clone()),
                Statement::TableDefinition { name } => self.tables.push(TableDefinition::new(name, &piece)),
                Statement::AlterTable { table, actions } => self.table(table).alter(&piece, actions),
                Statement::OfTable { table } => self.table(table).statements.push(without(" IF NOT EXISTS", &piece)),
                Statement::DisableRowSecurity => self.row_security.push(bare()),
                Statement::Function { name } => {
                    self.prepare_overload(&name);
                    define(&mut self.functions, &name, replacing(&piece));
                }
                Statement::FunctionComment { name } => self.function(name).description = Some(piece.clone()),
                Statement::DropFunction { name } => {
                    self.functions.retain(|function| function.name != name);
                    self.privileges.retain(|privilege| !privilege.code.contains(name));
                }
                Statement::View { name } => define(&mut self.views, name, replacing(&piece)),
                Statement::Trigger { name } => define(&mut self.triggers, name, without(" OR REPLACE", &piece)),
                Statement::EnableTriggers => self.enabled_triggers.push(piece.clone()),
                Statement::Privilege => self.privileges.push(bare()),
                Statement::DefaultPrivileges => self.privileges.push(piece.clone()),
                Statement::Block => self.apply(&plain_statements(&piece.code)),
            }
        }
    }

    fn table(&mut self, name: &str) -> &mut TableDefinition {
        self.tables.iter_mut().find(|table| table.name == name).unwrap_or_else(|| panic!("there is no table {name}"))
    }

    /// Earlier statements may name a function without its types. That is ambiguous once another function has its name.
    fn prepare_overload(&mut self, new: &str) {
        let bare = without_types(new);
        let is_namesake = |function: &&mut Object| function.name != new && without_types(&function.name) == bare;
        let Some(first) = self.functions.iter_mut().find(is_namesake) else { return };
        for piece in self.privileges.iter_mut().chain(&mut first.description) {
            for next in [",", " ", "\n"] {
                piece.code = piece.code.replace(&format!("{bare}{next}"), &format!("{}{next}", first.name));
            }
        }
    }

    /// Finds a function by its name, with or without the types.
    fn function(&mut self, name: &str) -> &mut Object {
        let is_it = |function: &&mut Object| function.name == name || without_types(&function.name) == name;
        self.functions.iter_mut().find(is_it).unwrap_or_else(|| panic!("there is no function {name}"))
    }

    pub(crate) fn write(mut self, notes: &mut Notes) -> String {
        for table in &mut self.tables {
            notes.replace(&table.name, &mut table.above);
        }
        for object in self.sequences.iter_mut().chain(&mut self.functions).chain(&mut self.views) {
            notes.replace(&object.name, &mut object.definition.above);
        }
        self.functions.sort_by_key(|function| function.name.ends_with("_version()"));
        self.triggers.sort_by(|a, b| a.name.cmp(&b.name));

        let tables = self.sequences.iter().map(Object::write).chain(self.tables.iter().map(TableDefinition::write));
        let tables = paragraphs(tables.chain([format!("{ROW_SECURITY}{}", statements(&self.row_security))]));
        let is_default = |function: &&Object| tables.contains(&format!("DEFAULT {}", function.name));
        let (defaults, functions): (Vec<_>, Vec<_>) = self.functions.iter().partition(is_default);
        let triggers: String = self.triggers.iter().map(Object::write).collect();
        let sections = [
            ("Functions for defaults", paragraphs(defaults.into_iter().map(Object::write))),
            ("Tables", tables.clone()),
            ("Functions", paragraphs(functions.into_iter().map(Object::write))),
            ("Triggers", triggers + &statements(&self.enabled_triggers)),
            ("Views", paragraphs(self.views.iter().map(Object::write))),
            ("Privileges", statements(&self.privileges)),
            ("Owners", self.owners()),
        ];

        let mut comment = |name: &str| {
            let mut comment = Vec::new();
            notes.replace(name, &mut comment);
            lines(&comment, "")
        };
        let mut text = format!("{GENERATED}\n\n{}\nCREATE SCHEMA IF NOT EXISTS waljet;\n", comment(self.part));
        for (title, body) in sections.into_iter().filter(|(_, body)| !body.is_empty()) {
            let parts = [format!("-- ==== {title} ====\n"), comment(&format!("{}: {title}", self.part)), body];
            text += &format!("\n{}", paragraphs(parts.into_iter().filter(|part| !part.is_empty())));
        }
        text
    }

    /// Only a part with a `SECURITY DEFINER` function has to change the owners of its objects. Of the relay's two such
    /// functions, `absences` checks the owners itself.
    fn owners(&self) -> String {
        if self.part == "relay" {
            return OWNERS.replace("NAMES", "commit_number, commit_order, number_commit");
        }
        if !self.functions.iter().any(|function| function.definition.code.contains("SECURITY DEFINER")) {
            return String::new();
        }
        let objects = self.sequences.iter().chain(&self.functions).chain(&self.views).map(|object| &object.name);
        let names = self.tables.iter().map(|table| &table.name).chain(objects);
        let mut names: Vec<&str> = names.map(|name| without_types(name).trim_start_matches("waljet.")).collect();
        names.sort_unstable();
        names.dedup();
        let rows: Vec<String> = names.chunks(4).map(|row| row.join(", ")).collect();
        OWNERS.replace("NAMES", &rows.join(",\n        "))
    }
}

impl Object {
    fn write(&self) -> String {
        self.definition.statement() + &statements(self.description.as_slice())
    }
}

/// Adds an object or replaces its definition. A definition without a comment keeps that of the one before.
fn define(objects: &mut Vec<Object>, name: &str, mut definition: Piece) {
    match objects.iter_mut().find(|object| object.name == name) {
        Some(object) => {
            if definition.above.is_empty() {
                definition.above = object.definition.above.clone();
            }
            object.definition = definition;
        }
        None => objects.push(Object { name: name.to_owned(), definition, description: None }),
    }
}

/// Returns the definition with `OR REPLACE`, so that an upgrade can use it, too.
fn replacing(definition: &Piece) -> Piece {
    let rest = definition.code.trim_start_matches("CREATE ").trim_start_matches("OR REPLACE ");
    Piece { code: format!("CREATE OR REPLACE {rest}"), ..definition.clone() }
}

/// Returns the definition without words that only a migration needs.
fn without(words: &str, definition: &Piece) -> Piece {
    let count = usize::from(definition.code.starts_with("CREATE "));
    Piece { code: definition.code.replacen(words, "", count), ..definition.clone() }
}

/// Returns the lines of a `DO` block that create or change an object. The rest of a block passes the privileges and
/// owners of an older database on to new objects, and a new database has none to pass on.
fn plain_statements(block: &str) -> String {
    const OF_ONE_LINE: [&str; 6] =
        ["CREATE INDEX ", "ALTER TABLE ", "COMMENT ON ", "CREATE SEQUENCE ", "CREATE CONSTRAINT ", "GRANT EXECUTE "];
    let (mut is_in_table, mut is_in_function, mut plain) = (false, false, Vec::new());
    for (line, code) in block.lines().map(|line| (line, line.trim())) {
        // The body of a function keeps its blanks.
        if is_in_function || line.starts_with("CREATE FUNCTION ") || line.starts_with("CREATE OR REPLACE FUNCTION ") {
            is_in_function = line != "$body$;";
            plain.push(line);
        } else if is_in_table || code.starts_with("CREATE TABLE ") {
            is_in_table = code != ");";
            plain.push(code);
        } else if OF_ONE_LINE.iter().any(|start| code.starts_with(start)) {
            plain.push(code);
        }
    }
    plain.join("\n").replace("$body$", "$$")
}

fn without_types(name: &str) -> &str {
    name.split_once('(').map_or(name, |(name, _)| name)
}

fn statements(pieces: &[Piece]) -> String {
    pieces.iter().map(Piece::statement).collect()
}

fn paragraphs(texts: impl Iterator<Item = String>) -> String {
    texts.collect::<Vec<_>>().join("\n")
}
