//! What a worker of the crate does at its start: it declares its types, and warns of old events.

use std::io::Write;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use tokio_postgres::NoTls;
use tracing_subscriber::util::SubscriberInitExt;
use waljet_consumer::error::SETTINGS;
use waljet_consumer::{Consumer, Database, connect};
use waljet_integration::{newest, sql_on};

use super::batches::beside;
use super::shop::{EFFECT, Shop, url};

async fn consumer(shop: &Shop, name: &str) -> Result<Consumer<Database>> {
    Ok(connect(shop.rig.nats.url(), Database::new(&url(&shop.rig, "billing"), NoTls)?).await?.named(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_waits_for_its_declaration_misses_none_of_its_own_events() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    // The declaration takes a while, so an event that does not wait for it is skipped.
    let slow =
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';
        CREATE TRIGGER slow BEFORE INSERT ON waljet.consumer_declaration EXECUTE FUNCTION slow()";
    sql_on(&shop.rig, slow).await?;
    let worker = consumer(&shop, "billing").await?.worker_for("order.created").only_new();
    let declared = worker.declared();
    let working = worker.run(async |tx, event| {
        anyhow::Ok(_ = tx.execute(EFFECT, &[&event.aggregate_id().as_deref(), &event.json::<i32>()?]).await?)
    });
    let steps = async {
        declared.await?;
        sql_on(&shop.rig, "DO $$ BEGIN ASSERT EXISTS (TABLE waljet.consumer_type); END $$").await?;
        shop.publish("created", "generate_series(1, 20)", 1).await?;
        shop.check().await
    };
    beside(Box::pin(working), Box::pin(steps)).await?;

    let refused = consumer(&shop, "billing").await?.worker_for("order.>");
    let declared = refused.declared();
    ensure!(refused.events().await.is_err());
    ensure!(declared.await.is_err_and(|error| error.code() == SETTINGS), "it must not wait for ever");
    Ok(())
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Starts a worker that calls a provider, and returns what it logs until it is declared.
async fn log_of_start(worker: Consumer<Database>) -> Result<String> {
    let log = Log::default();
    let writer = log.clone();
    // The worker starts in this task, which stays on the thread of the test.
    let _logging =
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish().set_default();
    let worker = worker.worker_for("order.created");
    let declared = worker.declared();
    let working = worker.call(async |_| anyhow::Ok(()), async |_, _, ()| anyhow::Ok(()));
    beside(Box::pin(working), async { Ok(declared.await?) }).await?;
    Ok(String::from_utf8(log.0.lock().unwrap().clone())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_consumer_that_calls_a_provider_says_how_many_old_events_it_gets() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    sql_on(&shop.rig, "GRANT SELECT ON outbox TO billing").await?;
    shop.publish("created", "generate_series(1, 3)", 1).await?;
    shop.publish("paid", "generate_series(1, 3)", 1).await?;

    let said = Box::pin(log_of_start(consumer(&shop, "mail").await?)).await?;
    ensure!(said.contains("about 3 old events") && said.contains("only_new"), "{said}");
    let known = consumer(&shop, "mail").await?;
    let only_new = consumer(&shop, "new").await?.only_new();
    let on_purpose = consumer(&shop, "old").await?.with_old_events();
    for silent in [known, only_new, on_purpose] {
        let said = Box::pin(log_of_start(silent)).await?;
        ensure!(!said.contains("old events"), "{said}");
    }
    Ok(())
}
