//! Ids, keys and headers with any characters, as consumers see them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::HeaderMap;
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, messages, newest, oldest, options, run_cli, stored};
use waljet_testbed::{Direction, Mode, Pair, Proxy, Rig, STREAM, connect, wait_for};

/// A typical outbox whose ids are texts, or numbers that count per tenant.
const TABLE: &str = "CREATE TABLE outbox (id text NOT NULL, aggregate_type text NOT NULL, aggregate_id text NOT NULL,
    event_type text NOT NULL, payload jsonb, headers jsonb NOT NULL DEFAULT '{}', tenant_id text,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp())";

/// Starts a relay for such a table.
async fn up(rig: &mut Rig) -> Result<Client> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(TABLE).await?;
    rig.set("outbox.columns.schema_version", "")?;
    rig.up().await?;
    Ok(client)
}

/// Commits events, each of an aggregate that has its tenant's name.
async fn insert(client: &Client, events: &[(&str, &str)]) -> Result<()> {
    let (tenants, ids): (Vec<&str>, Vec<&str>) = events.iter().copied().unzip();
    let sql = "INSERT INTO outbox SELECT id, 'order', tenant, 'placed', to_jsonb(tenant || '/' || id), '{}', tenant
               FROM unnest($1::text[], $2::text[]) AS events (tenant, id)";
    client.execute(sql, &[&tenants, &ids]).await?;
    Ok(())
}

/// Runs a command, which must succeed, and returns what it printed.
async fn does(rig: &Rig, args: &[&str]) -> Result<String> {
    let printed = run_cli(rig, args).await?;
    ensure!(printed.code == 0, "{args:?} ended with {}: {}{}", printed.code, printed.out, printed.err);
    Ok(printed.out)
}

async fn prints(rig: &Rig, args: &[&str]) -> Result<Value> {
    serde_json::from_str(&does(rig, &[args, &["--json"]].concat()).await?).with_context(|| format!("read {args:?}"))
}

/// Waits for this many dead letters.
async fn letters(rig: &Rig, count: usize) -> Result<Vec<Value>> {
    wait_for(&format!("{count} dead letters"), LIMIT, async || {
        let letters =
            prints(rig, &["dead-letters", "list", "--limit", "1000"]).await?.as_array().cloned().unwrap_or_default();
        ensure!(letters.len() == count, "{letters:?}");
        Ok::<_, anyhow::Error>(Some(letters))
    })
    .await
    .with_context(|| rig.log())
}

