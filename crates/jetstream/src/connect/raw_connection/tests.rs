//! Tests of a raw connection against a scripted server.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use tokio::io::DuplexStream;

use super::*;

const INTERVAL: Duration = Duration::from_secs(5);

fn connection() -> (RawConnection, DuplexStream) {
    let (ours, theirs) = tokio::io::duplex(1024 * 1024);
    (RawConnection::new(Box::new(ours), "nats://here:4222".to_owned(), INTERVAL), theirs)
}

/// Returns the data that has reached the server.
async fn written(server: &mut DuplexStream) -> String {
    let mut bytes = vec![0; 1024 * 1024];
    let count = server.read(&mut bytes).await.unwrap();
    String::from_utf8(bytes[..count].to_vec()).unwrap()
}

#[tokio::test]
async fn a_message_is_sent_with_its_own_headers_and_the_added_ones() {
    let (mut connection, mut server) = connection();
    let payload = Bytes::from_static(b"hello");
    let message = OutgoingMessage {
        subject: "a.b",
        reply: ("_INBOX.x.", "7"),
        payload: Some(&payload),
        ..OutgoingMessage::default()
    };
    connection.publish(&OutgoingMessage { added: "N: 1\r\n", headers: "A: 2\r\n", ..message });
    connection.publish(&message);
    connection.publish(&OutgoingMessage { payload: None, ..message });
    assert!(!connection.is_idle());
    connection.flush().await.unwrap();
    assert!(connection.is_idle());
    let expected = "HPUB a.b _INBOX.x.7 24 29\r\nNATS/1.0\r\nN: 1\r\nA: 2\r\n\r\nhello\r\n\
                    PUB a.b _INBOX.x.7 5\r\nhello\r\nPUB a.b _INBOX.x.7 0\r\n\r\n";
    assert_eq!(written(&mut server).await, expected);
}

#[tokio::test]
async fn a_subscription_is_confirmed_and_replaces_the_last_one() {
    let (mut connection, mut server) = connection();
    server.write_all(b"PONG\r\n").await.unwrap();
    connection.subscribe("a.>", INTERVAL).await.unwrap();
    server.write_all(b"PONG\r\nMSG a.1 1 1\r\nx\r\nPING\r\nMSG b.1 2 1\r\ny\r\n").await.unwrap();
    connection.subscribe("b.>", INTERVAL).await.unwrap();
    assert_eq!(written(&mut server).await, "SUB a.> 1\r\nPING\r\nUNSUB 1\r\nSUB b.> 2\r\nPING\r\n");
    let ServerEvent::Message(message) = connection.next_event().await.unwrap() else { unreachable!() };
    assert_eq!((&*message.subject, &*message.payload), ("b.1", &b"y"[..]));
    connection.flush().await.unwrap();
    assert_eq!(written(&mut server).await, "PONG\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_that_is_refused_or_not_answered_is_an_error() {
    let (mut connection, mut server) = connection();
    let words = b"-ERR 'Permissions Violation for Subscription to \"_INBOX.x.>\"'\r\nPONG\r\n";
    server.write_all(words).await.unwrap();
    let fault = connection.subscribe("_INBOX.x.>", INTERVAL).await.unwrap_err();
    assert_eq!(fault.code, error::PERMISSION);
    let (mut connection, _server) = self::connection();
    assert_eq!(connection.subscribe("a", INTERVAL).await.unwrap_err().code, error::DISCONNECTED);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_answers_ends_at_the_third_ping() {
    let (mut connection, mut server) = connection();
    let begin = Instant::now();
    for got_pong in [true, false, false] {
        tokio::time::sleep_until(connection.ping_at()).await;
        connection.ping_if_due(Instant::now()).unwrap();
        if got_pong {
            server.write_all(b"PONG\r\n").await.unwrap();
            assert!(matches!(connection.next_event().await.unwrap(), ServerEvent::Pong));
        }
    }
    tokio::time::sleep_until(connection.ping_at()).await;
    assert!(connection.ping_if_due(Instant::now()).is_err());
    assert_eq!(begin.elapsed(), INTERVAL * 4);
}

#[tokio::test]
async fn a_lost_connection_is_reported_with_the_servers_last_error() {
    let (mut connection, mut server) = connection();
    server.write_all(b"-ERR 'Slow Consumer'\r\n").await.unwrap();
    drop(server);
    let fault = connection.next_event().await.unwrap_err();
    assert_eq!(fault.code, error::DISCONNECTED);
    assert!(fault.summary().contains("Slow Consumer"), "{}", fault.summary());
}

#[tokio::test]
async fn the_servers_of_the_cluster_are_known_after_the_connection_was_lost() {
    let (mut connection, mut server) = connection();
    server.write_all(b"INFO {\"max_payload\":7,\"connect_urls\":[\"a:1\"]}\r\n").await.unwrap();
    server.write_all(b"INFO {\"max_payload\":9,\"connect_urls\":[\"b:1\",\"c:1\"],\"ldm\":true}\r\n").await.unwrap();
    drop(server);
    assert_eq!(connection.next_event().await.unwrap_err().code, error::DISCONNECTED);
    assert_eq!((connection.max_payload, &*connection.servers), (9, &["b:1".to_owned(), "c:1".to_owned()][..]));
}

#[tokio::test]
async fn only_the_wanted_server_gets_a_login_and_only_with_the_configured_encryption() {
    for (scheme, name, logs_in) in [("nats", "leader", true), ("nats", "other", false), ("tls", "leader", false)] {
        let bind = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (configured, announced) = (bind().await, bind().await);
        let servers = vec![format!("{scheme}://{}", configured.local_addr().unwrap())];
        let options = crate::options::NatsOptions { servers, ..Default::default() };
        let known = [announced.local_addr().unwrap().to_string()];
        let serve = async {
            drop(configured.accept().await);
            let (mut socket, _) = announced.accept().await.unwrap();
            let info = serde_json::json!({ "server_name": name, "max_payload": 1000 });
            socket.write_all(format!("INFO {info}\r\n").as_bytes()).await.unwrap();
            let mut first = [0; 7];
            socket.read_exact(&mut first).await.is_ok() && first == *b"CONNECT"
        };
        let (_, got_login) = tokio::join!(open_named(&options, &known, "leader"), serve);
        assert_eq!(got_login, logs_in, "{scheme}, {name}");
    }
}
