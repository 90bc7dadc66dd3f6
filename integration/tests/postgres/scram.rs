//! SCRAM logins that fail although the password is right.

use std::sync::Arc;

use anyhow::{Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use waljet_integration::{found, good, options, sql_on};
use waljet_testbed::{Authority, Pair, Rig, Validity};

use super::tls_server;

/// Passes a connection on to PostgreSQL in a TLS session of its own, as a load balancer does.
async fn forward(mut client: TcpStream, acceptor: TlsAcceptor, connector: TlsConnector, port: u16) -> Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let ssl_request = client.read_u64().await?;
    server.write_u64(ssl_request).await?;
    client.write_u8(server.read_u8().await?).await?;
    let mut client = acceptor.accept(client).await?;
    let mut server = connector.connect("127.0.0.1".try_into()?, server).await?;
    copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hint_names_the_iteration_count_or_the_channel_binding() -> Result<()> {
    let (of_server, of_proxy) = (Authority::create()?, Authority::create()?);
    of_server.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    let mut options = options(&Pair::with_tls()?)?;
    options.postgres.settings.push(("ssl".into(), "on".into()));
    options.postgres.files = of_server.files(&["server.key", "server.crt"])?;
    options.postgres.hba = vec!["host all relay 127.0.0.1/32 scram-sha-256".to_owned()];
    let mut rig = Rig::start(options).await?;
    rig.init().await?;
    let url = |port: u16| format!("postgres://relay:secret@127.0.0.1:{port}/postgres?sslmode=require");
    let port = rig.postgres.port();

    // The client gives up at the count, so the keys do not matter.
    let key = format!("{}=", "A".repeat(43));
    sql_on(&rig, &format!("CREATE ROLE relay LOGIN SUPERUSER PASSWORD 'SCRAM-SHA-256$100001:c2FsdA==${key}:{key}'"))
        .await?;
    rig.set("postgres.url", &url(port))?;
    found(&rig, "postgres-authentication").await?.hints(&["lower scram_iterations"]);
    sql_on(&rig, "ALTER ROLE relay PASSWORD 'secret'").await?;
    good(&rig).await?;

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(of_server.path("ca.crt"))?)?;
    let builder = ClientConfig::builder_with_provider(waljet_tls::ring_provider().into())
        .with_safe_default_protocol_versions()?;
    let connector = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
    let (acceptor, listener) = (tls_server(&of_proxy, &[])?, TcpListener::bind("127.0.0.1:0").await?);
    rig.set("postgres.url", &url(listener.local_addr()?.port()))?;
    let mut proxy = JoinSet::new();
    proxy.spawn(async move {
        let mut sessions = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            sessions.spawn(forward(client, acceptor.clone(), connector.clone(), port));
        }
    });
    let fault = found(&rig, "postgres-authentication").await?.hints(&["postgres.channel_binding = \"disable\""]);
    ensure!(!fault.hint.contains("password"), "{fault:?}");
    rig.set("postgres.channel_binding", "disable")?;
    good(&rig).await.map(drop)
}
