//! Tests all kinds of logins, valid and invalid. Each one is tried by the SQL connection and by the replication
//! connection. Both must give the same result, with the same messages.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use waljet_fault::{Code, Fault};
use waljet_testbed::{Authority, Pair, Postgres, PostgresOptions, Validity, connect};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::flag;
use crate::connect::wire::Wire;
use crate::error::{AUTHENTICATION, CONNECT_OPTIONS, TLS, UNREACHABLE};

/// Roles for the authentication methods. See `HBA`.
const ROLES: &str = "
    CREATE ROLE scram LOGIN REPLICATION PASSWORD 'p:\\ä'; CREATE ROLE word LOGIN REPLICATION PASSWORD 'p';
    CREATE ROLE clear LOGIN REPLICATION PASSWORD 'p'; CREATE ROLE certificate LOGIN REPLICATION;
    CREATE ROLE nearby LOGIN REPLICATION PASSWORD 'p';
    SET password_encryption = 'md5'; CREATE ROLE old LOGIN REPLICATION PASSWORD 'p'";
const HBA: [&str; 12] = [
    "host all nearby 127.0.0.1/32 password",
    "host all word 192.0.2.1/32 password",
    "host all clear 192.0.2.1/32 scram-sha-256",
    "hostssl all scram 127.0.0.1/32 scram-sha-256",
    "hostssl all scram ::1/128 scram-sha-256",
    "hostssl all word 127.0.0.1/32 password",
    "hostssl all old 127.0.0.1/32 md5",
    "hostssl all certificate 127.0.0.1/32 cert",
    "hostnossl all clear 127.0.0.1/32 scram-sha-256",
    "host all scram,word,old,certificate 127.0.0.1/32 reject",
    "host all clear 127.0.0.1/32 reject",
    "local all scram scram-sha-256",
];

/// The result of an attempt: whether the session is encrypted, or the code with parts of message, causes and hint.
type ExpectedLogin = Result<bool, (Code, &'static [&'static str])>;

const ENCRYPTED: ExpectedLogin = Ok(true);
const CLEAR: ExpectedLogin = Ok(false);

/// The outcome of a login that fails.
fn refused(parts: &'static [&'static str]) -> ExpectedLogin {
    Err((AUTHENTICATION, parts))
}

/// The outcome if TLS fails.
fn tls(parts: &'static [&'static str]) -> ExpectedLogin {
    Err((TLS, parts))
}

struct TestServer {
    postgres: Postgres,
    ours: Authority,
    others: Authority,
    /// The address, which all attempts use.
    address: String,
}

impl TestServer {
    async fn start() -> Self {
        Self::listening_on("127.0.0.1, ::1").await
    }

    async fn listening_on(addresses: &str) -> Self {
        let (ours, others) = (Authority::create().unwrap(), Authority::create().unwrap());
        ours.issue("server", "server", &["DNS:db.test", "IP:127.0.0.1"], Validity::InForce).unwrap();
        let mut options = PostgresOptions::new(&Pair::with_tls().unwrap());
        let settings = [
            ("ssl", "on"),
            ("ssl_ca_file", "ca.crt"),
            ("ssl_crl_file", "ca.crl"),
            ("listen_addresses", addresses),
            ("unix_socket_directories", "."),
        ];
        options.settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        options.files = ours.files(&["server.crt", "server.key", "ca.crt", "ca.crl"]).unwrap();
        options.hba = HBA.map(str::to_owned).into();
        let postgres = Postgres::start(options).await.unwrap();
        connect(&postgres.url()).await.unwrap().batch_execute(ROLES).await.unwrap();
        // Otherwise a login without a password would read the user's own `~/.pgpass`.
        let passfile = ours.path("no-passwords");
        fs::write(&passfile, "").unwrap();
        fs::set_permissions(&passfile, Permissions::from_mode(0o600)).unwrap();
        let port = postgres.port();
        let address =
            format!("hostaddr=127.0.0.1 port={port} dbname=postgres host=db.test passfile={}", passfile.display());
        Self { postgres, ours, others, address }
    }

    /// Tries both connections.
    async fn attempt(&self, more: &str) -> Result<bool, Fault> {
        let text = format!("{} {more}", self.address);
        let options = ConnectOptions::parse(&text)?;
        let [by_sql, by_stream] = [sql(&options).await, stream(&options).await];
        let words = |result: &Result<bool, Fault>| match result {
            Ok(encrypted) => format!("encrypted: {encrypted}"),
            // The hint for an expired certificate ends with the present time, which differs between the attempts.
            Err(fault) => {
                let hint = fault.hint.as_deref().and_then(|hint| hint.split("; it is 20").next());
                format!("{} {} ({hint:?})", fault.code, fault.message)
            }
        };
        assert_eq!(words(&by_sql), words(&by_stream), "{more}");
        by_sql
    }

