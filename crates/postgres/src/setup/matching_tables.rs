//! Adds the tables that match a pattern to an existing publication, for `waljet init` and `waljet serve`.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use waljet_fault::{Fault, hint};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::error::PRIVILEGE;
use crate::options::{SourceOptions, TableChanges, TableName, Unread};
use crate::setup::polling::conditions::Conditions;
use crate::setup::polling::objects::prepare_table;
use crate::setup::publication::{Membership, Published};
use crate::setup::{published_updates, slot};
use crate::sql::{quote_ident, quote_literal};

/// How many tables one statement adds. It locks each of them.
const TABLES_PER_STATEMENT: usize = 100;

/// Returns the matching tables that the publication lacks, and that can be added without harm. One without a replica
/// identity can be added if updates can be removed from the publication first.
async fn addable<'a>(
    control: &ControlConnection,
    source: &'a SourceOptions,
    published: &'a Published,
) -> Result<Vec<&'a TableName>, Fault> {
    let takes_unfit = published.all.iter().any(|state| state.would_reject_updates)
        && published_updates::may_remove(control, source).await?;
    let is_addable = |state: &Membership, name: &TableName| {
        source.patterns.matched.contains_key(name)
            && state.published_as.is_none()
            && state.without_exception.is_none()
            && state.table_fault(name).is_none()
            && (takes_unfit || !state.would_reject_updates)
    };
    let tables = published.of(source).filter(|(state, table)| is_addable(state, &table.name));
    let tables: Vec<&TableName> = tables.map(|(_, table)| &table.name).collect();
    if tables.is_empty() || slot::read(control, &source.slot).await?.is_none() {
        return Ok(tables);
    }
    // The slot lacks their earlier rows, and only a checkpoint lets the relay notice that.
    let sql = format!("SELECT 1 FROM waljet.checkpoint WHERE slot = {}", quote_literal(&source.slot));
    let has_checkpoint = control.has_had_rows("checkpoint").await?
        && control.value_as_owner("look for the checkpoint", &["checkpoint"], &sql).await?.is_some();
    Ok(if has_checkpoint { tables } else { Vec::new() })
}

/// Returns whether a table is to be added whose updates PostgreSQL would then reject.
pub(crate) async fn has_unfit_table(
    control: &ControlConnection,
    source: &SourceOptions,
    published: &Published,
) -> Result<bool, Fault> {
    if !published.all.iter().any(|state| state.would_reject_updates) {
        return Ok(false);
    }
    let tables = addable(control, source, published).await?;
    Ok(published.of(source).any(|(state, table)| state.would_reject_updates && tables.contains(&&table.name)))
}

fn statement(publication: &str, tables: &[&TableName]) -> String {
    let names: Vec<String> = tables.iter().map(|table| table.quoted()).collect();
    format!("ALTER PUBLICATION {} ADD TABLE {};", quote_ident(publication), names.join(", "))
}

/// Returns what would still be wrong with the publication after [`add`].
pub(crate) async fn fault(
    control: &ControlConnection,
    source: &SourceOptions,
    published: &Published,
) -> Result<Option<Fault>, Fault> {
    let (publication, tables) = (&source.publication, addable(control, source, published).await?);
    if tables.is_empty() {
        return Ok(published.fault(source));
    }
    let sql = format!(
        "SELECT format('publication %I', pubname) AS object FROM pg_publication \
         WHERE pubname = {} AND NOT pg_has_role(pubowner, 'USAGE') \
         UNION ALL SELECT format('table %s.%s', schema, name) FROM {} listed JOIN pg_class c USING (oid) \
         WHERE NOT pg_has_role(relowner, 'USAGE') LIMIT 1",
        quote_literal(publication),
        TableName::listed(tables.iter().copied())
    );
    if let Some(row) = control.rows("check who may change the publication", &sql).await?.first() {
        let (role, object) = (source.connect.user(), text(row, "object"));
        let what = format!("role {role:?} may not add tables to publication {publication:?}: it does not own {object}");
        let hint = hint!("run this as the owner of both, then repeat the command: {}", statement(publication, &tables));
        return Ok(Some(Fault::new(PRIVILEGE, what).hint(hint)));
    }
    let mut others = published.of(source).filter(|(_, table)| !tables.contains(&&table.name));
    Ok(others.find_map(|(state, table)| state.fault(publication, &table.name)))
}

/// Adds the tables, and returns whether there were any.
pub(crate) async fn add(
    control: &ControlConnection,
    source: &SourceOptions,
    published: &Published,
) -> Result<bool, Fault> {
    let tables = addable(control, source, published).await?;
    for tables in tables.chunks(TABLES_PER_STATEMENT) {
        control.rows("add tables to the publication", &statement(&source.publication, tables)).await?;
    }
    Ok(!tables.is_empty())
}

