//! The credentials that a customer supplies for a target (a webhook endpoint): custom headers, and a signing secret
//! imported from another sender. Without an imported secret, the secret is derived from the master key.
//!
//! They are stored in the target's row, encrypted with the master key and bound to the target's id. So someone who can
//! write the table can neither read them nor move them to another target.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use url::Url;
use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;

use crate::error::{CREDENTIALS, MASTER_KEY};
use crate::http::{check_header, header_in_message, without_blanks};
use crate::signing::{MasterKey, Signature, Signer};
use crate::store::TargetRow;

/// The maximum number of headers, and the maximum total size of their names and values.
const MAX_HEADERS: usize = 16;
const MAX_HEADER_BYTES: usize = 8 << 10;
/// The allowed sizes of a secret, in bytes. Standard Webhooks specifies 24 to 64, but some senders differ.
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 16..=128;
/// Headers that only the operator may set. With them, a customer could reach another site on the same server, or change
/// the meaning of a request.
const OPERATORS_HEADERS: [&str; 7] =
    ["host", "content-type", "idempotency-key", "keep-alive", "proxy-authorization", "te", "trailer"];

/// A change to a target's credentials. An omitted field is left unchanged.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCredentials {
    secret: Option<String>,
    /// The new headers, which replace all earlier ones.
    headers: Option<BTreeMap<String, String>>,
}

impl fmt::Debug for NewCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewCredentials").finish_non_exhaustive()
    }
}

impl NewCredentials {
    /// Reads JSON.
    ///
    /// # Errors
    ///
    /// The JSON has another form. The message does not repeat the JSON, which may have secrets.
    pub fn from_json(json: &[u8]) -> Result<Self, Fault> {
        let is_object = json.trim_ascii_start().starts_with(b"{");
        serde_json::from_slice(json).ok().filter(|_| is_object).ok_or_else(|| {
            Fault::new(
                CREDENTIALS,
                "invalid credentials for a webhook target: expected a JSON object with the string \"secret\", \
                 the object \"headers\", or both",
            )
            .hint(r#"for example: {"secret": "whsec_…", "headers": {"Authorization": "Bearer …"}}"#)
        })
    }
}

/// What may be shown of a target's credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CredentialStatus {
    /// Whether the current secret is the customer's own.
    pub imported_secret: bool,
    /// The names of the target's custom headers.
    pub headers: Vec<String>,
    /// Whether the stored credentials are unusable, so that the target's events wait for new ones.
    pub outdated: bool,
}

/// The new values of the `credentials` and `secret_version` columns of a target's row.
#[derive(Debug)]
pub(crate) struct SealedCredentials {
    /// The encrypted credentials; `None` if there are none.
    pub(crate) text: Option<String>,
    pub(crate) secret_version: i32,
}

/// The plaintext of the `credentials` column. Later versions must be able to read it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Credentials {
    /// Imported secrets by `secret_version`. Each is used instead of the derived secret of that version. A rotation
    /// moves to the next version, and so retires an imported secret just like a derived one.
    secrets: BTreeMap<i32, Vec<u8>>,
    headers: BTreeMap<String, String>,
    /// The scheme, host and port of the target's URL when the headers were set. The headers are sent only to this
    /// origin, so that changing the URL cannot leak them to another server.
    origin: Option<String>,
}

impl Credentials {
    /// Decrypts the credentials in a row. Returns `None` if they belong to another target or master key.
    pub(crate) fn of(row: &TargetRow, key: &MasterKey) -> Option<Self> {
        // A target from the configuration file (`configured`) has no stored credentials.
        let Some(sealed) = row.credentials.as_deref().filter(|_| !row.configured) else { return Some(Self::default()) };
        serde_json::from_slice(&key.open(row.id, sealed)?).ok()
    }

