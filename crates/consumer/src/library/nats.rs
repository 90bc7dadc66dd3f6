//! The settings for the connection to the NATS server, and the code that connects with them.

use std::error::Error as StdError;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::{Client, ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use waljet_fault::Fault;
use waljet_stream::Requests;

use super::tls;
use crate::error::BROKER;

/// How long to wait until the client has taken a list of servers. Without a connection, it takes the list later.
const SERVER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// A NATS server, and how to log in. A URL alone is enough in many cases.
///
/// ```
/// use waljet_consumer::Nats;
///
/// let nats = Nats::new("tls://nats.example:4222").credentials("/run/secrets/billing.creds");
/// ```
#[derive(Clone)]
pub struct Nats {
    url: String,
    credentials: Option<PathBuf>,
    authorities: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    nkey: Option<String>,
    tls_first: bool,
    api_prefix: String,
    inbox_prefix: Option<String>,
}

impl Nats {
    /// Names the server, or several ones with commas between them. A URL can have a user and a password, or a token.
    ///
    /// If any URL begins with `tls://`, each connection needs TLS, also one to another server of the cluster. So it does
    /// with [`authorities`](Self::authorities) or an [`identity`](Self::identity).
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            credentials: None,
            authorities: None,
            identity: None,
            nkey: None,
            tls_first: false,
            api_prefix: "$JS.API".to_owned(),
            inbox_prefix: None,
        }
    }

    /// Sets the file with the user's credentials (`.creds`).
    #[must_use]
    pub fn credentials(mut self, file: impl Into<PathBuf>) -> Self {
        self.credentials = Some(file.into());
        self
    }

    /// Sets the file with the authorities (PEM) that sign the server's certificate.
    #[must_use]
    pub fn authorities(mut self, file: impl Into<PathBuf>) -> Self {
        self.authorities = Some(file.into());
        self
    }

    /// Sets the files with the client's certificate and key (PEM).
    #[must_use]
    pub fn identity(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Sets the seed of the user's NKey, which begins with `SU`.
    #[must_use]
    pub fn nkey(mut self, seed: impl Into<String>) -> Self {
        self.nkey = Some(seed.into());
        self
    }

    /// Begins with TLS at once, for a server with `handshake_first`.
    #[must_use]
    pub fn tls_first(mut self) -> Self {
        self.tls_first = true;
        self
    }

    /// Names the JetStream domain of the stream, if the server is outside of it, as a leaf node is.
    #[must_use]
    pub fn domain(self, domain: impl Into<String>) -> Self {
        self.api_prefix(format!("$JS.{}.API", domain.into()))
    }

    /// Sets the prefix under which the account has imported the JetStream API. It replaces a domain.
    #[must_use]
    pub fn api_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.api_prefix = prefix.into();
        self
    }

    /// Sets the prefix of the reply subjects, for a user that may not subscribe to `_INBOX.>`.
    #[must_use]
    pub fn inbox_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.inbox_prefix = Some(prefix.into());
        self
    }

    /// Connects and logs in.
    pub(crate) async fn connect(self) -> Result<Requests, Fault> {
        let failed = |cause: Box<dyn StdError + Send + Sync>| {
            Fault::new(BROKER, "could not connect to the NATS server")
                .hint("check its URL and the credentials")
                .cause(cause)
        };
        let mut options = ConnectOptions::new().name("waljet-consumer");
        if let Some(file) = self.credentials {
            let bytes = tls::read_file(&file).map_err(failed)?;
            options = options.credentials(&String::from_utf8_lossy(&bytes)).map_err(|error| failed(error.into()))?;
        }
        if let Some(seed) = self.nkey {
            options = options.nkey(seed.trim().to_owned());
        }
        // A cluster announces IP addresses, which the certificates of its servers may contain instead of a common name.
        options = options.verify_discovered_servers_by_ip();
        if let Some(prefix) = self.inbox_prefix {
            options = options.custom_inbox_prefix(prefix.trim_end_matches('.'));
        }
        let has_certificates = self.authorities.is_some() || self.identity.is_some();
        options = options.tls_client_config(tls::config(self.authorities.as_deref(), self.identity).map_err(failed)?);
        let urls: Result<Vec<ServerAddr>, _> = self.url.split(',').map(|url| url.trim().parse()).collect();
        let urls = urls.map_err(|error| failed(error.into()))?;
        let needs_tls = has_certificates || urls.iter().any(ServerAddr::tls_required);
        options = match (self.tls_first, needs_tls) {
            (true, _) => options.tls_first(),
            (false, true) => options.require_tls(true),
            // Otherwise the TLS configuration alone would make TLS mandatory.
            (false, false) => options.tls_optional(),
        };
        // The client ignores the login in a URL.
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        options = match urls.iter().find_map(|url| Some((url.username()?, url.password()))) {
            Some((user, Some(password))) => options.user_and_password(decoded(user), decoded(password)),
            Some((token, None)) => options.token(decoded(token)),
            None => options,
        };
        // The server's greeting lists the other servers of the cluster. If it comes before TLS, anybody on the network
        // can add an address, and the client would send its login there in plain text. So that list is ignored, and
        // `add_announced_servers` adds the servers after connecting, with the right scheme.
        let distrusts_greeting = needs_tls && !self.tls_first && !urls.iter().any(ServerAddr::is_websocket);
        if distrusts_greeting {
            options = options.ignore_discovered_servers();
        }
        let client = options.connect(urls.clone()).await.map_err(|error| failed(error.into()))?;
        if distrusts_greeting {
            add_announced_servers(&client, urls).await;
        }
        Ok(Requests::new(client, &self.api_prefix))
    }
}

/// Lets the client reconnect to the other servers of the cluster. They need TLS, as this one does.
async fn add_announced_servers(client: &Client, mut urls: Vec<ServerAddr>) {
    let info = client.server_info();
    for url in &info.connect_urls {
        let host = url.split_once("://").map_or(url.as_str(), |(_, host)| host);
        urls.extend(format!("tls://{host}").parse::<ServerAddr>().ok());
    }
    let _ = tokio::time::timeout(SERVER_LIST_TIMEOUT, client.set_server_pool(urls)).await;
}

impl From<&str> for Nats {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl From<String> for Nats {
    fn from(url: String) -> Self {
        Self::new(url)
    }
}

/// Shows no URL, which may contain a password.
impl fmt::Debug for Nats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nats").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use async_nats::rustls::crypto::CryptoProvider;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Whoever asks rustls for the provider of the process installs one, or panics if a service has enabled two.
    #[tokio::test]
    async fn a_handshake_needs_no_crypto_provider_of_the_process() {
        const HANDSHAKE: u8 = 22;
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nats = Nats::new(format!("tls://{}", server.local_addr().unwrap())).tls_first();
        let first_byte = async { server.accept().await.unwrap().0.read_u8().await.unwrap() };
        let (first_byte, _) = tokio::join!(first_byte, Box::pin(nats.connect()));
        assert_eq!(first_byte, HANDSHAKE);
        assert!(CryptoProvider::get_default().is_none());
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn an_endless_file_is_refused() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nats = Nats::new(server.local_addr().unwrap().to_string());
        let endless = "/dev/zero";
        let with_identity = nats.clone().identity(endless, endless);
        for nats in [nats.clone().credentials(endless), nats.authorities(endless), with_identity] {
            let why = Box::pin(nats.connect()).await.unwrap_err().summary();
            assert!(why.contains("/dev/zero is larger than 16 MiB"), "{why}");
        }
    }
}
