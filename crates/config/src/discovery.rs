//! Finds the running `waljet dev` or `waljet serve` in the working directory whose settings a command should use.
//!
//! Such a process writes a settings file (see `running`). A command adopts those settings if it uses the same
//! configuration file and the same database. `given` holds the command's own raw values.

use std::path::Path;

use super::address::Address;
use super::database_url::{DATABASE_URL, exported};
use super::layers::combine;
use super::origin::{GivenValue, ValueOrigin};
use super::resolve::AbsentSecrets;
use super::running::{ProcessCommand, Settings};
use super::servers::{self, NATS_URL, PART_KEYS, SERVER_KEYS};

/// Returns the configuration file that a command should use, which is normally `named`, the value of `--config`.
///
/// The exception is for the client libraries' test helpers. They always pass the file of the first process in the
/// directory. If another process has started the tests, that process's file is used instead.
pub(crate) fn file<'a>(running: &'a [Settings], named: Option<&'a Path>) -> Option<&'a Path> {
    match (running.first(), running.iter().find(|process| is_parent_process(process))) {
        (Some(first), Some(parent)) if first.file.as_deref() == named => parent.file.as_deref(),
        _ => named,
    }
}

/// Returns the processes that use the command's file and database. Several match only if the command specifies no
/// database. If one of them has started the command, only that one is returned.
pub(crate) fn candidates<'a>(running: &'a [Settings], file: Option<&Path>, given: &[GivenValue]) -> Vec<&'a Settings> {
    let fits = |process: &&Settings| process.file.as_deref() == file && has_database(process, given);
    let all: Vec<&Settings> = running.iter().filter(fits).collect();
    let parent = all.iter().copied().find(|process| is_parent_process(process));
    parent.map_or(all, |parent| vec![parent])
}

/// Returns whether `process` started this command. A process passes its `NATS_URL` to the program that it starts, and
/// no two processes in one directory have the same URL.
fn is_parent_process(process: &Settings) -> bool {
    exported(NATS_URL).is_some_and(|url| url == process.nats_url)
}

/// Returns whether the command's settings refer to the database of `process`.
fn has_database(process: &Settings, given: &[GivenValue]) -> bool {
    let is_server_key = |one: &GivenValue| SERVER_KEYS.contains(&one.path.as_str());
    let is_database_key = |one: &GivenValue| is_server_key(one) || PART_KEYS.contains(&one.path.as_str());
    // Origins above `Dev` are waljet's own environment variables and flags.
    let has_override = given.iter().any(|one| one.origin > ValueOrigin::Dev && is_database_key(one));
    let exported_url = exported(DATABASE_URL);
    let has_no_override_or_url = !has_override && exported_url.is_none();
    if has_no_override_or_url && given.iter().any(is_server_key) {
        // The command's database comes only from the configuration file, and the process has read the same file.
        return true;
    }

    let command_database = named_database(process.command, given);
    let process_database = process.database.clone().unwrap_or_default();
    // If the command and the process have the same `DATABASE_URL`, they match even if the servers differ: the URL may
    // lead through a pooler, or may be for another kind of database.
    let has_same_url = !has_override && exported_url.is_some() && exported_url == process.database_url;
    let Some(command_database) = command_database else { return has_same_url };
    // `waljet dev` may have ignored the `PG*` variables in favour of its `.env` file. A command whose database comes
    // from the same variables still belongs to that process.
    let is_from_ignored_variables = has_no_override_or_url && process.passed_over.as_ref() == Some(&command_database);
    command_database.fits(&process_database)
        || (has_same_url && command_database.name == process_database.name)
        || is_from_ignored_variables
}

/// Returns the database that `process` would select from the command's settings, or `None` if the settings are invalid.
fn named_database(process: ProcessCommand, given: &[GivenValue]) -> Option<Address> {
    // For `waljet dev`, an exported URL takes precedence over the URL in the file.
    let is_passed_over = |one: &GivenValue| {
        process == ProcessCommand::Dev && one.origin < ValueOrigin::Dev && one.path.starts_with("postgres.url")
    };
    let given: Vec<GivenValue> = given.iter().filter(|one| !is_passed_over(one)).cloned().collect();
    servers::database(&given).ok()?;
    combine(given, AbsentSecrets::Fail, &mut Vec::new()).named_database()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::RawValue;

    #[test]
    fn a_process_is_not_found_for_another_file_or_database() {
        let database = Address::of(&waljet_postgres::Conninfo::parse("postgres://u@a/dev").unwrap());
        let running = [Settings { database: Some(database), ..Settings::default() }];
        let is_found = |file, given: &[GivenValue]| !candidates(&running, file, given).is_empty();
        let variable = |url: &str| {
            let origin = ValueOrigin::Environment("WALJET_POSTGRES__URL".into());
            [GivenValue { path: "postgres.url".into(), raw: RawValue::Untyped(url.into()), origin }]
        };
        assert!(is_found(None, &[]) && is_found(None, &variable("postgres://a/dev")));
        assert!(!is_found(None, &variable("postgres://a/production")));
        assert!(!is_found(Some(Path::new("production.toml")), &[]));
    }
}
