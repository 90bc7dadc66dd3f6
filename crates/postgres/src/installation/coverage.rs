//! Records which outbox tables a relay *covers*, and compares them with the configured ones.
//!
//! The snapshot in a checkpoint applies to the whole database, so it also moves past the rows of tables that the relay
//! does not read. The checkpoint therefore lists the OIDs of the tables that it covers. `waljet.covered_table` adds
//! their names, by which a table that was dropped, or replaced under its name, differs from a new one. It also holds the
//! permission to publish the rows of a new table.
//!
//! | The configured table | Result |
//! | --- | --- |
//! | is listed, under any name | covered |
//! | has the name of a listed one | covered: a migration has replaced it, or the database was restored from a dump |
//! | is missing, and so is its recorded OID | [`Unread::Dropped`] |
//! | is missing otherwise | left to the source, since it may have been renamed |
//! | is new, and has no rows or a recorded decision | [`Pending`] |
//! | is new otherwise | [`Unread`] |
//!
//! A table that matches a [pattern](super::patterns) differs in three ways. It needs no decision if its rows are new. It
//! is forgotten when it is dropped. And it takes the place of another only in a database that was restored from a dump.
//!
//! A format 15 checkpoint has no records. A listed table that is gone then had the name that is configured at its
//! position.

mod copies;
mod explain;
mod identities;
mod lost;
mod records;
mod removed;
mod switch;

use std::collections::{HashMap, HashSet};

use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::error::OUTBOX_RENAMED;
use waljet_pipeline::tables::NO_TABLES;

pub use self::copies::reject_copies;
pub use self::explain::{explain, hidden_from};
pub use self::identities::identities;
use self::lost::NAME_WITH_OID;
pub use self::lost::{has_unrecorded_loss, lost_tables};
pub(crate) use self::lost::{log_lost, record_lost_sql};
pub(crate) use self::records::TABLE;
use self::records::{CONTEXT, COVERED, FORMER, PATTERN, PENDING, Record, Stored, WAITING, as_owner, upsert};
pub use self::removed::{DeletedRows, dropped_too_early};
pub use self::switch::reject_switch;
use super::earlier_rows::Recording;
use super::patterns::{self, Candidate};
use crate::connect::control_connection::ControlConnection;
use crate::connect::identify::{SYSTEM_ID, TIMELINE};
use crate::connect::row::{flag, parsed, text};
use crate::connect::server_error::ServerError;
use crate::error::TABLE_MISSING;
use crate::options::{Moment, NewTable, Pending, SourceOptions, SourceTable, TableChanges, TableName, Unread};
use crate::outbox::time_zone::ColumnTypes;
use crate::setup::polling::objects::are_prepared;
use crate::setup::publication::{Published, tables_of};
use crate::sql::{array_literal, oid_array, quote_ident, quote_literal};

/// A configured table in the catalog.
#[derive(Clone, Copy)]
struct Found {
    oid: u32,
    /// Why the role does not see all of its rows.
    unreadable: Option<Unread>,
}

/// The result of comparing the configured tables with the covered ones.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The tables that are not simply covered.
    pub changes: TableChanges,
    /// The new tables that have lost rows while they waited.
    pub deleted: Vec<DeletedRows>,
    /// The OIDs of the tables that were dropped since the last record, and whose last events may be only in the WAL.
    dropped: Vec<Oid>,
    /// The records that are missing or outdated.
    outdated: Vec<Record>,
    /// The names of the records that describe no table any more.
    obsolete: Vec<String>,
    /// The records that become [`FORMER`], each with the OID that it keeps.
    former: Vec<(Record, u32)>,
    /// The tables that were dropped before a polling relay began to read them, or while their rows were withheld.
    never_read: Vec<Oid>,
    /// The fingerprint in the checkpoint, and the same without the dropped tables.
    fingerprints: Option<(String, String)>,
}

impl Coverage {
    /// Compares the tables, and changes nothing.
    ///
    /// # Errors
    ///
    /// The role may not read the records, or any fault of the connection.
    pub async fn read(source: &SourceOptions) -> Result<Self, Fault> {
        let control = source.connect.acquire().await?;
        let mut coverage = Self::default();
        if let Some(stored) = Stored::read(&control, &source.slot).await? {
            // Patterns may have matched no table so far.
            if !stored.listed().is_empty() || stored.publication.is_some() && !source.patterns.is_empty() {
                coverage = Box::pin(Self::compare(&control, source, &stored)).await?;
            }
            coverage.compare_patterns(source, &stored);
        }
        control.keep_open();
        Ok(coverage)
    }

