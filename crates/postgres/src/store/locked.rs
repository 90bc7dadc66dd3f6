//! The advice for a table of the relay that does not answer a check in time.

use waljet_fault::Fault;

use crate::connect::server_error::ServerError;

/// Names the query that finds the lock, if the server has ended a short request to this table at its time limit.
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

    use crate::connect::control::{Control, READ_COMMITTED};
    use crate::connect::options::ConnectOptions;
    use crate::connect::row::text;
    use crate::connect::shared_control::SharedControl;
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
        let holder = Control::connect(&options).await?;
        holder.begin_locked(CONTEXT, READ_COMMITTED, "LOCK waljet.checkpoint, waljet.dead_letter;").await?;
        let pid = holder.row(CONTEXT, "SELECT pg_backend_pid() AS pid").await?;

        let unshared = SharedControl::default();
        let checkpoint = CheckpointTable::new(options.clone(), "waljet", SharedControl::default());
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
