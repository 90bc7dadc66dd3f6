//! Variables that name more than one server.

use anyhow::{Context, Result, ensure};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use waljet_integration::{LIMIT, broker, newest, not_ready, sql_on, stored, until_true};
use waljet_testbed::{Nats, NatsOptions, Pair, PortLease, Rig, STREAM};

use super::{EVENT, count, database, says, shell};
use crate::pages::prints;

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
        let output = says(&terminal, &format!("{variables} waljet check"), 0, &[&login])?;
        ensure!(!output.contains("two-servers"), "{variables}: {output}");
    }
    let wrong_scheme = format!("env -u WALJET_NATS__URL NATS_URL=ftp://127.0.0.1:{}", rig.nats.port());
    says(&terminal, &format!("{wrong_scheme} waljet config validate"), 0, &["NATS_URL", "is valid"])?;
    says(&terminal, "PGSERVICE=other waljet slot show --sample 0s", 0, &["PGSERVICE is not read"])?;
    let closed = PortLease::take()?;
    says(&terminal, &format!("PGPORT={} waljet init", closed.port()), 1, &["[two-servers]", "unset PGHOST"]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_installation_in_the_database_of_pghost_is_kept_also_after_an_outage() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, shop) = (shell(&rig)?, database(&rig, "shop").await?);
    terminal.run("waljet init")?;
    terminal.run(&format!("{} DATABASE_URL={shop}", for_psql(&rig)))?;
    says(&terminal, "waljet init", 0, &["exists   slot", "[two-servers]"])?;
    for command in [
        "slot drop",
        "retention",
        "copy",
        "consumers remove billing",
        "targets remove acme",
        "seek --lsn 0/1 --consumer mine",
    ] {
        says(&terminal, &format!("waljet {command} --yes"), 2, &["nothing was deleted", "/shop", "/postgres"])?;
    }

    rig.postgres.stop_fast().await?;
    let mut relay = terminal.start("waljet run")?;
    not_ready(&rig, "[two-servers]", LIMIT).await?;
    terminal.run("waljet status --probe live")?;
    rig.postgres.start_again().await?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 1).await.with_context(|| relay.log())?;
    prints(&relay, "environment PGHOST").await?;
    // The cleanup needs a snapshot, which the first checkpoints may lack.
    until_true(&rig, "SELECT snapshot IS NOT NULL FROM waljet.checkpoint").await?;
    relay.terminate(LIMIT)?;
    ensure!(count(&shop, TABLES).await? == 0);
    terminal.run(&format!("WALJET_POSTGRES__URL={} waljet retention --yes", rig.postgres.url())).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_follow_a_serve_that_keeps_pghost_beside_a_database_of_the_same_name() -> Result<()> {
    let (rig, closed) = (newest().await?, PortLease::take()?);
    let mut terminal = shell(&rig)?;
    terminal.run("waljet init")?;
    terminal.run(&format!("{} DATABASE_URL={}", for_psql(&rig), rig.postgres.url_at(closed.port())))?;
    let mut serve = terminal.start("waljet serve")?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 1).await.with_context(|| serve.log())?;
    says(&terminal, "waljet config show", 0, &["[two-servers]", "# waljet serve"])?;
    says(&terminal, "waljet retention --yes", 2, &["nothing was deleted"])?;
    ensure!(!terminal.run("PGHOST= waljet config show")?.contains("# waljet serve"));
    serve.terminate(LIMIT).map(drop)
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

/// Passes each connection on to a port of this machine.
async fn forward(listener: TcpListener, port: u16) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        connections.spawn(async move {
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(("127.0.0.1", port)).await?).await
        });
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs port 4222"]
    async fn nats_url_names_the_server_unless_the_stream_is_on_the_default_one() -> Result<()> {
        let (rig, local) = (newest().await?, Nats::start(NatsOptions::new(&Pair::newest()?)).await?);
        // The test keeps the default port to its end, so it never reaches a server of somebody else.
        let default = TcpListener::bind("127.0.0.1:4222").await.context("listen on the default port of NATS")?;
        let mut tasks = JoinSet::new();
        tasks.spawn(forward(default, local.port()));
        let (mut terminal, shop) = (shell(&rig)?, database(&rig, "shop").await?);
        terminal.run(&format!("export NATS_URL={}; unset WALJET_NATS__URL", rig.nats.url()))?;

        let old = format!("DATABASE_URL={shop} waljet --slot old");
        terminal.run(&format!("NATS_URL= {old} init"))?;
        waljet_testbed::connect(&shop).await?.batch_execute(EVENT).await?;
        let mut relay = terminal.start(&format!("{old} run"))?;
        says(&terminal, &format!("{old} wait"), 0, &["[two-servers]"])?;
        relay.terminate(LIMIT)?;
        ensure!(waljet_testbed::stored(&local.url()).await? == 1, "{}", relay.log());

        terminal.run("waljet init")?;
        relay = terminal.start("waljet run")?;
        sql_on(&rig, EVENT).await?;
        stored(&rig, 1).await.with_context(|| relay.log())?;
        relay.terminate(LIMIT)?;
        says(&terminal, &format!("{old} slot drop --yes"), 2, &["127.0.0.1:4222", &rig.nats.url()])?;

        local.stop().await?;
        says(&terminal, &format!("{old} init"), 1, &["[two-servers]"])?;
        // The new installation needs no answer from there, not even when its own server has lost the stream.
        broker(&rig).await?.delete_stream(STREAM).await?;
        says(&terminal, "waljet init", 0, &["created  stream"]).map(drop)
    }
}
