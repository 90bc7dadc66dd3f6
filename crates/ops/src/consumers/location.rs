//! Finds the database that contains a named consumer. An unreachable database does not block the search of the others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use waljet_dispatch::Subscription;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow};
use waljet_fault::Remedy::StartDispatcher;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::{Failure, halt};
use waljet_postgres::ConnectOptions;

use super::reader::{connect, database_name};
use crate::error::CONSUMER;
use crate::{Effect, OperationOutcome};

/// How long to wait for the other databases after a match. They can only reveal that the name is ambiguous.
const AMBIGUITY_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A consumer and its database. Until a dispatcher has served it, a consumer of workers has only a declaration.
pub(crate) struct Location {
    /// The current name. The requested name may be an alias, which does not appear in the consumer tables.
    pub(crate) name: String,
    pub(crate) tables: ConsumerTables,
    /// The row with the consumer's position.
    pub(crate) consumer: Option<ConsumerRow>,
    /// The row in which workers have declared their event types.
    pub(crate) declaration: Option<DeclarationRow>,
}

impl Location {
    pub(super) async fn subscription(&self) -> Result<Subscription, Fault> {
        self.tables.subscription(&self.name, self.consumer.as_ref()).await
    }

    /// Returns the consumer's declaration, or fails if the consumer does not use workers.
    pub(super) fn declared(&self) -> Result<DeclarationRow, Fault> {
        let hint = "this command is only for consumers with workers; a service that uses the waljet-consumer crate \
            sets its subjects and accepts gaps in its code";
        let undeclared = || halt(CONSUMER, format!("no worker has declared consumer {:?}", self.name)).hint(hint);
        self.declaration.clone().ok_or_else(undeclared)
    }
}

/// The result of searching one database for a consumer.
enum LookupResult {
    Found(Box<Location>),
    /// The database contains only the consumers with these names.
    Others(BTreeSet<String>),
}

/// Finds the one consumer of this name, which must have a position.
pub(crate) async fn find(databases: &[ConnectOptions], name: &str) -> Result<(ConsumerTables, ConsumerRow), Fault> {
    let Location { tables, consumer, .. } = locate(databases, name).await?;
    let not_served_yet =
        || halt(CONSUMER, format!("no dispatcher has served consumer {name:?} yet")).hint(StartDispatcher);
    Ok((tables, consumer.ok_or_else(not_served_yet)?))
}

/// Finds the one database that knows this name, among those that can be read.
pub(crate) async fn locate(databases: &[ConnectOptions], name: &str) -> Result<Location, Fault> {
    locate_unless(databases, name, |_| false).await?
}

/// Ends a command successfully although its object does not exist: as a deployment step, it must work in a new
/// environment and be idempotent. A dry run fails instead, so that the operator notices a wrong name.
pub(super) fn succeed_unchanged<R>(why: Fault, effect: Effect, report: R) -> Result<OperationOutcome<R>, Failure> {
    if !effect.is_confirmed() {
        return Err(why.into());
    }
    Ok(OperationOutcome::of(report).remark(format!("nothing was changed: {}", why.summary())))
}

/// Like [`locate`], but lets the caller tolerate a missing consumer. The results are:
///
/// - `Ok(Ok(location))`: the consumer was found.
/// - `Ok(Err(why))`: it does not exist, and `is_expected` accepts that, given the names of the existing consumers. Pass
///   `why` to [`succeed_unchanged`].
/// - `Err(fault)`: it is missing unexpectedly, its name is ambiguous, or a database could not be read.
pub(super) async fn locate_unless(
    databases: &[ConnectOptions],
    name: &str,
    is_expected: impl Fn(&BTreeSet<String>) -> bool,
) -> Result<Result<Location, Fault>, Fault> {
    let mut results: FuturesUnordered<_> = databases.iter().map(|database| search_database(database, name)).collect();
    let (mut others, mut first_fault) = (BTreeSet::new(), None);
    while let Some(result) = results.next().await {
        match result {
            Ok(LookupResult::Found(location)) => {
                let has_another =
                    results.any(|result| std::future::ready(matches!(result, Ok(LookupResult::Found(_)))));
                if timeout(AMBIGUITY_CHECK_TIMEOUT, has_another).await == Ok(true) {
                    let what = format!("several databases have a consumer {name:?}");
                    return Err(halt(CONSUMER, what).hint("specify one of them with --database URL"));
                }
                return Ok(Ok(*location));
            }
            Ok(LookupResult::Others(names)) => others.extend(names),
            Err(fault) => first_fault = first_fault.or(Some(fault)),
        }
    }
    // If a database could not be read, the consumer may be there. So return that fault instead of "not found".
    let missing = first_fault.map_or_else(|| Ok(missing(databases, name, &others)), Err)?;
    if is_expected(&others) { Ok(Err(missing)) } else { Err(missing) }
}

/// Returns the fault for a consumer that none of the databases contains.
fn missing(databases: &[ConnectOptions], name: &str, others: &BTreeSet<String>) -> Fault {
    let databases = databases.iter().map(database_name).collect::<Vec<_>>().join(", ");
    let others: Vec<_> = others.iter().map(|name| format!("{name:?}")).collect();
    let others = if others.is_empty() { "none".to_owned() } else { others.join(", ") };
    halt(CONSUMER, format!("there is no consumer {name:?} in {databases}; found {others}")).hint(hint!(
        "check the name, or specify the service's database with --database URL; to move a durable NATS \
         consumer, use {}",
        command("seek")
    ))
}

async fn search_database(database: &ConnectOptions, name: &str) -> Result<LookupResult, Fault> {
    let tables = connect(database).await?;
    let rows = tables.consumers().await?;
    let declarations = tables.declarations().await?;
    // Resolve an alias, unless the role sees no consumer at all: it may then lack the privilege for that query.
    let sees_none = rows.is_empty() && declarations.is_empty();
    let name = if sees_none { name.to_owned() } else { tables.present_name(name).await? };
    let consumer = rows.iter().find(|row| row.name == name).cloned();
    let declaration = declarations.iter().find(|row| row.name == name).cloned();
    if consumer.is_none() && declaration.is_none() {
        tables.check_declarations_readable().await?;
        let declared = declarations.into_iter().map(|row| row.name);
        return Ok(LookupResult::Others(rows.into_iter().map(|row| row.name).chain(declared).collect()));
    }
    Ok(LookupResult::Found(Box::new(Location { name, tables, consumer, declaration })))
}