    /// Returns the credentials to which a change is applied. If the stored ones cannot be decrypted, the change starts
    /// from empty ones. That fails if it might drop an imported secret without supplying a new one: requests would then
    /// be signed with the derived secret, which the receiver does not know.
    pub(crate) fn to_change(row: &TargetRow, key: &MasterKey, new: &NewCredentials) -> Result<Self, Fault> {
        // An import changes the version of the secret, so a row without a previous version has no imported secret.
        let loses_no_secret = new.secret.is_some() || row.previous_version.is_none();
        if let Some(stored) = Self::of(row, key) {
            return Ok(stored);
        }
        if loses_no_secret {
            return Ok(Self::default());
        }
        let what = format!(
            "the credentials of webhook target {:?} were encrypted for another master key or target, and may contain \
             an imported secret, which this change would discard",
            row.name
        );
        Err(Fault::new(MASTER_KEY, what).hint(format!(
            "restore the earlier master key, or send the secret together with the headers; to use the derived secret, \
             first run: UPDATE waljet.target SET credentials = NULL WHERE name = {}",
            quote_literal(&row.name)
        )))
    }

    /// Returns the headers, or `None` if the URL's origin has changed since they were set.
    pub(crate) fn headers_for(&self, row: &TargetRow) -> Option<HeaderMap> {
        if !self.headers.is_empty() && self.origin != origin(row) {
            return None;
        }
        self.headers.iter().map(|(name, value)| header(name, value).ok()).collect()
    }

    /// Returns the imported secret of this version. Imported secrets apply only to HMAC signatures.
    fn imported(&self, row: &TargetRow, version: i32) -> Option<&[u8]> {
        self.secrets.get(&version).filter(|_| row.options.signature == Signature::Hmac).map(Vec::as_slice)
    }

    /// Returns the signer for a version of the secret: the imported one if there is one, or else the derived one.
    pub(crate) fn signer(&self, row: &TargetRow, key: &MasterKey, version: i32) -> Signer {
        match self.imported(row, version) {
            Some(secret) => Signer::new(Signature::Hmac, secret),
            None => key.signer(row.options.signature, &row.name, version),
        }
    }

    /// Returns the imported secrets in their `whsec_` form, including the previous one.
    pub(crate) fn imported_secrets(&self) -> Box<[String]> {
        self.secrets.values().map(|secret| secret_text(secret)).collect()
    }

    /// Returns what the receiver needs to verify requests.
    pub(crate) fn for_receiver(&self, row: &TargetRow, key: &MasterKey) -> String {
        let derived = || key.for_receiver(row.options.signature, &row.name, row.secret_version);
        self.imported(row, row.secret_version).map_or_else(derived, secret_text)
    }

    pub(crate) fn status(&self, row: &TargetRow) -> CredentialStatus {
        CredentialStatus {
            imported_secret: self.imported(row, row.secret_version).is_some(),
            headers: self.headers.keys().cloned().collect(),
            outdated: self.headers_for(row).is_none(),
        }
    }

    /// Applies a change. A secret is imported as the next version, so that the one before it signs for 24 more hours.
    pub(crate) fn changed(
        mut self,
        row: &TargetRow,
        key: &MasterKey,
        new: &NewCredentials,
    ) -> Result<SealedCredentials, Fault> {
        let rejected = |what: &str| Fault::new(CREDENTIALS, format!("credentials of target {:?}: {what}", row.name));
        if row.configured {
            return Err(rejected("this target is defined in the configuration file, not in waljet.target")
                .hint("set its headers in [[targets]]"));
        }
        let mut secret_version = row.secret_version;
        if let Some(text) = &new.secret {
            let secret = secret(text, row.options.signature).map_err(rejected)?;
            // Repeating the same import must not end the previous secret's overlap period.
            if self.secrets.get(&secret_version) != Some(&secret) {
                secret_version = secret_version.wrapping_add(1);
                self.secrets.retain(|version, _| *version == row.secret_version);
                self.secrets.insert(secret_version, secret);
            }
        }
        if let Some(headers) = &new.headers {
            check_headers(headers).map_err(|what| rejected(&what))?;
            self.headers.clone_from(headers);
            self.origin = origin(row);
        }
        let is_empty = self.secrets.is_empty() && self.headers.is_empty();
        let json = serde_json::to_vec(&self).expect("it has only numbers and texts");
        let text = if is_empty { None } else { Some(key.seal(row.id, json)?) };
        Ok(SealedCredentials { text, secret_version })
    }
}

