//! Tests of how many TLS handshakes requests cost, and of the messages about invalid certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ServerSessionMemoryCache;
use rustls::{HandshakeKind, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::sync::Barrier;
use tokio_rustls::TlsAcceptor;
use waljet_testbed::{Authority, Validity};

use super::stop_clock;
use crate::http::{Client, HttpResponse, Resolver, max_requests};
use crate::options::NetworkAccess;
use crate::rules::FailureReason;

/// Few enough for a limit of 1,024 open files, since both ends of each connection are in this process.
const TARGETS: usize = 200;

struct MockTlsServer {
    port: u16,
    /// The full handshakes, and the resumed ones.
    handshakes: Arc<[AtomicUsize; 2]>,
}

impl MockTlsServer {
    /// Starts a server that responds only when `together` requests have arrived, so they are certain to be concurrent.
    fn start(authority: &Authority, together: usize) -> Self {
        Self::with_chain(authority, together, 1)
    }

    /// Starts a server that repeats its certificate until the chain has about `bytes` bytes.
    fn with_chain(authority: &Authority, together: usize, bytes: usize) -> Self {
        let certificate = CertificateDer::from_pem_file(authority.path("server.crt")).unwrap();
        let chain = vec![certificate.clone(); bytes.div_ceil(certificate.len())];
        let key = PrivateKeyDer::from_pem_file(authority.path("server.key")).unwrap();
        let config = ServerConfig::builder_with_provider(waljet_tls::ring_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let mut config = config.with_single_cert(chain, key).unwrap();
        config.session_storage = ServerSessionMemoryCache::new(100 * TARGETS);
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (listener, acceptor) = (socket.listen(1024).unwrap(), TlsAcceptor::from(Arc::new(config)));
        let server = Self { port: listener.local_addr().unwrap().port(), handshakes: Arc::default() };
        let (counts, barrier) = (server.handshakes.clone(), Arc::new(Barrier::new(together)));
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (accepted, counts, barrier) = (acceptor.accept(socket), counts.clone(), barrier.clone());
                tokio::spawn(async move {
                    let (mut socket, mut request) = (accepted.await?, [0; 256]);
                    let is_resumed = socket.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed);
                    counts[usize::from(is_resumed)].fetch_add(1, SeqCst);
                    while socket.read(&mut request).await? > 0 {
                        let connection = if request.starts_with(b"POST /close") { "close" } else { "keep-alive" };
                        barrier.wait().await;
                        socket
                            .write_all(format!("HTTP/1.1 204 \r\nconnection: {connection}\r\n\r\n").as_bytes())
                            .await?;
                    }
                    std::io::Result::Ok(())
                });
            }
        });
        server
    }

    async fn send(&self, client: &Client, host: &str, path: &str) -> HttpResponse {
        let uri = format!("https://{host}:{}/{path}", self.port).parse().unwrap();
        client.send(client.request(&uri, [].into_iter(), b"")).await
    }

    async fn send_all(&self, client: &Client, hosts: &[String], path: &str) {
        let responses = join_all(hosts.iter().map(|host| self.send(client, host, path))).await;
        responses.iter().for_each(|response| assert_eq!(response.status, Some(204), "{response:?}"));
    }

    fn handshakes(&self) -> [usize; 2] {
        self.handshakes.each_ref().map(|count| count.load(SeqCst))
    }
}

fn authority(validity: Validity) -> Authority {
    let authority = Authority::create().unwrap();
    authority.issue("server", "server", &["DNS:*.hooks.test"], validity).unwrap();
    authority
}

fn client(trusted: &Authority) -> Client {
    let access = NetworkAccess {
        allow_networks: vec!["127.0.0.1/32".parse().unwrap()],
        authorities: Some(trusted.path("ca.crt")),
        timeout: Duration::from_secs(120),
        ..NetworkAccess::default()
    };
    Client::new(&access, Resolver { resolve: |_| Ok(vec![[127, 0, 0, 1].into()]), ..Resolver::SYSTEM }).unwrap()
}

#[tokio::test(start_paused = true)]
async fn connections_with_huge_chains_take_turns_and_leave_no_session() {
    let (_stopped, authority) = (stop_clock(), authority(Validity::InForce));
    let (server, client) = (MockTlsServer::with_chain(&authority, 1, 60_000), client(&authority));
    // This raises the limit of open files.
    assert!(max_requests() >= 300);
    let hosts: Vec<_> = (0..300).map(|number| format!("h{number}.hooks.test")).collect();
    server.send_all(&client, &hosts, "").await;
    server.send_all(&client, &hosts, "").await;
    // 12 MiB are enough for 260 of them.
    let [full, resumed] = server.handshakes();
    assert!((340..600).contains(&full) && resumed == 0, "{full} full, {resumed} resumed");
}

#[tokio::test(start_paused = true)]
async fn many_targets_on_one_host_or_on_many_keep_their_connections_and_resume_their_sessions() {
    let (_stopped, authority) = (stop_clock(), authority(Validity::InForce));
    for count in [1, TARGETS] {
        let (server, client) = (MockTlsServer::start(&authority, TARGETS), client(&authority));
        let hosts: Vec<_> = (0..TARGETS).map(|number| format!("h{}.hooks.test", number % count)).collect();
        for _ in 0..10 {
            server.send_all(&client, &hosts, "").await;
        }
        server.send_all(&client, &hosts, "close").await;
        let [full, resumed] = server.handshakes();
        assert_eq!(full + resumed, TARGETS, "{count} hosts");
        if count == TARGETS {
            server.send_all(&client, &hosts, "").await;
            assert_eq!(server.handshakes(), [TARGETS, TARGETS]);
        }
    }
}

#[tokio::test]
async fn each_fault_of_a_certificate_has_its_text() {
    let (good, expired) = (authority(Validity::InForce), authority(Validity::Expired));
    for (issuer, trusted, host, text) in [
        (&expired, &expired, "a.hooks.test", "expired on Sat, 01 Feb 2020"),
        (&good, &good, "other.test", "issue one with other.test"),
        (&good, &expired, "a.hooks.test", "chain"),
    ] {
        let response = MockTlsServer::start(issuer, 1).send(&client(trusted), host, "").await;
        assert_eq!(response.failure, Some(FailureReason::TlsCertificate.into()));
        assert!(response.explanation.as_ref().unwrap().contains(text), "{response:?}");
    }
}
