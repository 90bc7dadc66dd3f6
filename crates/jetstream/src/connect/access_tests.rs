//! Tests of all ways to log in to a NATS server, with valid and invalid credentials. Requests and events use separate
//! connections, and each attempt uses both: their results must be the same, including the messages.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use std::time::Duration;

use nkeys::KeyPair;
use waljet_fault::{Code, Fault};
use waljet_testbed::{Authority, Nats, NatsOptions as ServerOptions, Operator, Pair, Validity};

use crate::connect::client::{ApiConnection, Reconnect, connect};
use crate::connect::raw_connection;
use crate::error::{AUTHENTICATION, OPTIONS, TLS, UNREACHABLE};
use crate::options::{Auth, NatsOptions, Secret, TlsOptions};

/// The expected result of a login: success, or an error code and phrases from the message, its causes and the hint.
type ExpectedLogin = Result<(), (Code, &'static [&'static str])>;

async fn start(authority: &Authority, configuration: &str) -> Nats {
    let mut options = ServerOptions::new(&Pair::newest().unwrap());
    options.jetstream = None;
    options.extra = configuration.to_owned();
    options.files = authority.files(&["server.crt", "server.key", "ca.crt"]).unwrap();
    Nats::start(options).await.unwrap()
}

async fn expect(options: &NatsOptions, expected: ExpectedLogin, what: &str) {
    let by_request = connect(options).await.map(drop);
    let by_raw_connection = raw_connection::open(options, &[]).await.map(drop);
    let words = |came: &Result<(), Fault>| match came {
        Ok(()) => "let in".to_owned(),
        Err(fault) => format!("{} {} ({:?})", fault.code, fault.message, fault.hint.as_deref().map(without_clock)),
    };
    assert_eq!(words(&by_request), words(&by_raw_connection), "{what}");
    match (by_request, expected) {
        (Ok(()), Ok(())) => {}
        (Err(fault), Err((code, parts))) => {
            let text = format!("{}; hint: {}", fault.summary(), fault.hint.unwrap_or_default());
            assert_eq!(fault.code, code, "{what}: {text}");
            for part in parts {
                assert!(text.contains(part), "{what}: expected {part:?} in {text}");
            }
        }
        (found, expected) => panic!("{what}: expected {expected:?}, found {found:?}"),
    }
}

/// Strips the current time from the hint for an expired certificate, because it changes between two attempts.
fn without_clock(hint: &str) -> &str {
    hint.split_once("; it is ").map_or(hint, |(advice, _)| advice)
}

