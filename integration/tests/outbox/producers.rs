//! The producers of `examples/`, each against a database of its own.

#[allow(unreachable_pub, reason = "an example stands for itself")]
#[path = "../../../examples/producers/sqlx.rs"]
mod with_sqlx;
#[allow(unreachable_pub, reason = "an example stands for itself")]
#[path = "../../../examples/producers/tokio_postgres.rs"]
mod with_tokio_postgres;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::{newest, sql_on};
use waljet_testbed::{Rig, connect};

use super::{events, subjects};

fn folder() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/producers")
}

async fn shop() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, "CREATE TABLE orders (id bigint PRIMARY KEY, state text); INSERT INTO orders VALUES (42, 'open')")
        .await?;
    Ok(rig)
}

/// Makes sure that the order was paid this many times, and that each has its event.
async fn paid(rig: &Rig, times: usize) -> Result<()> {
    let messages = events(rig, times).await?;
    ensure!(subjects(&messages).iter().all(|subject| *subject == "outbox.order.paid"));
    ensure!(messages.iter().all(|message| message.payload == br#"{"by": "card"}"#[..]));
    let client = connect(&rig.postgres.url()).await?;
    let state: String = client.query_one("SELECT state FROM orders", &[]).await?.get(0);
    ensure!(state == "paid", "{state}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_and_rust_write_the_order_and_its_event() -> Result<()> {
    let rig = shop().await?;
    sql_on(&rig, &std::fs::read_to_string(folder().join("producer.sql"))?).await?;
    let mut client = connect(&rig.postgres.url()).await?;
    with_tokio_postgres::pay(&mut client, 42).await?;
    let pool = sqlx::PgPool::connect(&rig.postgres.url()).await?;
    with_sqlx::pay(&pool, 42).await?;
    paid(&rig, 3).await
}

async fn writes_the_order_and_its_event(language: &'static str) -> Result<()> {
    let rig = shop().await?;
    let url = rig.postgres.url();
    let run = move || Command::new(folder().join("run")).arg(language).env("DATABASE_URL", url).output();
    let output = tokio::task::spawn_blocking(run).await?.context("run the producer")?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the producer ended with {}:\n{printed}", output.status);
    paid(&rig, 1).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Python"]
    async fn python_writes_the_order_and_its_event() -> Result<()> {
        writes_the_order_and_its_event("python").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Node"]
    async fn node_writes_the_order_and_its_event() -> Result<()> {
        writes_the_order_and_its_event("node").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a JDK"]
    async fn java_writes_the_order_and_its_event() -> Result<()> {
        writes_the_order_and_its_event("java").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Go"]
    async fn go_writes_the_order_and_its_event() -> Result<()> {
        writes_the_order_and_its_event("go").await
    }
}
