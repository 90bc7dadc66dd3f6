//! Certificate hot reloading, for a client that reconnects by itself and reuses one rustls configuration.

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
use crate::{PreparedTls, SettingNames, TlsSettings, Verify};

impl TlsSettings<'_> {
    /// Like `prepare_for`, but the result reads the files again in each handshake.
    pub fn prepare_reloading(&self, hosts: &[&str]) -> Result<PreparedTls, Fault> {
        let PreparedTls { mut config, explainer } = self.prepare_for(hosts)?;
        let provider = Arc::clone(config.crypto_provider());
        let files = Arc::new(ReloadingFiles {
            verify: self.verify,
            authorities: self.authorities.map(PathBuf::from),
            identity: self.identity.map(|(certificate, key)| (certificate.into(), key.into())),
            names: self.names,
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            signatures: Verifier::new(self, Arc::clone(&provider), hosts)?,
            provider,
            asked: Arc::clone(&explainer.asked),
        });
        config.dangerous().set_certificate_verifier(files.clone());
        config.client_auth_cert_resolver = files;
        // A resumed session would keep the certificates of an earlier one.
        config.resumption = Resumption::disabled();
        Ok(PreparedTls { config, explainer })
    }
}

/// A certificate verifier and resolver that reads its files again for every handshake.
#[derive(Debug)]
struct ReloadingFiles {
    verify: Verify,
    authorities: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    names: &'static SettingNames,
    hosts: Vec<String>,
    provider: Arc<CryptoProvider>,
    /// Verifies the signatures of handshakes, which do not depend on a file.
    signatures: Verifier,
    /// Set when the server asks for a client certificate.
    asked: Arc<AtomicBool>,
}

impl ReloadingFiles {
    fn session(&self) -> TlsSettings<'_> {
        TlsSettings { verify: self.verify, authorities: self.authorities.as_deref(), identity: None, names: self.names }
    }
}

impl ResolvesClientCert for ReloadingFiles {
    /// Returns no certificate while the files are unusable. The server then rejects the handshake, and the client
    /// retries.
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        let (certificate, key) = self.identity.as_ref()?;
        self.session().identity(certificate, key).ok().map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        self.identity.is_some()
    }
}

impl ServerCertVerifier for ReloadingFiles {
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
        verifier.verify_server_cert(certificate, intermediates, name, ocsp, now)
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
