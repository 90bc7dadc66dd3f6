//! An endpoint with TLS that answers after 100 ms, on many loopback addresses. It has a thread of its own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{HandshakeKind, ServerConfig};
use waljet_testbed::{Authority, Validity};

pub(super) const HOSTS: u32 = 1000;
pub(super) const THREAD: &str = "endpoint";
const ANSWER_AFTER: Duration = Duration::from_millis(100);

/// What it has seen since its start.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) handshakes: AtomicU64,
    pub(super) resumed: AtomicU64,
    pub(super) answers: AtomicU64,
    pub(super) body_bytes: AtomicU64,
}

/// One certificate for all hosts. With their addresses, it has 6 KB, as a long chain of a public authority.
pub(super) struct Certificate(Authority);

impl Certificate {
    pub(super) fn issue() -> Result<Self> {
        let (authority, hosts) = (Authority::create()?, (0..HOSTS).map(|host| format!("IP:{}", address(host))));
        authority.issue("server", "server", &[&hosts.collect::<Vec<_>>().join(",")], Validity::InForce)?;
        Ok(Self(authority))
    }

    pub(super) fn authority(&self) -> PathBuf {
        self.0.path("ca.crt")
    }

    fn acceptor(&self) -> Result<TlsAcceptor> {
        let chain = CertificateDer::pem_file_iter(self.0.path("server.crt"))?.collect::<Result<_, _>>()?;
        let mut config = ServerConfig::builder_with_provider(waljet_tls::ring_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(self.0.path("server.key"))?)?;
        config.ticketer = tokio_rustls::rustls::crypto::ring::Ticketer::new()?;
        Ok(Arc::new(config).into())
    }
}

fn address(host: u32) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1 + (host / 250) as u8, 1 + (host % 250) as u8)
}

/// It listens until it is dropped. The path `/silent` gets no answer, and `/long` one with a large body.
pub(super) struct Endpoint {
    pub(super) hosts: Vec<SocketAddr>,
    pub(super) counts: Arc<Counts>,
    _running: oneshot::Sender<()>,
}

impl Endpoint {
    pub(super) fn start(certificate: &Certificate, hosts: u32) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (acceptor, counts, (running, dropped)) = (certificate.acceptor()?, Arc::default(), oneshot::channel());
        let listen = |host| {
            let (_entered, socket) = (runtime.enter(), TcpSocket::new_v4()?);
            socket.bind((address(host), 0).into())?;
            let (listener, acceptor, counts) = (socket.listen(4096)?, acceptor.clone(), Arc::clone(&counts));
            let address = listener.local_addr();
            runtime.spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    tokio::spawn(serve(socket, acceptor.clone(), Arc::clone(&counts)));
                }
            });
            address
        };
        let hosts = (0..hosts).map(listen).collect::<io::Result<_>>();
        std::thread::Builder::new().name(THREAD.to_owned()).spawn(move || drop(runtime.block_on(dropped)))?;
        Ok(Self { hosts: hosts.context("listen on addresses of 127.0.0.0/8")?, counts, _running: running })
    }
}

async fn serve(socket: TcpStream, acceptor: TlsAcceptor, counts: Arc<Counts>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = acceptor.accept(socket).await?;
    counts.handshakes.fetch_add(1, Relaxed);
    counts.resumed.fetch_add((socket.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed)).into(), Relaxed);
    let (mut socket, mut line, mut body) = (BufReader::with_capacity(2048, socket), String::new(), Vec::new());
    let (mut is_silent, mut is_long) = (false, false);
    while socket.read_line(&mut line).await? > 0 {
        is_silent |= line.starts_with("POST /silent");
        is_long |= line.starts_with("POST /long");
        if let Some((_, length)) = line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        {
            body.resize(length.trim().parse().map_err(io::Error::other)?, 0);
        }
        if line == "\r\n" && socket.read_exact(&mut body).await.map(|_| !is_silent)? {
            tokio::time::sleep(ANSWER_AFTER).await;
            if is_long {
                let body = "x".repeat(100_000);
                socket.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: 100000\r\n\r\n{body}").as_bytes()).await?;
            } else {
                socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
            }
            socket.flush().await?;
            counts.answers.fetch_add(1, Relaxed);
            counts.body_bytes.store(body.len() as u64, Relaxed);
        }
        line.clear();
    }
    Ok(())
}
