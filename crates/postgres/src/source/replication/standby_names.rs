//! Finds out from `synchronous_standby_names` whether PostgreSQL can choose the relay as a synchronous standby.
//!
//! `pg_stat_replication` shows the same, but only to privileged roles.

use std::time::Duration;

use waljet_fault::Fault;

use crate::error::SYNCHRONOUS_STANDBY;

/// How soon a relay that does not stream reads the setting again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What to do if the setting lists the relay's name.
pub(crate) const HINT: &str = "if the name is that of a standby, set another application_name in the URL of the relay";

/// What the setting means for the relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StandbyNames {
    /// No commit waits for a standby.
    #[default]
    Empty,
    /// Commits wait for other standbys.
    Others,
    /// The setting lists the relay's name, so commits are meant to wait for the relay.
    Relay,
    /// The setting matches the relay only through `*`. The relay stores no copy of the database, so it must not
    /// stream: each of its status updates would release commits that no standby has.
    Wildcard,
}

impl StandbyNames {
    /// Reads the setting. As in PostgreSQL, case is ignored even in quotes.
    pub(crate) fn of(setting: &str, application_name: &str) -> Self {
        match parse(setting) {
            names if names.is_empty() => Self::Empty,
            names if names.iter().any(|name| name.eq_ignore_ascii_case(application_name)) => Self::Relay,
            names if names.iter().any(|name| name == "*") => Self::Wildcard,
            _ => Self::Others,
        }
    }

    /// Like [`of`](Self::of), but fails if the relay must not stream.
    pub(crate) fn allowing_stream(setting: &str, application_name: &str) -> Result<Self, Fault> {
        let names = Self::of(setting, application_name);
        if names != Self::Wildcard {
            return Ok(names);
        }
        let what = format!(
            "the relay does not stream while synchronous_standby_names is '{setting}': PostgreSQL would count it as a \
             standby, and report commits that no standby has; meanwhile, its slot retains a growing amount of WAL"
        );
        let fault = Fault::new(SYNCHRONOUS_STANDBY, what).hint(
            "list the standbys by name in synchronous_standby_names; if Patroni has set *, start a standby; or poll \
             the table instead, with postgres.source = \"poll\"",
        );
        Err(fault.retry_within(RECHECK_INTERVAL))
    }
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
        use StandbyNames::{Empty, Others, Relay, Wildcard};
        for (expected, settings) in [
            (Empty, &[""][..]),
            (Wildcard, &["*", "\"*\"", "ANY 2 (*)", "s1, *"]),
            (Relay, &["s1, waljet", "FIRST 1 (s1, \"Waljet\")", "1(waljet ,s1)", "waljet, *"]),
            (Others, &["FIRST 1 (s1, s2)", "waljet2", "\"old waljet\"", "\"a,*\""]),
        ] {
            for setting in settings {
                assert_eq!(StandbyNames::of(setting, "waljet"), expected, "{setting}");
            }
        }
        assert_eq!(StandbyNames::of("ANY 1 (s1, \"shop \"\"relay\"\" (eu, 1)\")", "shop \"relay\" (eu, 1)"), Relay);
        assert_eq!(StandbyNames::of("FIRST 1 (s1)", "first"), Others);
    }
}
