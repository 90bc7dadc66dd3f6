//! The options of the sink, which publishes the relay's events: the NATS connection, the stream, and the publisher.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use waljet_event::SubjectSpace;
use waljet_fault::{Action, Fault};
use waljet_pipeline::PublisherMode;
pub(crate) use waljet_pipeline::read_back::Matching;

use crate::error;

/// The servers, and how to connect to them.
#[derive(Clone, PartialEq, Eq)]
pub struct NatsOptions {
    /// Addresses such as `nats://host:4222`; one reachable server is enough. User and password in an address are used
    /// if `auth` is [`Auth::None`].
    pub servers: Vec<String>,
    /// A file with the addresses, separated by commas or blanks; it is read again for each connection.
    pub servers_file: Option<PathBuf>,
    /// The credentials of the client.
    pub auth: Auth,
    /// Encryption.
    pub tls: TlsOptions,
    /// The name of the connection, which `nats server report connections` shows.
    pub name: String,
    /// The JetStream domain; cannot be combined with `api_prefix`.
    pub domain: Option<String>,
    /// The subject prefix of the JetStream API, if the account imports it under another name than `$JS.API`.
    pub api_prefix: Option<String>,
    /// The prefix of reply subjects, if the user is not allowed to subscribe to `_INBOX.>`.
    pub inbox_prefix: Option<String>,
    /// How long one server may take to respond, for a connection and for a request.
    pub connect_timeout: Duration,
    /// The interval of pings. The connection ends when two are unanswered and the third is due.
    pub ping_interval: Duration,
}

/// The default timeout for connections and requests. Readiness must report an unresponsive server within 10 s.
pub(crate) const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default ping interval. A dead idle connection is detected after three intervals, which is also within 10 s.
pub(crate) const DEFAULT_PING_INTERVAL: Duration = Duration::from_secs(3);

impl NatsOptions {
    /// Returns the addresses of the servers, for messages.
    #[must_use]
    pub fn describe(&self) -> String {
        self.servers.iter().map(|server| without_credentials(server)).collect::<Vec<_>>().join(", ")
    }
}

impl Default for NatsOptions {
    fn default() -> Self {
        Self {
            servers: vec!["nats://127.0.0.1:4222".to_owned()],
            servers_file: None,
            auth: Auth::None,
            tls: TlsOptions::default(),
            name: "waljet".to_owned(),
            domain: None,
            api_prefix: None,
            inbox_prefix: None,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            ping_interval: DEFAULT_PING_INTERVAL,
        }
    }
}

impl NatsOptions {
    /// Returns the prefix of JetStream API subjects.
    #[must_use]
    pub fn js_prefix(&self) -> String {
        match (&self.api_prefix, &self.domain) {
            (Some(prefix), _) => prefix.trim_end_matches('.').to_owned(),
            (None, Some(domain)) => format!("$JS.{domain}.API"),
            (None, None) => "$JS.API".to_owned(),
        }
    }
}

impl fmt::Debug for NatsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<String> = self.servers.iter().map(|server| without_credentials(server)).collect();
        f.debug_struct("NatsOptions")
            .field("servers", &servers)
            .field("auth", &self.auth)
            .field("tls", &self.tls)
            .field("name", &self.name)
            .field("domain", &self.domain)
            .field("api_prefix", &self.api_prefix)
            .field("inbox_prefix", &self.inbox_prefix)
            .field("connect_timeout", &self.connect_timeout)
            .field("ping_interval", &self.ping_interval)
            .finish()
    }
}

/// Returns a server's address without its user and password.
#[must_use]
pub(crate) fn without_credentials(server: &str) -> String {
    let (scheme, rest) = server.trim().split_once("://").unwrap_or(("nats", server.trim()));
    let host = rest.rsplit_once('@').map_or(rest, |(_, host)| host);
    format!("{scheme}://{host}")
}

/// A string that is redacted in logs and error messages.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(SecretSource);

/// Where a secret is stored.
#[derive(Clone, PartialEq, Eq)]
enum SecretSource {
    Inline(String),
    File(PathBuf),
}

