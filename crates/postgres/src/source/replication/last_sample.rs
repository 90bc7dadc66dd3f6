//! Saves the [watcher](super::publication_watch) from sampling a publication with many tables while no migration runs.
//!
//! A sample costs several index lookups for each table. It is far cheaper to read a *version* of the catalog: a hash of
//! the transaction ids in all rows that a sample depends on. Each change alters these ids as soon as it is made, even
//! before its commit. So a sample is still true if the version is the same as before that sample was taken.

use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::SourceOptions;

/// With fewer tables, a sample is cheaper than the version of a large catalog.
const MIN_TABLES: usize = 10;

/// One sample of the publication's catalog rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CatalogSample {
    /// The WAL position just before the sample was taken.
    pub(crate) wal_end: Lsn,
    /// The fingerprint.
    pub(crate) fingerprint: String,
    /// Whether the fingerprint may be changed by a transaction that is committed but not visible yet.
    pub(crate) is_uncertain: bool,
    /// Whether an incomplete publication would skip rows silently: it exists, and more is wrong than a dropped table.
    pub(crate) is_silent: bool,
    /// Whether the publication sends the rows of all tables.
    pub(crate) is_complete: bool,
}

/// The last sample, with the version of the catalog that was read before it.
#[derive(Debug, Default)]
pub(crate) struct LastSample {
    version: String,
    sample: Option<CatalogSample>,
}

impl LastSample {
    /// Returns the last sample if the catalog is unchanged. Otherwise the caller takes a new one, and keeps it here.
    pub(super) async fn if_current(
        &mut self,
        control: &ControlConnection,
        options: &SourceOptions,
    ) -> Result<Option<CatalogSample>, Fault> {
        if options.tables.len() < MIN_TABLES {
            return Ok(None);
        }
        let row = control.repeated_row("look for changes of the catalog", &version_query(control.version)).await?;
        let version = row.as_ref().map_or("", |row| text(row, "version"));
        if version != self.version {
            *self = Self { version: version.to_owned(), sample: None };
        }
        Ok(self.sample.clone())
    }

    /// Keeps a sample, unless it has a fault to report, or may become certain without a change of the catalog.
    pub(super) fn keep(&mut self, sample: &CatalogSample) {
        self.sample = (sample.is_complete && !sample.is_uncertain).then(|| sample.clone());
    }
}

fn version_query(server_version: u32) -> String {
    let tables = "pg_class WHERE relkind IN ('r', 'p') AND relpersistence <> 't'";
    let mut catalogs = vec![tables, "pg_namespace", "pg_inherits", "pg_publication", "pg_publication_rel"];
    catalogs.extend((server_version >= 150_000).then_some("pg_publication_namespace"));
    let hash = |catalog| format!("(SELECT sum(hashtextextended(xmin::text || ' ' || xmax::text, 0)) FROM {catalog})");
    format!("SELECT ARRAY[{}]::text AS version", catalogs.into_iter().map(hash).collect::<Vec<_>>().join(", "))
}
