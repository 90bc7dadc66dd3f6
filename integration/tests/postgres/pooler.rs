//! A connection pooler in between, as `pgbouncer` answers: SQL passes, and replication by simple queries or not at all.

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use waljet_integration::{LIMIT, fails, found, newest, run_cli, run_ends, sql_on, stored, until_true};

/// What the pooler does with replication connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replication {
    /// Refuses them, as those before 1.23.
    Refused,
    /// Passes them on, except for messages of the extended protocol, which it cannot follow there.
    Simple,
    /// Opens an ordinary session, because it drops the parameters of each login, as Supavisor does.
    Ignored,
    /// Closes them without an answer.
    Closed,
}

/// Messages that a client sends in a session without prepared statements.
const SIMPLE: &[u8] = b"Qpdcfx";

/// Listens on a port of its own and passes on what it may.
async fn pooler(upstream: u16, replication: Replication) -> Result<(u16, JoinHandle<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let task = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(async move {
                // A client that disconnects does not fail the test.
                let _ = serve(client, upstream, replication).await;
            });
        }
    });
    Ok((port, task))
}

async fn serve(mut client: TcpStream, upstream: u16, replication: Replication) -> Result<()> {
    let start = loop {
        let length = client.read_u32().await? as usize;
        let mut packet = vec![0; length.checked_sub(4).context("a length")?];
        client.read_exact(&mut packet).await?;
        // A request for TLS or GSS: not here.
        if packet.len() == 4 {
            client.write_all(b"N").await?;
        } else if replication == Replication::Ignored {
            break b"\0\x03\0\0user\0postgres\0\0".to_vec();
        } else {
            break packet;
        }
    };
    let replicates = start.windows(12).any(|window| window == b"replication\0");
    if replicates && replication == Replication::Closed {
        return Ok(());
    }
    if replicates && replication == Replication::Refused {
        let fields = b"SERROR\0C08P01\0Munsupported startup parameter: replication\0\0";
        client.write_all(b"E").await?;
        client.write_u32(fields.len() as u32 + 4).await?;
        client.write_all(fields).await?;
        return Ok(client.shutdown().await?);
    }
    let mut server = TcpStream::connect(("127.0.0.1", upstream)).await?;
    server.write_u32(start.len() as u32 + 4).await?;
    server.write_all(&start).await?;
    if !replicates {
        tokio::io::copy_bidirectional(&mut client, &mut server).await?;
        return Ok(());
    }
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let queries = async {
        loop {
            let (kind, length) = (from_client.read_u8().await?, from_client.read_u32().await?);
            let mut message = vec![0; (length as usize).checked_sub(4).context("a length")?];
            from_client.read_exact(&mut message).await?;
            if !SIMPLE.contains(&kind) {
                bail!("a message of type {:?}", char::from(kind));
            }
            to_server.write_u8(kind).await?;
            to_server.write_u32(length).await?;
            to_server.write_all(&message).await?;
        }
    };
    tokio::select! {
        ended = queries => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => Ok(ended.map(drop)?),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_that_passes_replication_is_sent_simple_queries_only() -> Result<()> {
    let mut rig = newest().await?;
    let (port, task) = pooler(rig.postgres.port(), Replication::Simple).await?;
    rig.set("postgres.url", &rig.postgres.url_at(port))?;
    rig.up().await?;
    waljet_integration::insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    ensure!(!rig.log().contains("source lost"), "{}", rig.log());
    task.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_is_recognised_by_check_and_ends_the_start() -> Result<()> {
    let mut rig = newest().await?;
    let (port, task) = pooler(rig.postgres.port(), Replication::Refused).await?;
    let url = rig.postgres.url_at(port);
    rig.set("postgres.url", &url)?;
    // Plain SQL passes, so that everything up to the replication connection looks well.
    fails(&rig, &["init"], 1, "postgres-pooler").await?;
    // The relay of another role may have another address.
    sql_on(&rig, "CREATE ROLE relay LOGIN").await?;
    let init = run_cli(&rig, &["init", "--grant-to", "relay"]).await?;
    ensure!(init.code == 0 && init.err.contains("as behind a pooler"), "{}", init.err);
    let reported = found(&rig, "postgres-pooler").await?.hints(&["connect to PostgreSQL directly, not to a pooler"]);
    ensure!(reported.causes.contains("unsupported startup parameter: replication"), "{reported:?}");
    run_ends(&mut rig, 3, "postgres-pooler").await?;
    task.abort();

    let url = rig.postgres.url();
    rig.set("postgres.url", &url)?;
    rig.start_relay()?;
    rig.ready().await?;
    waljet_integration::insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_working_replication_command_init_fails_and_serve_polls() -> Result<()> {
    for replication in [Replication::Ignored, Replication::Closed] {
        let mut rig = newest().await?;
        let (port, task) = pooler(rig.postgres.port(), replication).await?;
        rig.set("postgres.url", &rig.postgres.url_at(port))?;
        let init = run_cli(&rig, &["init"]).await?;
        ensure!(init.code == 1 && init.err.contains("WALJET_POSTGRES__SOURCE=poll"), "{}", init.err);
        let slot = run_cli(&rig, &["slot", "create"]).await?;
        ensure!(slot.code == 0 && slot.err.contains("another program): waljet slot drop --yes"), "{}", slot.err);
        assert_eq!(run_cli(&rig, &["slot", "drop", "--yes"]).await?.code, 0);
        rig.start_relay_with(&["serve"])?;
        rig.ready().await?;
        waljet_integration::insert(&rig, 1..=3).await?;
        stored(&rig, 3).await?;
        until_true(&rig, "NOT EXISTS (TABLE pg_replication_slots)").await?;
        task.abort();
    }
    Ok(())
}
