//! Mocks stand in for NATS servers, and try to get a login without TLS.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Nats};
use waljet_integration::{LIMIT, insert, newest, oldest, run_cli, run_cli_with};
use waljet_testbed::{Authority, Rig};

use crate::postgres::tls_server;

const GREETING: &[u8] = b"INFO {\"max_payload\":1000}\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn an_announced_server_gets_no_login_of_the_program_without_tls() -> Result<()> {
    let (mut rig, authority) = (oldest().await?, Authority::create()?);
    ensure!(run_cli(&rig, &["init", "--with", "dispatch"]).await?.code == 0);
    rig.set("nats.tls.ca", &authority.path("ca.crt").display().to_string())?;
    let mut wrong = Vec::new();
    for case in [("tls", "false", ""), ("nats", "false", ""), ("tls", "true", "ws://"), ("nats", "true", "ws://")] {
        let (scheme, required, announced_scheme) = case;
        let (impostor, first_bytes) = Mock::without_tls().await?;
        let server = Mock::with_tls(&rig, &authority, &[format!("{announced_scheme}{}", impostor.address)]).await?;
        rig.set("nats.url", &format!("{scheme}://{}", server.address))?;
        rig.set_raw("nats.tls.required", required)?;
        rig.start_relay_with(&["run", "--with", "dispatch"])?;
        rig.ready().await?;
        drop(server);
        // The process has several connections, and each must get its turn.
        wrong.extend((!gets_only_handshakes(first_bytes, 10).await?).then_some(case));
        rig.relay()?.kill()?;
    }
    ensure!(wrong.is_empty(), "a login in plain text: {wrong:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_announced_server_gets_no_login_of_the_crate_without_tls() -> Result<()> {
    let (rig, authority) = (oldest().await?, Authority::create()?);
    for (scheme, announced_scheme) in [("tls", ""), ("nats", ""), ("tls", "ws://")] {
        let (impostor, first_bytes) = Mock::without_tls().await?;
        let server = Mock::with_tls(&rig, &authority, &[format!("{announced_scheme}{}", impostor.address)]).await?;
        let nats = Nats::new(format!("{scheme}://{}", server.address)).authorities(authority.path("ca.crt"));
        let _consumer = Box::pin(waljet_consumer::connect(nats, Database::new(&rig.postgres.url(), NoTls)?)).await?;
        drop(server);
        ensure!(gets_only_handshakes(first_bytes, 2).await?, "a login in plain text: {scheme}, {announced_scheme}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_moves_to_an_announced_server_that_has_tls() -> Result<()> {
    let (mut rig, authority) = (oldest().await?, Authority::create()?);
    let second = Mock::with_tls(&rig, &authority, &[]).await?;
    let first = Mock::with_tls(&rig, &authority, &[second.address.to_string()]).await?;
    rig.set("nats.url", &format!("tls://{}", first.address))?;
    rig.set("nats.tls.ca", &authority.path("ca.crt").display().to_string())?;
    rig.up().await?;
    drop(first);
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn any_setting_of_tls_requires_tls() -> Result<()> {
    let (rig, authority) = (newest().await?, Authority::create()?);
    ensure!(run_cli(&rig, &["init", "--with", "dispatch"]).await?.code == 0);
    let secure = Mock::with_tls(&rig, &authority, &[]).await?;
    let broken = Mock::start(|_| async { Ok(()) }).await?;
    let [ca, cert, key] = ["ca.crt", "server.crt", "server.key"].map(|name| authority.path(name).display().to_string());
    let (mixed, upgraded) =
        (format!("tls://{},{}", broken.address, rig.nats.url()), format!("nats://{}", secure.address));
    let (url, ca) = ("WALJET_NATS__URL", ("WALJET_NATS__TLS__CA", ca.as_str()));
    for (settings, is_refused) in [
        (vec![], false),
        (vec![ca], true),
        (vec![("WALJET_NATS__TLS__CERT", cert.as_str()), ("WALJET_NATS__TLS__KEY", key.as_str())], true),
        (vec![(url, mixed.as_str())], true),
        (vec![(url, upgraded.as_str()), ca], false),
    ] {
        let checked = run_cli_with(&rig, &settings, &["check"]).await?;
        ensure!((checked.code != 0) == is_refused, "{settings:?}: {}", checked.out);
    }
    // The same holds for the crate.
    let database = || Database::new(&rig.postgres.url(), NoTls);
    let plain = Nats::new(rig.nats.url());
    for nats in [plain.clone().authorities(ca.1), plain.clone().identity(&cert, &key), Nats::new(&mixed)] {
        ensure!(Box::pin(waljet_consumer::connect(nats, database()?)).await.is_err());
    }
    Ok(Box::pin(waljet_consumer::connect(plain, database()?)).await.map(drop)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_message_is_refused_before_the_login() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let port = rig.nats.port();
    let mock = Mock::start(move |client| async move {
        let (mut server, greeting) = greeted_by(port).await?;
        let (mut client, mut login) = (BufReader::new(client), String::new());
        client.write_all(format!("INFO {greeting}\r\n").as_bytes()).await?;
        client.read_line(&mut login).await?;
        // Only the client library sends this member. The other connection is the one for events.
        if !login.contains("\"echo\"") {
            client.write_all(b"MSG a 1 1000000000\r\n").await?;
            client.write_all(&vec![b'x'; 2 << 20]).await?;
        }
        server.write_all(login.as_bytes()).await?;
        copy_bidirectional(&mut client, &mut server).await?;
        Ok(())
    })
    .await?;
    rig.set("nats.url", &format!("nats://{}", mock.address))?;
    let out = run_cli(&rig, &["check"]).await?.out;
    ensure!(out.contains("an oversized message during login"), "{out}");
    Ok(())
}

/// Waits for this many attempts to connect, and returns whether each one began with TLS or sent nothing. The client
/// library hangs up on a server that offers no TLS.
async fn gets_only_handshakes(mut first_bytes: mpsc::Receiver<Option<u8>>, attempts: usize) -> Result<bool> {
    const HANDSHAKE: u8 = 22;
    for _ in 0..attempts {
        let first_byte = timeout(LIMIT, first_bytes.recv()).await.context("the announced server is not tried")?;
        if !matches!(first_byte, Some(None | Some(HANDSHAKE))) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A server on this machine. Dropping it closes its port and its connections.
struct Mock {
    address: SocketAddr,
    _task: JoinSet<()>,
}

impl Mock {
    /// Requires TLS, announces other servers, and passes each client on to the real server. To announce any, that
    /// server has to be older than 2.12: later ones send a second `INFO` after the login, which replaces ours.
    async fn with_tls(rig: &Rig, authority: &Authority, announced: &[String]) -> Result<Self> {
        let (tls, port, announced) = (tls_server(authority, &[])?, rig.nats.port(), json!(announced));
        Self::start(move |mut client| {
            let (tls, announced) = (tls.clone(), announced.clone());
            async move {
                let (mut server, mut greeting) = greeted_by(port).await?;
                greeting["tls_required"] = true.into();
                greeting["connect_urls"] = announced;
                client.write_all(format!("INFO {greeting}\r\n").as_bytes()).await?;
                copy_bidirectional(&mut tls.accept(client).await?, &mut server).await?;
                Ok(())
            }
        })
        .await
    }

    /// Greets without asking for TLS, and reports the first byte of each client, if it sends one.
    async fn without_tls() -> Result<(Self, mpsc::Receiver<Option<u8>>)> {
        let (sender, first_bytes) = mpsc::channel(64);
        let mock = Self::start(move |mut client| {
            let sender = sender.clone();
            async move {
                client.write_all(GREETING).await?;
                Ok(sender.send(client.read_u8().await.ok()).await?)
            }
        });
        Ok((mock.await?, first_bytes))
    }

    async fn start<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> Result<Self>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, mut task) = (listener.local_addr()?, JoinSet::new());
        task.spawn(async move {
            let mut sessions = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                sessions.spawn(serve(client));
            }
        });
        Ok(Self { address, _task: task })
    }
}

/// Connects to the real server, and reads its greeting.
async fn greeted_by(port: u16) -> Result<(BufReader<TcpStream>, Value)> {
    let (mut server, mut line) = (BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?), String::new());
    server.read_line(&mut line).await?;
    Ok((server, serde_json::from_str(line.trim_start_matches("INFO"))?))
}