impl Secret {
    /// Creates a secret that is read from a file each time, so that it can be rotated.
    #[must_use]
    pub fn in_file(path: impl Into<PathBuf>) -> Self {
        Self(SecretSource::File(path.into()))
    }

    /// Returns the text, without a line break at the end of the file.
    pub(crate) fn read(&self) -> Result<String, Fault> {
        match &self.0 {
            SecretSource::Inline(text) => Ok(text.clone()),
            SecretSource::File(path) => {
                let text = waljet_tls::read_text(path).map_err(|error| {
                    let what = format!("could not read the secret in {:?}", path.display().to_string());
                    Fault::acting(error::OPTIONS, Action::Retry, what)
                        .hint("check the path, and that the user of this process may read the file")
                        .cause(error)
                })?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
        }
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(SecretSource::Inline(text.to_owned()))
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(SecretSource::Inline(text))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

/// The credentials of the client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Auth {
    /// None.
    #[default]
    None,
    /// A token.
    Token(Secret),
    /// A user and a password.
    UserPassword {
        /// The user.
        user: String,
        /// The password.
        password: Secret,
    },
    /// A credentials file with a JWT and a seed, read again for each connection.
    Credentials(PathBuf),
    /// The seed of an nkey.
    NKey(Secret),
    /// A user JWT, and the seed of its key.
    Jwt {
        /// The JWT.
        jwt: Secret,
        /// The seed.
        seed: Secret,
    },
}

/// Encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// Whether to reject a server without encryption even if no file and no address asks for TLS.
    pub required: bool,
    /// Whether to start encryption before the server's first message (`handshake_first` on the server).
    pub first: bool,
    /// The trusted certificates, in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// The client's certificate; needs `key_file`.
    pub cert_file: Option<PathBuf>,
    /// The key of the client's certificate.
    pub key_file: Option<PathBuf>,
}

/// The stream: `init` creates it with these settings, and `check` compares them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamOptions {
    /// The stream's name.
    pub stream: String,
    /// The subjects that events are routed to, such as `outbox.>`.
    pub subject_space: SubjectSpace,
    /// How many servers store it; `None` for three if the cluster can place them, and otherwise one.
    pub replicas: Option<usize>,
    /// How long the server remembers message ids.
    pub duplicate_window: Duration,
    /// How long messages are kept; `None` means without limit.
    pub max_age: Option<Duration>,
    /// How many bytes are kept. At this limit, the server rejects new messages (`discard: new`), and does not remove
    /// old ones.
    pub max_bytes: Option<u64>,
    /// The largest message, including its headers.
    pub max_msg_size: Option<u32>,
    /// Whether rows may set their own headers. If so, `check` also verifies the stream's `allow_rollup`.
    pub row_headers: bool,
    /// Whether transactions are stored as a whole ([`ModeChoice::Atomic`]). The stream must allow it.
    pub atomic: bool,
    /// Whether waljet may write notes for its readers into the metadata or description of a stream that it creates.
    /// It never changes another stream: a service that declares that stream at each start would fail.
    pub notes: bool,
    /// Whether the relay is configured to keep a journal: a record of the event at each sequence, from which it can
    /// restore lost messages. A stream without a note does not show this.
    pub has_journal: bool,
}

/// The server's own default, which is longer than a restart of the relay.
pub(crate) const DEFAULT_DUPLICATE_WINDOW: Duration = Duration::from_secs(120);

impl Default for StreamOptions {
    fn default() -> Self {
        Self {
            stream: "OUTBOX".to_owned(),
            subject_space: "outbox.>".into(),
            replicas: None,
            duplicate_window: DEFAULT_DUPLICATE_WINDOW,
            max_age: None,
            max_bytes: None,
            max_msg_size: None,
            row_headers: true,
            atomic: false,
            notes: true,
            has_journal: true,
        }
    }
}

/// How the sink publishes: the mode, the number of messages in flight, and the acknowledgement timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublisherOptions {
    /// How messages are kept in order.
    pub mode: ModeChoice,
    /// Whether other applications also use the stream (`publisher.shared`). This turns fencing off: no message has a
    /// `Nats-Expected-…` header, so `chain` mode becomes `serial`.
    pub shared: bool,
    /// Whether each table has a column for the ordering key. Otherwise only the order of the whole stream is useful.
    pub has_keys: bool,
    /// The maximum number of unacknowledged messages in fast and chain mode; from 1 to `MAX_WINDOW`.
    pub window: usize,
    /// How long the oldest unacknowledged message may wait after it was sent.
    pub ack_timeout: Duration,
    /// How events are identified when the stream is read back.
    pub matching: Matching,
}

