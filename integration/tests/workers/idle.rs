//! So many consumers without events that the dispatcher renews their leases together.

use anyhow::Result;
use futures_util::future::try_join_all;
use serde_json::json;
use waljet_integration::{newest, sql_on};

use super::puppet::Puppet;
use super::shop::Shop;

/// One transaction has written all leases.
const ARE_RENEWED_TOGETHER: &str =
    "(SELECT count(*) = 12 AND count(DISTINCT xmin::text) = 1 FROM waljet.consumer_position)";
/// The owner of `billing` has sent no statement for longer than the time between two heartbeats.
const IS_QUIET: &str = "EXISTS (SELECT FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
    JOIN pg_stat_activity a ON a.pid = p.backend
    WHERE c.name = 'billing' AND a.query_start < p.seen_at - interval '4 s')";

/// Runs a test while eleven other consumers have a worker. The test gets the worker of `billing`.
async fn beside_other_consumers(test: impl AsyncFnOnce(&Shop, &mut Puppet) -> Result<()>) -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    let mut others = Vec::new();
    for number in 0..11 {
        others.push(Puppet::new(&shop, &format!("other-{number}"), json!({ "types": ["user.*"] })).await?);
    }
    let asking = try_join_all(others.iter_mut().map(|other| other.asking::<()>(std::future::pending())));
    let tested = async {
        billing.asking(shop.until(ARE_RENEWED_TOGETHER)).await?;
        billing.asking(shop.until(IS_QUIET)).await?;
        test(&shop, &mut billing).await?;
        shop.publish("created", "generate_series(1, 1)", 1).await?;
        billing.work().await?;
        shop.check().await
    };
    tokio::select! {
        failed = asking => failed.map(drop),
        result = Box::pin(tested) => result,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_owner_sends_no_statement_and_still_follows_an_operator() -> Result<()> {
    Box::pin(beside_other_consumers(async |shop, billing| {
        billing.asking(shop.run(&["consumers", "pause", "billing"])).await?;
        let is_paused = "EXISTS (SELECT FROM waljet.consumer_dispatch WHERE report -> 'paused_types' ? '*')";
        billing.asking(shop.until(is_paused)).await?;
        billing.asking(shop.run(&["consumers", "resume", "billing"])).await.map(drop)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lease_is_renewed_after_a_lost_connection_or_another_epoch() -> Result<()> {
    Box::pin(beside_other_consumers(async |shop, billing| {
        let trigger = "
            CREATE TABLE former (backend integer, is_renewed boolean DEFAULT false);
            CREATE FUNCTION note_renewal() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
                UPDATE public.former SET is_renewed = true WHERE backend = NEW.backend AND backend <> pg_backend_pid();
                RETURN NULL;
            END $$;
            CREATE TRIGGER note_renewal AFTER UPDATE OF seen_at ON waljet.consumer_position
                FOR EACH ROW EXECUTE FUNCTION note_renewal()";
        sql_on(&shop.rig, trigger).await?;
        let owner = "(SELECT backend FROM waljet.consumer_position p JOIN waljet.consumer c ON c.id = p.consumer
            WHERE name = 'billing')";
        for fault in [
            "SELECT pg_terminate_backend(backend, 60000) FROM former",
            "UPDATE waljet.consumer SET epoch = epoch + 1 WHERE name = 'billing'",
        ] {
            // The lock lets a renewal that has begun end first.
            sql_on(&shop.rig, &format!("LOCK waljet.consumer_position; INSERT INTO former {owner}; {fault}")).await?;
            billing.asking(shop.until(&format!("{owner} NOT IN (SELECT backend FROM former)"))).await?;
        }
        shop.until("NOT EXISTS (SELECT FROM former WHERE is_renewed)").await
    }))
    .await
}