    fn compare_patterns(&mut self, source: &SourceOptions, stored: &Stored) {
        let patterns = || source.patterns.all.iter().map(|pattern| &pattern.table.name);
        let search = Some(&source.patterns.searched);
        let record = |name| Record { search: search.cloned(), ..Record::new(name, stored.own_oid, PATTERN) };
        self.outdated.extend(patterns().filter(|name| stored.pattern(name).is_none()).map(record));
        let removed = stored.patterns.iter().filter(|record| patterns().all(|name| name.quoted() != record.name));
        self.obsolete.extend(removed.map(|record| record.name.clone()));
    }

    async fn compare(control: &ControlConnection, source: &SourceOptions, stored: &Stored) -> Result<Self, Fault> {
        let (found, listed) = (find(control, source).await?, stored.listed());
        for (table, found) in source.tables.iter().zip(&found) {
            let searched = source.patterns.matched.get(&table.name);
            if searched.is_some_and(|oid| found.is_none_or(|found| found.oid != oid.0)) {
                let what = format!("table {} was dropped or renamed a moment ago", table.name);
                return Err(Fault::new(TABLE_MISSING, what).hint("repeat the command"));
            }
        }
        let configured: HashSet<u32> = found.iter().flatten().map(|found| found.oid).collect();
        let mut others: Vec<u32> = stored.records.iter().map(|record| record.oid).chain(listed.clone()).collect();
        others.retain(|oid| !configured.contains(oid));
        let names = present_names(control, &others).await?;
        let gone: HashSet<u32> = others.iter().copied().filter(|oid| !names.contains_key(oid)).collect();
        let (mut coverage, mut new) = (Self::default(), Vec::new());
        let forgets = !source.patterns.is_empty() && !stored.is_restored();
        let named: HashSet<String> = source.named_tables().map(TableName::quoted).collect();
        // Another process may have recorded a table that is newer than this one's search, so the catalog decides.
        let is_renamed = |record: &Record, name: &TableName| {
            let matches = source.patterns.all.iter().any(|pattern| pattern.table.name.matches(name));
            record.identity.is_some() && record.state != FORMER && record.name != name.quoted() && !matches
        };
        let has_left = |record: &Record| names.get(&record.oid).is_some_and(|name| is_renamed(record, name));
        let is_forgotten = |record: &&Record| {
            forgets && (gone.contains(&record.oid) || has_left(record)) && !named.contains(&record.name)
        };
        let (forgotten, records): (Vec<&Record>, Vec<&Record>) = stored.records.iter().partition(is_forgotten);
        for record in &forgotten {
            if let Some(name) = names.get(&record.oid).filter(|_| listed.contains(&record.oid)) {
                check_polled_to_end(control, source, record, name).await?;
            }
        }
        let mut by_name: HashMap<&str, &Record> = records.iter().map(|record| (&*record.name, *record)).collect();
        for (index, (table, found)) in source.tables.iter().zip(found).enumerate() {
            let named = by_name.remove(&*table.name.quoted());
            let is_matched = source.patterns.matched.contains_key(&table.name);
            let at_position =
                listed.get(index).filter(|oid| !is_matched && stored.records.is_empty() && gone.contains(*oid));
            let record = named.cloned().or_else(|| Some(Record::new(&table.name, *at_position?, COVERED)));
            let is_replaced = |record: &Record| {
                // The checkpoint lists a new table a moment before its record says so.
                let is_read = record.state == COVERED || record.pending().is_some();
                !(is_matched && forgets) && is_read && listed.contains(&record.oid)
            };
            let dropped = record.as_ref().filter(|record| gone.contains(&record.oid));
            let wanted = match found {
                Some(Found { oid, .. }) if listed.contains(&oid) => Some(Record::of(source, &table.name, oid, COVERED)),
                Some(_) if record.as_ref().is_some_and(is_replaced) => record,
                _ => {
                    // The slot has passed over the rows of a table that was never covered.
                    let covered = dropped.filter(|record| record.state == COVERED);
                    coverage.changes.dropped.extend(covered.map(|record| (table.clone(), Oid(record.oid))));
                    match found {
                        Some(found) => new.push((table, found)),
                        None if dropped.is_some() => {
                            coverage.changes.unread.push((table.name.clone(), Unread::Dropped));
                        }
                        None => {}
                    }
                    record
                }
            };
            coverage.outdated.extend(wanted.filter(|wanted| Some(wanted) != named));
        }
        Box::pin(coverage.add_new(control, source, &new, (stored, &records))).await?;
        // Once there are records, a position no longer identifies a dropped table that the caller has left out.
        if stored.records.is_empty() {
            let left_out = source.changes.dropped.iter().map(|(table, oid)| Record::new(&table.name, oid.0, COVERED));
            coverage.outdated.extend(left_out);
        }
        // These tables are configured, too.
        source.changes.unread.iter().for_each(|(name, _)| _ = by_name.remove(&*name.quoted()));
        let is_obsolete = |record: &&Record| {
            gone.contains(&record.oid) || listed.contains(&record.oid) && configured.contains(&record.oid)
        };
        let is_unread =
            |record: &&&Record| gone.contains(&record.oid) && record.state != COVERED && record.state != FORMER;
        let never_read = forgotten.iter().filter(is_unread).filter(|record| !listed.contains(&record.oid));
        let is_lost =
            |one: &&&Record| source.polled.is_some() || stored.has_left_withheld_rows && one.pending().is_some();
        coverage.never_read = never_read.filter(is_lost).map(|one| Oid(one.oid)).collect();
        let (former, forgotten): (Vec<&Record>, Vec<_>) = forgotten.into_iter().partition(|one| one.identity.is_some());
        let kept_oid = |record: &Record| if gone.contains(&record.oid) { 0 } else { record.oid };
        coverage.former = former.iter().map(|record| ((*record).clone(), kept_oid(record))).collect();
        let obsolete = by_name.into_values().filter(is_obsolete).chain(forgotten);
        coverage.obsolete = obsolete.map(|record| record.name.clone()).collect();
        let is_forgotten = |oid: &&u32| forgets && records.iter().all(|record| record.oid != **oid);
        let mut dropped: Vec<Oid> = coverage.changes.dropped.iter().map(|(_, oid)| *oid).collect();
        dropped.extend(gone.iter().filter(is_forgotten).chain(former.iter().map(|one| &one.oid)).map(|oid| Oid(*oid)));
        let was_read = |oid: &u32| {
            listed.contains(oid) || stored.records.iter().any(|one| one.oid == *oid && one.pending().is_some())
        };
        if source.polled.is_none() {
            coverage.dropped = dropped.iter().copied().filter(|Oid(oid)| gone.contains(oid) && was_read(oid)).collect();
        }
        coverage.fingerprints = stored
            .publication
            .as_ref()
            .and_then(|before| Some((before.clone(), without_tables(before, &dropped, !source.patterns.is_empty())?)));
        coverage.changes.gone = dropped;
        Ok(coverage)
    }