impl PublisherOptions {
    /// Returns the mode that `auto` chooses without batches, if the stream is declared as shared.
    #[must_use]
    pub(crate) fn shared_fallback(&self) -> Option<PublisherMode> {
        self.shared.then_some(if self.has_keys { PublisherMode::Lanes } else { PublisherMode::Serial })
    }
}

/// The default number of messages in flight, which equals the pipeline's limit of unacknowledged events.
pub(crate) const DEFAULT_WINDOW: usize = waljet_pipeline::DEFAULT_MAX_EVENTS;
/// The maximum number of messages in flight. A larger window would only increase latency.
pub(crate) const MAX_WINDOW: usize = waljet_pipeline::read_back::MAX_REORDERING;
/// The default acknowledgement timeout. Readiness must report an unresponsive server within 10 s.
pub(crate) const DEFAULT_ACK_TIMEOUT: Duration = Duration::from_secs(5);

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            mode: ModeChoice::Auto,
            shared: false,
            has_keys: true,
            window: DEFAULT_WINDOW,
            ack_timeout: DEFAULT_ACK_TIMEOUT,
            matching: Matching::Position,
        }
    }
}

/// The configured publisher mode. The `publish` module describes how each mode keeps events in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ModeChoice {
    /// Fast if server and stream support batches. Otherwise lanes if the stream also stores other subjects. Otherwise
    /// chain, and serial while another publisher writes to the stream.
    #[default]
    Auto,
    /// Always atomic: server and stream must support atomic batches.
    Atomic,
    /// Always fast: server and stream must support fast-ingest batches.
    Fast,
    /// Always chain: the stream must have no other publisher.
    Chain,
    /// Always one message of each ordering key at a time.
    Lanes,
    /// Always one message at a time.
    Serial,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_shows_in_debug_output() {
        let auths = [
            Auth::Token(Secret::from("hush")),
            Auth::UserPassword { user: "u".into(), password: Secret::from("hush") },
            Auth::NKey(Secret::from("hush")),
            Auth::Jwt { jwt: Secret::from("hush"), seed: Secret::from("hush") },
        ];
        for auth in auths {
            let options = NatsOptions { auth, servers: vec!["nats://u:hush@h:1".into()], ..NatsOptions::default() };
            assert!(!format!("{options:?}").contains("hush"), "{options:?}");
        }
    }

    #[test]
    fn a_broker_that_does_not_respond_is_detected_within_10_s() {
        // The connection ends at the third ping that is due. After a late acknowledgement, the search for the reason
        // takes up to one more second.
        let idle = DEFAULT_PING_INTERVAL * 3;
        let busy = DEFAULT_ACK_TIMEOUT + Duration::from_secs(1);
        assert!(idle.max(busy).max(DEFAULT_CONNECT_TIMEOUT) < Duration::from_secs(10));
    }

    #[test]
    fn a_server_is_shown_without_user_and_password() {
        for (text, expected) in [
            ("nats://u:p@h:4222", "nats://h:4222"),
            ("tls://u:p@x@h", "tls://h"),
            ("h:4222", "nats://h:4222"),
            ("token@h", "nats://h"),
        ] {
            assert_eq!(without_credentials(text), expected);
        }
    }

    #[test]
    fn the_prefix_of_the_api_follows_domain_and_import() {
        let prefix = |domain: Option<&str>, api: Option<&str>| {
            NatsOptions { domain: domain.map(Into::into), api_prefix: api.map(Into::into), ..NatsOptions::default() }
                .js_prefix()
        };
        assert_eq!(prefix(None, None), "$JS.API");
        assert_eq!(prefix(Some("hub"), None), "$JS.hub.API");
        assert_eq!(prefix(Some("hub"), Some("from.hub.")), "from.hub");
    }
}
