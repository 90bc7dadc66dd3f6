//! Orders the offered cipher suites. nats-server infers from the order whether the client has hardware AES support.

use rustls::CipherSuite;
use rustls::crypto::{CryptoProvider, ring};

const CHACHA: [CipherSuite; 3] = [
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// Returns the provider of all cryptography.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but see docs/contributing/decisions/0002")]
pub fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Returns all ciphers of rustls, which has AES first. Without instructions for AES, `ChaCha20` is faster.
pub(crate) fn provider() -> CryptoProvider {
    if has_aes() { ring_provider() } else { chacha_first() }
}

fn chacha_first() -> CryptoProvider {
    let mut provider = ring_provider();
    provider.cipher_suites.sort_by_key(|suite| !CHACHA.contains(&suite.suite()));
    provider
}

#[cfg(any(target_arch = "x86", target_arch = "x86_64"))]
fn has_aes() -> bool {
    is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq")
}

#[cfg(target_arch = "aarch64")]
fn has_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

/// ring uses AES instructions on no other architecture.
#[cfg(not(any(target_arch = "x86", target_arch = "x86_64", target_arch = "aarch64")))]
fn has_aes() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_aes_instructions_chacha_is_first_and_aes_is_still_offered() {
        let offered: Vec<_> = chacha_first().cipher_suites.iter().map(|suite| suite.suite()).collect();
        assert_eq!(offered[..3], CHACHA);
        assert!(ring::DEFAULT_CIPHER_SUITES.iter().all(|suite| offered.contains(&suite.suite())));
    }
}
