//! Workers, the crate and the commands agree on an event's tenant, whatever the headers of its row say.

use std::sync::Mutex;

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Event, Rejected, connect};
use waljet_integration::{newest, run_cli, sql_on};

use super::shop::{Shop, url};

#[tokio::test(flavor = "multi_thread")]
async fn a_header_of_the_row_does_not_give_an_event_to_another_tenant() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let seen = Mutex::new(json!({}));
    let database = Database::new(&url(&shop.rig, "billing"), NoTls)?;
    let worker = connect(shop.rig.nats.url(), database).await?.named("billing").worker_for("order.*");
    let working = worker.run(async |_, event: &Event| {
        let mut seen = seen.lock().map_err(|_| anyhow!("a handler has panicked"))?;
        seen[&*event.aggregate_id().unwrap_or_default()] = json!(event.tenant_id());
        Err::<(), _>(anyhow!(Rejected::new("it is for the list of dead letters")))
    });
    let rejected = async {
        shop.until_status("billing", |billing| billing["workers"] == 1).await?;
        let rows = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, headers) VALUES
            ('order', 'of-acme', 'paid', 'acme', '{"Tenant-Id": "globex"}'),
            ('order', 'of-nobody', 'paid', NULL, '{"Tenant-Id": "globex"}')"#;
        sql_on(&shop.rig, rows).await?;
        shop.until("(SELECT count(*) = 2 FROM waljet.consumer_event WHERE dead)").await
    };
    tokio::select! {
        ended = Box::pin(working) => return Err(anyhow!("the worker has ended: {ended:?}")),
        rejected = rejected => rejected?,
    }

    let letters_of = async |tenant: &str| -> Result<Vec<Value>> {
        let list = ["dead-letters", "list", "--consumer", "billing", "--tenant", tenant, "--json"];
        Ok(serde_json::from_str(&run_cli(&shop.rig, &list).await?.out)?)
    };
    let (of_acme, of_globex) = (letters_of("acme").await?, letters_of("globex").await?);
    ensure!(of_globex.is_empty() && of_acme.len() == 1, "acme: {of_acme:?}, globex: {of_globex:?}");
    assert_eq!(seen.into_inner()?, json!({ "of-acme": "acme", "of-nobody": null }));

    let number = of_acme[0]["letter"].to_string();
    let edit = ["dead-letters", "edit", &number, "--consumer", "billing", "--set", "tenant_id=initech"];
    shop.run(&[&edit[..], &["--reason", "it was sold"]].concat()).await?;
    assert_eq!(letters_of("initech").await?.len(), 1);
    let shown = shop.run(&["dead-letters", "show", &number, "--consumer", "billing", "--payload"]).await?;
    ensure!(shown.contains("acme") && !shown.contains("globex"), "the history has another tenant: {shown}");
    Ok(())
}
