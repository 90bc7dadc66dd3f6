//! Does what the owner needs from the database, one thing after the other, however long the database is unavailable.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_postgres::Client;
use waljet_fault::Fault;

use crate::database::{Database, Looked, Owned, Taken, add, look, open, prepare, take_over};
use crate::error::DATABASE;
use crate::event::Event;
use crate::failure;
use crate::rules::{Command, Loaded, Opened, Position};

/// How long one thing may take. A server that needs longer does not answer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses between two tries.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));

/// What the database has to do. Each can be done twice without harm.
#[derive(Debug)]
pub(crate) enum Job {
    Look(String),
    Add {
        name: String,
        stream: String,
        created: i64,
        position: Position,
    },
    TakeOver {
        consumer: i32,
        owner: String,
    },
    Open(Owned, Position),
    MoveTo(Owned, i64, Position),
    Settle {
        owned: Owned,
        from: Position,
        to: Position,
    },
    Command(Owned, Command<Event>),
    /// Look for stored events whose time has come; with `true`, also for those whose predecessor is gone.
    Due(Owned, bool),
    Release(Owned),
}

/// What came of it.
#[derive(Debug)]
pub(crate) enum Reply {
    Looked(Option<Looked>),
    Taken(Option<Taken>),
    Opened(Opened),
    Settled(Position),
    Stored,
    Loaded(Arc<str>, Loaded<Event>),
    Due(Vec<Arc<str>>),
    Done,
    NotOwner,
}

enum Failed {
    Silence,
    Error(tokio_postgres::Error),
}

impl From<tokio_postgres::Error> for Failed {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Error(error)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Keeper(pub(crate) Database);

impl Keeper {
    /// Creates what is missing in the database. Tries only once, so that a service learns at its start what is wrong.
    pub(crate) async fn prepare(&self) -> Result<(), Fault> {
        let prepared = async {
            let mut client = self.0.client().await?;
            prepare(&mut client).await?;
            self.0.give_back(client);
            Ok(())
        };
        prepared.await.map_err(|cause: tokio_postgres::Error| {
            let hint =
                "check its URL; a role that may not create schema waljet needs the grants in waljet_consumer::SCHEMA";
            Fault::new(DATABASE, "could not prepare the consumer's database").hint(hint).cause(cause)
        })
    }

    /// Does a job, and tries again for as long as the database is unavailable.
    pub(crate) async fn perform(self, job: Job) -> Result<Reply, Fault> {
        let mut pause = PAUSES.0;
        loop {
            let error = match self.perform_once(&job).await {
                Ok(reply) => return Ok(reply),
                Err(Failed::Error(cause)) if !failure::is_servers(&cause) => {
                    return Err(Fault::new(DATABASE, "the database refused a statement of the consumer").cause(cause));
                }
                Err(Failed::Error(error)) => failure::text(&error),
                Err(Failed::Silence) => format!("no answer within {TIMEOUT:?}"),
            };
            tracing::warn!(error, "the consumer's database does not answer as it should, trying again");
            sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    async fn perform_once(&self, job: &Job) -> Result<Reply, Failed> {
        // A connection that gave no answer is not used again.
        let mut client = self.0.client().await?;
        let reply = timeout(TIMEOUT, perform(&mut client, job)).await.map_err(|_| Failed::Silence)?;
        self.0.give_back(client);
        Ok(reply?)
    }
}

async fn perform(client: &mut Client, job: &Job) -> Result<Reply, tokio_postgres::Error> {
    let if_owner = |is_owner, reply| if is_owner { reply } else { Reply::NotOwner };
    Ok(match job {
        Job::Look(name) => Reply::Looked(look(client, name).await?),
        Job::Add { name, stream, created, position } => {
            add(client, name, stream, *created, *position).await?;
            Reply::Done
        }
        Job::TakeOver { consumer, owner } => Reply::Taken(take_over(client, *consumer, owner).await?),
        Job::Open(owned, position) => Reply::Opened(open(client, *owned, *position).await?),
        Job::MoveTo(owned, created, position) => {
            if_owner(owned.move_to(client, *created, *position).await?, Reply::Done)
        }
        Job::Settle { owned, from, to } => if_owner(owned.settle(client, *from, *to).await?, Reply::Settled(*to)),
        Job::Command(owned, Command::Store(events)) => if_owner(owned.store(client, events).await?, Reply::Stored),
        Job::Command(owned, Command::Postpone(number, tried)) => {
            if_owner(owned.postpone(client, *number, tried).await?, Reply::Done)
        }
        Job::Command(owned, Command::Load(key)) => Reply::Loaded(key.clone(), owned.load(client, key).await?),
        Job::Due(owned, wake) => {
            if *wake {
                owned.wake(client).await?;
            }
            Reply::Due(owned.due(client).await?)
        }
        Job::Release(owned) => {
            owned.release(client).await?;
            Reply::Done
        }
    })
}
