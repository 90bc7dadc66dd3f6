//! The operator's commands for dead letters: list, read, retry, discard and edit. They work while the relay runs.

use bytes::Bytes;
use futures_util::StreamExt;
use tokio_postgres::Row;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{DeadLetterRecord, DeadLetterState, Decision, Edit, HistoryEntry, Scope};

use super::{DeadLetterTable, StepError, payloads, put_payload, row};
use crate::connect::control_connection::ControlConnection;

impl DeadLetterTable {
    /// Reads dead letters of the slot without their payloads, in the order of their numbers.
    pub async fn list(&self, scope: &Scope, mut each: impl FnMut(DeadLetterRecord)) -> Result<(), Fault> {
        let read = async |session: &mut ControlConnection| {
            let filter = match scope {
                Scope::Open => " AND open".to_owned(),
                Scope::All => String::new(),
                Scope::These(numbers) => {
                    let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
                    format!(" AND number = ANY ('{{{}}}'::bigint[])", numbers.join(","))
                }
            };
            let columns = row::all(session.encoding);
            let sql = format!("SELECT {columns} FROM waljet.dead_letter WHERE slot = $1{filter} ORDER BY number");
            let transaction = session.transaction().await?;
            // Turn the timeouts off, because `each` may be slow, for example if it writes to a pager.
            let unlimited = "SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL statement_timeout = 0";
            transaction.batch_execute(unlimited).await?;
            let mut rows = Box::pin(transaction.query_raw(&sql, [&self.slot]).await?);
            while let Some(row) = rows.next().await {
                each(record(&row?));
            }
            drop(rows);
            Ok(transaction.commit().await?)
        };
        self.request("list the dead letters", read).await
    }

    /// Reads the current payload of a dead letter. `None` if it is NULL or was deleted.
    pub async fn payload(&self, number: u64) -> Result<Option<Bytes>, Fault> {
        let read = async |session: &mut ControlConnection| {
            let transaction = session.transaction().await?;
            transaction.batch_execute("SET LOCAL statement_timeout = 0").await?;
            let number = row::signed(number);
            let payload = payloads(&transaction, &[number]).await?.remove(&number);
            transaction.commit().await?;
            Ok(payload)
        };
        self.request("read the payload", read).await
    }

    /// Stores an operator's decision about dead letters, which the relay then carries out. Returns the numbers of those
    /// whose state still allowed it.
    pub async fn decide(&self, numbers: &[u64], decision: Decision, entry: &HistoryEntry) -> Result<Vec<u64>, Fault> {
        let numbers: Vec<i64> = numbers.iter().copied().map(row::signed).collect();
        let from: Vec<&str> = DeadLetterState::ALL
            .into_iter()
            .filter(|state| decision.from(*state).is_some())
            .map(DeadLetterState::name)
            .collect();
        let to = if decision == Decision::Retry { DeadLetterState::Retry } else { DeadLetterState::Discarded };
        let sql = "UPDATE waljet.dead_letter SET state = $2, last_at = now(), history = history || $3::text::jsonb \
                   WHERE number = ANY ($1) AND state = ANY ($4) RETURNING number";
        let update = async |session: &mut ControlConnection| {
            let transaction = session.transaction().await?;
            let rows = transaction.query(sql, &[&numbers, &to.name(), &entry.to_json(), &from]).await?;
            let changed = rows.into_iter().map(|found| row::unsigned(found.get(0))).collect();
            transaction.commit().await?;
            Ok(changed)
        };
        self.request("change the dead letters", update).await
    }

    /// Edits a dead letter, and stores the old values in its history. Returns `false` if its state has changed.
    pub async fn edit(&self, number: u64, edit: &Edit, entry: HistoryEntry) -> Result<bool, Fault> {
        self.request("edit the dead letter", async |session| apply_edit(session, number, edit, entry).await).await
    }
}

/// Applies an edit in one transaction. A new payload is stored as another version. Returns `false` unless the state is
/// `dead`.
async fn apply_edit(
    session: &mut ControlConnection,
    number: u64,
    edit: &Edit,
    entry: HistoryEntry,
) -> Result<bool, StepError> {
    let (columns, encoding) = (row::all(session.encoding), session.encoding);
    let number = row::signed(number);
    let transaction = session.transaction().await?;
    let sql = format!("SELECT {columns} FROM waljet.dead_letter WHERE number = $1 AND state = 'dead' FOR UPDATE");
    let Some(found) = transaction.query_opt(&sql, &[&number]).await? else {
        transaction.rollback().await?;
        return Ok(false);
    };
    let mut letter = row::letter(&found);
    let entry = HistoryEntry { changes: edit.apply(&mut letter), ..entry };
    // `$1` and `$2` are the number and the history entry, so the texts start at `$3`.
    let text_columns: Vec<String> = row::TEXTS
        .iter()
        .zip(3..)
        .map(|(column, index)| format!("{column} = convert_from(${index}::bytea, '{encoding}')"))
        .collect();
    let sql = format!(
        "UPDATE waljet.dead_letter \
         SET history = history || $2::text::jsonb, {}, subject = ${}, last_at = now() WHERE number = $1",
        text_columns.join(", "),
        3 + row::TEXTS.len()
    );
    let (history_entry, texts) = (entry.to_json(), row::texts(&letter.event));
    let mut parameters: Vec<&(dyn tokio_postgres::types::ToSql + Sync)> = vec![&number, &history_entry];
    parameters.extend(texts.iter().map(|text| text as &(dyn tokio_postgres::types::ToSql + Sync)));
    parameters.push(&letter.subject);
    transaction.execute(&sql, &parameters).await?;
    if let Some(payload) = &edit.payload {
        let version = found.get::<_, i32>("payload_version") + 1;
        let size = payload.as_ref().map(|payload| row::signed(payload.len() as u64));
        let sql = "UPDATE waljet.dead_letter SET payload_bytes = $2, payload_version = $3 WHERE number = $1";
        transaction.execute(sql, &[&number, &size, &version]).await?;
        if let Some(payload) = payload {
            put_payload(&transaction, number, version, payload).await?;
        }
    }
    drop(found);
    transaction.commit().await?;
    Ok(true)
}

fn record(row: &Row) -> DeadLetterRecord {
    DeadLetterRecord {
        number: row::unsigned(row.get("number")),
        letter: row::letter(row),
        payload_bytes: row.get::<_, Option<i64>>("payload_bytes").map(row::unsigned),
        last_at: Timestamp::from_unix_micros(row.get("last_at")),
        sequence: row.get::<_, Option<&str>>("stream_sequence").and_then(|text| text.parse().ok()),
        history: HistoryEntry::history(row.get("history")),
    }
}
