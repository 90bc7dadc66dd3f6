//! Signatures as Standard Webhooks defines them, and the secret of each target (webhook endpoint).
//!
//! ```text
//! secret    = HMAC-SHA256(master key, "hmac" or "ed25519" + ":" + version + ":" + name of the target)
//! signature = "v1," + base64(HMAC-SHA256(secret, id + "." + timestamp + "." + body))      or "v1a," and Ed25519 with the secret as seed
//! ```
//!
//! Customers have stored their secrets, so the derivation in the first line must never change.
//!
//! The master key also encrypts credentials: base64 of a random nonce and ChaCha20-Poly1305, with the key
//! HMAC-SHA256(master key, "credentials") and the target's id as associated data.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};
use waljet_fault::Fault;

use crate::error::SETTINGS;
use crate::rules::TargetId;

/// The minimum length of a master key in bytes. Each customer could try to guess the key from their own secret.
const MIN_KEY_BYTES: usize = 24;

/// How requests are signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Signature {
    /// With a secret that the receiver knows, too.
    Hmac,
    /// With a key of which the receiver knows only the public half.
    Ed25519,
}

/// Where the master key comes from.
#[derive(Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The configuration.
    Value(String),
    /// A file.
    File(PathBuf),
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(_) => f.write_str("Value(..)"),
            Self::File(file) => f.debug_tuple("File").field(file).finish(),
        }
    }
}

/// The key from which all secrets are derived.
#[derive(Debug)]
pub(crate) struct MasterKey(hmac::Key);

impl MasterKey {
    /// Loads the key from its configured source. The same text gives the same secrets, whether it is in a file or a
    /// value.
    pub(crate) fn of(source: Option<&KeySource>) -> Result<Self, Fault> {
        match source {
            Some(KeySource::File(file)) => Self::read(file),
            Some(KeySource::Value(text)) if text.trim().len() >= MIN_KEY_BYTES => Ok(Self::new(text.trim().as_bytes())),
            Some(KeySource::Value(text)) => {
                let what =
                    format!("deliver.master_key has {} bytes, expected at least {MIN_KEY_BYTES}", text.trim().len());
                Err(Fault::new(SETTINGS, what)
                    .hint("if no webhook receiver has its signing secret yet, create a key: openssl rand -hex 32"))
            }
            None => {
                let fault =
                    Fault::new(SETTINGS, "deliver.master_key_file is not set: webhook requests cannot be signed");
                Err(fault.hint(
                    "run `openssl rand -hex 32 > webhooks.key`, and set master_key_file = \"webhooks.key\" in [deliver]; \
                     or put the key into the variable WALJET_DELIVER__MASTER_KEY",
                ))
            }
        }
    }

    /// Reads a key file. Text is trimmed, so that an editor that saves the file does not change all secrets. Binary
    /// data is used as it is.
    fn read(file: &Path) -> Result<Self, Fault> {
        let fault = |what: &str| {
            let path = waljet_fault::shell_word(&file.to_string_lossy());
            Fault::new(SETTINGS, format!("deliver.master_key_file: file {file:?} {what}")).hint(format!(
                "if no webhook receiver has its signing secret yet, create a key: openssl rand -hex 32 > {path}"
            ))
        };
        let bytes = waljet_tls::read_bytes(file).map_err(|error| fault("cannot be read").cause(error))?;
        let key = key_in(&bytes);
        let utf16 = utf16_text(key);
        let length = utf16.as_ref().map_or(key.len(), |text| text.trim().len());
        if length < MIN_KEY_BYTES {
            let unit = if utf16.is_some() { "characters in UTF-16" } else { "bytes" };
            return Err(fault(&format!("has {length} {unit}, expected at least {MIN_KEY_BYTES}")));
        }
        // Receivers may already have secrets that were derived from these bytes. Decoding or rejecting the file would
        // break their webhooks.
        if utf16.is_some() {
            // Logged as an error and not as a warning, because commands such as `targets secret` show only errors.
            tracing::error!(
                code = %SETTINGS,
                ?file,
                "deliver.master_key_file is UTF-16, and the same text in UTF-8 gives other secrets. If no target has \
                 its secret yet, save it as UTF-8. Otherwise, only ever copy it byte for byte"
            );
        }
        Ok(Self::new(key))
    }