    /// Finds out which of the tables that are not covered may be read.
    async fn add_new(
        &mut self,
        control: &ControlConnection,
        source: &SourceOptions,
        new: &[(&SourceTable, Found)],
        (stored, records): (&Stored, &[&Record]),
    ) -> Result<(), Fault> {
        if new.is_empty() {
            return Ok(());
        }
        let tables = new.iter().map(|(table, _)| (*table).clone()).collect();
        let only_new = SourceOptions::new(source.connect.clone(), &source.slot, &source.publication, tables);
        let published = Published::read(control, &only_new).await?;
        let types = ColumnTypes::read_on(control, new.iter().map(|(table, _)| &table.name).collect()).await?;
        let names: HashSet<&TableName> = new.iter().map(|(table, _)| &table.name).collect();
        let polled: Vec<_> = source.polled_tables().iter().filter(|one| names.contains(&one.name)).cloned().collect();
        let prepared = are_prepared(control, &polled).await?;
        let prepared: HashMap<&TableName, bool> = polled.iter().map(|table| &table.name).zip(prepared).collect();
        let is_matched = |table: &SourceTable| source.patterns.matched.contains_key(&table.name);
        let mut matched = source.tables.iter().filter(|table| is_matched(table)).count()
            - new.iter().filter(|(table, _)| is_matched(table)).count();
        let mut verdicts = Vec::new();
        for (((table @ SourceTable { name, .. }, found), state), types) in new.iter().zip(&published.all).zip(&types) {
            let candidate = source.patterns.of(name).map(|pattern| Candidate { name, pattern, types });
            let search = candidate.as_ref().and_then(|one| stored.search_before(&one.pattern.table.name, found.oid));
            matched += usize::from(candidate.is_some());
            let decision = records.iter().copied().find(|record| record.oid == found.oid && record.pending().is_some());
            let unread = match (prepared.get(name).copied(), decision) {
                _ if candidate.is_some() && matched > patterns::MAX_TABLES => Some(Unread::TooMany),
                _ if candidate.as_ref().is_some_and(|candidate| !candidate.fits()) => Some(Unread::Unfit),
                (None, _) if state.fault(&source.publication, name).is_some() => Some(Unread::Unpublished),
                (None, _) if state.columns_fault(&source.publication, table).is_some() => Some(Unread::Unpublished),
                (Some(is_prepared), _) if state.table_fault(name).is_some() || !is_prepared => Some(Unread::Unprepared),
                _ if found.unreadable.is_some() => found.unreadable,
                (None, Some(decision)) if decision.is_early => Some(Unread::Scheduled),
                (_, Some(_)) => None,
                (_, None) => match has_history(control, source, name, candidate.as_ref().zip(search)).await {
                    Err(fault) if ServerError::is_time_limit(&fault) => Some(Unread::Locked),
                    history => history?.then_some(Unread::Undecided),
                },
            };
            verdicts.push((unread, decision, search));
        }
        // The tables that have appeared since their pattern was configured, and that nobody has decided on.
        let (mut admitted, mut waited) = (Vec::new(), Vec::new());
        for ((table, found), (unread, decision, search)) in new.iter().zip(&verdicts) {
            if decision.is_none() && search.is_some() {
                let has_waited = records.iter().any(|record| record.oid == found.oid && record.state == WAITING);
                admitted.extend(unread.is_none().then_some(*table));
                waited.extend((has_waited || unread.is_some()).then_some(&table.name));
            }
        }
        let covered: Vec<&SourceTable> = source.tables.iter().filter(|table| !names.contains(&table.name)).collect();
        let copies = copies::find(control, source, (&admitted, "true"), &covered).await;
        self.deleted = DeletedRows::read(control, &waited).await?;
        let as_copy = |name: &TableName| match &copies {
            Ok(copies) => copies.contains_key(name).then_some(Unread::Copied),
            // An admitted table is never compared again.
            Err(_) => admitted.iter().any(|table| table.name == *name).then_some(Unread::Locked),
        };
        for ((SourceTable { name, .. }, found), (unread, decision, search)) in new.iter().zip(verdicts) {
            let (quoted, unread) = (name.quoted(), unread.or_else(|| as_copy(name)));
            let is_matched = source.patterns.matched.contains_key(name);
            let is_own = |record: &&Record| record.name == quoted && (!is_matched || record.oid == found.oid);
            if unread.is_none() && decision.is_none() {
                self.outdated.retain(|record| record.name != quoted);
                self.outdated.push(Record::of(source, name, found.oid, PENDING[0].0));
            } else if unread.is_some() && !records.iter().any(is_own) {
                self.outdated.retain(|record| record.name != quoted);
                self.outdated.push(Record { search: search.cloned(), ..Record::of(source, name, found.oid, WAITING) });
            }
            let pending = decision.and_then(Record::pending).unwrap_or(Pending::Empty);
            if unread.is_none() && (source.polled.is_some() || allows_copies(control)) {
                let permit = stored.permit(decision);
                self.changes.permits.push(NewTable { name: name.clone(), oid: Oid(found.oid), permit });
            }
            match unread {
                Some(unread) => self.changes.unread.push((name.clone(), unread)),
                None => self.changes.pending.push((name.clone(), pending)),
            }
        }
        Ok(())
    }

