//! What a worker of the crate does at its start: it declares its types.

use anyhow::{Result, ensure};
use tokio_postgres::NoTls;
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