    async fn expect(&self, more: &str, expected: ExpectedLogin) {
        match (self.attempt(more).await, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{more}: encrypted?"),
            (Err(fault), Err((code, parts))) => {
                let printed = format!("{}; hint: {}", fault.summary(), fault.hint.unwrap_or_default());
                assert_eq!(fault.code, code, "{more}: {printed}");
                for part in parts {
                    assert!(printed.contains(part), "{more}: expected {part:?} in {printed}");
                }
            }
            (found, expected) => panic!("{more}: expected {expected:?}, found {found:?}"),
        }
    }
}

async fn sql(options: &ConnectOptions) -> Result<bool, Fault> {
    let control = ControlConnection::connect(options).await?;
    Ok(flag(&control.row("look at the session", ENCRYPTION).await?, "ssl"))
}

async fn stream(options: &ConnectOptions) -> Result<bool, Fault> {
    let mut wire = Wire::connect(options, &options.endpoints()[0]).await?;
    let rows = wire.query("look at the session", ENCRYPTION).await?;
    Ok(rows[0][0].as_deref() == Some("t"))
}

const ENCRYPTION: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn each_encryption_and_each_proof_is_what_was_asked_for_or_says_why_not() {
    let server = TestServer::start().await;
    let (ca, other) = (server.ours.path("ca.crt"), server.others.path("ca.crt"));
    let (ca, other) = (format!("sslrootcert={}", ca.display()), format!("sslrootcert={}", other.display()));
    let scram = r"user=scram password='p:\\ä'";
    let cases: &[(String, ExpectedLogin)] = &[
        (
            format!("{scram} sslmode=disable"),
            refused(&["pg_hba.conf rejects connection", "no encryption", "allow this client"]),
        ),
        (format!("{scram} sslmode=allow"), ENCRYPTED),
        (format!("{scram} sslmode=prefer"), ENCRYPTED),
        (format!("{scram} sslmode=require"), ENCRYPTED),
        (format!("{scram} sslmode=verify-ca {ca}"), ENCRYPTED),
        (format!("{scram} sslmode=verify-full {ca} channel_binding=require"), ENCRYPTED),
        ("user=clear password=p sslmode=allow".into(), CLEAR),
        ("user=clear password=p sslmode=prefer".into(), CLEAR),
        ("user=clear password=p sslmode=require".into(), refused(&["pg_hba.conf rejects connection"])),
        ("user=old password=p".into(), ENCRYPTED),
        ("user=word password=p".into(), ENCRYPTED),
        ("user=old password=p channel_binding=require".into(), refused(&["does not bind", "scram-sha-256 line"])),
        (
            "user=scram password=p".into(),
            refused(&["password authentication failed for user \"scram\"", "postgres.password"]),
        ),
        (
            "user=old password=q".into(),
            refused(&["password authentication failed for user \"old\"", "postgres.password"]),
        ),
        (
            "user=scram".into(),
            refused(&["requires a password for scram, but none is configured", "postgres.password_file"]),
        ),
        ("user=word".into(), refused(&["requires a password for word, but none is configured"])),
        // The last one of a name counts.
        (format!("{scram} sslmode=verify-full {ca} host=127.0.0.1"), ENCRYPTED),
        (format!("{scram} sslmode=verify-ca {ca} host=db2.test"), ENCRYPTED),
        (
            format!("{scram} sslmode=verify-full {ca} host=db2.test"),
            tls(&[
                "certificate of db2.test is for another name",
                "expected db2.test, found db.test, 127.0.0.1",
                "sslmode=verify-ca",
            ]),
        ),
        (
            format!("{scram} sslmode=verify-ca {other}"),
            tls(&["certificate of db.test is not signed by a trusted authority", "ca.crt", "set sslrootcert to"]),
        ),
        (format!("{scram} {ca}"), ENCRYPTED),
        (format!("{scram} {other}"), tls(&["not signed by a trusted authority"])),
        (format!("{scram} sslmode=require {other}"), tls(&["not signed by a trusted authority"])),
        (format!("{scram} sslrootcert=system"), tls(&["expected one of the authorities that this machine trusts"])),
        (
            format!("{scram} sslmode=verify-ca sslrootcert=/nowhere"),
            tls(&["could not read the certificates in /nowhere"]),
        ),
        (
            format!("{scram} port=1"),
            Err((UNREACHABLE, &["could not connect to db.test:1", "verify that the server runs"])),
        ),
        (format!("{scram} host={} hostaddr=''", server.postgres.data_dir().display()), CLEAR),
    ];
    for (more, expected) in cases {
        server.expect(more, *expected).await;
    }
    // Not every machine has IPv6.
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        server.expect(&format!("{scram} hostaddr=::1"), ENCRYPTED).await;
    }
    let direct = format!("{scram} sslmode=require sslnegotiation=direct");
    if Pair::with_tls().unwrap().postgres_major().unwrap() >= 17 {
        server.expect(&direct, ENCRYPTED).await;
    } else {
        server.expect(&direct, tls(&["does not start with TLS", "PostgreSQL 17"])).await;
    }

    // Other certificates of the server.
    let authority = &server.ours;
    authority.issue("expired", "server", &["DNS:db.test"], Validity::Expired).unwrap();
    let put = async |from: &str| {
        let [certificate, key] = ["crt", "key"].map(|end| fs::read(authority.path(&format!("{from}.{end}"))).unwrap());
        server.postgres.put(vec![("server.crt".into(), certificate), ("server.key".into(), key)]).await.unwrap();
    };
    put("expired").await;
    let old = tls(&["certificate of db.test expired at 2020-02-01T00:00:00Z", "renew the server's certificate"]);
    server.expect(&format!("{scram} sslmode=verify-ca {ca}"), old).await;
    server.expect(&format!("{scram} sslmode=require"), ENCRYPTED).await;
    // The commands in PostgreSQL's manual create a certificate of version 1, which contains no names. It works if it is
    // not verified.
    let sign = ["x509", "-req", "-in", "server.csr", "-signkey", "server.key", "-out", "first.crt"];
    let folder = authority.path("");
    assert!(Command::new("openssl").args(sign).current_dir(&folder).output().unwrap().status.success());
    fs::copy(authority.path("server.key"), authority.path("first.key")).unwrap();
    put("first").await;
    for mode in ["prefer", "require"] {
        server.expect(&format!("{scram} sslmode={mode}"), ENCRYPTED).await;
    }
    server.expect(&format!("{scram} sslmode=require channel_binding=require"), ENCRYPTED).await;
    server.expect(&format!("{scram} sslmode=verify-ca {ca}"), tls(&["version 1"])).await;
    // A self-signed certificate is its own authority.
    put("ca").await;
    server.expect(&format!("{scram} sslmode=verify-ca {ca}"), ENCRYPTED).await;
    let nameless = tls(&["expected db.test, found none in subjectAltName"]);
    server.expect(&format!("{scram} sslmode=verify-full {ca}"), nameless).await;

    server.postgres.set(&[("ssl", "off")]).await.unwrap();
    let without = tls(&["db.test does not offer TLS, but sslmode requires it", "set ssl = on"]);
    server.expect(&format!("{scram} sslmode=require"), without).await;
    server.expect(&format!("user=clear password=p {ca}"), tls(&["does not offer TLS", "sslrootcert"])).await;
    server.expect("user=clear password=p sslmode=prefer", CLEAR).await;
}

