//! Workers that compete for the same events with `waljet.first_time`.

use anyhow::{Result, ensure};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use waljet_testbed::connect;

pub(crate) const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Lets workers compete for the same events, and returns how many effects there were.
pub(crate) async fn effects_of_competing_workers(url: &str, level: &str) -> Result<i64> {
    const EVENTS: u32 = 100;
    let client = connect(url).await?;
    client.batch_execute("CREATE TABLE IF NOT EXISTS public.effect (level text, id text)").await?;
    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (url, level) = (url.to_owned(), level.to_owned());
        workers.spawn(async move {
            let client = connect(&url).await?;
            for n in 0..EVENTS {
                let id = format!("{level} {n}");
                while let Err(error) = work(&client, &level, &id).await {
                    client.batch_execute("ROLLBACK").await?;
                    ensure!(error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{error:?}");
                    ensure!(level != "READ COMMITTED", "{error:?}");
                }
            }
            Ok(())
        });
    }
    while let Some(ended) = workers.join_next().await {
        ended??;
    }
    let sql = "SELECT count(*), count(DISTINCT id) FROM public.effect WHERE level = $1";
    let row = client.query_typed_one(sql, &[(&level, Type::TEXT)]).await?;
    ensure!(row.get::<_, i64>(1) == i64::from(EVENTS), "some event had no effect at {level}");
    Ok(row.get::<_, i64>(0) - i64::from(EVENTS))
}

/// Uses nothing that outlives the transaction, so that it also works behind a pooler.
async fn work(client: &Client, level: &str, id: &str) -> Result<(), tokio_postgres::Error> {
    let effect =
        format!("INSERT INTO public.effect SELECT '{level}', '{id}' WHERE waljet.first_time('billing', '{id}')");
    client.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}")).await?;
    client.batch_execute(&effect).await?;
    client.batch_execute("COMMIT").await
}
