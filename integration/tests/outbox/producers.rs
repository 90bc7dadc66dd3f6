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
use waljet_integration::{newest, report_skipped, sql_on};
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

#[tokio::test(flavor = "multi_thread")]
async fn other_languages_write_the_order_and_its_event_where_they_are_on_the_machine() -> Result<()> {
    let rig = shop().await?;
    let mut ran = 0;
    for language in ["python", "node", "java", "go"] {
        let url = rig.postgres.url();
        let run = move || Command::new(folder().join("run")).arg(language).env("DATABASE_URL", url).output();
        let output =
            tokio::task::spawn_blocking(run).await?.with_context(|| format!("run the producer in {language}"))?;
        let printed = String::from_utf8_lossy(&output.stderr);
        if output.status.code() == Some(77) {
            report_skipped(&format!("the producer in {language}: {}", printed.trim().lines().last().unwrap_or("")))?;
            continue;
        }
        ensure!(output.status.success(), "the producer in {language} ended with {}:\n{printed}", output.status);
        ran += 1;
        paid(&rig, ran).await.with_context(|| format!("after the producer in {language}"))?;
    }
    Ok(())
}
