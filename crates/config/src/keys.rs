//! The table of all configuration keys. Parsing, validation, `config show` and `docs/reference/config.md` all use it.

mod events;
mod process;
mod relay;

use super::key::{Key, ValueKind};

/// Makes a key that is unset by default.
const fn unset(path: &'static str, kind: ValueKind, doc: &'static str) -> Key {
    Key { path, kind, default: None, doc }
}

/// Makes a key with a default.
const fn key(path: &'static str, kind: ValueKind, default: &'static str, doc: &'static str) -> Key {
    Key { path, kind, default: Some(default), doc }
}

/// All keys, in the order of the reference.
pub const KEYS: &[Key] = &{
    const PARTS: [&[Key]; 3] = [events::KEYS, relay::KEYS, process::KEYS];
    // Neither `concat` nor an iterator works in a constant.
    let mut all = [PARTS[0][0]; PARTS[0].len() + PARTS[1].len() + PARTS[2].len()];
    let (first, rest) = all.split_at_mut(PARTS[0].len());
    let (second, third) = rest.split_at_mut(PARTS[1].len());
    first.copy_from_slice(PARTS[0]);
    second.copy_from_slice(PARTS[1]);
    third.copy_from_slice(PARTS[2]);
    all
};

/// The names whose values are hidden, whatever `dead_letter.redact` adds.
pub(crate) const REDACTED: &str = "api_key, authorization, card_number, cookie, credential, cvc, cvv, jwt, otp, \
    passphrase, passwd, password, private_key, secret, token";
