//! A fault-injecting proxy between the consumer and PostgreSQL, which makes the database fail for this consumer only.
//!
//! It injects two faults: an *outage* closes all connections and rejects new ones for a while, and a *failed commit*
//! closes one connection just before the server would get its `COMMIT`.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_postgres::ConnectOptions;

use crate::listener::Listener;

/// How long an outage lasts at most. It outlasts a few quick retries.
const OUTAGE_DURATION: Duration = Duration::from_secs(2);
/// The SQL calls that record an event as processed. Only connections that have sent one get a failed commit.
const CLAIM_CALLS: [&[u8]; 3] = [b"waljet.first_time", b"waljet.claim", b"waljet.begin_event"];
/// The values of `sslmode` with which clients may compare the host's name with the certificate. The proxy's address
/// would fail that check, so these clients connect directly.
const VERIFYING_SSL_MODES: [&str; 3] = ["require", "verify-ca", "verify-full"];
/// The characters that need no encoding in a part of a URL.
const URL_PART: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Environment variables, by name.
pub(crate) type Variables = BTreeMap<&'static str, String>;

/// The consumer's route to its database, through the proxy if possible.
#[derive(Debug)]
pub(crate) struct DatabaseProxy {
    /// The variables by which the consumer finds its database.
    pub(crate) environment: Variables,
    pub(crate) faults: Arc<DatabaseFaults>,
    /// `None` if the consumer has to connect directly.
    _listener: Option<Listener>,
}

impl DatabaseProxy {
    /// Listens on a free port of this machine.
    pub(crate) async fn start(database: &ConnectOptions) -> Result<Self, Fault> {
        let mut variables: Variables = database.environment()?.into_iter().collect();
        let faults = Arc::new(DatabaseFaults::default());
        let variable = |name| variables.get(name).cloned().unwrap_or_default();
        let mut listener = None;
        if !VERIFYING_SSL_MODES.contains(&&*variable("PGSSLMODE")) {
            let (host, port, faults) = (variable("PGHOST"), variable("PGPORT"), faults.clone());
            let serve = move |client| serve(client, (host.clone(), port.clone()), faults.clone());
            let port = listener.insert(Listener::start(serve).await?).port;
            variables.extend([("PGHOST", "127.0.0.1".to_owned()), ("PGPORT", port.to_string())]);
        }
        Ok(Self { environment: with_url(variables), faults, _listener: listener })
    }
}

/// Adds `DATABASE_URL`, for clients that take a URL.
pub(crate) fn with_url(mut variables: Variables) -> Variables {
    let part = |name| utf8_percent_encode(variables.get(name).map_or("", String::as_str), URL_PART).to_string();
    let [user, password, host, port, database] = ["PGUSER", "PGPASSWORD", "PGHOST", "PGPORT", "PGDATABASE"].map(part);
    let password = if password.is_empty() { password } else { format!(":{password}") };
    variables.insert("DATABASE_URL", format!("postgres://{user}{password}@{host}:{port}/{database}"));
    variables
}

/// Controls which faults the proxy injects.
#[derive(Debug, Default)]
pub(crate) struct DatabaseFaults {
    state: Mutex<FaultState>,
    /// Each change closes all connections.
    outages: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct FaultState {
    outage_ends: Option<Instant>,
    /// Whether the last outage has closed or rejected a connection.
    outage_was_noticed: bool,
    /// Whether the next commit of an event is made to fail.
    fails_commit: bool,
    /// How many failures have reached the consumer.
    count: u64,
}

impl DatabaseFaults {
    /// Closes all connections, and rejects new ones for a while.
    pub(crate) fn begin_outage(&self) {
        let mut state = self.state();
        (state.outage_ends, state.outage_was_noticed) = (Some(Instant::now() + OUTAGE_DURATION), false);
        self.outages.send_replace(());
    }

    /// Accepts connections again.
    pub(crate) fn end_outage(&self) {
        self.state().outage_ends = None;
    }

    pub(crate) fn is_down(&self) -> bool {
        self.state().outage_ends.is_some_and(|end| end > Instant::now())
    }

    /// Closes the next connection that commits an event, before the server gets the `COMMIT`. The proxy cannot see a
    /// `COMMIT` inside TLS.
    pub(crate) fn fail_next_commit(&self) {
        self.state().fails_commit = true;
    }

    /// Returns how many failures have reached the consumer.
    pub(crate) fn count(&self) -> u64 {
        self.state().count
    }

