//! The TLS configuration for the connection to NATS.
//!
//! The client library would ask rustls for the crypto provider of the process. That panics in a service that enables
//! both ring and aws-lc-rs, so the provider is named here.

use std::error::Error as StdError;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_nats::rustls::client::ResolvesClientCert;
use async_nats::rustls::crypto::{CryptoProvider, ring};
use async_nats::rustls::pki_types::pem::PemObject;
use async_nats::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use async_nats::rustls::sign::CertifiedKey;
use async_nats::rustls::{ClientConfig, RootCertStore, SignatureScheme};

type BoxedError = Box<dyn StdError + Send + Sync>;

/// The largest file with certificates, a key or credentials.
const MAX_FILE_MIB: usize = 16;

/// Reads a file up to the limit. It may be a pipe or a device, so its size is not known before.
pub(crate) fn read_file(file: &Path) -> Result<Vec<u8>, BoxedError> {
    let mut bytes = Vec::new();
    let limit = MAX_FILE_MIB << 20;
    let read = File::open(file).and_then(|opened| opened.take(limit as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("read {}: {error}", file.display()))? > limit {
        return Err(format!("{} is larger than {MAX_FILE_MIB} MiB, which is the limit", file.display()).into());
    }
    Ok(bytes)
}

/// Builds a configuration that trusts the authorities in a file, or else those of the machine. `identity` has the
/// client's certificate and key.
pub(crate) fn config(
    authorities: Option<&Path>,
    identity: Option<(PathBuf, PathBuf)>,
) -> Result<ClientConfig, BoxedError> {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange; a service can install another provider")]
    let provider = CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring::default_provider()));
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match authorities {
        Some(file) => certificates(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let identity = Identity { certificate, key, provider };
    identity.read()?;
    Ok(builder.with_client_cert_resolver(Arc::new(identity)))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, BoxedError> {
    let all = CertificateDer::pem_slice_iter(&read_file(file)?).collect::<Result<Vec<_>, _>>();
    all.map_err(|error| format!("read certificates from {}: {error}", file.display()).into())
}

/// The client's files. They are read for each connection, since certificates are renewed while a service runs.
#[derive(Debug)]
struct Identity {
    certificate: PathBuf,
    key: PathBuf,
    provider: Arc<CryptoProvider>,
}

impl Identity {
    fn read(&self) -> Result<CertifiedKey, BoxedError> {
        let key = PrivateKeyDer::from_pem_slice(&read_file(&self.key)?);
        let key = key.map_err(|error| format!("read a key from {}: {error}", self.key.display()))?;
        Ok(CertifiedKey::new(certificates(&self.certificate)?, self.provider.key_provider.load_private_key(key)?))
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let read = self.read().inspect_err(|error| tracing::warn!(%error, "connecting to NATS without a certificate"));
        read.ok().map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        true
    }
}