/// The test starts itself again in a network namespace of its own, where an address other than loopback is available.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn a_clear_text_password_leaves_the_machine_only_encrypted_or_with_sslmode_disable() {
    const INSIDE: &str = "WALJET_TEST_IN_NAMESPACE";
    if std::env::var_os(INSIDE).is_none() {
        let script = "ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec \"$@\"";
        let mut again = Command::new("unshare");
        again.args(["--net", "sh", "-c", script, "sh"]).arg(std::env::current_exe().unwrap());
        let output = again.args(["--ignored", "a_clear_text_password_leaves_"]).env(INSIDE, "1").output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(printed.contains("1 passed"), "{printed}");
        return;
    }
    let server = TestServer::listening_on("127.0.0.1, 192.0.2.1").await;
    let remote = "hostaddr=192.0.2.1 user=word password=p";
    for mode in ["", "sslmode=allow"] {
        server.expect(&format!("{remote} {mode}"), ENCRYPTED).await;
    }
    server.postgres.set(&[("ssl", "off")]).await.unwrap();
    let logins = || server.postgres.log().matches("password authentication failed").count();
    for mode in ["", "sslmode=allow", "sslmode=prefer"] {
        // The server would log this wrong password if it arrived.
        server.expect(&format!("{remote} password=q {mode}"), tls(&["in clear text", "sslmode=disable"])).await;
    }
    assert_eq!(logins(), 0);
    server.expect(&format!("{remote} sslmode=disable"), CLEAR).await;
    server.expect(&format!("{remote} user=clear"), CLEAR).await;
    server.expect("user=nearby password=p", CLEAR).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn a_client_certificate_lets_in_or_the_server_says_what_it_has_against_it() {
    let server = TestServer::start().await;
    let issue =
        |authority: &Authority, name: &str, to: &str, validity| authority.issue(name, to, &[], validity).unwrap();
    issue(&server.ours, "good", "certificate", Validity::InForce);
    issue(&server.ours, "somebody", "somebody", Validity::InForce);
    issue(&server.ours, "expired", "certificate", Validity::Expired);
    issue(&server.ours, "revoked", "certificate", Validity::InForce);
    issue(&server.others, "good", "certificate", Validity::InForce);
    server.ours.revoke(&["revoked"]).unwrap();
    server.postgres.put(server.ours.files(&["ca.crl"]).unwrap()).await.unwrap();
    let with = |authority: &Authority, name: &str| {
        let [certificate, key] =
            ["crt", "key"].map(|end| authority.path(&format!("{name}.{end}")).display().to_string());
        format!("user=certificate sslmode=require sslcert={certificate} sslkey={key}")
    };
    server.expect(&with(&server.ours, "good"), ENCRYPTED).await;
    let none = refused(&["connection requires a valid client certificate", "set sslcert and sslkey"]);
    server.expect("user=certificate", none).await;
    let other = refused(&["certificate authentication failed for user \"certificate\"", "pg_ident.conf"]);
    server.expect(&with(&server.ours, "somebody"), other).await;
    // If the connection ends before the server's reason arrives, the message does not contain it.
    server
        .expect(
            &with(&server.ours, "expired"),
            tls(&["the client certificate", "expired.crt", "set sslcert and sslkey"]),
        )
        .await;
    server.expect(&with(&server.ours, "revoked"), tls(&["the client certificate", "revoked.crt"])).await;
    server.expect(&with(&server.others, "good"), tls(&["the client certificate", "good.crt"])).await;
    let mixed = with(&server.ours, "good").replace("good.key", "somebody.key");
    server.expect(&mixed, tls(&["could not use certificate", "must belong together"])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs servers"]
async fn passwords_come_from_files_that_may_change_between_connections() {
    let server = TestServer::start().await;
    let client = connect(&server.postgres.url()).await.unwrap();
    let [file, passfile, conninfo] = ["password", "passfile", "conninfo"].map(|name| server.ours.path(name));
    let text = format!("{} user=word", server.address);
    let mut by_file = ConnectOptions::parse(&text).unwrap();
    let mut by_conninfo = by_file.clone();
    let by_passfile = ConnectOptions::parse(&format!("{text} passfile={}", passfile.display())).unwrap();
    (by_file.password_file, by_conninfo.conninfo_file) = (Some(file.clone()), Some(conninfo.clone()));
    // The connection string in the file may also change the role. The second passfile begins with a byte-order mark.
    for (password, role, before) in [(r"a:b\c", "word", "other:*:*:*:no\n"), ("ü ' %", "scram", "\u{feff}")] {
        for role in ["word", "scram"] {
            let sql = format!("ALTER ROLE {role} PASSWORD '{}'", password.replace('\'', "''"));
            client.batch_execute(&sql).await.unwrap();
        }
        fs::write(&file, format!("{password}\n")).unwrap();
        let quoted = password.replace('\\', r"\\").replace('\'', r"\'");
        fs::write(&conninfo, format!("host=x user={role} password='{quoted}'\n")).unwrap();
        let escaped = password.replace('\\', r"\\").replace(':', r"\:");
        let lines = format!("{before}db.test:{}:postgres:word:{escaped}\n", server.postgres.port());
        fs::write(&passfile, lines).unwrap();
        fs::set_permissions(&passfile, Permissions::from_mode(0o600)).unwrap();
        for options in [&by_file, &by_passfile, &by_conninfo] {
            assert!(sql(options).await.unwrap() && stream(options).await.unwrap(), "{password}");
        }
    }
    fs::set_permissions(&passfile, Permissions::from_mode(0o640)).unwrap();
    let fault = sql(&by_passfile).await.unwrap_err();
    assert_eq!((fault.code, fault.hint), (AUTHENTICATION, Some(format!("chmod 600 {}", passfile.display()))));
    fs::remove_file(&file).unwrap();
    assert_eq!(stream(&by_file).await.unwrap_err().code, CONNECT_OPTIONS);
}
