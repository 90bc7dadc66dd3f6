//! Adds a hint to a check that timed out on one of the relay's tables, which usually means that the table is locked.

use waljet_fault::Fault;

use crate::connect::server_error::ServerError;

/// Adds a hint with a query that finds the lock holder, if a short statement on this table hit the server's timeout.
pub(super) fn hint_at_lock(fault: Fault, table: &str) -> Fault {
    if !ServerError::is_time_limit(&fault) {
        return fault;
    }
    fault.hint(format!(
        "another transaction probably locks {table}; find it, and let it end: \
         SELECT pid, mode FROM pg_locks WHERE relation = '{table}'::regclass AND granted;"
    ))
}

#[cfg(test)]
mod tests {
    use waljet_fault::{Fault, Finding};
    use waljet_testbed::{Pair, Postgres, PostgresOptions};

    use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
    use crate::connect::options::ConnectOptions;
    use crate::connect::row::text;
    use crate::connect::shared_connection::SharedControlConnection;
    use crate::store::checkpoint::CheckpointTable;
    use crate::store::dead_letter::DeadLetterTable;

    #[tokio::test]
    #[ignore = "needs servers"]
    async fn the_check_of_a_locked_table_prints_a_query_that_finds_the_holder() -> Result<(), Fault> {
        const CONTEXT: &str = "run a statement of the test";
        let postgres = Postgres::start(PostgresOptions::new(&Pair::newest().unwrap())).await.unwrap();
        let options = ConnectOptions::parse(&postgres.url())?;
        let tables = "CREATE SCHEMA waljet; CREATE TABLE waljet.checkpoint (); CREATE TABLE waljet.dead_letter ()";
        options.rows(CONTEXT, tables).await?;
        let holder = ControlConnection::connect(&options).await?;
        holder.begin_locked(CONTEXT, READ_COMMITTED, "LOCK waljet.checkpoint, waljet.dead_letter;").await?;
        let pid = holder.row(CONTEXT, "SELECT pg_backend_pid() AS pid").await?;

        let unshared = SharedControlConnection::default();
        let checkpoint = CheckpointTable::new(options.clone(), "waljet", SharedControlConnection::default());
        let letters = DeadLetterTable::new(options.clone(), "waljet");
        let (of_checkpoint, of_letters) = tokio::join!(checkpoint.check(), letters.check(&unshared));
        for check in [of_checkpoint, of_letters] {
            let Finding::Fault(fault) = check.finding else { panic!("{} has no fault", check.name) };
            let hint = fault.advice.unwrap().plain();
            let found = options.rows(CONTEXT, hint.split_once("let it end: ").unwrap().1).await?;
            assert_eq!(Vec::from_iter(found.iter().map(|row| text(row, "pid"))), [text(&pid, "pid")]);
        }
        Ok(())
    }
}