fn secret_text(secret: &[u8]) -> String {
    format!("whsec_{}", BASE64_STANDARD.encode(secret))
}

/// Returns the scheme, host and port of the target's URL.
fn origin(row: &TargetRow) -> Option<String> {
    Some(Url::parse(without_blanks(row.options.url.as_deref()?)).ok()?.origin().ascii_serialization())
}

/// Decodes and validates a secret that is to be imported.
fn secret(text: &str, signature: Signature) -> Result<Vec<u8>, &'static str> {
    if signature != Signature::Hmac {
        return Err("expected signature = 'hmac' in the target's row, because only an HMAC secret can be imported");
    }
    let text = without_blanks(text);
    let bytes = BASE64_STANDARD_NO_PAD.decode(text.strip_prefix("whsec_").unwrap_or(text).trim_end_matches('='));
    let secret = bytes.ok().filter(|bytes| SECRET_BYTES.contains(&bytes.len()));
    secret.ok_or("expected a secret of whsec_ and 16 to 128 bytes in base64")
}

fn check_headers(headers: &BTreeMap<String, String>) -> Result<(), String> {
    let rejected = |name: &str, expected: &str| format!("{}: {expected}", header_in_message(name));
    if headers.len() > MAX_HEADERS {
        return Err(format!("expected at most {MAX_HEADERS} headers, found {}", headers.len()));
    }
    let sizes = headers.iter().map(|(name, value)| (name.len() + value.len(), name));
    let bytes: usize = sizes.clone().map(|(bytes, _)| bytes).sum();
    if let Some((_, largest)) = sizes.max().filter(|_| bytes > MAX_HEADER_BYTES) {
        return Err(rejected(largest, "expected headers with at most 8 KiB in total, and this header is the largest"));
    }
    let mut names = HashSet::new();
    for (name, value) in headers {
        let (parsed, _) = header(name, value).map_err(|expected| rejected(name, expected))?;
        if !names.insert(parsed.as_str().to_owned()) {
            return Err(rejected(name, "expected each header once"));
        }
    }
    Ok(())
}

