//! Finds the running `waljet dev` or `waljet serve` that a command is about.

use std::path::Path;

use super::address::Address;
use super::database_url::{DATABASE_URL, exported};
use super::layers::combine;
use super::libpq;
use super::origin::{Given, ValueOrigin};
use super::running::{Command, Settings};
use super::servers::{self, Kept, NATS_URL, PART_KEYS, SERVER_KEYS};

/// Returns the configuration file of a command. The libraries' helpers for tests pass that of the first process in the
/// folder, even if a second one has started the tests.
pub(crate) fn file<'a>(running: &'a [Settings], named: Option<&'a Path>) -> Option<&'a Path> {
    match (running.first(), running.iter().find(|process| has_nats_of_command(process))) {
        (Some(first), Some(parent)) if first.file.as_deref() == named => parent.file.as_deref(),
        _ => named,
    }
}

/// Returns the processes that have the command's file and database. There are several only if it names no database.
pub(crate) fn candidates<'a>(
    running: &'a [Settings],
    file: Option<&Path>,
    given: &[Given],
    kept: Kept,
) -> Vec<&'a Settings> {
    let fits = |process: &&Settings| process.file.as_deref() == file && has_database(process, given, kept);
    let all: Vec<&Settings> = running.iter().filter(fits).collect();
    let parent = all.iter().copied().find(|process| has_nats_of_command(process));
    parent.map_or(all, |parent| vec![parent])
}

/// A process gives its server to the program that it starts, and no two in one folder have the same.
fn has_nats_of_command(process: &Settings) -> bool {
    exported(NATS_URL).is_some_and(|url| url == process.nats_url)
}

fn has_database(process: &Settings, given: &[Given], kept: Kept) -> bool {
    let has_key = |keys: &[&str], one: &Given| keys.contains(&one.path.as_str());
    let is_own_variable =
        |one: &Given| one.origin > ValueOrigin::Dev && (has_key(&SERVER_KEYS, one) || has_key(&PART_KEYS, one));
    let (has_own_variable, project_url) = (given.iter().any(is_own_variable), exported(DATABASE_URL));
    if !has_own_variable && project_url.is_none() && given.iter().any(|one| has_key(&SERVER_KEYS, one)) {
        // The process has read the same file.
        return true;
    }
    let (named, its) = (named_database(process.command, given, kept), database_of(process, given));
    // The project may reach the same database through a pooler, or have its URL for another kind of database.
    let has_same_url = !has_own_variable && project_url.is_some() && project_url == process.database_url;
    let Some(named) = named else { return has_same_url };
    let is_passed_over = !has_own_variable && project_url.is_none() && process.passed_over.as_ref() == Some(&named);
    named.fits(&its) || has_same_url && named.name == its.name || is_passed_over
}

/// Returns the database that such a process would take from the command's settings; `None` if they are wrong.
fn named_database(process: Command, given: &[Given], kept: Kept) -> Option<Address> {
    // For `waljet dev`, an exported URL comes before that of the file.
    let is_passed_over =
        |one: &Given| process == Command::Dev && one.origin < ValueOrigin::Dev && one.path.starts_with("postgres.url");
    let given: Vec<Given> = given.iter().filter(|one| !is_passed_over(one)).cloned().collect();
    servers::database(&given, kept).ok()?;
    if kept.database { Some(address(given, kept)) } else { combine(given, kept, &mut Vec::new()).named_database() }
}

fn database_of(process: &Settings, given: &[Given]) -> Address {
    process.database.clone().unwrap_or_else(|| {
        // A process of release 0.4.0 has it from its values, from the file, or from the variables of libpq.
        let mut its: Vec<Given> = given.iter().filter(|one| one.origin < ValueOrigin::Dev).cloned().collect();
        process.add_to(&mut its);
        address(its, Kept { database: true, nats: true })
    })
}

fn address(given: Vec<Given>, kept: Kept) -> Address {
    libpq::options(&combine(given, kept, &mut Vec::new())).map(|options| Address::of(&options)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Raw;

    #[test]
    fn a_process_is_not_found_for_another_file_or_database() {
        let values = [("postgres.url".into(), "postgres://a/dev".into())].into();
        let running = [Settings { values, ..Settings::default() }];
        let is_found = |file, given: &[Given]| !candidates(&running, file, given, Kept::default()).is_empty();
        let variable = |url: &str| {
            let origin = ValueOrigin::Environment("WALJET_POSTGRES__URL".into());
            [Given { path: "postgres.url".into(), raw: Raw::Untyped(url.into()), origin }]
        };
        assert!(is_found(None, &[]) && is_found(None, &variable("postgres://a/dev")));
        assert!(!is_found(None, &variable("postgres://a/production")));
        assert!(!is_found(Some(Path::new("production.toml")), &[]));
    }
}
