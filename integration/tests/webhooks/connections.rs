//! TLS, proxies, idle connections, and the reason for each way to fail. All servers are these tests' own, on loopback.

use std::time::Duration;

use anyhow::Result;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use waljet_testbed::{Authority, PortLease, Reply, Validity};

use super::world::{NO_RETRY, World};
use crate::tracing::acceptor;

/// Serves each connection with a function, until the test ends. Returns the port.
async fn listen<F: Future<Output = Result<()>> + Send + 'static>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket));
        }
    });
    Ok(port)
}

/// Answers the first bytes with these.
async fn answering(bytes: &'static [u8]) -> Result<u16> {
    listen(move |mut socket| async move {
        socket.read_buf(&mut Vec::with_capacity(1 << 16)).await?;
        Ok(socket.write_all(bytes).await?)
    })
    .await
}

/// Terminates TLS in front of the receiver.
async fn with_tls(world: &World) -> Result<(Authority, u16)> {
    let authority = Authority::create()?;
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    let (acceptor, upstream) = (acceptor(&authority)?, world.receiver.port());
    let port = listen(move |socket| {
        let accepted = acceptor.accept(socket);
        async move {
            Ok(copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(("127.0.0.1", upstream)).await?)
                .await
                .map(drop)?)
        }
    });
    Ok((authority, port.await?))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_way_to_fail_has_its_reason() -> Result<()> {
    let world = World::start(NO_RETRY, &[]).await?;
    world.reply(|request| match request.path() {
        "long" => Reply::Endless("HTTP/1.1 200 OK\r\nx: ", "x".repeat(8000), Duration::ZERO),
        "close" => Reply::Close,
        _ => Reply::Status(500),
    });
    let ((_authority, untrusted), closed) = (with_tls(&world).await?, PortLease::take()?);
    // The alert handshake_failure, with which a server answers that has only CBC ciphers.
    let (old, other) = (answering(&[21, 3, 3, 0, 2, 2, 40]).await?, answering(b"220 mail ready\r\n").await?);
    let cases = [
        ("status", world.receiver.url("a")),
        ("connection-closed", world.receiver.url("close")),
        ("invalid-response", world.receiver.url("long")),
        ("invalid-response", format!("http://127.0.0.1:{other}")),
        ("connection-refused", format!("http://127.0.0.1:{}", closed.port())),
        ("tls-certificate", format!("https://127.0.0.1:{untrusted}")),
        ("tls-no-common-cipher", format!("https://127.0.0.1:{old}")),
        ("tls", format!("https://127.0.0.1:{other}")),
        ("address-not-allowed", format!("http://[::1]:{other}")),
    ];
    for (number, (reason, url)) in cases.into_iter().enumerate() {
        world.add(&format!("t{number}"), &url).await?;
        let (printed, error) = world.ends_with(1, &format!("targets test t{number} --json")).await?;
        assert_eq!(serde_json::from_str::<Value>(&printed)?["reason"], reason, "{url}");
        assert_eq!(error.contains("a proxy that terminates TLS"), reason == "tls-no-common-cipher");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_gets_neither_the_networks_nor_the_connections_of_a_target_in_the_configuration() -> Result<()> {
    let mut world = World::start(&[("deliver.allow_networks", "")], &[]).await?;
    let (authority, port) = with_tls(&world).await?;
    let url = format!("https://127.0.0.1:{port}/own");
    world.rig.set_raw("deliver.allow_http", "false")?;
    world.configure(&url, &format!("allow_networks = ['127.0.0.1'], ca = {:?}", authority.path("ca.crt"))).await?;
    world.commit("own", 1..=1, "n").await?;
    world.delivered("own", 1).await?;
    for (name, url) in [("address", url), ("url", world.receiver.url("own"))] {
        world.add(name, &url).await?;
        world.commit(name, 2..=2, "n").await?;
        world.has(name, &format!("last_reason = '{name}-not-allowed' AND waiting = 1")).await?;
    }
    assert_eq!(world.accepted("own"), [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_proxy_of_the_configuration_is_used() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    let closed = PortLease::take()?;
    let proxy = format!("http://127.0.0.1:{}", closed.port());
    world.stop()?;
    let variables = ["HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "ALL_PROXY"].map(|name| (name, &*proxy));
    world.deliverer = world.rig.deliverer(&[&variables[..], &[("NO_PROXY", ""), ("no_proxy", "")]].concat(), &[])?;
    world.commit("a", 1..=1, "n").await?;
    world.delivered("a", 1).await?;

    // The receiver plays the proxy: after its answer to CONNECT, it reads the next request.
    world
        .configure(&format!("{proxy}/own"), &format!("proxy = 'http://u:p@127.0.0.1:{}'", world.receiver.port()))
        .await?;
    world.commit("own", 2..=2, "n").await?;
    assert_eq!(world.delivered("own", 1).await?, [2]);
    assert_eq!(world.requests(&format!("127.0.0.1:{}", closed.port()))[0].header("proxy-authorization"), "Basic dTpw");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_used_again_but_not_when_a_server_may_be_closing_it() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.commit("a", 1..=20, "1").await?;
    world.delivered("a", 20).await?;
    tokio::time::sleep(Duration::from_millis(4500)).await;
    world.commit("a", 21..=21, "1").await?;
    world.delivered("a", 21).await?;
    let connections: Vec<u64> = world.requests("a").iter().map(|request| request.connection).collect();
    assert!(connections[..20].iter().all(|early| *early < 5 && *early < connections[20]), "{connections:?}");
    Ok(())
}