    /// Counts the current outage once, however many connections it affects.
    fn count_outage(&self) {
        let mut state = self.state();
        state.count += u64::from(!std::mem::replace(&mut state.outage_was_noticed, true));
    }

    /// Consumes a pending `fail_next_commit`, and counts it as a failure. Returns whether one was pending.
    fn take_commit_failure(&self) -> bool {
        let mut state = self.state();
        let fails = std::mem::take(&mut state.fails_commit);
        state.count += u64::from(fails);
        fails
    }

    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Serves one client until either side closes the connection, or a fault does.
async fn serve(client: TcpStream, (host, port): (String, String), faults: Arc<DatabaseFaults>) -> io::Result<()> {
    let mut outages = faults.outages.subscribe();
    let connection = async {
        client.set_nodelay(true)?;
        if host.starts_with('/') {
            return forward(client, UnixStream::connect(format!("{host}/.s.PGSQL.{port}")).await?, &faults).await;
        }
        let server = TcpStream::connect((&*host, port.parse().map_err(io::Error::other)?)).await?;
        server.set_nodelay(true)?;
        forward(client, server, &faults).await
    };
    if !faults.is_down() {
        tokio::select! {
            // Check for an outage first, so that no more bytes are forwarded once it has begun.
            biased;
            _ = outages.changed() => {}
            ended = connection => return ended,
        }
    }
    faults.count_outage();
    Ok(())
}

/// Copies bytes in both directions, until one side closes the connection or a commit is made to fail.
async fn forward(client: TcpStream, server: impl AsyncRead + AsyncWrite, faults: &DatabaseFaults) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let requests = async {
        let (mut bytes, mut has_claimed_event) = (Vec::with_capacity(16 << 10), false);
        while from_client.read_buf(&mut bytes).await? > 0 {
            has_claimed_event = has_claimed_event || CLAIM_CALLS.iter().any(|call| contains(&bytes, call));
            // Closing the connection instead of forwarding the `COMMIT` makes the server roll back.
            if has_claimed_event && contains_commit(&bytes) && faults.take_commit_failure() {
                break;
            }
            to_server.write_all(&bytes).await?;
            bytes.clear();
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

/// Returns whether the bytes contain a `COMMIT` statement. A wrong result only moves a fault to another moment.
fn contains_commit(bytes: &[u8]) -> bool {
    contains(bytes, b"commit\0") || contains(bytes, b"commit;")
}

fn contains(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window.eq_ignore_ascii_case(text))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_that_may_verify_the_certificate_connects_directly() {
        let url = "postgres://us%40er:p%2Fw@db.example:5433/my%20shop";
        let proxy = DatabaseProxy::start(&ConnectOptions::parse(&format!("{url}?sslmode=verify-full")).unwrap()).await;
        assert_eq!(proxy.unwrap().environment["DATABASE_URL"], url);
    }

    /// Returns whether the text comes back.
    async fn echoes(client: &mut TcpStream, text: &str) -> bool {
        let mut reply = vec![0; text.len()];
        client.write_all(text.as_bytes()).await.is_ok() && client.read_exact(&mut reply).await.is_ok()
    }

    #[tokio::test]
    async fn an_outage_closes_all_connections_and_a_failed_commit_only_that_of_the_event() {
        let echo = |mut client: TcpStream| async move {
            let (mut from, mut to) = client.split();
            tokio::io::copy(&mut from, &mut to).await.map(drop)
        };
        let server = Listener::start(echo).await.unwrap();
        let database = ConnectOptions::parse(&format!("postgres://a:b@127.0.0.1:{}/c", server.port)).unwrap();
        let proxy = DatabaseProxy::start(&database).await.unwrap();
        let address = format!("127.0.0.1:{}", proxy.environment["PGPORT"]);
        let connect = async || TcpStream::connect(&address).await.unwrap();
        let (mut marking, mut other, faults) = (connect().await, connect().await, &proxy.faults);

        faults.fail_next_commit();
        assert!(echoes(&mut other, "COMMIT\0").await);
        assert!(echoes(&mut marking, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT waljet.claim('1')\0").await);
        assert!(!echoes(&mut marking, "CLOSE waljet_guard; COMMIT\0").await);
        assert!(echoes(&mut other, "SELECT 1\0").await);

        faults.begin_outage();
        assert!(!echoes(&mut other, "SELECT 1\0").await);
        faults.end_outage();
        assert!(echoes(&mut connect().await, "SELECT waljet.first_time('a', 'b'); COMMIT\0").await);
        assert_eq!(faults.count(), 2);
    }
}
