//! The lock of the cleanup, on a real server.

use waljet_fault::Fault;
use waljet_testbed::{Pair, Postgres, PostgresOptions};

use crate::CleanUpLock;
use crate::connect::options::ConnectOptions;
use crate::connect::queries::SqlSession;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn no_work_begins_after_the_lock_was_lost() -> Result<(), Fault> {
    let postgres = Postgres::start(PostgresOptions::new(&Pair::newest().unwrap())).await.unwrap();
    let options = ConnectOptions::parse(&postgres.url())?;
    let lock = CleanUpLock::for_consumer(&options, "OUTBOX", &|| ()).await?;
    // The server does the same when the lock expires.
    let end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory'";
    assert_eq!(SqlSession::connect(&options).await?.first_column("end the session", end).await?, ["t"]);

    let mut has_begun = false;
    let work = async {
        has_begun = true;
        Ok(())
    };
    assert!(lock.during(work).await.is_err());
    assert!(!has_begun);
    Ok(())
}