    /// Brings the records up to date, and takes the dropped tables out of the checkpoint's fingerprint. The publication
    /// still sends the other tables, so their rows need no catch-up.
    ///
    /// # Errors
    ///
    /// The role may not write the records, or any fault of the connection.
    pub async fn store(&self, source: &SourceOptions) -> Result<(), Fault> {
        let (slot, mut statements) = (quote_literal(&source.slot), Vec::new());
        if !self.never_read.is_empty() {
            let oids = format!("SELECT unnest({})", oid_array(&self.never_read));
            let control = source.connect.acquire().await?;
            log_lost(&source.slot, as_owner(&control, &record_lost_sql(&source.slot, &oids)).await?.as_deref())?;
            control.keep_open();
        }
        for (Record { name, oid, .. }, kept_oid) in &self.former {
            statements.push(format!(
                "UPDATE waljet.{TABLE} SET state = '{FORMER}', outbox = {kept_oid}, \
                   outbox_name = concat({NAME_WITH_OID}, ' until ', clock_timestamp()) \
                 WHERE slot = {slot} AND outbox_name = {} AND outbox = {oid} RETURNING NULL",
                quote_literal(name)
            ));
        }
        if !self.outdated.is_empty() {
            let column = |value: fn(&Record) -> Option<String>| {
                let values: Vec<Option<String>> = self.outdated.iter().map(value).collect();
                array_literal(values.iter().map(Option::as_deref))
            };
            statements.push(upsert(&format!(
                "SELECT {slot}, NULL::pg_lsn, * FROM unnest({}::text[], {}::oid[], {}::text[], {}::timestamptz[], \
                   {}::xid8[], {}::text[], {}::text[])",
                column(|record| Some(record.name.clone())),
                column(|record| Some(record.oid.to_string())),
                column(|record| Some(record.state.clone())),
                column(|record| Some(record.search.as_ref()?.at.clone())),
                column(|record| Some(record.search.as_ref()?.xid.to_string())),
                column(|record| Some(record.identity.as_ref()?.id_name.clone())),
                column(|record| record.identity.as_ref()?.key_scope.clone())
            )));
        }
        // This comes later, so that a crash cannot lose the identity of a renamed table.
        let is_reused = |name: &&String| self.outdated.iter().any(|record| record.name == **name);
        let obsolete: Vec<_> = self.obsolete.iter().filter(|name| !is_reused(name)).map(|name| Some(&**name)).collect();
        if !obsolete.is_empty() {
            let names = array_literal(obsolete);
            statements.push(format!(
                "DELETE FROM waljet.{TABLE} WHERE slot = {slot} AND outbox_name = ANY ({names}) RETURNING NULL"
            ));
        }
        if let Some((before, after)) = &self.fingerprints {
            let [before, after] = [before, after].map(|fingerprint| quote_literal(fingerprint));
            statements.push(format!(
                "UPDATE waljet.checkpoint SET publication = {after} WHERE slot = {slot} AND publication = {before} \
                 RETURNING NULL"
            ));
        }
        for deleted in self.deleted.iter().filter(|deleted| self.changes.is_pending(&deleted.table)) {
            deleted.give_up(source).await?;
        }
        if !self.dropped.is_empty() {
            // This comes first, while the records still have their OIDs.
            statements.insert(
                0,
                format!(
                    "UPDATE waljet.{TABLE} SET not_before = pg_current_wal_lsn() \
                     WHERE slot = {slot} AND outbox = ANY ({}) AND not_before IS NULL RETURNING NULL",
                    oid_array(&self.dropped)
                ),
            );
        }
        for statement in statements {
            let control = source.connect.acquire().await?;
            as_owner(&control, &statement).await?;
            control.keep_open();
        }
        Ok(())
    }
}

