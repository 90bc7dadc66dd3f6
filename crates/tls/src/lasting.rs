//! TLS for a client that connects again by itself, and keeps its configuration for that.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use waljet_fault::Fault;

use crate::verify::Verifier;
use crate::{Names, Prepared, Session, Verify};

impl Session<'_> {
    /// Like [`prepare_for`](Self::prepare_for), but the result reads the files again in each handshake.
    ///
    /// It sets `verified` whenever it accepts a certificate, for a client that does not tell whether it uses TLS.
    pub fn prepare_lasting(&self, hosts: &[&str], verified: Arc<AtomicBool>) -> Result<Prepared, Fault> {
        let Prepared { mut config, explainer } = self.prepare_for(hosts)?;
        let provider = Arc::clone(config.crypto_provider());
        let files = Arc::new(Files {
            verify: self.verify,
            authorities: self.authorities.map(PathBuf::from),
            identity: self.identity.map(|(certificate, key)| (certificate.into(), key.into())),
            names: self.names,
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            signatures: Verifier::new(self, Arc::clone(&provider), hosts)?,
            provider,
            asked: Arc::clone(&explainer.asked),
            verified,
        });
        config.dangerous().set_certificate_verifier(files.clone());
        config.client_auth_cert_resolver = files;
        // A resumed session would keep the certificates of an earlier one.
        config.resumption = Resumption::disabled();
        Ok(Prepared { config, explainer })
    }
}

/// The settings of a session, for each later handshake.
#[derive(Debug)]
struct Files {
    verify: Verify,
    authorities: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    names: &'static Names,
    hosts: Vec<String>,
    provider: Arc<CryptoProvider>,
    /// Verifies the signatures of handshakes, which do not depend on a file.
    signatures: Verifier,
    asked: Arc<AtomicBool>,
    verified: Arc<AtomicBool>,
}

impl Files {
    fn session(&self) -> Session<'_> {
        Session { verify: self.verify, authorities: self.authorities.as_deref(), identity: None, names: self.names }
    }
}

impl ResolvesClientCert for Files {
    /// While the files cannot be used, the server gets no certificate. It refuses that, and the client tries again.
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        let (certificate, key) = self.identity.as_ref()?;
        self.session().identity(certificate, key).ok().map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        self.identity.is_some()
    }
}

impl ServerCertVerifier for Files {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let hosts: Vec<&str> = self.hosts.iter().map(String::as_str).collect();
        let verifier = Verifier::new(&self.session(), Arc::clone(&self.provider), &hosts);
        let verifier = verifier.map_err(|fault| Error::General(fault.summary()))?;
        let result = verifier.verify_server_cert(certificate, intermediates, name, ocsp, now);
        self.verified.store(result.is_ok(), Ordering::Relaxed);
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
