//! An operator that a nats-server trusts, and users of its account with their credentials.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde_json::{Value, json};

/// An operator with an account that may use JetStream.
#[derive(Debug)]
pub struct Operator {
    account: KeyPair,
    config: String,
    /// The `max_payload` of new users.
    user_payload: Option<u32>,
}

/// The credentials of a user.
#[derive(Debug)]
pub struct NatsUser {
    /// The JWT.
    pub jwt: String,
    /// The seed of the user's key.
    pub seed: String,
}

impl Operator {
    /// Creates an operator with its account.
    pub fn create() -> Result<Operator> {
        Self::with_tier(None)
    }

    /// Creates an operator whose account may use JetStream only with this number of replicas.
    pub fn with_only_replicas(replicas: u8) -> Result<Operator> {
        Self::with_tier(Some(format!("R{replicas}")))
    }

    /// Gives new users their own `max_payload`.
    #[must_use]
    pub fn with_user_payload(self, bytes: u32) -> Operator {
        Operator { user_payload: Some(bytes), ..self }
    }

    fn with_tier(tier: Option<String>) -> Result<Operator> {
        let operator = KeyPair::new_operator();
        let (account, system) = (KeyPair::new_account(), KeyPair::new_account());
        let unlimited = json!({ "limits": {
            "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1,
            "leaf": -1, "mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1,
        } });
        let no_storage = json!({ "limits": {
            "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1,
        } });
        let limits = tier.map_or(unlimited, |tier| {
            let mut limits = no_storage.clone();
            limits["limits"]["tiered_limits"][tier] =
                json!({ "mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1 });
            limits
        });
        let config = format!(
            "operator: {:?}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {{ {}: {:?}, {}: {:?} }}\n",
            jwt(&operator, &operator, None, json!({}), "operator")?,
            system.public_key(),
            account.public_key(),
            jwt(&operator, &account, None, limits, "account")?,
            system.public_key(),
            jwt(&operator, &system, None, no_storage, "account")?,
        );
        Ok(Operator { account, config, user_payload: None })
    }

    /// Returns the configuration of a server that trusts this operator.
    #[must_use]
    pub fn config(&self) -> &str {
        &self.config
    }

    /// Creates a user with all permissions, whose credentials expire after `lifetime`.
    pub fn user(&self, lifetime: Duration) -> Result<NatsUser> {
        let user = KeyPair::new_user();
        let expires = (SystemTime::now().duration_since(UNIX_EPOCH)? + lifetime).as_secs();
        let payload = self.user_payload.map_or(-1, i64::from);
        let limits = json!({ "pub": {}, "sub": {}, "subs": -1, "data": -1, "payload": payload });
        Ok(NatsUser { jwt: jwt(&self.account, &user, Some(expires), limits, "user")?, seed: user.seed()? })
    }

    /// Writes the credentials file of a new user.
    pub fn credentials(&self, path: &Path, lifetime: Duration) -> Result<()> {
        let NatsUser { jwt, seed } = self.user(lifetime)?;
        let text = format!(
            "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        );
        std::fs::write(path, text).context("write the credentials")
    }
}

/// Creates a JWT in the form of `nsc`.
fn jwt(issuer: &KeyPair, subject: &KeyPair, expires: Option<u64>, mut nats: Value, kind: &str) -> Result<String> {
    nats["type"] = kind.into();
    nats["version"] = 2.into();
    let mut claims = json!({
        "jti": kind, "iat": 1, "iss": issuer.public_key(), "sub": subject.public_key(), "name": kind, "nats": nats,
    });
    if let Some(expires) = expires {
        claims["exp"] = expires.into();
    }
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let signed = format!("{}.{}", encode(&header), encode(&claims));
    let signature = issuer.sign(signed.as_bytes())?;
    Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
}
