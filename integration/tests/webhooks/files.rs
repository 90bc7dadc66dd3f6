//! The keys that end in `_file` and hold no login, replaced while a process runs.

use anyhow::Result;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::{Received, http_send, wait_for};

use super::world::{World, is_signed};
use crate::program::replace;
use crate::tracing::{Collector, Manner};

const TOKENS: [&str; 2] = ["the-first-token-0123", "the-second-token-0123"];
const TRACED: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, headers)
    VALUES ('order', '1', 'paid', 'own',
        '{\"traceparent\": \"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\"}')";

/// Returns the statuses of a request for each of the two keys that hold a token.
fn statuses(world: &World, token: &str) -> Result<[u16; 2]> {
    let bearer = format!("Bearer {token}");
    let status = |request| http_send(world.admin.port(), request, &[("Authorization", &bearer)], "");
    Ok([status("GET /dead-letters")?.status, status("GET /targets/a")?.status])
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_headers_the_master_key_and_the_url_of_a_target_follow_their_files() -> Result<()> {
    let (collector, rig) = (Collector::start(Manner::Takes, None).await?, newest().await?);
    let [token, headers, url, key] =
        ["token", "headers", "url", "webhooks.key"].map(|name| rig.config().with_file_name(name));
    replace(&token, TOKENS[0].as_bytes())?;
    replace(&headers, b"x-key=first")?;
    let endpoint = format!("http://127.0.0.1:{}", collector.port);
    let settings = [
        ("admin.token_file", "token"),
        ("deliver.token_file", "token"),
        ("tracing.headers_file", "headers"),
        ("tracing.endpoint", &endpoint),
    ];
    let mut world = World::on(rig, &settings, &["a"]).await?;
    replace(&url, world.receiver.url("first").as_bytes())?;
    world.rig.set_raw("targets", "[{ name = 'own', tenant_id = 'own', url_file = 'url' }]")?;
    world.has("own", "true").await?;
    assert_eq!(statuses(&world, TOKENS[0])?, [200, 200]);

    replace(&token, format!("{}\n", TOKENS[1]).as_bytes())?;
    assert_eq!([statuses(&world, TOKENS[0])?, statuses(&world, TOKENS[1])?], [[401, 401], [200, 200]]);
    replace(&token, b"short")?;
    assert_eq!([statuses(&world, "short")?, statuses(&world, TOKENS[1])?], [[403, 403], [403, 403]]);

    // The command for the secret reads the whole configuration.
    replace(&token, TOKENS[1].as_bytes())?;
    replace(&headers, b"x-key=second\n")?;
    replace(&key, &[b'k'; 32])?;
    replace(&url, world.receiver.url("second").as_bytes())?;
    world.logs("deliver-master-key").await?;
    world.waljet("targets accept-key --yes").await?;
    let secret = world.waljet("targets secret own").await?;
    let is_new = |request: Received| is_signed(&request, &secret);
    wait_for("a request with the new URL and key", LIMIT, async || {
        world.sql(TRACED).await?;
        world.requests("second").pop().map_or(Ok(false), is_new)
    })
    .await?;
    collector.spans(1).await?;
    assert!(collector.requests().iter().all(|request| request.head.contains("x-key: second")));
    Ok(())
}
