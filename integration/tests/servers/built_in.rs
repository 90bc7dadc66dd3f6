//! The built-in NATS server of `waljet serve` has only the newest events.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, until_true};
use waljet_testbed::Pair;

use super::{EVENT, count};
use crate::pages::Terminal;

#[tokio::test(flavor = "multi_thread")]
async fn a_new_consumer_without_a_dispatcher_gets_the_evicted_events() -> Result<()> {
    let rig = newest().await?;
    std::fs::remove_file(rig.config())?;
    std::os::unix::fs::symlink(Pair::newest()?.nats, rig.config().with_file_name("nats-server"))?;
    let (mut terminal, url) = (Terminal::open(&rig)?, rig.postgres.url());
    terminal.run(&format!("export DATABASE_URL={url} WALJET_SERVE__MAX_STORE=5MiB TMPDIR=\"$PWD\""))?;
    let consumer = env!("CARGO_BIN_EXE_crate-with-tokio-postgres");
    let later = "until [ -e begin ]; do sleep 0.2; done; exec \"$0\"";
    let mut serve = terminal.start(&format!("waljet serve -- sh -c '{later}' '{consumer}'"))?;
    rig.ready().await.with_context(|| serve.log())?;
    sql_on(&rig, &format!("CREATE TABLE invoice (n serial, event_id text, order_id text); {}", EVENT.repeat(5)))
        .await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.checkpoint WHERE stream_sequence = 5)").await?;

    terminal.run("touch begin")?;
    until_true(&rig, "(SELECT count(*) FROM invoice) >= 5").await.with_context(|| serve.log())?;
    serve.terminate(LIMIT)?;
    ensure!(serve.log().contains("filling a new store"), "{}", serve.log());
    let in_order = "(SELECT FROM invoice HAVING array_agg(event_id ORDER BY n) = \
                    (SELECT array_agg(id::text ORDER BY seq) FROM outbox)) same";
    ensure!(count(&url, in_order).await? == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_sets_up_the_table_of_a_new_tenant() -> Result<()> {
    for source in ["wal", "poll"] {
        let rig = newest().await?;
        std::fs::remove_file(rig.config())?;
        std::os::unix::fs::symlink(Pair::newest()?.nats, rig.config().with_file_name("nats-server"))?;
        let (mut terminal, url) = (Terminal::open(&rig)?, rig.postgres.url());
        terminal.run(&format!("export DATABASE_URL={url} WALJET_POSTGRES__SOURCE={source} TMPDIR=\"$PWD\""))?;
        terminal.run("export WALJET_OUTBOX__TABLE='t_*.outbox'")?;
        sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
        let mut serve = terminal.start("waljet serve")?;
        rig.ready().await.with_context(|| serve.log())?;
        let create = "CREATE SCHEMA t_a; CREATE TABLE t_a.outbox (LIKE outbox INCLUDING ALL); SET search_path = t_a;";
        sql_on(&rig, &format!("{create} {}", EVENT.repeat(2))).await?;
        let is_published = "EXISTS (SELECT FROM waljet.checkpoint WHERE stream_sequence = 2)";
        until_true(&rig, is_published).await.with_context(|| serve.log())?;
        serve.terminate(LIMIT)?;
    }
    Ok(())
}
