//! Writes the steps that an older database needs besides today's functions and views.

use waljet_schema::Part;

use crate::statement::Statement;
use crate::text::split;

const HEADER: &str = "\
-- Generated from migrations/. Do not edit: see schema/README.md.

-- Each step is a migration without its functions and views, because today's definitions have replaced those already.
";

/// Returns statements of PL/pgSQL. They read the version of the database from the variable `installed`.
pub(crate) fn write(part: Part) -> String {
    let mut text = HEADER.to_owned();
    for (version, sql) in part.migrations().filter(|(version, _)| *version > 1) {
        let mut statements = split(sql, ';');
        statements.retain(|statement| {
            !matches!(
                Statement::of(&statement.code),
                Statement::Function { .. } | Statement::FunctionComment { .. } | Statement::View { .. }
            )
        });
        if !statements.is_empty() {
            let step: String = statements.iter().map(|statement| statement.statement()).collect();
            text += &format!("\nIF installed < {version} THEN EXECUTE $sql$\n{step}$sql$; END IF;\n");
        }
    }
    text
}