/// Adds the matching tables that wait for that to the publication, or prepares them for polling. Leaves out those that
/// the role does not own.
///
/// # Errors
///
/// Any fault of the connection.
pub fn set_up_new_tables<'a>(source: &'a SourceOptions, changes: &'a TableChanges) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let waits = |name: &TableName| {
            let needs_setup = |why: &Unread| matches!(why, Unread::Unpublished | Unread::Unprepared);
            source.patterns.matched.contains_key(name)
                && changes.unread.iter().any(|(table, why)| table == name && needs_setup(why))
        };
        let waiting: Vec<_> = source.tables.iter().map(|table| &table.name).filter(|name| waits(name)).collect();
        if waiting.is_empty() {
            return Ok(());
        }
        let sql = format!(
            "SELECT FROM pg_class WHERE oid = listed.oid AND pg_has_role(relowner, 'USAGE') AND ({} OR EXISTS \
             (SELECT FROM pg_publication WHERE pubname = {} AND pg_has_role(pubowner, 'USAGE')))",
            source.polled.is_some(),
            quote_literal(&source.publication)
        );
        let (control, listed) =
            (source.connect.acquire().await?, Vec::from_iter(waiting.iter().map(|name| (*name, []))));
        let owned = control.rows_of_each("read the owners of the new tables", [], listed, &sql).await?;
        let owned: Vec<_> =
            waiting.into_iter().zip(owned).filter(|(_, rows)| !rows.is_empty()).map(|(name, _)| name).collect();
        control.keep_open();
        if owned.is_empty() {
            return Ok(());
        }
        // This may wait for the writers of a table, and the other tables depend on the common connection.
        let (control, mut new) = (ControlConnection::connect(&source.connect).await?, source.clone());
        new.tables.retain(|table| owned.contains(&&table.name));
        if let Some(polled) = &mut new.polled {
            polled.retain(|table| owned.contains(&&table.name));
            for found in Conditions::read_all(&control, polled, None).await?.iter().flatten() {
                if found.before_init().is_empty() {
                    prepare_table(&control, found, true).await?;
                }
            }
        } else {
            let published = Published::read(&control, &new).await?;
            // The caller is the relay, which knows the fingerprint even while it is not connected.
            if has_unfit_table(&control, &new, &published).await? {
                published_updates::set_with_note(&control, &new, false).await?;
            }
            add(&control, &new, &published).await?;
        }
        Ok(())
    })
}

/// Returns the waiting tables that this role's `waljet init` cannot set up, each with the reason and its remedy.
///
/// # Errors
///
/// Any fault of the connection.
pub fn obstacles_of_new_tables<'a>(
    source: &'a SourceOptions,
    changes: &'a TableChanges,
) -> BoxFuture<'a, Result<Vec<(TableName, Fault)>, Fault>> {
    Box::pin(async move {
        let waiting = changes.unread.iter().filter(|(_, why)| matches!(why, Unread::Unpublished | Unread::Unprepared));
        let waiting: HashSet<&TableName> = waiting.map(|(name, _)| name).collect();
        if waiting.is_empty() {
            return Ok(Vec::new());
        }
        let mut new = source.clone();
        new.tables.retain(|table| waiting.contains(&table.name));
        new.polled.iter_mut().for_each(|polled| polled.retain(|table| waiting.contains(&table.name)));
        let control = source.connect.acquire().await?;
        let published = Published::read(&control, &new).await?;
        let polled = Conditions::read_all(&control, new.polled_tables(), None).await?;
        // A missing publication is no problem of one table.
        if new.polled.is_none() && !published.exists() {
            return Ok(Vec::new());
        }
        // Usually all of them can be added, which takes fewer statements to find out.
        let are_addable = new.polled.is_none() && fault(&control, &new, &published).await?.is_none();
        let (mut obstacles, mut one) = (Vec::new(), new.clone());
        for (index, (state, table)) in published.of(&new).enumerate() {
            let obstacle = match polled.get(index) {
                Some(found) => state.table_fault(&table.name).or_else(|| found.as_ref()?.before_init().pop()),
                None if are_addable => None,
                None => {
                    one.tables = vec![table.clone()];
                    fault(&control, &one, &Published { all: vec![state.clone()] }).await?
                }
            };
            let columns = || state.columns_fault(&new.publication, table).filter(|_| new.polled.is_none());
            obstacles.extend(obstacle.or_else(columns).map(|fault| (table.name.clone(), fault)));
        }
        control.keep_open();
        Ok(obstacles)
    })
}
