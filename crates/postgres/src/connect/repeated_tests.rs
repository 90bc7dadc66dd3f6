//! Statements that a session prepares, and results that it remembers.

use waljet_fault::Fault;
use waljet_testbed::{Pair, Postgres, PostgresOptions};

use crate::connect::options::ConnectOptions;
use crate::connect::queries::SqlSession;

const CONTEXT: &str = "run a statement of the test";
const QUERY: &str = "SELECT coalesce(note, 'none') FROM note ORDER BY id";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn a_cached_result_follows_each_change_and_the_server_keeps_few_statements() -> Result<(), Fault> {
    let postgres = Postgres::start(PostgresOptions::new(&Pair::newest().unwrap())).await.unwrap();
    let session = SqlSession::connect(&ConnectOptions::parse(&postgres.url())?).await?;
    let run = async |sql: &str| session.first_column(CONTEXT, sql).await;
    let prepared = async || run("SELECT name FROM pg_prepared_statements").await.map(|names| names.len());
    let check_after = async |change: &str| {
        run(change).await?;
        for _ in 0..5 {
            assert_eq!(session.cached(CONTEXT, QUERY).await?, run(QUERY).await?, "{change}");
        }
        Ok::<_, Fault>(())
    };
    let changes = [
        "CREATE TABLE note (id int, note text)",
        "INSERT INTO note VALUES (1, 'a'), (2, NULL)",
        "UPDATE note SET id = -id",
        "ALTER TABLE note RENAME TO former; CREATE TABLE note AS SELECT 1 AS id, 'b'::varchar AS note",
    ];
    for change in changes {
        check_after(change).await?;
    }
    assert_eq!(prepared().await?, changes.len());

    for number in (0..300).map(|round| round / 3) {
        assert_eq!(session.holds(CONTEXT, &format!("{number} % 2 = 0")).await?, number % 2 == 0);
    }
    assert_eq!(prepared().await?, 64);
    check_after("DELETE FROM note").await?;

    // As behind a pooler that accepts every login.
    check_after("DEALLOCATE ALL; INSERT INTO note VALUES (1, 'c')").await?;
    assert_eq!(prepared().await?, 0);
    Ok(())
}
