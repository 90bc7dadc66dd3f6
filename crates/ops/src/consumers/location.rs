//! Finds the database of a consumer by its name. Databases that are down do not keep it from finding the others.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow};
use waljet_fault::Remedy::StartDispatcher;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::halt;
use waljet_postgres::ConnectOptions;

use super::reading::{connect, database_name};
use crate::error::CONSUMER;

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

/// What one database says about a name.
enum Answer {
    Found(Box<Location>),
    /// It has only consumers with these names.
    Others(Vec<String>),
}

/// Finds the one consumer of this name, which must have a position.
pub(crate) async fn find(databases: &[ConnectOptions], name: &str) -> Result<(ConsumerTables, ConsumerRow), Fault> {
    let Location { tables, consumer, .. } = locate(databases, name).await?;
    let is_new = || halt(CONSUMER, format!("no dispatcher has served consumer {name:?} yet")).hint(StartDispatcher);
    Ok((tables, consumer.ok_or_else(is_new)?))
}

/// Finds the one database that knows this name, among those that can be read.
pub(crate) async fn locate(databases: &[ConnectOptions], name: &str) -> Result<Location, Fault> {
    let mut answers: FuturesUnordered<_> = databases.iter().map(|database| ask(database, name)).collect();
    let (mut others, mut unread) = (Vec::new(), None);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Answer::Found(location)) => {
                let has_another = answers.any(|answer| std::future::ready(matches!(answer, Ok(Answer::Found(_)))));
                if timeout(OTHERS, has_another).await == Ok(true) {
                    let what = format!("several databases have a consumer {name:?}");
                    return Err(halt(CONSUMER, what).hint("name one of them with --database URL"));
                }
                return Ok(*location);
            }
            Ok(Answer::Others(names)) => others.extend(names.iter().map(|name| format!("{name:?}"))),
            Err(fault) => unread = unread.or(Some(fault)),
        }
    }
    // The consumer may be in the database that could not be read.
    Err(unread.unwrap_or_else(|| {
        others.sort();
        let databases = databases.iter().map(database_name).collect::<Vec<_>>().join(", ");
        let others = if others.is_empty() { "none".to_owned() } else { others.join(", ") };
        halt(CONSUMER, format!("there is no consumer {name:?} in {databases}; found {others}")).hint(hint!(
            "name the service's database with --database URL; {} moves a durable consumer of NATS",
            command("seek")
        ))
    }))
}

async fn ask(database: &ConnectOptions, name: &str) -> Result<Answer, Fault> {
    let tables = connect(database).await?;
    let rows = tables.consumers().await?;
    let declarations = tables.declarations().await?;
    // A role that sees no consumer may lack all privileges in this database.
    let sees_none = rows.is_empty() && declarations.is_empty();
    let name = if sees_none { name.to_owned() } else { tables.present_name(name).await? };
    let consumer = rows.iter().find(|row| row.name == name).cloned();
    let declaration = declarations.into_iter().find(|row| row.name == name);
    if consumer.is_none() && declaration.is_none() {
        return Ok(Answer::Others(rows.into_iter().map(|row| row.name).collect()));
    }
    Ok(Answer::Found(Box::new(Location { name, tables, consumer, declaration })))
}