fn password(user: &str, password: &str) -> Auth {
    Auth::UserPassword { user: user.to_owned(), password: Secret::from(password) }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn each_login_works_with_each_encryption_and_a_wrong_one_with_none() {
    let authority = Authority::create().unwrap();
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce).unwrap();
    authority.issue("client", "client", &[], Validity::InForce).unwrap();
    let (operator, key, stranger) =
        (Operator::create().unwrap(), KeyPair::new_user(), KeyPair::new_user().seed().unwrap());
    let (user, credentials) = (operator.user(Duration::from_secs(3600)).unwrap(), authority.path("user.creds"));
    operator.credentials(&credentials, Duration::from_secs(3600)).unwrap();
    let by_key = |seed: &str| Auth::NKey(Secret::from(seed));
    let by_jwt = |seed: &str| Auth::Jwt { jwt: Secret::from(user.jwt.as_str()), seed: Secret::from(seed) };
    let users = format!(
        "authorization {{ users: [ {{ user: u, password: \"p@ss/w%\" }}, {{ nkey: {} }} ] }}",
        key.public_key()
    );
    let logins = [
        (
            users.as_str(),
            vec![password("u", "p@ss/w%"), by_key(&key.seed().unwrap())],
            vec![password("u", "p"), by_key(&stranger)],
        ),
        (
            "authorization { token: \"to.ken\" }",
            vec![Auth::Token("to.ken".into())],
            vec![Auth::Token("other".into()), Auth::None],
        ),
        (operator.config(), vec![by_jwt(&user.seed), Auth::Credentials(credentials)], vec![by_jwt(&stranger)]),
    ];
    let certificates = "cert_file: server.crt, key_file: server.key, ca_file: ca.crt";
    let path = |name: &str| Some(authority.path(name));
    let trusting = TlsOptions { ca_file: path("ca.crt"), ..TlsOptions::default() };
    let known = TlsOptions { cert_file: path("client.crt"), key_file: path("client.key"), ..trusting.clone() };
    let encryptions = [
        (String::new(), TlsOptions::default()),
        (format!("tls {{ {certificates} }}"), trusting.clone()),
        (format!("tls {{ {certificates}, verify: true }}"), known.clone()),
        (format!("tls {{ {certificates}, verify: true, handshake_first: true }}"), TlsOptions { first: true, ..known }),
    ];
    for (login, good, bad) in &logins {
        for (encryption, tls) in &encryptions {
            let nats = start(&authority, &format!("{login}\n{encryption}")).await;
            let options = |auth: &Auth| NatsOptions {
                servers: vec![nats.url()],
                auth: auth.clone(),
                tls: tls.clone(),
                ..NatsOptions::default()
            };
            for auth in good {
                expect(&options(auth), Ok(()), &format!("{auth:?} {encryption}")).await;
            }
            for auth in bad {
                let refused = Err((AUTHENTICATION, &["the server rejected the credentials", "nats.credentials"][..]));
                expect(&options(auth), refused, &format!("{auth:?} {encryption}")).await;
            }
        }
    }
    let nats = start(&authority, &users).await;
    let broken = NatsOptions { servers: vec![nats.url()], auth: by_key("SUNOSEED"), ..NatsOptions::default() };
    expect(&broken, Err((OPTIONS, &["the seed of the nkey is invalid", "starts with SU"])), "no seed").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn a_refused_certificate_is_reported_with_the_reason() {
    let (authority, others) = (Authority::create().unwrap(), Authority::create().unwrap());
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce).unwrap();
    authority.issue("client", "client", &[], Validity::InForce).unwrap();
    authority.issue("old", "client", &[], Validity::Expired).unwrap();
    others.issue("client", "client", &[], Validity::InForce).unwrap();
    let block = |more: &str| format!("tls {{ cert_file: server.crt, key_file: server.key, ca_file: ca.crt{more} }}");
    let trusting =
        |authority: &Authority| TlsOptions { ca_file: Some(authority.path("ca.crt")), ..TlsOptions::default() };
    let known = |by: &Authority, name: &str| TlsOptions {
        cert_file: Some(by.path(&format!("{name}.crt"))),
        key_file: Some(by.path(&format!("{name}.key"))),
        ..trusting(&authority)
    };
    let at = |servers: String, tls: TlsOptions| NatsOptions { servers: vec![servers], tls, ..NatsOptions::default() };

    let nats = start(&authority, &block("")).await;
    let elsewhere = nats.url().replace("127.0.0.1", "localhost");
    let name = Err((
        TLS,
        &["is for another name: expected localhost, found 127.0.0.1", "connect with a name in the certificate"][..],
    ));
    expect(&at(elsewhere, trusting(&authority)), name, "another name").await;
    let unknown = Err((TLS, &["is not signed by a trusted authority", "set nats.tls.ca to"][..]));
    expect(&at(nats.url(), trusting(&others)), unknown, "another authority").await;
    let system = Err((TLS, &["expected one of the authorities that this machine trusts"][..]));
    expect(&at(nats.url(), TlsOptions::default()), system, "no authority").await;
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::Expired).unwrap();
    nats.put(authority.files(&["server.crt", "server.key"]).unwrap()).await.unwrap();
    nats.reload(&block("")).await.unwrap();
    let expired = Err((TLS, &["expired at 2020-02-01T00:00:00Z", "renew the server's certificate"][..]));
    expect(&at(nats.url(), trusting(&authority)), expired, "an expired certificate").await;

    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce).unwrap();
    let nats = start(&authority, &block(", verify: true")).await;
    expect(&at(nats.url(), known(&authority, "client")), Ok(()), "a client that is known").await;
    let nobody = Err((
        TLS,
        &["asked for a client certificate, but none is configured", "set nats.tls.cert and nats.tls.key"][..],
    ));
    expect(&at(nats.url(), trusting(&authority)), nobody, "no client certificate").await;
    let refused = Err((TLS, &["the client certificate", "set nats.tls.cert and nats.tls.key"][..]));
    expect(&at(nats.url(), known(&authority, "old")), refused, "an expired client certificate").await;
    expect(&at(nats.url(), known(&others, "client")), refused, "a client certificate of another authority").await;

    let nats = start(&authority, "").await;
    let required = TlsOptions { required: true, ..trusting(&authority) };
    let clear = Err((TLS, &["did not respond with TLS"][..]));
    expect(&at(nats.url(), required), clear, "a server without TLS").await;
    let gone = nats.url();
    drop(nats);
    expect(
        &at(gone, TlsOptions::default()),
        Err((UNREACHABLE, &["start the server, or correct nats.url"])),
        "no server",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn a_server_announced_by_address_may_have_a_configured_name_in_its_certificate() {
    let authority = Authority::create().unwrap();
    authority.issue("server", "server", &["DNS:localhost"], Validity::InForce).unwrap();
    let nats = start(&authority, "tls { cert_file: server.crt, key_file: server.key, ca_file: ca.crt }").await;
    let announced = [nats.url().trim_start_matches("nats://").to_owned()];
    let tls = TlsOptions { ca_file: Some(authority.path("ca.crt")), ..TlsOptions::default() };
    // The configured server is down.
    for (configured, reached) in [("tls://localhost:1", true), ("tls://127.0.0.1:1", false)] {
        let options = NatsOptions { servers: vec![configured.into()], tls: tls.clone(), ..NatsOptions::default() };
        let by_request = ApiConnection::open(&options, &announced, Reconnect::Once).await;
        let by_raw_connection = raw_connection::open(&options, &announced).await;
        assert_eq!((by_request.is_ok(), by_raw_connection.is_ok()), (reached, reached), "{configured}");
    }
}
