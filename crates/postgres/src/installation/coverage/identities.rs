//! Finds the [identity](TableIdentity) of each table that matches a pattern.
//!
//! If ids followed the present name, a rename would make published rows look unpublished, and a tenant with a dropped
//! tenant's name would repeat that one's ids.

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::TableIdentity;

use super::records::{COVERED, FORMER, Record, Stored, TABLE, as_owner};
use crate::connect::control_connection::ControlConnection;
use crate::error::{self, PRIVILEGE};
use crate::options::{SourceOptions, TableName};
use crate::sql::{array_literal, quote_literal};

type Identities = HashMap<TableName, TableIdentity>;

/// Returns the identities of these tables. A table that the result lacks is known by its name.
///
/// # Errors
///
/// Any fault of the connection.
pub fn identities<'a>(
    source: &'a SourceOptions,
    tables: &'a [(TableName, Oid)],
) -> BoxFuture<'a, Result<Identities, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let found = match Stored::read(&control, &source.slot).await {
            Ok(Some(stored)) => find(&control, source, &stored, tables).await?,
            // The relay and `waljet init` report that when they compare the tables.
            Err(fault) if fault.code != PRIVILEGE => return Err(fault),
            Ok(None) | Err(_) => Identities::new(),
        };
        control.keep_open();
        Ok(found)
    })
}

async fn find(
    control: &ControlConnection,
    source: &SourceOptions,
    stored: &Stored,
    tables: &[(TableName, Oid)],
) -> Result<Identities, Fault> {
    let listed = stored.listed();
    let by_name: HashMap<&str, &Record> = stored.records.iter().map(|record| (&*record.name, record)).collect();
    // A present record replaces a former one.
    let (former, present): (Vec<&Record>, Vec<_>) = stored.records.iter().partition(|record| record.state == FORMER);
    let by_oid: HashMap<u32, &Record> = former.into_iter().chain(present).map(|record| (record.oid, record)).collect();
    let (mut found, mut new) = (Identities::new(), Vec::new());
    for (name, Oid(oid)) in tables {
        let record = if stored.is_restored() { by_name.get(&*name.quoted()) } else { by_oid.get(oid) };
        // A relay with a single table has no records.
        let was_named = record.map_or(stored.has_run && stored.patterns.is_empty() && listed.contains(oid), |record| {
            record.state == COVERED
        });
        if let Some(identity) = record.and_then(|record| record.identity.clone()) {
            found.insert(name.clone(), identity);
        } else if was_named {
            let was_first = listed.first() == Some(oid) && source.named_tables().next().is_none();
            let id_name = if was_first { String::new() } else { name.to_string() };
            found.insert(name.clone(), TableIdentity { id_name, key_scope: None });
        } else {
            new.push((name, oid, name.to_string()));
        }
    }
    if new.is_empty() {
        return Ok(found);
    }
    let sql = format!(
        "SELECT json_agg(id_name) FROM waljet.{TABLE} WHERE slot = {} AND id_name = ANY ({}) HAVING count(*) > 0",
        quote_literal(&source.slot),
        array_literal(new.iter().map(|(_, _, id_name)| Some(&**id_name)))
    );
    let used = as_owner(control, &sql).await?;
    let used: Vec<String> = serde_json::from_str(used.as_deref().unwrap_or("[]")).map_err(error::protocol)?;
    for (name, oid, id_name) in new.into_iter().filter(|(_, _, id_name)| used.contains(id_name)) {
        found.insert(name.clone(), TableIdentity::named(format!("{id_name}#{oid}")));
    }
    Ok(found)
}
