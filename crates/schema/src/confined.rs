//! Runs statements as the owner of the objects that they use, without a way back to the caller's privileges.
//!
//! The owner of a table decides what a statement on it runs: triggers, defaults, checks. `SET ROLE` is no protection,
//! because such code can call `RESET ROLE`. A `SECURITY DEFINER` function is none either, because a deferred trigger
//! runs after it has returned. PostgreSQL forbids both while it refreshes a materialized view, which it does as the
//! view's owner. It also undoes changes of settings afterwards. So the statements run in such a refresh.

/// Returns statements that run a block of PL/pgSQL as `role`, an identifier of SQL. They must be one transaction, and
/// leave no object behind. Unless the caller is a superuser, the role needs `CREATE` on schema `waljet`.
#[must_use]
pub fn confined(role: &str, block: &str) -> String {
    let body = dollar_quoted(&format!("BEGIN {block} RETURN true; END"));
    format!(
        "CREATE FUNCTION waljet.as_owner() RETURNS boolean LANGUAGE plpgsql
            SET search_path = pg_catalog, pg_temp AS {body};
        CREATE MATERIALIZED VIEW waljet.as_owner AS SELECT waljet.as_owner() WITH NO DATA;
        ALTER FUNCTION waljet.as_owner() OWNER TO {role};
        ALTER MATERIALIZED VIEW waljet.as_owner OWNER TO {role};
        REFRESH MATERIALIZED VIEW waljet.as_owner;
        DROP MATERIALIZED VIEW waljet.as_owner;
        DROP FUNCTION waljet.as_owner();"
    )
}

/// Quotes a text with a tag that it does not contain. Blanks are added at both ends, so use it only for code.
#[must_use]
pub fn dollar_quoted(code: &str) -> String {
    let mut quote = "$$".to_owned();
    while code.contains(&quote) {
        quote.insert(1, '_');
    }
    format!("{quote} {code} {quote}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_cannot_end_its_quotes() {
        assert_eq!(dollar_quoted("a$"), "$$ a$ $$");
        assert_eq!(dollar_quoted("$$ $_$"), "$__$ $$ $_$ $__$");
    }
}
