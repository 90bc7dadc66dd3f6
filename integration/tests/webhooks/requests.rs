//! The bytes of a request, and its signature.

use anyhow::Result;
use waljet_integration::{newest, sql_on};
use waljet_testbed::Reply;

use super::world::{World, is_signed};

#[tokio::test(flavor = "multi_thread")]
async fn the_payload_is_signed_and_sent_byte_for_byte_with_its_length() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox ALTER payload TYPE json").await?;
    let world = World::on(rig, &[], &["a", "raw"]).await?;
    world.update("tenant_id = NULL, all_tenants = true, body = CASE name WHEN 'raw' THEN 'raw' ELSE body END").await?;
    let payload = format!("{{\"z\":  1.0, \"a\": \"\u{e9}\\u00e9{}\" }}", "x".repeat(300_000));
    world.sql(&format!("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'paid', '{payload}'), ('order', '1', 'paid', NULL)")).await?;
    for name in ["a", "raw"] {
        world.delivered(name, 2).await?;
        for request in world.requests(name) {
            assert!(is_signed(&request, &world.waljet(&format!("targets secret {name}")).await?)?);
            assert_eq!(request.header("content-length"), request.body.len().to_string());
            assert_eq!(
                ["transfer-encoding", "content-encoding", "accept-encoding", "expect"].map(|name| request.header(name)),
                [""; 4]
            );
        }
    }
    assert!(world.requests("a")[0].body.ends_with(format!("\"data\":{payload}}}").as_bytes()));
    assert!(world.requests("raw")[0].body == payload.as_bytes());
    assert!(
        !is_signed(&world.requests("raw")[0], &world.waljet("targets secret a").await?)?,
        "each target has its own secret"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn header_names_can_be_sent_in_title_case() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    world.configure(&world.receiver.url("own"), "title_case_headers = true").await?;
    for (name, spelling) in [("a", "\nwebhook-signature: "), ("own", "\nWebhook-Signature: ")] {
        world.commit(name, 1..=1, "n").await?;
        world.delivered(name, 1).await?;
        assert!(world.requests(name)[0].head.contains(spelling));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_has_the_same_id_and_body_and_a_new_signature() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.reply_first([Reply::with(503, "retry-after: 1", "")]);
    world.commit("a", 1..=1, "n").await?;
    world.delivered("a", 1).await?;
    let (requests, secret) = (world.requests("a"), world.waljet("targets secret a").await?);
    let is_same = |name| requests[0].header(name) == requests[1].header(name);
    assert_eq!(["webhook-id", "webhook-timestamp", "webhook-signature"].map(is_same), [true, false, false]);
    assert!(requests[0].body == requests[1].body && is_signed(&requests[1], &secret)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_previous_secret_signs_too_for_24_hours() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    let secrets = [world.waljet("targets secret a").await?, world.waljet("targets secret a --rotate").await?];
    world.sql("ALTER TABLE waljet.target DISABLE TRIGGER complete").await?;
    for (number, (hours, expected)) in
        [(0, [true, true]), (23, [true, true]), (1, [false, true])].into_iter().enumerate()
    {
        world.update(&format!("rotated_at = rotated_at - interval '{hours} h'")).await?;
        world.commit("a", 1..=1, "n").await?;
        world.delivered("a", number + 1).await?;
        let request = &world.requests("a")[number];
        assert_eq!([is_signed(request, &secrets[0])?, is_signed(request, &secrets[1])?], expected);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ed25519_signature_fits_the_public_key_that_is_printed() -> Result<()> {
    use base64::prelude::{BASE64_STANDARD, Engine};
    let world = World::start(&[], &["a"]).await?;
    world.update("signature = 'ed25519'").await?;
    world.waljet("targets test a").await?;
    let (request, key) = (&world.requests("a")[0], world.waljet("targets secret a").await?);
    let signed = format!(
        "{}.{}.{}",
        request.header("webhook-id"),
        request.header("webhook-timestamp"),
        str::from_utf8(&request.body)?
    );
    let signature = BASE64_STANDARD.decode(request.header("webhook-signature").replace("v1a,", ""))?;
    let key = ring::signature::UnparsedPublicKey::new(
        &ring::signature::ED25519,
        BASE64_STANDARD.decode(key.replace("whpk_", ""))?,
    );
    assert!(key.verify(signed.as_bytes(), &signature).is_ok());
    Ok(())
}
