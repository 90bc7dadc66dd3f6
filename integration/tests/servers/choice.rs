//! Variables that name more than one server.

use anyhow::{Result, ensure};
use waljet_integration::{newest, sql_on};
use waljet_testbed::{PortLease, Rig};

use super::{count, database, says, shell};

const TABLES: &str = "pg_tables WHERE schemaname IN ('public', 'waljet')";

fn for_psql(rig: &Rig) -> String {
    format!("export PGHOST=127.0.0.1 PGPORT={} PGUSER=postgres", rig.postgres.port())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variables_of_libpq_only_fill_in_what_database_url_leaves_out() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, shop) = (shell(&rig)?, database(&rig, "shop").await?);
    terminal.run(&format!("{} DATABASE_URL={shop}", for_psql(&rig)))?;
    says(&terminal, "waljet serve -- true", 0, &["using the database", "/shop", "environment DATABASE_URL"])?;
    ensure!(count(&rig.postgres.url(), TABLES).await? == 0 && count(&shop, TABLES).await? > 0);

    sql_on(&rig, "CREATE ROLE analyst LOGIN").await?;
    let login = format!("postgres@127.0.0.1:{}/shop\n", rig.postgres.port());
    for variables in [
        "DATABASE_URL=dbname=shop PGCONNECT_TIMEOUT=0",
        "PGDATABASE=missing PGCONNECT_TIMEOUT=3600",
        "PGUSER=nobody PGDATABASE=postgres",
        "PGUSER=analyst PGDATABASE=shop",
        "PGHOST=localhost PGDATABASE=shop",
    ] {
        says(&terminal, &format!("{variables} waljet check"), 0, &[&login])?;
    }
    let wrong_scheme = format!("env -u WALJET_NATS__URL NATS_URL=ftp://127.0.0.1:{}", rig.nats.port());
    says(&terminal, &format!("{wrong_scheme} waljet config validate"), 2, &["NATS_URL"])?;
    says(&terminal, "PGSERVICE=other waljet slot show --sample 0s", 0, &["PGSERVICE is not read"])?;
    let closed = PortLease::take()?;
    terminal.run(&format!("PGPORT={} waljet init", closed.port())).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn database_url_wins_even_if_the_database_of_pghost_has_an_installation() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, shop) = (shell(&rig)?, database(&rig, "shop").await?);
    terminal.run("waljet init")?;
    terminal.run(&format!("{} DATABASE_URL={shop}", for_psql(&rig)))?;
    says(&terminal, "waljet config show", 0, &["# environment DATABASE_URL"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_setting_for_the_same_server_drops_the_tls_of_a_url() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, url) = (shell(&rig)?, rig.postgres.url());
    terminal.run("waljet init")?;
    terminal.run(&for_psql(&rig))?;
    // The servers have no certificates, so a connection that succeeds is not encrypted.
    for variables in [
        format!("DATABASE_URL={url}?sslmode=require PGSSLMODE=disable"),
        format!("DATABASE_URL={url}_other?sslmode=require"),
        format!("DATABASE_URL={url}?sslmode=require WALJET_POSTGRES__URL={url}"),
        "PGSSLMODE=no-verify".to_owned(),
        format!("NATS_URL=tls://127.0.0.1:{}", rig.nats.port()),
    ] {
        says(&terminal, &format!("{variables} waljet init"), 1, &["TLS"])?;
    }
    terminal
        .run(&format!("DATABASE_URL={url}?sslmode=require WALJET_POSTGRES__URL={url}?sslmode=disable waljet init"))
        .map(drop)
}