    pub(crate) fn new(key: &[u8]) -> Self {
        Self(hmac::Key::new(HMAC_SHA256, key))
    }

    /// Returns a text that differs for another key, and reveals no more of the key than any secret does.
    pub(crate) fn fingerprint(&self) -> String {
        BASE64_STANDARD.encode(hmac::sign(&self.0, b"fingerprint"))
    }

    /// Encrypts the credentials of a target.
    pub(crate) fn seal(&self, target: TargetId, mut bytes: Vec<u8>) -> Result<String, Fault> {
        let failed = |_| Fault::new(SETTINGS, "could not encrypt the credentials: the system has no random numbers");
        let nonce: [u8; NONCE_LEN] = rand::generate(&rand::SystemRandom::new()).map_err(failed)?.expose();
        let (unique, bound_to) = (Nonce::assume_unique_for_key(nonce), Aad::from(target.to_be_bytes()));
        self.cipher().seal_in_place_append_tag(unique, bound_to, &mut bytes).map_err(failed)?;
        Ok(BASE64_STANDARD.encode([&nonce[..], &bytes].concat()))
    }

    /// Decrypts the credentials of a target. Returns `None` if they were altered, or belong to another target or key.
    pub(crate) fn open(&self, target: TargetId, sealed: &str) -> Option<Vec<u8>> {
        let mut bytes = BASE64_STANDARD.decode(sealed).ok()?;
        let (nonce, rest) = bytes.split_first_chunk_mut()?;
        let (nonce, bound_to) = (Nonce::assume_unique_for_key(*nonce), Aad::from(target.to_be_bytes()));
        Some(self.cipher().open_in_place(nonce, bound_to, rest).ok()?.to_vec())
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&self.0, b"credentials").as_ref());
        LessSafeKey::new(key.expect("it has 32 bytes"))
    }

    fn secret(&self, signature: Signature, name: &str, version: i32) -> hmac::Tag {
        let kind = if signature == Signature::Hmac { "hmac" } else { "ed25519" };
        hmac::sign(&self.0, format!("{kind}:{version}:{name}").as_bytes())
    }

    pub(crate) fn signer(&self, signature: Signature, name: &str, version: i32) -> Signer {
        Signer::new(signature, self.secret(signature, name, version).as_ref())
    }

    /// Returns what the receiver needs to verify requests.
    pub(crate) fn for_receiver(&self, signature: Signature, name: &str, version: i32) -> String {
        match self.signer(signature, name, version) {
            Signer::Hmac(_) => format!("whsec_{}", BASE64_STANDARD.encode(self.secret(signature, name, version))),
            Signer::Ed25519(pair) => format!("whpk_{}", BASE64_STANDARD.encode(pair.public_key())),
        }
    }
}

/// Returns the key in the content of a key file. Receivers hold secrets that are derived from it, so this rule must
/// never change: only UTF-8 counts as text, and a zero in the first two bytes means UTF-16 or binary data.
fn key_in(bytes: &[u8]) -> &[u8] {
    match std::str::from_utf8(bytes) {
        Ok(text) if !matches!(bytes, [_, 0, ..] | [0, _, ..]) => {
            text.strip_prefix('\u{feff}').unwrap_or(text).trim().as_bytes()
        }
        _ => bytes,
    }
}

/// Returns the text, if these bytes are ASCII characters in UTF-16 of either byte order. A random binary key fails this
/// test, even if it happens to begin with a byte order mark.
fn utf16_text(bytes: &[u8]) -> Option<String> {
    [u16::from_le_bytes, u16::from_be_bytes].into_iter().find_map(|unit| {
        let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair)).collect();
        let text = String::from_utf16(units.strip_prefix(&[0xfeff]).unwrap_or(&units)).ok()?;
        (!text.is_empty() && text.is_ascii()).then_some(text)
    })
}