/// The headers of a message as they were sent.
fn header<'a>(message: &'a async_nats::Message, name: &str) -> Option<&'a str> {
    Some(message.headers.as_ref()?.get(name)?.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_are_ascii_whatever_a_row_holds_in_events_copies_and_dead_letters() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("headers.tenant_id", "true")?;
    let client = up(&mut rig).await?;
    let row = r#"INSERT INTO outbox VALUES ('Zoë', 'order', '東京', 'placed', '{}',
                 '{"customer": "Müller ", "baggage": "userId=am%C3%A9lie", "note": "a  b?"}', 'Łódź')"#;
    client.batch_execute(row).await?;
    stored(&rig, 1).await?;
    does(&rig, &["replay", "--id", "Zoë", "--yes"]).await?;
    does(&rig, &["replay", "--aggregate", "order/東京", "--yes"]).await?;
    // A dead letter that can be published once its header has another name.
    client.batch_execute(&row.replace("'Zoë'", "'Zoé'").replace("note", "nats-note")).await?;
    letters(&rig, 1).await?;
    let headers = r#"headers={"customer": "Müller "}"#;
    does(&rig, &["dead-letters", "edit", "1", "--set", headers, "--reason", "a test"]).await?;
    does(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;

    let all = messages(&rig).await?;
    let ids: Vec<_> = all.iter().filter_map(|message| header(message, "Nats-Msg-Id")).collect();
    ensure!(ids.len() == 4 && ids[0] == "=?UTF-8?Q?Zo=C3=AB?=" && ids[3] == "=?UTF-8?Q?Zo=C3=A9?=", "{ids:?}");
    for message in &all {
        let headers = message.headers.as_ref().context("no headers")?;
        let plain = headers.iter().all(|(_, values)| values.iter().all(|value| value.as_str().is_ascii()));
        ensure!(plain, "{headers:?}");
        for (name, value) in [
            ("Aggregate-Id", "=?UTF-8?Q?=E6=9D=B1=E4=BA=AC?="),
            ("Tenant-Id", "=?UTF-8?Q?=C5=81=C3=B3d=C5=BA?="),
            ("customer", "=?UTF-8?Q?M=C3=BCller_?="),
        ] {
            ensure!(header(message, name) == Some(value), "{name}: {headers:?}");
        }
    }
    let plain = (header(&all[0], "baggage"), header(&all[0], "note"));
    ensure!(plain == (Some("userId=am%C3%A9lie"), Some("a  b?")), "{plain:?}");
    for copy in &all[1..3] {
        ensure!(header(copy, "Waljet-Replay-Id") == Some(ids[0]), "{copy:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_byte_of_an_id_counts() -> Result<()> {
    let ids = ["a", "a ", " a", "A", "a\u{a0}", "\u{e9}", "e\u{301}", "=?UTF-8?Q?a_?="];
    let mut old = oldest().await?;
    // In modes without batches, a copy could take the sequence that an event expects.
    old.set("publisher.mode", "lanes")?;
    for mut rig in [newest().await?, old] {
        let client = up(&mut rig).await?;
        let events: Vec<_> = ids.iter().map(|id| ("acme", *id)).collect();
        insert(&client, &events).await?;
        stored(&rig, ids.len() as u64).await?;
        for (id, sequence) in ids.iter().zip(1..) {
            let trace = prints(&rig, &["trace", id]).await?;
            ensure!(trace["stream"]["sequence"] == sequence, "{id:?}: {trace}");
        }
        does(&rig, &["replay", "--id", "a ", "--yes"]).await?;
        let copies = messages(&rig).await?.split_off(ids.len());
        let payloads: Vec<_> = copies.iter().map(|copy| String::from_utf8_lossy(&copy.payload)).collect();
        ensure!(payloads == ["\"acme/a \""], "{payloads:?}");
        rig.settle(LIMIT).await?;
    }
    Ok(())
}

/// Ids are counted for each tenant: one by one, and in a transaction.
async fn count_by_tenant(mut rig: Rig, mode: &str) -> Result<()> {
    rig.set("publisher.mode", mode)?;
    let client = up(&mut rig).await?;
    for tenant in ["acme", "bolt", "cord"] {
        insert(&client, &[(tenant, "1")]).await?;
    }
    let found = letters(&rig, 2).await.with_context(|| mode.to_owned())?;
    ensure!(found.iter().all(|letter| letter["reason"] == "same-id"), "{found:?}");
    // Events of other aggregates are published, and later events of a dead letter's aggregate wait.
    insert(&client, &[("acme", "2"), ("dale", "2"), ("bolt", "3"), ("acme", "4")]).await?;
    let found = letters(&rig, 4).await.with_context(|| mode.to_owned())?;
    let mut states: Vec<_> =
        found.iter().map(|letter| format!("{} {}", letter["tenant_id"], letter["state"])).collect();
    states.sort();
    let expected = ["\"bolt\" \"dead\"", "\"bolt\" \"parked\"", "\"cord\" \"dead\"", "\"dale\" \"dead\""];
    ensure!(states == expected, "{mode}: {found:?}");
    stored(&rig, 3).await?;
    let trace = run_cli(&rig, &["trace", "1"]).await?.out;
    ensure!(trace.contains("sequence 1") && trace.contains("same-id"), "{trace}");

    for letter in found.iter().filter(|letter| letter["state"] == "dead") {
        let number = letter["letter"].to_string();
        let id = format!("id={}-{}", letter["tenant_id"].as_str().context("no tenant")?, number);
        does(&rig, &["dead-letters", "edit", &number, "--set", &id, "--reason", "a test"]).await?;
        does(&rig, &["dead-letters", "retry", &number, "--wait", "90s"]).await?;
    }
    stored(&rig, 7).await?;
    let payloads: Vec<_> =
        messages(&rig).await?.iter().map(|message| String::from_utf8_lossy(&message.payload).into_owned()).collect();
    let mut sorted = payloads.clone();
    sorted.sort();
    let expected = ["acme/1", "acme/2", "acme/4", "bolt/1", "bolt/3", "cord/1", "dale/2"];
    ensure!(sorted == expected.map(|event| format!("{event:?}")), "{mode}: {payloads:?}");
    let place = |event: &str| payloads.iter().position(|payload| payload.contains(event));
    ensure!(place("bolt/1") < place("bolt/3"), "{mode}: {payloads:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_whose_ids_are_counted_by_tenant_are_dead_letters_in_batches() -> Result<()> {
    count_by_tenant(newest().await?, "fast").await?;
    count_by_tenant(newest().await?, "atomic").await
}

/// The relay learns of a repeated id in steps: the broker answers, and then the relay reads the stored message. An
/// event that is committed between these steps must not overtake the dead letter of its aggregate.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_follows_a_repeated_id_closely_is_parked() -> Result<()> {
    const ONE_WAY: Duration = Duration::from_millis(60);
    for mode in ["chain", "atomic"] {
        let mut rig = newest().await?;
        let slow = Proxy::start(rig.nats.port())?;
        rig.set("nats.url", &rig.nats.url_at(slow.port()))?;
        rig.set("publisher.mode", mode)?;
        let client = up(&mut rig).await?;
        insert(&client, &[("acme", "1")]).await?;
        stored(&rig, 1).await?;
        // Each round hits another step.
        for (round, trips) in (1..).zip([3, 5, 7]) {
            let tenant = format!("tenant-{round}");
            tokio::time::sleep(Duration::from_secs(1)).await;
            slow.set(Mode::Delay(ONE_WAY))?;
            insert(&client, &[(&tenant, "1")]).await?;
            tokio::time::sleep(ONE_WAY * trips).await;
            insert(&client, &[(&tenant, &tenant)]).await?;
            tokio::time::sleep(ONE_WAY * 4).await;
            slow.set(Mode::Pass)?;
            letters(&rig, 2 * round).await.with_context(|| format!("{mode}, round {round}"))?;
        }
        ensure!(rig.stored().await? == 1, "{mode}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_a_batch_of_thousands_each_event_that_shares_an_id_is_a_dead_letter() -> Result<()> {
    let mut rig = newest().await?;
    // After the default of two minutes, which a busy machine can need here, NATS would store a repeated id.
    rig.set("nats.duplicate_window", "1h")?;
    let client = up(&mut rig).await?;
    let events = |tenant: &str, ids: &str| {
        format!(
            "INSERT INTO outbox SELECT n, 'order', '{tenant}' || n, 'placed', '{{}}', '{{}}', '{tenant}'
             FROM generate_series({ids}) n ORDER BY md5(n::text)"
        )
    };
    client.batch_execute(&events("acme", "1, 1000")).await?;
    stored(&rig, 1_000).await?;
    client.batch_execute(&events("bolt", "901, 11000")).await?;
    // Each of these ids makes the relay send the rest again, which is slow without optimization. Only a standstill fails.
    for count in (1_500..11_000).step_by(500) {
        wait_for(&format!("{count} messages"), LIMIT, async || anyhow::Ok(rig.stored().await? >= count)).await?;
    }
    letters(&rig, 100).await?;
    stored(&rig, 11_000).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_an_earlier_version_stored_under_ids_in_utf_8_are_not_stored_again() -> Result<()> {
    let mut options = options(&Pair::newest()?)?;
    // No timeout, so that the test can keep all replies from the walsender.
    options.postgres.settings.push(("wal_sender_timeout".into(), "0".into()));
    let mut rig = Rig::start(options).await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    // The proxy stalls queries as well, and events would wait for them.
    rig.set_raw("postgres.wait_until_visible", "false")?;
    rig.set("nats.duplicate_window", "1s")?;
    let client = up(&mut rig).await?;
    proxy.set(Mode::Stall(Direction::ToServer))?;
    insert(&client, &[("acme", "Zo\u{eb}"), ("acme", "a ")]).await?;
    stored(&rig, 2).await?;
    rig.relay()?.kill()?;
    proxy.reset_connections()?;
    proxy.set(Mode::Pass)?;
    // As the earlier version has sent them: as they are, without blanks at their ends.
    let stored_now = messages(&rig).await?;
    let broker = broker(&rig).await?;
    broker.get_stream(STREAM).await?.purge().await?;
    for (message, id) in stored_now.into_iter().zip(["Zo\u{eb}", "a"]) {
        let mut headers: HeaderMap = message.headers.context("no headers")?;
        headers.insert("Nats-Msg-Id", id);
        headers.insert("Nats-Expected-Last-Sequence", "");
        broker.publish_with_headers(message.subject, headers, message.payload).await?.await?;
    }
    // After this, the duplicate window cannot be the reason why the broker refuses a message.
    tokio::time::sleep(Duration::from_secs(2)).await;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    insert(&client, &[("acme", "b")]).await?;
    rig.settle(LIMIT).await?;
    let ids: Vec<_> =
        messages(&rig).await?.iter().filter_map(|message| Some(header(message, "Nats-Msg-Id")?.to_owned())).collect();
    ensure!(ids == ["Zo\u{eb}", "a", "b"], "{ids:?}\n{}", rig.log());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn events_whose_ids_are_counted_by_tenant_are_dead_letters_without_batches() -> Result<()> {
        for mode in ["chain", "lanes", "serial"] {
            count_by_tenant(newest().await?, mode).await?;
        }
        count_by_tenant(oldest().await?, "chain").await
    }
}
