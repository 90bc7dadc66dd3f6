//! The crate as a worker of `waljet dispatch`, with one statement for each batch.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio_postgres::NoTls;
use tokio_postgres::types::Type;
use waljet_consumer::{Database, Event};
use waljet_testbed::{Program, ProgramOptions, STREAM, wait_for};

use super::servers::{Running, Servers};

pub(super) const SIZE: usize = 100;

pub(super) async fn start(servers: &Servers, lanes: usize, running: &mut Running) -> Result<()> {
    running.dispatcher = Some(dispatcher(servers).await?);
    let worker = waljet_consumer::connect(servers.nats.url(), Database::new(&servers.postgres.url(), NoTls)?).await?;
    let effects = running.effects.clone();
    running.spawn(worker.named("billing").worker_for("order.*").lanes(lanes).run_batches(
        SIZE,
        async move |tx, events| {
            let ids: Vec<&str> = events.iter().map(Event::id).collect();
            let insert = "INSERT INTO invoice (event_id) SELECT unnest($1)";
            effects.add_many(tx.execute_typed(insert, &[(&ids, Type::TEXT_ARRAY)]).await? as u32);
            anyhow::Ok(())
        },
    ));
    Ok(())
}

/// Returns a dispatcher that serves the consumer. A worker that asks earlier would wait 2 s to ask again.
async fn dispatcher(servers: &Servers) -> Result<Program> {
    servers.client.batch_execute("SELECT waljet.add_consumer('billing', '{order.*}')").await?;
    let env = [
        ("WALJET_POSTGRES__URL", servers.postgres.url()),
        ("WALJET_NATS__URL", servers.nats.url()),
        ("WALJET_NATS__STREAM", STREAM.to_owned()),
        ("WALJET_DISPATCH__LISTEN", "off".to_owned()),
    ];
    let dir = servers.nats.store_dir().parent().context("the folder of nats-server")?;
    let dispatcher = Program::start(ProgramOptions {
        program: waljet_integration::program()?,
        args: vec!["dispatch".into()],
        env: env.map(|(name, value)| (name.into(), value.into())).to_vec(),
        dir: dir.to_owned(),
        log: dir.join("dispatch.log"),
    })?;
    wait_for("the dispatcher", Duration::from_secs(30), async || {
        let reports =
            servers.client.query("SELECT FROM waljet.consumer_dispatch WHERE report IS NOT NULL", &[]).await?;
        ensure!(!reports.is_empty(), "{}", dispatcher.log());
        Ok(true)
    })
    .await?;
    Ok(dispatcher)
}
