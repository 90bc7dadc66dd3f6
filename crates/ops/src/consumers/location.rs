//! Finds the database of a consumer by its name. Databases that are down do not keep it from finding the others.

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

use super::reading::{connect, database_name};
use crate::error::CONSUMER;
use crate::{Effect, Outcome};

/// How long the other databases may take once one has the consumer. They can only show that its name is ambiguous.
const OTHERS: Duration = Duration::from_secs(2);

/// What a database has under a name. Until a dispatcher has served it, a consumer of workers is only a declaration.
pub(crate) struct Location {
    /// The present name. The one that was looked for may be an alias, which no table of consumers has.
    pub(crate) name: String,
    pub(crate) tables: ConsumerTables,
    pub(crate) consumer: Option<ConsumerRow>,
    pub(crate) declaration: Option<DeclarationRow>,
}

impl Location {
    pub(super) async fn subscription(&self) -> Result<Subscription, Fault> {
        self.tables.subscription(&self.name, self.consumer.as_ref()).await
    }

    /// Returns its declaration, for a command that only applies to a consumer of workers.
    pub(super) fn declared(&self) -> Result<DeclarationRow, Fault> {
        let hint = "a service with the crate sets its subjects and accepts gaps in its code";
        let undeclared = || halt(CONSUMER, format!("no worker has declared consumer {:?}", self.name)).hint(hint);
        self.declaration.clone().ok_or_else(undeclared)
    }
}

/// What one database says about a name.
enum Answer {
    Found(Box<Location>),
    /// It has only consumers with these names.
    Others(BTreeSet<String>),
}

/// Finds the one consumer of this name, which must have a position.
pub(crate) async fn find(databases: &[ConnectOptions], name: &str) -> Result<(ConsumerTables, ConsumerRow), Fault> {
    let Location { tables, consumer, .. } = locate(databases, name).await?;
    let is_new = || halt(CONSUMER, format!("no dispatcher has served consumer {name:?} yet")).hint(StartDispatcher);
    Ok((tables, consumer.ok_or_else(is_new)?))
}

/// Finds the one database that knows this name, among those that can be read.
pub(crate) async fn locate(databases: &[ConnectOptions], name: &str) -> Result<Location, Fault> {
    locate_unless(databases, name, |_| false).await?
}

/// Ends a command that has not found what it was to change. As a step of a release, it has to work in a new
/// environment, and when it is repeated. Its dry run fails, so that a person notices a wrong name.
pub(super) fn nothing_to_do<R>(why: Fault, effect: Effect, report: R) -> Result<Outcome<R>, Failure> {
    if !effect.is_confirmed() {
        return Err(why.into());
    }
    Ok(Outcome::of(report).remark(format!("nothing was changed: {}", why.summary())))
}

/// Like [`locate`]. If the name is missing, and `is_expected` holds for the names of all consumers, the fault is the
/// inner one, for [`nothing_to_do`].
pub(super) async fn locate_unless(
    databases: &[ConnectOptions],
    name: &str,
    is_expected: impl Fn(&BTreeSet<String>) -> bool,
) -> Result<Result<Location, Fault>, Fault> {
    let mut answers: FuturesUnordered<_> = databases.iter().map(|database| ask(database, name)).collect();
    let (mut others, mut unread) = (BTreeSet::new(), None);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Answer::Found(location)) => {
                let has_another = answers.any(|answer| std::future::ready(matches!(answer, Ok(Answer::Found(_)))));
                if timeout(OTHERS, has_another).await == Ok(true) {
                    let what = format!("several databases have a consumer {name:?}");
                    return Err(halt(CONSUMER, what).hint("name one of them with --database URL"));
                }
                return Ok(Ok(*location));
            }
            Ok(Answer::Others(names)) => others.extend(names),
            Err(fault) => unread = unread.or(Some(fault)),
        }
    }
    // The consumer may be in the database that could not be read.
    let missing = unread.map_or_else(|| Ok(missing(databases, name, &others)), Err)?;
    if is_expected(&others) { Ok(Err(missing)) } else { Err(missing) }
}

/// Says that the databases have only other consumers.
fn missing(databases: &[ConnectOptions], name: &str, others: &BTreeSet<String>) -> Fault {
    let databases = databases.iter().map(database_name).collect::<Vec<_>>().join(", ");
    let others: Vec<_> = others.iter().map(|name| format!("{name:?}")).collect();
    let others = if others.is_empty() { "none".to_owned() } else { others.join(", ") };
    halt(CONSUMER, format!("there is no consumer {name:?} in {databases}; found {others}")).hint(hint!(
        "name the service's database with --database URL; {} moves a durable consumer of NATS",
        command("seek")
    ))
}

async fn ask(database: &ConnectOptions, name: &str) -> Result<Answer, Fault> {
    let tables = connect(database).await?;
    let rows = tables.consumers().await?;
    let declarations = tables.declarations().await?;
    // A role that sees no consumer may lack all privileges in this database.
    let sees_none = rows.is_empty() && declarations.is_empty();
    let name = if sees_none { name.to_owned() } else { tables.present_name(name).await? };
    let consumer = rows.iter().find(|row| row.name == name).cloned();
    let declaration = declarations.iter().find(|row| row.name == name).cloned();
    if consumer.is_none() && declaration.is_none() {
        tables.check_declarations_readable().await?;
        let declared = declarations.into_iter().map(|row| row.name);
        return Ok(Answer::Others(rows.into_iter().map(|row| row.name).chain(declared).collect()));
    }
    Ok(Answer::Found(Box::new(Location { name, tables, consumer, declaration })))
}
