//! Finds out from `synchronous_standby_names` whether PostgreSQL can choose the relay as a synchronous standby.
//!
//! `pg_stat_replication` shows the same, but only to privileged roles.

/// How to keep commits from waiting for the relay.
pub(crate) const HINT: &str = "list the standbys by name, without *; if one has the relay's name, set another \
                               application_name in the URL of the relay";

/// Returns whether the setting has `*` or this name. As in PostgreSQL, case is ignored even in quotes.
pub(crate) fn matches(setting: &str, application_name: &str) -> bool {
    parse(setting).iter().any(|name| name == "*" || name.eq_ignore_ascii_case(application_name))
}

/// Returns the names in `name, …` or `[FIRST | ANY] number (name, …)`. The server has already validated the syntax.
fn parse(setting: &str) -> Vec<String> {
    let (mut names, mut name, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut chars = setting.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if is_quoted && chars.next_if_eq(&'"').is_some() => name.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => name.push(c),
            '(' => name.clear(),
            ',' => names.push(std::mem::take(&mut name)),
            _ if c == ')' || c.is_ascii_whitespace() => {}
            _ => name.push(c),
        }
    }
    names.extend((!name.is_empty()).then_some(name));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_means_the_relay_is_found() {
        for setting in ["*", "\"*\"", "s1, waljet", "FIRST 1 (s1, \"Waljet\")", "ANY 2 (*)", "1(waljet ,s1)"] {
            assert!(matches(setting, "waljet"), "{setting}");
        }
        for setting in ["", "FIRST 1 (s1, s2)", "waljet2", "\"old waljet\"", "\"a,*\""] {
            assert!(!matches(setting, "waljet"), "{setting}");
        }
        assert!(matches("ANY 1 (s1, \"shop \"\"relay\"\" (eu, 1)\")", "shop \"relay\" (eu, 1)"));
        assert!(!matches("FIRST 1 (s1)", "first") && !matches("", ""));
    }
}