/// One version of a target's key.
#[derive(Debug)]
pub(crate) enum Signer {
    Hmac(hmac::Key),
    Ed25519(Ed25519KeyPair),
}

impl Signer {
    pub(crate) fn new(signature: Signature, secret: &[u8]) -> Self {
        match signature {
            Signature::Hmac => Self::Hmac(hmac::Key::new(HMAC_SHA256, secret)),
            Signature::Ed25519 => {
                Self::Ed25519(Ed25519KeyPair::from_seed_unchecked(secret).expect("any 32 bytes are a seed"))
            }
        }
    }

    /// Adds an entry to the value of `webhook-signature`.
    pub(crate) fn sign(&self, [id, timestamp, body]: [&[u8]; 3], header: &mut String) {
        let parts = [id, b".", timestamp, b".", body];
        if !header.is_empty() {
            header.push(' ');
        }
        match self {
            Self::Hmac(key) => {
                let mut context = hmac::Context::with_key(key);
                parts.iter().for_each(|part| context.update(part));
                header.push_str("v1,");
                BASE64_STANDARD.encode_string(context.sign(), header);
            }
            Self::Ed25519(pair) => {
                header.push_str("v1a,");
                BASE64_STANDARD.encode_string(pair.sign(&parts.concat()), header);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys and results are published with the reference libraries of Standard Webhooks.
    #[test]
    fn signatures_are_those_of_the_reference_libraries() {
        let signed: [&[u8]; 3] = [b"msg_p5jXN8AQM9LWM0D4loKWxJek", b"1614265330", br#"{"test": 2432232314}"#];
        let secret = BASE64_STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let pair = BASE64_STANDARD
            .decode("6Xb/dCcHpPea21PS1N9VY/NZW723CEc77N4rJCubMbfVKIDij2HKpMKkioLlX0dRqSKJp4AJ6p9lMicMFs6Kvg==")
            .unwrap();
        let mut header = String::new();
        Signer::new(Signature::Hmac, &secret).sign(signed, &mut header);
        Signer::new(Signature::Ed25519, &pair[..32]).sign(signed, &mut header);
        assert_eq!(
            header,
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE= \
             v1a,hnO3f9T8Ytu9HwrXslvumlUpqtNVqkhqw/enGzPCXe5BdqzCInXqYXFymVJaA7AZdpXwVLPo3mNl8EM+m7TBAg=="
        );
    }

    /// The expected value is from Python's `hmac`.
    #[test]
    fn a_secret_stays_the_same_however_the_file_of_the_key_is_saved() {
        let file = std::env::temp_dir().join(format!("waljet-master-key-{}", std::process::id()));
        let secret = |text: &str| {
            std::fs::write(&file, text.replace("KEY", &"k".repeat(32))).unwrap();
            MasterKey::read(&file).map(|key| key.for_receiver(Signature::Hmac, "acme", 1))
        };
        for text in ["KEY", "KEY\n", "\u{feff}KEY \r\n"] {
            assert_eq!(secret(text).unwrap(), "whsec_UXIhtnX2zsDvbMZzH1asioi8GurE17qvgB3rHQgNejI=");
        }
        assert!(secret("short").unwrap_err().message.contains("has 5 bytes"));
        std::fs::remove_file(file).unwrap();
    }

    #[test]
    fn a_key_in_utf16_is_neither_decoded_nor_trimmed() {
        for bytes in [&b"\xff\xfea\0\n\0"[..], b"\xfe\xff\0a\0\n", b"\0a\0\n", b" \0a\0"] {
            assert_eq!(key_in(bytes), bytes);
        }
    }

    #[test]
    fn a_key_in_utf16_is_distinguished_from_random_bytes() {
        for bytes in [&b"\xff\xfea\0b\0"[..], b"\xfe\xff\0a\0b", b"a\0b\0", b"\0a\0b"] {
            assert_eq!(utf16_text(bytes).as_deref(), Some("ab"));
        }
        for bytes in [&b"\xff\xfe\x91\x07"[..], b"a\0\xc3\x55", b"abcd", b""] {
            assert_eq!(utf16_text(bytes), None);
        }
    }
}
