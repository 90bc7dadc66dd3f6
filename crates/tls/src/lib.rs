//! TLS for the connections to PostgreSQL and NATS: trusted certificate authorities, client certificates, and
//! explanations of handshake failures.
//!
//! This is a separate crate because both connections must follow the same rules, while the PostgreSQL crate must not
//! depend on the NATS crate, and the pipeline between them must depend on neither sockets nor TLS. [`TlsSettings`]
//! contains the settings, [`TlsSettings::prepare`] reads the files, and [`FailureExplainer::explain`] converts a
//! failure into a fault with a hint.

#![forbid(unsafe_code)]

mod ciphers;
mod explain;
mod public_key;
mod reloading;
mod text;
mod verify;
mod weakness;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use self::ciphers::ring_provider;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};
pub use text::{MAX_FILE_BYTES, decode, decode_lossy, read_bytes, read_limited, read_lines, read_text};
pub use verify::Verify;
use waljet_fault::{Code, Fault};
pub use weakness::Weakness;

/// The TLS settings of a connection. The files are read again for each connection, so renewed certificates take effect
/// without a restart.
#[derive(Clone, Copy, Debug)]
pub struct TlsSettings<'a> {
    /// How strictly the server is verified.
    pub verify: Verify,
    /// The authorities that may sign the server's certificate, PEM; `None` for those that the machine trusts.
    pub authorities: Option<&'a Path>,
    /// The client's certificate chain and its unencrypted key, PEM.
    pub identity: Option<(&'a Path, &'a Path)>,
    /// The configuration keys to mention in hints.
    pub names: &'static SettingNames,
}

/// The configuration keys that hints mention, and the error code of TLS faults.
#[derive(Debug)]
pub struct SettingNames {
    /// The error code.
    pub code: Code,
    /// The setting that names the authorities.
    pub authorities: &'static str,
    /// The settings that name the client's certificate and key.
    pub identity: (&'static str, &'static str),
    /// The setting that accepts a certificate with another name, if there is one.
    pub any_name: Option<&'static str>,
}

/// A rustls configuration that is ready for a handshake.
#[derive(Debug)]
pub struct PreparedTls {
    /// The configuration for rustls.
    pub config: ClientConfig,
    /// Explains failures of the session.
    pub explainer: FailureExplainer,
}

/// Explains why a session failed. For this it remembers the settings of the session, and whether the server asked for
/// a certificate.
#[derive(Clone, Debug)]
pub struct FailureExplainer {
    names: &'static SettingNames,
    /// The paths of the CA file and the client certificate, for messages.
    authorities: Option<String>,
    certificate: Option<String>,
    /// Whether the server has asked for a client certificate.
    asked: Arc<AtomicBool>,
}

impl TlsSettings<'_> {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// A file cannot be read, or has the wrong content.
    pub fn prepare(&self) -> Result<PreparedTls, Fault> {
        self.prepare_for(&[])
    }

    /// Like [`prepare`](Self::prepare), for a cluster whose servers announce each other by address: the certificate of
    /// such a server may contain one of these names instead of its address.
    pub(crate) fn prepare_for(&self, hosts: &[&str]) -> Result<PreparedTls, Fault> {
        let provider = Arc::new(ciphers::provider());
        let asked = Arc::new(AtomicBool::new(false));
        let key = match self.identity {
            None => None,
            Some((certificate, key)) => Some(Arc::new(self.identity(certificate, key)?)),
        };
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| self.fault("could not choose TLS versions").cause(error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verify::Verifier::new(self, provider, hosts)?))
            .with_client_cert_resolver(Arc::new(ClientCertResolver { key, asked: Arc::clone(&asked) }));
        let shown = |path: &Path| path.display().to_string();
        let explainer = FailureExplainer {
            names: self.names,
            authorities: self.authorities.map(shown),
            certificate: self.identity.map(|(certificate, _)| shown(certificate)),
            asked,
        };
        Ok(PreparedTls { config, explainer })
    }

    /// Loads the client's certificate chain and its private key.
    fn identity(&self, certificate: &Path, key: &Path) -> Result<CertifiedKey, Fault> {
        let (certificates, (certificate_setting, key_setting)) = (self.certificates(certificate)?, self.names.identity);
        let unread = || {
            let what = format!("could not read a private key from {}", key.display());
            self.fault(what).hint(format!("{key_setting} must name a PEM file with an unencrypted key"))
        };
        let pem = read_lines(key).map_err(|error| unread().cause(error))?;
        let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| unread().cause(error))?;
        CertifiedKey::from_der(certificates, der, &ring_provider()).map_err(|error| {
            let what = format!("could not use certificate {} with key {}", certificate.display(), key.display());
            self.fault(what).hint(format!("{certificate_setting} and {key_setting} must belong together")).cause(error)
        })
    }

    fn certificates(&self, path: &Path) -> Result<Vec<CertificateDer<'static>>, Fault> {
        let unread = || self.fault(format!("could not read the certificates in {}", path.display()));
        let pem = read_lines(path).map_err(|error| unread().cause(error))?;
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let all = all.map_err(|error| unread().cause(error))?;
        if all.is_empty() { Err(self.fault(format!("{} contains no certificate", path.display()))) } else { Ok(all) }
    }

    fn fault(&self, message: impl Into<String>) -> Fault {
        Fault::new(self.names.code, message)
    }
}

/// Sends the client's certificate, and notes that the server asked for one.
#[derive(Debug)]
struct ClientCertResolver {
    key: Option<Arc<CertifiedKey>>,
    asked: Arc<AtomicBool>,
}

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        self.key.clone()
    }

    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}
