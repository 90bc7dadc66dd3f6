//! Lets a session continue with other tables, on the same replication connection. A new connection would decode the WAL
//! again from the start of the oldest open transaction.
//!
//! The [watcher](super::publication_watch) runs the follower between two samples, so that each sample is compared with one
//! of the same tables. The follower sends the result to the session, which adopts it between two messages.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_pipeline::error::TABLES_CHANGED;
use waljet_pipeline::tables::{PublishedTable, TableSet, tables_changed};

use super::relations::Relations;
use super::renames;
use super::state::InvisibleTransaction;
use super::table_states::{continued, table_set};
use super::visibility::VisibilityProbe;
use crate::connect::control_connection::ControlConnection;
use crate::options::SourceOptions;
use crate::setup::publication::{Published, tables_of};
use crate::source::finder::{FoundTables, TableFinder};

/// How often the tables are compared while others are dropped or renamed meanwhile.
const ATTEMPTS: u32 = 5;

/// The tables with which a session continues.
#[derive(Debug)]
pub(super) struct Adoption {
    pub(super) tables: Arc<TableSet>,
    pub(super) relations: Relations,
    /// The number of the last [`Question`] that these tables answer.
    pub(super) answers: u64,
}

/// A session's request to compare the tables, because a transaction has rows of one that it does not know.
#[derive(Clone, Copy, Debug)]
pub(super) struct Question {
    pub(super) number: u64,
    pub(super) transaction: InvisibleTransaction,
}

/// The session's end of a follower.
#[derive(Debug)]
pub(super) struct Following {
    pub(super) questions: watch::Sender<Option<Question>>,
    pub(super) adoptions: watch::Receiver<Option<Arc<Adoption>>>,
}

/// Why the tables are compared.
#[derive(Clone, Copy, Debug)]
pub(super) enum Occasion {
    /// Someone else has found other tables.
    Found,
    /// A sample has other tables under the known names.
    Sampled,
    Asked(Question),
}

pub(super) struct TableFollower {
    finder: Arc<dyn TableFinder>,
    probe: Arc<VisibilityProbe>,
    found: watch::Receiver<Arc<FoundTables>>,
    questions: watch::Receiver<Option<Question>>,
    adoptions: watch::Sender<Option<Arc<Adoption>>>,
    pub(super) options: Arc<SourceOptions>,
    tables: Vec<PublishedTable>,
    relations: Relations,
    answers: u64,
}

impl TableFollower {
    /// Begins with the tables of a new connection.
    pub(super) fn new(
        (finder, probe): (Arc<dyn TableFinder>, Arc<VisibilityProbe>),
        tables: Vec<PublishedTable>,
        relations: Relations,
    ) -> (Self, Following) {
        let ((asking, questions), (adoptions, adopting)) = (watch::channel(None), watch::channel(None));
        let (mut found, options) = (finder.watch(), Arc::clone(&probe.options));
        found.mark_changed();
        let follower = Self { finder, probe, found, questions, adoptions, options, tables, relations, answers: 0 };
        (follower, Following { questions: asking, adoptions: adopting })
    }

    /// Returns whether each name still has the table that the follower knows.
    pub(super) fn knows(&self, published: &Published) -> bool {
        tables_of(&published.fingerprint()).into_iter().eq(self.tables.iter().map(|table| table.oid))
    }

    /// Waits for an occasion. Returns `None` if only a sample is wanted.
    pub(super) async fn next_occasion(&mut self) -> Option<Occasion> {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.questions.changed() => return self.questions.borrow_and_update().map(Occasion::Asked),
                changed = self.found.changed() => match changed {
                    Ok(()) if self.found.borrow().source.reads_same_tables(&self.options) => {}
                    Ok(()) => return Some(Occasion::Found),
                    Err(_) => pending().await,
                },
                () = self.finder.position_wanted().notified() => return None,
            }
        }
    }

    /// Compares the tables, and has the session adopt them. Returns their fingerprint, or `None` if the session cannot
    /// continue with them.
    pub(super) async fn follow(&mut self, control: &ControlConnection, why: Occasion) -> Result<Option<String>, Fault> {
        // Otherwise a table that the transaction has created would look dropped.
        if let Occasion::Asked(Question { number, transaction }) = why {
            Arc::clone(&self.probe).wait_until_visible(transaction).await?;
            self.answers = number;
        }
        for attempt in 0..ATTEMPTS {
            let found = match (why, attempt) {
                (Occasion::Found, 0) => Arc::clone(&self.found.borrow()),
                _ => self.finder.find().await?,
            };
            match self.adopt(control, &found).await {
                Err(fault) if fault.code == TABLES_CHANGED => {}
                adopted => return adopted,
            }
        }
        Ok(None)
    }

    async fn adopt(&mut self, control: &ControlConnection, found: &FoundTables) -> Result<Option<String>, Fault> {
        let renamed = renames::find(control, (&self.tables, &self.options), &found.source).await?;
        let source = &match renamed.is_empty() {
            true => Arc::clone(&found.source),
            false => Arc::new(SourceOptions { renamed, ..SourceOptions::clone(&found.source) }),
        };
        let published = Published::read(control, source).await?;
        match published.fault(source).or_else(|| published.columns_fault(source)) {
            Some(fault) if fault.code == TABLES_CHANGED => return Err(fault),
            Some(_) => return Ok(None),
            None => {}
        }
        let known = self.tables.iter().map(|table| (table.oid, (&*table.entry, table.state))).collect();
        let Some(tables) = continued(control, (&known, &self.options), (found, &published)).await? else {
            return Ok(None);
        };
        let relations = Relations::read(control, source).await?;
        if !relations.has_oids(tables.iter().map(|table| table.oid)) {
            return Err(tables_changed());
        }
        self.relations = relations.with_mapped_names_of(&self.relations, source);
        (self.options, self.tables) = (Arc::clone(source), tables);
        let (tables, relations) = (table_set(found, self.tables.clone()), self.relations.clone());
        self.adoptions.send_replace(Some(Arc::new(Adoption { tables, relations, answers: self.answers })));
        Ok(Some(published.fingerprint()))
    }
}
