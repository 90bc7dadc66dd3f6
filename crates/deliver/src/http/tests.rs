//! Tests of the address filter at connection time, and of the client as a whole. All names come from a mock resolver,
//! and all addresses are loopback.

mod responses;
mod tls;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::oneshot;

use super::{Client, Resolver, check_url};
use crate::options::NetworkAccess;
use crate::rules::FailureReason;

/// Plays the part of a public address: only this one is allowed.
const GOOD: &str = "127.0.0.2";
const BAD: &str = "127.0.0.1";
const DEAD: &str = "127.0.0.3";

fn resolve(name: &str) -> io::Result<Vec<IpAddr>> {
    static CHANGING: AtomicUsize = AtomicUsize::new(0);
    static LATE: AtomicUsize = AtomicUsize::new(0);
    let found: &[&str] = match name {
        "changing.test" if CHANGING.fetch_add(1, SeqCst) == 0 => &[GOOD],
        "changing.test" => &[BAD],
        "late.test" if LATE.fetch_add(1, SeqCst) > 0 => &[GOOD],
        "mixed.test" => &["::1", BAD, "::ffff:127.0.0.3", GOOD],
        "good.test" => &[GOOD],
        "bad.test" => &[BAD],
        _ => return Err(io::ErrorKind::NotFound.into()),
    };
    Ok(found.iter().map(|address| address.parse().unwrap()).collect())
}

/// Two servers with the same port, and a client that may use one of them.
struct Hosts {
    port: u16,
    client: Client,
    /// The connections that the allowed and the other server have accepted.
    accepted: [Arc<AtomicUsize>; 2],
}

impl Hosts {
    async fn start() -> Self {
        Self::with(Duration::ZERO).await
    }

    /// Names are remembered for this long.
    async fn with(valid: Duration) -> Self {
        let bad = TcpListener::bind((BAD, 0)).await.unwrap();
        let port = bad.local_addr().unwrap().port();
        let accepted = [TcpListener::bind((GOOD, port)).await.unwrap(), bad].map(serve);
        let allow_networks = vec!["127.0.0.2/31".parse().unwrap()];
        let access = NetworkAccess {
            allow_networks,
            allow_http: true,
            timeout: Duration::from_secs(60),
            ..NetworkAccess::default()
        };
        Self { port, client: Client::new(&access, Resolver { resolve, valid }).unwrap(), accepted }
    }

    async fn failure(&self, host: &str) -> Option<FailureReason> {
        let uri = check_url(&format!("http://{host}:{}/", self.port), &self.client.access).unwrap();
        self.client.send(self.client.request(&uri, [].into_iter(), b"")).await.failure.map(|failure| failure.reason)
    }

    fn accepted(&self) -> [usize; 2] {
        self.accepted.each_ref().map(|count| count.load(SeqCst))
    }
}

fn serve(listener: TcpListener) -> Arc<AtomicUsize> {
    let accepted = Arc::new(AtomicUsize::new(0));
    let counted = accepted.clone();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            counted.fetch_add(1, SeqCst);
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            socket.write_all(b"HTTP/1.1 204 \r\nconnection: close\r\n\r\n").await.unwrap();
        }
    });
    accepted
}

/// While a blocking task runs, the paused clock stands still. So on a busy machine no connection grows old, and no
/// lookup counts as slow.
fn stop_clock() -> oneshot::Sender<()> {
    let (running, ended) = oneshot::channel();
    tokio::task::spawn_blocking(move || ended.blocking_recv());
    running
}

#[tokio::test(start_paused = true)]
async fn the_address_that_was_checked_is_the_one_that_is_used() {
    let _stopped = stop_clock();
    let hosts = Hosts::start().await;
    assert_eq!(hosts.failure("changing.test").await, None);
    assert_eq!(hosts.failure("changing.test").await, Some(FailureReason::AddressNotAllowed));
    assert_eq!(hosts.accepted(), [1, 0]);
}

#[tokio::test]
async fn an_address_in_the_url_is_checked_in_every_spelling() {
    let hosts = Hosts::start().await;
    for host in [
        BAD,
        "[::1]",
        "2130706433",
        "0x7f.1",
        "127.1",
        "0177.0.0.1",
        "127.0.0.1.",
        "%31%32%37.0.0.1",
        "0",
        "[::ffff:7f00:1]",
    ] {
        assert_eq!(hosts.failure(host).await, Some(FailureReason::AddressNotAllowed), "{host}");
    }
    assert_eq!((hosts.failure("0x7f.2").await, hosts.accepted()), (None, [1, 0]));
}

#[tokio::test]
async fn addresses_that_are_not_allowed_or_drop_packets_do_not_hide_a_good_one() {
    let hosts = Hosts::start().await;
    // A server whose queue of connections is full drops the packets of further ones.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((DEAD.parse::<IpAddr>().unwrap(), hosts.port).into()).unwrap();
    let _full = (socket.listen(0).unwrap(), TcpStream::connect((DEAD, hosts.port)).await.unwrap());
    assert_eq!((hosts.failure("mixed.test").await, hosts.accepted()), (None, [1, 0]));
    assert_eq!(hosts.failure(DEAD).await, Some(FailureReason::ConnectTimeout));
}

#[tokio::test]
async fn a_name_that_is_unknown_is_resolved_again_at_the_next_try() {
    let hosts = Hosts::start().await;
    assert_eq!([hosts.failure("late.test").await, hosts.failure("late.test").await], [Some(FailureReason::Dns), None]);
}

#[tokio::test]
async fn an_address_that_is_remembered_is_checked_at_each_connection() {
    let hosts = Hosts::with(Duration::from_secs(3600)).await;
    for _ in 0..3 {
        assert_eq!(hosts.failure("mixed.test").await, None);
        assert_eq!(hosts.failure("bad.test").await, Some(FailureReason::AddressNotAllowed));
    }
    assert_eq!(hosts.accepted(), [3, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_proxy_is_not_asked_for_a_host_that_is_known_to_be_forbidden() {
    let _stopped = stop_clock();
    let mut hosts = Hosts::start().await;
    // The proxy is the operator's, so its own address needs no permission. It opens a tunnel and closes it.
    let access = NetworkAccess { proxy: Some(format!("http://{BAD}:{}", hosts.port)), ..hosts.client.access.clone() };
    hosts.client = Client::new(&access, Resolver { resolve, valid: Duration::ZERO }).unwrap();
    for host in [BAD, "0x7f.1", "[::1]", "bad.test", "mixed.test"] {
        assert_eq!(hosts.failure(host).await, Some(FailureReason::AddressNotAllowed), "{host}");
    }
    assert_eq!(hosts.accepted(), [0, 0]);
    for host in [GOOD, "good.test", "known-only-to-the-proxy.test"] {
        assert_eq!(hosts.failure(host).await, Some(FailureReason::ConnectionClosed), "{host}");
    }
    assert_eq!(hosts.accepted(), [0, 3]);
}
