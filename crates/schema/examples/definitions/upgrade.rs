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
    let all: Vec<_> = part.migrations().flat_map(|(_, sql)| split(sql, ';')).collect();
    let dropped: Vec<_> = all.iter().filter_map(|statement| dropped_function(&statement.code)).collect();
    for (version, sql) in part.migrations().filter(|(version, _)| *version > 1) {
        let mut statements = split(sql, ';');
        // Today's definitions lack a function that a later step drops, so no step can grant it or change its owner.
        for statement in statements.iter_mut().filter(|statement| dropped_function(&statement.code).is_none()) {
            let lines = statement.code.lines().filter(|line| dropped.iter().all(|name| !line.contains(name)));
            statement.code = lines.collect::<Vec<_>>().join("\n");
        }
        statements.retain(|statement| {
            !statement.code.is_empty()
                && !matches!(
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

fn dropped_function(code: &str) -> Option<&str> {
    if let Statement::DropFunction { name } = Statement::of(code) { Some(name) } else { None }
}
