//! Tells what a statement of a migration does, and to which object.

use crate::text::{Parenthesized, first_word, split};

/// A name is that of SQL, such as `waljet.target`. That of a function may include types: `waljet.claim(text, boolean)`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Statement<'a> {
    Schema,
    Sequence {
        name: &'a str,
    },
    TableDefinition {
        name: &'a str,
    },
    /// Adds columns, or replaces constraints.
    AlterTable {
        table: &'a str,
        actions: &'a str,
    },
    /// An index, or a comment on the table or on one of its columns.
    OfTable {
        table: &'a str,
    },
    DisableRowSecurity,
    Function {
        name: String,
    },
    FunctionComment {
        name: &'a str,
    },
    DropFunction {
        name: &'a str,
    },
    View {
        name: &'a str,
    },
    Trigger {
        name: &'a str,
    },
    EnableTriggers,
    Privilege,
    /// A `DO` block that revokes what default privileges have granted. A new database needs it, too.
    DefaultPrivileges,
    /// Any other `DO` block.
    Block,
}

impl<'a> Statement<'a> {
    pub(crate) fn of(code: &'a str) -> Self {
        let after = |beginnings: &[&str]| beginnings.iter().find_map(|beginning| code.strip_prefix(beginning));
        let name_after = |beginnings: &[&str]| after(beginnings).map(|rest| first_word(rest).0);
        if after(&["CREATE SCHEMA "]).is_some() {
            Self::Schema
        } else if let Some(name) = name_after(&["CREATE SEQUENCE "]) {
            Self::Sequence { name }
        } else if let Some(name) = name_after(&["CREATE TABLE IF NOT EXISTS ", "CREATE TABLE "]) {
            Self::TableDefinition { name }
        } else if let Some((table, actions)) = after(&["ALTER TABLE "]).map(first_word) {
            match actions {
                "DISABLE ROW LEVEL SECURITY" => Self::DisableRowSecurity,
                _ if actions.starts_with("ENABLE ALWAYS TRIGGER ") => Self::EnableTriggers,
                _ => Self::AlterTable { table, actions },
            }
        } else if let Some(index) = after(&["CREATE INDEX ", "CREATE UNIQUE INDEX "]) {
            Self::OfTable { table: first_word(index.split_once(" ON ").unwrap().1).0 }
        } else if let Some(table) = name_after(&["COMMENT ON TABLE "]) {
            Self::OfTable { table }
        } else if let Some(column) = name_after(&["COMMENT ON COLUMN "]) {
            Self::OfTable { table: column.rsplit_once('.').unwrap().0 }
        } else if let Some(function) = after(&["CREATE FUNCTION ", "CREATE OR REPLACE FUNCTION "]) {
            Self::Function { name: name_with_types(function) }
        } else if let Some(comment) = after(&["COMMENT ON FUNCTION "]) {
            Self::FunctionComment { name: comment.split_once(" IS").unwrap().0 }
        } else if let Some(name) = after(&["DROP FUNCTION IF EXISTS "]) {
            Self::DropFunction { name }
        } else if let Some(name) = name_after(&["CREATE VIEW ", "CREATE OR REPLACE VIEW "]) {
            Self::View { name }
        } else if let Some(name) =
            name_after(&["CREATE TRIGGER ", "CREATE OR REPLACE TRIGGER ", "CREATE CONSTRAINT TRIGGER "])
        {
            Self::Trigger { name }
        } else if after(&["GRANT ", "REVOKE "]).is_some() {
            Self::Privilege
        } else if after(&["DO "]).is_some_and(|block| block.contains("EXECUTE 'REVOKE ALL ON ")) {
            Self::DefaultPrivileges
        } else if after(&["DO "]).is_some() {
            Self::Block
        } else {
            panic!("this kind of statement has to be added to {}: {code}", file!())
        }
    }
}

/// Turns `waljet.f(a text, b integer DEFAULT 1) RETURNS …` into `waljet.f(text, integer)`.
fn name_with_types(function: &str) -> String {
    let Parenthesized { before: name, inside, .. } = Parenthesized::find(function).unwrap();
    let parameters = split(inside, ',');
    let inputs = parameters.iter().filter(|parameter| !parameter.code.starts_with("OUT "));
    let types: Vec<&str> = inputs.map(|parameter| parameter.code.split_whitespace().nth(1).unwrap()).collect();
    format!("{name}({})", types.join(", "))
}