/// Validates one custom header, and marks its value as sensitive.
fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let name = check_header(name)?;
    if OPERATORS_HEADERS.contains(&name.as_str()) || name.as_str().starts_with("waljet-") {
        return Err("expected a header that waljet does not manage itself");
    }
    let value = Some(without_blanks(value)).filter(|value| !value.is_empty() && value.is_ascii());
    let value = value.and_then(|value| HeaderValue::from_str(value).ok());
    let mut value = value.ok_or("expected one line of ASCII as the value of a header")?;
    value.set_sensitive(true);
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FIRST: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const SECOND: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";

    fn key() -> MasterKey {
        MasterKey::new(&[1; 32])
    }

    fn row() -> TargetRow {
        let row = json!({
            "id": 7, "name": "acme", "url": "https://a.example/one", "events": ["*"], "order": "none", "concurrency": 1,
            "body": "raw", "signature": "hmac", "paused": false, "configured": false, "secret_version": 1,
            "created_at": "2026-01-01T00:00:00Z", "created_position": 0, "start_after": 0,
            "private_types": true, "all_tenants": true,
        });
        serde_json::from_value(row).unwrap()
    }

    fn put(row: &mut TargetRow, new: &Value) -> Result<(), Fault> {
        let new = NewCredentials::from_json(new.to_string().as_bytes())?;
        let sealed = Credentials::to_change(row, &key(), &new)?.changed(row, &key(), &new)?;
        (row.credentials, row.secret_version) = (sealed.text, sealed.secret_version);
        Ok(())
    }

    #[test]
    fn headers_go_only_to_their_target_and_origin() {
        let mut row = row();
        put(&mut row, &json!({ "headers": { "Authorization": " Bearer hunter2\n" } })).unwrap();
        put(&mut row, &json!({ "secret": FIRST })).unwrap();
        let at = |url: &str| {
            let mut row = row.clone();
            row.options.url = Some(url.to_owned());
            Credentials::of(&row, &key()).unwrap().headers_for(&row)
        };
        assert_eq!(at("https://A.example:443/two").unwrap()["authorization"], "Bearer hunter2");
        for other in ["https://b.example/one", "https://a.example:8443/one", "http://a.example/one", "nonsense"] {
            assert_eq!(at(other), None, "{other}");
        }
        assert!(Credentials::of(&TargetRow { id: 8, ..row.clone() }, &key()).is_none());
        assert!(Credentials::of(&row, &MasterKey::new(&[2; 32])).is_none());
    }

    #[test]
    fn an_imported_secret_is_a_version_like_any_other() {
        let mut row = row();
        for secret in [FIRST, SECOND, SECOND] {
            put(&mut row, &json!({ "secret": secret })).unwrap();
        }
        let credentials = Credentials::of(&row, &key()).unwrap();
        let of = |secret_version| credentials.for_receiver(&TargetRow { secret_version, ..row.clone() }, &key());
        assert_eq!((row.secret_version, [of(2), of(3)]), (3, [FIRST, SECOND].map(str::to_owned)));
        assert_eq!(of(4), key().for_receiver(Signature::Hmac, "acme", 4));
    }

    #[test]
    fn headers_replace_credentials_of_another_key_only_if_no_secret_is_lost() {
        let (headers, both) = (json!({ "headers": {} }), json!({ "headers": {}, "secret": FIRST }));
        let mut unreadable = TargetRow { credentials: Some("of another key".to_owned()), ..row() };
        let mut imported = TargetRow { previous_version: Some(0), ..unreadable.clone() };
        assert_eq!(put(&mut imported, &headers).unwrap_err().code, MASTER_KEY);
        assert!(put(&mut imported, &both).is_ok() && put(&mut unreadable, &headers).is_ok());
    }

    #[test]
    fn a_refused_header_is_named() {
        for (name, value, named) in [
            ("Host", "a".to_owned(), r#"header "Host""#),
            ("X-Key", "caf\u{e9}".to_owned(), r#"header "X-Key""#),
            ("X-Key", "a".repeat(9000), r#"header "X-Key""#),
            ("accept", "a".to_owned(), r#"header "accept""#),
            ("X-Key: a", "a".to_owned(), r#"begins with "X-Key""#),
        ] {
            let fault = put(&mut row(), &json!({ "headers": { "Accept": "a", name: value } })).unwrap_err();
            assert!(fault.message.contains(named), "{}", fault.message);
        }
    }

    #[test]
    fn what_is_refused_is_not_repeated() {
        for wrong in [
            json!("hunter2"),
            json!([FIRST, {}]),
            json!({ "hunter2": 1 }),
            json!({ "secret": "whsec_hunter2" }),
            json!({ "headers": "hunter2" }),
            json!({ "headers": { "Bearer hunter2": "x" } }),
            json!({ "headers": { "X-Key": "hunter2\r\nHost: b.example" } }),
            json!({ "headers": { "X-Key": "hunter2".repeat(2000) } }),
            json!({ "headers": { "X-Key": "hunter2", "x-key": "hunter2" } }),
            json!({ "headers": { "Host": "hunter2" } }),
            json!({ "headers": { "Webhook-Signature": "hunter2" } }),
            json!({ "headers": { "Waljet-Tenant-Id": "hunter2" } }),
        ] {
            let fault = put(&mut row(), &wrong).unwrap_err();
            assert!(fault.code == CREDENTIALS && !format!("{fault:?}").contains("hunter2"), "{wrong}");
        }
    }
}
