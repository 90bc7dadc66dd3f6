//! Every way to log in to a NATS server. Requests and events use separate connections, and both must support it.

use std::path::Path;

use anyhow::{Context, Result};
use nkeys::KeyPair;
use waljet_integration::{insert, rig};
use waljet_testbed::{Authority, Validity};

use super::expiry::events;

/// Stores events on a server of this configuration, with these settings of the relay.
async fn serves(server: &str, files: &[&Path], settings: &[(&str, &str)]) -> Result<()> {
    let mut read = Vec::new();
    for file in files {
        let name = file.file_name().context("a file has a name")?.to_string_lossy().into_owned();
        read.push((name, std::fs::read(file)?));
    }
    let mut rig = rig(|options| (options.nats.extra, options.nats.files) = (server.to_owned(), read)).await?;
    for (key, value) in settings {
        match *value {
            "true" => rig.set_raw(key, value)?,
            _ => rig.set(key, value)?,
        }
    }
    rig.init().await?;
    rig.start_relay()?;
    insert(&rig, 1..=3).await?;
    events(&rig, 3).await.with_context(|| format!("log in by {server}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_logs_in_by_password_token_and_key() -> Result<()> {
    let password = "authorization { user: relay, password: \"p@ss/w\" }";
    serves(password, &[], &[("nats.user", "relay"), ("nats.password", "p@ss/w")]).await?;
    serves("authorization { token: \"to.ken\" }", &[], &[("nats.token", "to.ken")]).await?;
    let key = KeyPair::new_user();
    let server = format!("authorization {{ users: [ {{ nkey: {} }} ] }}", key.public_key());
    serves(&server, &[], &[("nats.nkey", &key.seed()?)]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_encrypts_after_or_before_the_servers_greeting_and_shows_its_certificate() -> Result<()> {
    let authority = Authority::create()?;
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    let path = |name: &str| authority.path(name);
    let [authority, certificate, key] = ["ca.crt", "server.crt", "server.key"].map(path);
    let [ca, cert, own] = [&authority, &certificate, &key].map(|path| path.display().to_string());
    let settings = [("nats.tls.ca", &*ca), ("nats.tls.cert", &*cert), ("nats.tls.key", &*own)];
    let files = [&*authority, &*certificate, &*key];
    let server = |more: &str| {
        format!("tls {{ cert_file: server.crt, key_file: server.key, ca_file: ca.crt, verify: true{more} }}")
    };
    serves(&server(""), &files, &settings).await?;
    let first = [&settings[..], &[("nats.tls.first", "true")]].concat();
    serves(&server(", handshake_first: true"), &files, &first).await
}