/// Returns whether a running relay can copy the first rows of a table from this server, and leave the later ones to the
/// slot. A standby does not see the table's writers. In older minor releases, a transaction that writes to a table while it
/// is added to the publication makes `pgoutput` skip its later rows, too.
fn allows_copies(control: &ControlConnection) -> bool {
    const FIXED: [u32; 4] = [140_018, 150_013, 160_009, 170_005];
    !control.standby
        && FIXED.iter().all(|fixed| fixed / 10_000 != control.version / 10_000 || control.version >= *fixed)
}

/// Records that events of these new tables may be in the stream.
///
/// # Errors
///
/// The role may not write the records, or any fault of the connection.
pub async fn note_copy_begun(source: &SourceOptions, tables: &[Oid]) -> Result<(), Fault> {
    let sql = format!(
        "UPDATE waljet.{TABLE} SET copy_began_at = now() WHERE slot = {} AND outbox = ANY ({}) RETURNING NULL",
        quote_literal(&source.slot),
        oid_array(tables)
    );
    let control = source.connect.acquire().await?;
    as_owner(&control, &sql).await?;
    control.keep_open();
    Ok(())
}

/// Returns whether a new table has rows that another relay may have published. For a table that matches a pattern,
/// `since` has the last search that did not find it.
async fn has_history(
    control: &ControlConnection,
    source: &SourceOptions,
    table: &TableName,
    since: Option<(&Candidate<'_>, &Moment)>,
) -> Result<bool, Fault> {
    let condition = match since {
        Some((candidate, search)) => candidate.is_older(source, search).await?,
        None => "true".to_owned(),
    };
    // A restore may lock the table for a long time, and the other tables must not wait for that.
    let sql = format!("SET LOCAL lock_timeout = 200; SELECT FROM {} r WHERE {condition} LIMIT 1", table.quoted());
    Ok(!control.rows(CONTEXT, &sql).await?.is_empty())
}

/// Fails if a polled table was renamed so that it matches no pattern, and has rows that may not be published.
async fn check_polled_to_end(
    control: &ControlConnection,
    source: &SourceOptions,
    record: &Record,
    name: &TableName,
) -> Result<(), Fault> {
    if source.polled.is_none() {
        return Ok(());
    }
    let types = ColumnTypes::read_on(control, vec![name]).await?.pop().unwrap_or_default();
    let mut columns = source.patterns.all.iter().filter_map(|pattern| pattern.columns.xid.as_deref());
    let Some(xid) = columns.find(|xid| types.of(xid).is_some()) else { return Ok(()) };
    let sql = format!(
        "SELECT FROM {} r, waljet.checkpoint c WHERE c.slot = {} \
         AND NOT pg_visible_in_snapshot(r.{}, c.snapshot::pg_snapshot) LIMIT 1",
        name.quoted(),
        quote_literal(&source.slot),
        quote_ident(xid)
    );
    if control.rows(CONTEXT, &sql).await?.is_empty() {
        return Ok(());
    }
    let what =
        format!("table {} was renamed to {name}, which matches no pattern, and has unpublished rows", record.name);
    Err(Fault::new(OUTBOX_RENAMED, what).hint(format!(
        "add a section [[outbox.tables]] with table = \"{name}\" until they are published, or rename the table back; to \
         give them up, drop it"
    )))
}

/// Records that every table that matched at some moment has its record.
///
/// # Errors
///
/// The role may not write the records, or any fault of the connection.
pub async fn note_search(source: &SourceOptions, Moment { at, xid }: &Moment) -> Result<(), Fault> {
    let names: Vec<String> = source.patterns.all.iter().map(|pattern| pattern.table.name.quoted()).collect();
    let sql = format!(
        "UPDATE waljet.{TABLE} SET searched_at = {}, searched_xid = '{xid}', outbox = tableoid \
         WHERE slot = {} AND outbox_name = ANY ({}) RETURNING NULL",
        quote_literal(at),
        quote_literal(&source.slot),
        array_literal(names.iter().map(|name| Some(&**name)))
    );
    let control = source.connect.acquire().await?;
    as_owner(&control, &sql).await?;
    control.keep_open();
    Ok(())
}

/// Lists the tables of a new slot in a first checkpoint. A table that is created before the relay first starts would
/// otherwise count as covered, although the slot may lack its rows.
///
/// # Errors
///
/// The role may not write the checkpoint, or any fault of the connection.
pub async fn list_first_tables(source: &SourceOptions) -> Result<(), Fault> {
    let control = source.connect.acquire().await?;
    let sql = format!(
        "INSERT INTO waljet.checkpoint (slot, system_id, timeline, confirmed_lsn, publication) \
         SELECT slot_name, {SYSTEM_ID}, {TIMELINE}, confirmed_flush_lsn, {} FROM pg_replication_slots \
         WHERE slot_name = {} AND database = current_database() ON CONFLICT DO NOTHING RETURNING NULL",
        quote_literal(&Published::read(&control, source).await?.fingerprint()),
        quote_literal(&source.slot)
    );
    as_owner(&control, &sql).await?;
    control.keep_open();
    Ok(())
}

/// Lets the relay publish the rows of a new table, apart from those that `recording` excludes. The slot would send
/// excluded rows that it has not passed yet, so the table is read only after that.
///
/// # Errors
///
/// The role may not write the records, or any fault of the connection.
pub async fn permit(recording: &Recording, table: &TableName, has_excluded_rows: bool) -> Result<(), Fault> {
    let (slot, oid) = (&recording.slot, table.oid());
    let row = format!(
        "SELECT {slot}, {0}, {1}, {oid}, CASE WHEN EXISTS (SELECT FROM waljet.{TABLE} \
           WHERE slot = {slot} AND outbox = {oid} AND state IN ('{COVERED}', '{FORMER}', 'returned')) \
           THEN 'returned' ELSE 'added' END, NULL::timestamptz, NULL::xid8, id_name, key_scope \
         FROM (SELECT) one LEFT JOIN waljet.{TABLE} ON slot = {slot} AND outbox_name = {1} AND outbox = {oid}",
        if has_excluded_rows { "pg_current_wal_lsn()" } else { "NULL::pg_lsn" },
        quote_literal(&table.quoted())
    );
    as_owner(&recording.control, &upsert(&row)).await.map(drop)
}

/// Looks up each configured table.
async fn find(control: &ControlConnection, source: &SourceOptions) -> Result<Vec<Option<Found>>, Fault> {
    let sql = format!(
        "SELECT listed.oid, has_schema_privilege(c.relnamespace, 'USAGE') AND has_any_column_privilege(c.oid, 'SELECT') \
         AS is_granted, row_security_active(c.oid) AS is_hidden \
         FROM {} listed LEFT JOIN pg_class c ON c.oid = listed.oid ORDER BY place",
        source.listed()
    );
    let rows = control.rows(CONTEXT, &sql).await?;
    let unreadable = |row| match (flag(row, "is_granted"), flag(row, "is_hidden")) {
        (is_granted, true) => Some(Unread::Hidden { is_granted }),
        (is_granted, false) => (!is_granted).then_some(Unread::Unreadable),
    };
    let found = |row| Some(Found { oid: text(row, "oid").parse().ok()?, unreadable: unreadable(row) });
    Ok(rows.iter().map(found).collect())
}

/// Returns the names of those tables that exist.
async fn present_names(control: &ControlConnection, oids: &[u32]) -> Result<HashMap<u32, TableName>, Fault> {
    let oids: Vec<Oid> = oids.iter().copied().map(Oid).collect();
    if oids.is_empty() {
        return Ok(HashMap::new());
    }
    let sql = format!(
        "SELECT c.oid, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         WHERE c.oid = ANY ({}) AND relkind IN ('r', 'p')",
        oid_array(&oids)
    );
    let table = |row| Ok((parsed(row, "oid")?, TableName::new(text(row, "nspname"), text(row, "relname"))));
    control.rows(CONTEXT, &sql).await?.iter().map(table).collect()
}

/// Returns a fingerprint without the entries of some tables. `None` if that would remove none of them, or all of them
/// and the relay cannot run without a table.
fn without_tables(fingerprint: &str, tables: &[Oid], may_be_empty: bool) -> Option<String> {
    // The checkpoint writer appends a mark if the server may have skipped rows.
    let (entries, mark) = fingerprint.split_at(fingerprint.trim_end_matches('?').len());
    let is_kept = |entry: &&str| !tables_of(entry).iter().any(|oid| tables.contains(oid));
    let rest = entries.split(' ').filter(is_kept).collect::<Vec<_>>().join(" ");
    // Only the position of a checkpoint with withheld rows may be left.
    let lacks_tables = rest != entries && tables_of(&rest).is_empty();
    let rest = match (lacks_tables, may_be_empty) {
        (true, true) => format!("{NO_TABLES} {rest}").trim_end().to_owned(),
        (true, false) => return None,
        (false, _) => rest,
    };
    (!rest.is_empty() && rest != entries).then(|| rest + mark)
}

#[cfg(test)]
mod tests {
    use waljet_pipeline::poll::POLLED;

    use super::*;

    #[test]
    fn a_fingerprint_loses_only_the_dropped_tables_and_keeps_its_mark() {
        let without = |fingerprint, oid| without_tables(fingerprint, &[Oid(oid)], false);
        assert_eq!(without_tables("1:-7", &[Oid(1)], true).as_deref(), Some(NO_TABLES));
        assert_eq!(without("1:-7 12:8 2:1", 1).as_deref(), Some("12:8 2:1"));
        assert_eq!(without("1:-7 2:1?", 2).as_deref(), Some("1:-7?"));
        assert_eq!([without("1:-7 2:1", 3), without("1:-7", 1), without(POLLED, 1)], [None, None, None]);
    }
}
