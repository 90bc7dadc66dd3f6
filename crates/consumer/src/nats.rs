//! The connection to the NATS server.

use std::error::Error as StdError;
use std::fmt;
use std::path::PathBuf;

use async_nats::jetstream::{self, Context};
use async_nats::{ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use waljet_fault::Fault;

use crate::error::BROKER;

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
}

impl Nats {
    /// Names the server, or several ones with commas between them. A URL can have a user and a password, or a token.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), credentials: None, authorities: None, identity: None }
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

    pub(crate) async fn connect(self) -> Result<Context, Fault> {
        let failed = |cause: Box<dyn StdError + Send + Sync>| {
            Fault::new(BROKER, "could not connect to the NATS server")
                .hint("check its URL and the credentials")
                .cause(cause)
        };
        let mut options = ConnectOptions::new().name("waljet-consumer");
        if let Some(file) = self.credentials {
            options = options.credentials_file(file).await.map_err(|error| failed(error.into()))?;
        }
        if let Some(file) = self.authorities {
            options = options.add_root_certificates(file);
        }
        if let Some((certificate, key)) = self.identity {
            options = options.add_client_certificate(certificate, key);
        }
        let urls: Result<Vec<ServerAddr>, _> = self.url.split(',').map(|url| url.trim().parse()).collect();
        let urls = urls.map_err(|error| failed(error.into()))?;
        // The client ignores the login in a URL.
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        options = match urls.iter().find_map(|url| Some((url.username()?, url.password()))) {
            Some((user, Some(password))) => options.user_and_password(decoded(user), decoded(password)),
            Some((token, None)) => options.token(decoded(token)),
            None => options,
        };
        let client = options.connect(urls).await.map_err(|error| failed(error.into()))?;
        Ok(jetstream::new(client))
    }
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
