//! A mock stands in front of PostgreSQL, and does not prove that it is the server.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::server::TlsStream;
use waljet_integration::{LIMIT, newest, run_cli, run_cli_with};
use waljet_testbed::{Authority, Rig, Validity};

use self::Step::{Challenge, Huge, Md5, Password, Proof, Scram, Success, WrongProof};

const PASSWORD: &str = "secret";

/// A message of the server during a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Password,
    Md5,
    Scram,
    Challenge,
    Proof,
    WrongProof,
    Success,
    /// Only the header of a message of 512 MiB.
    Huge,
}

const WHOLE_SCRAM: &[Step] = &[Scram, Challenge, Proof, Success];

/// A login ends at its first invalid message. So each message after each valid beginning stands for all orders.
#[tokio::test(flavor = "multi_thread")]
async fn a_replication_login_accepts_only_the_next_message_of_its_method() -> Result<()> {
    let mut rig = newest().await?;
    let tls = tls_server(&Authority::create()?, &["postgresql"])?;
    let all: [&[Step]; 4] = [WHOLE_SCRAM, &[Success], &[Password, Success], &[Md5, Success]];
    let mut wrong = Vec::new();
    for (binding, valid) in [("disable", &all[..]), ("require", &all[..1])] {
        let beginnings = valid.iter().flat_map(|login| (1..login.len()).map(|end| &login[..end]));
        for beginning in beginnings.chain([&[][..]]) {
            for next in [Password, Md5, Scram, Challenge, Proof, WrongProof, Success] {
                let mut steps = [beginning, &[next]].concat();
                steps.extend((next != Success).then_some(Success));
                let options = format!("sslmode=require&channel_binding={binding}");
                let mut mock = Mock::start(&mut rig, &tls, &options, Some(steps.clone())).await?;
                run_cli(&rig, &["check"]).await?;
                let answered = timeout(LIMIT, mock.answered.recv()).await?.context("the mock has ended")?;
                let is_valid = |at: &usize| valid.iter().any(|login| login.starts_with(&steps[..=*at]));
                let accepted = (0..steps.len()).take_while(is_valid).map(|at| steps[at]);
                if answered != accepted.filter(|step| *step != Proof).collect::<Vec<_>>() {
                    wrong.push(format!("channel_binding={binding}: of {steps:?}, it answered {answered:?}"));
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "{}\n{} logins were wrong", wrong.join("\n"), wrong.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_message_is_refused_before_the_login() -> Result<()> {
    let mut rig = newest().await?;
    let tls = tls_server(&Authority::create()?, &["postgresql"])?;
    let _mock = Mock::start(&mut rig, &tls, "sslmode=require", Some(vec![Scram, Huge])).await?;
    let out = run_cli(&rig, &["check"]).await?.out;
    ensure!(out.contains("it announced a message of 536870912 bytes"), "{out}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_sql_connection_reads_only_a_limited_amount_before_the_login() -> Result<()> {
    let mut rig = newest().await?;
    let large_message = [&b"R\x20\0\0\0"[..], &[0; 1 << 20]].concat();
    let notice = b"N\0\0\0\x17SNOTICE\0C00000\0Mm\0\0";
    let many_notices = [request(0, ""), notice.repeat(50_000)].concat();
    for flood in [large_message, many_notices] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        rig.set("postgres.url", &format!("postgres://postgres@{}/postgres?sslmode=disable", listener.local_addr()?))?;
        let mut mock = JoinSet::new();
        mock.spawn(async move {
            let mut clients = Vec::new();
            while let Ok((mut client, _)) = listener.accept().await {
                // The client closes the connection before it has read everything.
                let _ = client.write_all(&flood).await;
                clients.push(client);
            }
        });
        let out = run_cli(&rig, &["check"]).await?.out;
        ensure!(out.contains("the server sent more than 256 KiB before the login was complete"), "{out}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_certificate_requires_tls_unless_sslmode_disables_it() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let authority = Authority::create()?;
    let (ca, url) = (authority.path("ca.crt").display().to_string(), rig.postgres.url());
    let separator = if url.contains('?') { '&' } else { '?' };
    for (mode, code) in [("", 3), ("&sslmode=prefer", 3), ("&sslmode=allow", 3), ("&sslmode=disable", 0)] {
        rig.set("postgres.url", &format!("{url}{separator}sslrootcert={ca}{mode}"))?;
        let checked = run_cli(&rig, &["check"]).await?;
        ensure!(checked.code == code, "{mode}: {}{}", checked.out, checked.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_certificate_in_the_home_directory_is_verified_as_libpq_does() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let (ours, other) = (Authority::create()?, Authority::create()?);
    let home = ours.path("home").display().to_string();
    std::fs::create_dir_all(format!("{home}/.postgresql"))?;
    std::fs::copy(ours.path("ca.crt"), format!("{home}/.postgresql/root.crt"))?;
    for mode in ["require", "verify-ca", "verify-full"] {
        for (signer, code) in [(&ours, 0), (&other, 3)] {
            let tls = tls_server(signer, &["postgresql"])?;
            let _mock = Mock::start(&mut rig, &tls, &format!("sslmode={mode}"), None).await?;
            let checked = run_cli_with(&rig, &[("HOME", home.as_str())], &["check"]).await?;
            let is_refused = checked.out.contains("not signed by a trusted authority");
            ensure!(checked.code == code && is_refused == (code != 0), "{mode}: {}{}", checked.out, checked.err);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_that_verifies_less_than_libpq_works_with_a_warning() -> Result<()> {
    const WARNINGS: [&str; 2] = ["anybody's public certificate", "confirmed with ALPN"];
    let mut rig = newest().await?;
    rig.init().await?;
    let authority = Authority::create()?;
    let with_alpn = tls_server(&authority, &["postgresql"])?;
    let without_alpn = tls_server(&authority, &[])?;
    let [ca, home] = ["ca.crt", "home"].map(|name| authority.path(name).display().to_string());
    for (options, tls, expected) in [
        ("sslmode=verify-ca".to_owned(), &with_alpn, Some(WARNINGS[0])),
        (format!("sslmode=verify-ca&sslrootcert={ca}"), &with_alpn, None),
        ("sslmode=verify-full".to_owned(), &with_alpn, None),
        (format!("sslmode=require&sslrootcert={ca}"), &with_alpn, None),
        ("sslmode=require".to_owned(), &without_alpn, Some(WARNINGS[1])),
    ] {
        let _mock = Mock::start(&mut rig, tls, &options, None).await?;
        // The variable makes the authority one of those that the machine trusts.
        let checked =
            run_cli_with(&rig, &[("HOME", home.as_str()), ("SSL_CERT_FILE", ca.as_str())], &["check"]).await?;
        let found: Vec<_> = WARNINGS.into_iter().filter(|warning| checked.out.contains(warning)).collect();
        ensure!(checked.code == 0 && found == expected.as_slice(), "{options}: {}{}", checked.out, checked.err);
    }
    let _mock = Mock::start(&mut rig, &without_alpn, "sslmode=require", None).await?;
    rig.start_relay()?;
    rig.ready().await?;
    ensure!(rig.log().matches(WARNINGS[1]).count() == 1, "{}", rig.log());
    Ok(())
}

/// Returns the server's side of TLS for 127.0.0.1, which can choose these protocols with ALPN.
pub(crate) fn tls_server(authority: &Authority, protocols: &[&str]) -> Result<TlsAcceptor> {
    if !authority.path("server.crt").exists() {
        authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    }
    let chain = vec![CertificateDer::from_pem_file(authority.path("server.crt"))?];
    let key = PrivateKeyDer::from_pem_file(authority.path("server.key"))?;
    let builder = ServerConfig::builder_with_provider(waljet_tls::ring_provider().into())
        .with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(Arc::new(config).into())
}

/// Ends TLS, logs a client in with SCRAM, and passes it on to the server.
struct Mock {
    /// For each login with a script, the steps that the client has answered. The answer to `Success` is a command.
    answered: mpsc::Receiver<Vec<Step>>,
    _task: JoinSet<()>,
}

impl Mock {
    /// Points the relay at a new mock. With a script, replication connections get those steps, and are then closed.
    async fn start(rig: &mut Rig, tls: &TlsAcceptor, options: &str, script: Option<Vec<Step>>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, port, tls) = (listener.local_addr()?, rig.postgres.port(), tls.clone());
        let url = format!("postgres://postgres:{PASSWORD}@{address}/postgres?sslnegotiation=direct&{options}");
        rig.set("postgres.url", &url)?;
        let (sender, answered) = mpsc::channel(16);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut sessions = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                sessions.spawn(serve(client, tls.clone(), port, script.clone(), sender.clone()));
            }
        });
        Ok(Self { answered, _task: task })
    }
}

async fn serve(
    client: TcpStream,
    tls: TlsAcceptor,
    port: u16,
    script: Option<Vec<Step>>,
    results: mpsc::Sender<Vec<Step>>,
) -> Result<()> {
    client.set_nodelay(true)?;
    let mut client = tls.accept(client).await?;
    let start = read_body(&mut client).await?;
    let mut answered = Vec::new();
    if let Some(steps) = script.filter(|_| String::from_utf8_lossy(&start).contains("replication\0database")) {
        // A client that refuses a step closes the connection.
        let _ = play(&mut client, &steps, &mut answered).await;
        return Ok(results.send(answered).await?);
    }
    // The server trusts everybody, so its first message is the success.
    play(&mut client, &[Scram, Challenge, Proof], &mut answered).await?;
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.set_nodelay(true)?;
    server.write_all(&[&(start.len() as u32 + 4).to_be_bytes()[..], &start[..]].concat()).await?;
    copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

/// Sends the steps, and notes those that the client answers.
async fn play(client: &mut TlsStream<TcpStream>, steps: &[Step], answered: &mut Vec<Step>) -> Result<()> {
    let sign = |key: &[u8], text: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text);
    // RFC 5802, section 3, with one iteration.
    let server_key = sign(sign(PASSWORD.as_bytes(), b"salt\0\0\0\x01").as_ref(), b"Server Key");
    let (mut nonce, mut response) = (String::new(), String::new());
    for &step in steps {
        let challenge = format!("r={nonce}more,s={},i=1", STANDARD.encode("salt"));
        let signed = format!("n=,r={nonce},{challenge},{response}");
        let message = match step {
            Password => request(3, ""),
            Md5 => request(5, "salt"),
            Scram => request(10, "SCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0"),
            Challenge => request(11, &challenge),
            Proof => request(12, &format!("v={}", STANDARD.encode(sign(server_key.as_ref(), signed.as_bytes())))),
            WrongProof => request(12, &format!("v={}", STANDARD.encode(sign(b"a guess", signed.as_bytes())))),
            Success => [request(0, ""), b"Z\0\0\0\x05I".to_vec()].concat(),
            Huge => b"R\x20\0\0\0".to_vec(),
        };
        client.write_all(&message).await?;
        client.flush().await?;
        if matches!(step, Proof | WrongProof) {
            continue;
        }
        client.read_u8().await?;
        answered.push(step);
        let answer = String::from_utf8_lossy(&read_body(client).await?).into_owned();
        match step {
            Scram => nonce = answer.split_once("n=,r=").context("no nonce")?.1.to_owned(),
            Challenge => response = answer.rsplit_once(",p=").context("no proof")?.0.to_owned(),
            _ => {}
        }
    }
    Ok(())
}

fn request(number: u32, data: &str) -> Vec<u8> {
    [&b"R"[..], &(data.len() as u32 + 8).to_be_bytes(), &number.to_be_bytes(), data.as_bytes()].concat()
}

/// Reads a length, and what follows it.
async fn read_body(client: &mut TlsStream<TcpStream>) -> Result<Vec<u8>> {
    let mut body = vec![0; client.read_u32().await? as usize - 4];
    client.read_exact(&mut body).await?;
    Ok(body)
}
