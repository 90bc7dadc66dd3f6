//! Verifies a server's certificate, at the three levels that libpq also has: not at all, its chain of trust, or its
//! chain and its host name.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use waljet_fault::Fault;

use crate::TlsSettings;
use crate::public_key::verify_possession;

/// How strictly a server is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verify {
    /// Not at all: the session is only encrypted.
    Nothing,
    /// The certificate must be signed by a trusted authority, and be currently valid (like `verify-ca` in libpq).
    Authority,
    /// Like `Authority`, and the certificate must also match the host name (like `verify-full` in libpq).
    Name,
}

/// Verifies certificates according to the settings.
#[derive(Debug)]
pub(crate) struct Verifier {
    verify: Verify,
    /// The certificates that were configured as authorities; `None` for those that the machine trusts.
    given: Option<(RootCertStore, Vec<CertificateDer<'static>>)>,
    /// The names that a server may have if only its address is known.
    hosts: Vec<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    pub(crate) fn new(session: &TlsSettings<'_>, provider: Arc<CryptoProvider>, hosts: &[&str]) -> Result<Self, Fault> {
        let given = match session.authorities.filter(|_| session.verify != Verify::Nothing) {
            None => None,
            Some(path) => {
                let (mut roots, given) = (RootCertStore::empty(), session.certificates(path)?);
                for certificate in &given {
                    roots.add(certificate.clone()).map_err(|error| {
                        let what = format!(
                            "{} contains a certificate that cannot be used as a CA certificate",
                            path.display()
                        );
                        session.fault(what).cause(error)
                    })?;
                }
                Some((roots, given))
            }
        };
        let hosts = hosts.iter().filter_map(|host| ServerName::try_from((*host).to_owned()).ok()).collect();
        Ok(Self { verify: session.verify, given, hosts, provider })
    }

    /// Verifies only that the server has the key of its certificate.
    fn verify_possession(
        &self,
        certificate: &CertificateDer<'_>,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let supported = &self.provider.signature_verification_algorithms;
        verify_possession(certificate, message, signature, supported).map(|()| HandshakeSignatureValid::assertion())
    }

    fn verify_authority(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let Some((roots, given)) = &self.given else {
            return verify_server_cert_signed_by_trust_anchor(&parsed, &system_roots(), intermediates, now, algorithms);
        };
        match verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms) {
            Err(error) if is_ca_used_as_leaf(&error) && given.contains(certificate) => Ok(()),
            verified => verified,
        }
    }
}

/// Returns the system's trusted root certificates. Loading them takes milliseconds, and webhooks open many connections,
/// so they are loaded lazily and cached briefly.
fn system_roots() -> Arc<RootCertStore> {
    const CACHE_TTL: Duration = Duration::from_secs(10);
    static LAST: Mutex<Option<(Arc<RootCertStore>, Instant)>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    last.take_if(|(_, read)| read.elapsed() >= CACHE_TTL);
    Arc::clone(&last.get_or_insert_with(|| (Arc::new(load_system_roots()), Instant::now())).0)
}

fn load_system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    // Minimal container images have no root certificates.
    if roots.is_empty() {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
    roots
}

/// Returns whether the only problem is that the server presents a CA certificate, as created by `openssl req -x509`. If
/// that certificate is itself a configured authority, it is as trustworthy as any certificate that it signs.
fn is_ca_used_as_leaf(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
    other.0.to_string() == "CaUsedAsEndEntity"
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verify == Verify::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        self.verify_authority(certificate, intermediates, now)?;
        if self.verify == Verify::Name {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let by_address = matches!(name, ServerName::IpAddress(_));
            let is_known = || by_address && self.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok());
            verify_server_name(&parsed, name).or_else(|error| if is_known() { Ok(()) } else { Err(error) })?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.verify == Verify::Nothing {
            return self.verify_possession(certificate, message, signature);
        }
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.verify == Verify::Nothing {
            return self.verify_possession(certificate, message, signature);
        }
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
