//! Extracts the public key from a DER certificate, without validating the rest.
//!
//! ```text
//! Certificate    ::= SEQUENCE { tbsCertificate, signatureAlgorithm, signature }
//! TBSCertificate ::= SEQUENCE { [0] version, serialNumber, signature, issuer, validity, subject,
//!                               subjectPublicKeyInfo, … }
//! ```
//!
//! If no verification is configured, any certificate is accepted, as in libpq: one of version 1, with unknown
//! extensions, or long expired. The server must still prove that it has the private key, so that channel binding ties a
//! password to that server.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, DigitallySignedStruct, Error};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The tag of the version, which certificates of version 1 omit.
const VERSION: u8 = 0xA0;
/// The number of elements between the version and the key: serial number, signature, issuer, validity, subject.
const BEFORE_KEY: usize = 5;

/// Verifies that the server has the key of its certificate.
///
/// # Errors
///
/// The signature was not made with that key, or the certificate contains none.
pub(crate) fn verify_possession(
    certificate: &[u8],
    message: &[u8],
    signed: &DigitallySignedStruct,
    supported: &WebPkiSupportedAlgorithms,
) -> Result<(), Error> {
    let (algorithm, key) = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
    let (_, algorithms) =
        supported.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme).ok_or(CertificateError::BadSignature)?;
    let by_key = algorithms.iter().filter(|one| one.public_key_alg_id().as_ref() == algorithm);
    let is_signed =
        by_key.map(|one| one.verify_signature(key, message, signed.signature())).any(|verified| verified.is_ok());
    if is_signed { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
}

/// Returns the identifier of the algorithm, and the key.
fn public_key(certificate: &[u8]) -> Option<(&[u8], &[u8])> {
    let (certificate, _) = tagged(SEQUENCE, certificate)?;
    // Enter `tbsCertificate`, and skip the elements before `subjectPublicKeyInfo`.
    let (mut rest, _) = tagged(SEQUENCE, certificate)?;
    if let (VERSION, _, after) = element(rest)? {
        rest = after;
    }
    for _ in 0..BEFORE_KEY {
        (_, _, rest) = element(rest)?;
    }
    let (key_info, _) = tagged(SEQUENCE, rest)?;
    let (algorithm, rest) = tagged(SEQUENCE, key_info)?;
    let (key, _) = tagged(BIT_STRING, rest)?;
    // The first byte is the number of unused bits in the last one; keys consist of whole bytes.
    key.split_first().filter(|(unused, _)| **unused == 0).map(|(_, key)| (algorithm, key))
}

/// Splits off the first element if it has the `expected` tag: returns its content, and the rest.
fn tagged(expected: u8, bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (tag, content, rest) = element(bytes)?;
    (tag == expected).then_some((content, rest))
}

/// Splits off the first element: returns its tag, its content, and the rest.
fn element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&tag, rest) = bytes.split_first()?;
    let (&first, rest) = rest.split_first()?;
    // For a length of 128 or more, the low bits of the first byte are the number of bytes that contain it.
    let (length, rest) = if first < 0x80 {
        (usize::from(first), rest)
    } else {
        let (length, rest) =
            rest.split_at_checked(usize::from(first & 0x7F)).filter(|(length, _)| length.len() <= 4)?;
        (length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)), rest)
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, 0x81, content.len() as u8], content].concat()
    }

    fn certificate(version: &[u8]) -> Vec<u8> {
        let info = of(SEQUENCE, &[of(SEQUENCE, b"algorithm"), of(BIT_STRING, b"\0key")].concat());
        let names = [0x02, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE].map(|tag| of(tag, b"x")).concat();
        let body = of(SEQUENCE, &[version, &names, &info].concat());
        of(SEQUENCE, &[body, of(SEQUENCE, b"sha"), of(BIT_STRING, b"\0signature")].concat())
    }

    #[test]
    fn certificates_of_every_version_have_a_key() {
        for version in [Vec::new(), of(VERSION, &[0x02, 1, 2])] {
            assert_eq!(public_key(&certificate(&version)), Some((&b"algorithm"[..], &b"key"[..])));
        }
    }

    #[test]
    fn a_certificate_that_ends_early_has_none() {
        let whole = certificate(&[]);
        for end in 0..whole.len() {
            assert_eq!(public_key(&whole[..end]), None, "{end}");
        }
    }
}
