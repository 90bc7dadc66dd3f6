//! What `docs/reference/privileges.md` grants is enough for every command, store and mode, and none of it is too much.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt;
use waljet_integration::{LIMIT, options, status};
use waljet_testbed::{JetStream, Pair, Rig, connect, wait_for};

const PAGE: &str = include_str!("../../docs/reference/privileges.md");

/// Returns the code below a heading, block by block.
fn blocks(heading: &str) -> Vec<&'static str> {
    let below = PAGE.split_once(&format!("### {heading}\n")).map(|(_, below)| below);
    let section =
        below.and_then(|below| below.split("\n##").next()).unwrap_or_else(|| panic!("no {heading} on the page"));
    section.split("```").skip(1).step_by(2).collect()
}

/// Returns the statements of some blocks, for the database and the roles of these tests.
fn sql(heading: &str, wanted: impl Fn(usize) -> bool) -> String {
    let blocks = blocks(heading).into_iter().enumerate().filter(|(at, _)| wanted(*at));
    let text: Vec<&str> = blocks.map(|(_, block)| block.strip_prefix("sql\n").unwrap_or(block)).collect();
    text.join("\n").replace("DATABASE shop", "DATABASE postgres")
}

/// Returns the subjects that may be published to.
fn subjects(headings: &[&str]) -> Vec<&'static str> {
    let lists = headings.iter().flat_map(|heading| blocks(heading)).filter_map(|block| block.split_once("publish: ["));
    lists.flat_map(|(_, list)| list.split(']').next().unwrap_or_default().split('"').skip(1).step_by(2)).collect()
}

/// Where JetStream is, and where answers go to.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Place {
    domain: Option<&'static str>,
    inbox: &'static str,
}

const USUAL: Place = Place { domain: None, inbox: "_INBOX" };

/// A user who may do what the page says, and nothing else.
fn user(name: &str, headings: &[&str], inbox: &str) -> String {
    let publish = subjects(headings);
    format!(
        "{{ user: {name}, password: secret, permissions: {{ publish: {publish:?}, subscribe: [\"{inbox}.>\"] }} }}\n"
    )
}

async fn succeeds(rig: &Rig, args: &[&str]) -> Result<()> {
    let output = rig.waljet(args).await?;
    let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(output.status.success(), "{args:?}: {out}{err}");
    Ok(())
}

/// Lets the program log in as these.
fn log_in(rig: &mut Rig, role: &str, user: &str) -> Result<()> {
    let url = rig.postgres.url().replace("postgres@", &format!("{role}@"));
    rig.set("postgres.url", &url)?;
    rig.set("nats.user", user)
}

/// Notes every subject that anybody publishes to.
async fn listen(rig: &Rig) -> Result<Arc<Mutex<BTreeSet<String>>>> {
    let mut all = async_nats::connect(rig.nats.url()).await?.subscribe(">").await?;
    let heard = Arc::new(Mutex::new(BTreeSet::new()));
    let noted = Arc::clone(&heard);
    tokio::spawn(async move {
        while let Some(message) = all.next().await {
            noted.lock().unwrap().insert(message.subject.to_string());
        }
    });
    Ok(heard)
}

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', n::text, 'created', jsonb_build_object('version', txid_current()) FROM generate_series(1, 100) n";

/// What a service writes.
const INSERT_ONE: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', '1', 'created', jsonb_build_object('version', txid_current()))";

async fn smallest_privileges(pair: &Pair, store: &str, place: Place, modes: &[&str]) -> Result<()> {
    let in_nats = store == "nats";
    let relay: &[&str] = match in_nats {
        true => &["NATS: the relay", "NATS: the checkpoint", "NATS: dead letters"],
        false => &["NATS: the relay"],
    };
    let mut options = options(pair)?;
    options.nats.extra = format!(
        "authorization {{ users: [ {{ user: admin, password: admin }}\n{}{}{}{} ] }}\nno_auth_user: admin",
        user("init", &["NATS: init"], place.inbox),
        user("relay", relay, place.inbox),
        user("status", &["NATS: status and tail"], place.inbox),
        user("seeker", &[relay, &["NATS: seek"]].concat(), place.inbox),
    );
    if let Some(domain) = place.domain {
        options.nats.jetstream = Some(JetStream { extra: format!("domain: {domain}"), ..JetStream::default() });
    }
    let mut rig = Rig::start(options).await?;
    if let Some(domain) = place.domain {
        rig.set("nats.domain", domain)?;
    }
    rig.set("nats.inbox_prefix", place.inbox)?;
    rig.set("nats.password", "secret")?;
    rig.set("checkpoint.store", store)?;
    rig.set("dead_letter.store", store)?;
    rig.set("publisher.mode", modes[0])?;
    let heard = listen(&rig).await?;
    let admin = connect(&rig.postgres.url()).await?;
    admin.batch_execute("REVOKE ALL ON DATABASE postgres FROM PUBLIC; REVOKE ALL ON SCHEMA public FROM PUBLIC").await?;
    admin.batch_execute(&sql("PostgreSQL: init", |_| true)).await?;
    admin.batch_execute(&sql("PostgreSQL: status", |_| true)).await?;
    log_in(&mut rig, "waljet_init", "init")?;
    rig.init().await?;
    all_needed(&["NATS: init"], &heard, in_nats).await?;

    admin.batch_execute(&sql("PostgreSQL: the relay", |block| block == 0 || !in_nats)).await?;
    log_in(&mut rig, "waljet", "relay")?;
    succeeds(&rig, &["check"]).await?;
    succeeds(&rig, &["slot", "show", "--sample", "0s"]).await?;
    rig.start_relay()?;
    rig.ready().await?;
    admin.batch_execute(&sql("PostgreSQL: your service", |block| block == 0)).await?;
    let service = connect(&rig.postgres.url().replace("postgres@", "shop_service@")).await?;
    service.query_one(&format!("{INSERT_ONE} RETURNING id"), &[]).await?;
    admin.batch_execute(INSERT).await?;
    rig.settle(LIMIT).await?;
    // If it is killed in the middle of its work, it must also read the stream back. Repeat, because it may have confirmed everything before
    // the kill.
    while !rig.log().contains("stream read back") {
        let before = rig.stored().await?;
        admin.batch_execute(INSERT).await?;
        wait_for("some more events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > before)).await?;
        rig.relay()?.start_again()?;
        rig.settle(LIMIT).await?;
    }
    let checkpoint = &status(&rig).await?["checkpoint"];
    ensure!(checkpoint["store"] == store && checkpoint["confirmed_lsn"].is_string(), "{checkpoint}");
    for mode in &modes[1..] {
        rig.relay()?.terminate(LIMIT)?;
        rig.set("publisher.mode", mode)?;
        rig.relay()?.start_again()?;
        rig.ready().await?;
        admin.batch_execute(INSERT).await?;
        rig.settle(LIMIT).await.with_context(|| format!("in mode {mode}"))?;
    }
    rig.compare().await?.check()?;
    dead_letter(&rig, &admin).await?;

    admin.batch_execute(&sql("PostgreSQL: the outbox table", |block| block == 0)).await?;
    admin.batch_execute("ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    admin.batch_execute(INSERT).await?;
    rig.not_ready(LIMIT).await?;
    admin.batch_execute("ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;
    let id: String = admin.query_one("SELECT id::text FROM outbox ORDER BY seq LIMIT 1", &[]).await?.try_get(0)?;
    succeeds(&rig, &["trace", &id]).await?;
    succeeds(&rig, &["route", "--sample", "1"]).await?;
    if !in_nats {
        rig.relay()?.terminate(LIMIT)?;
        rig.set("publisher.mode", "auto")?;
        rig.relay()?.start_again()?;
        rig.ready().await?;
        succeeds(&rig, &["replay", "--from-lsn", "0/0", "--id", &id, "--yes"]).await?;
    }
    // Some modes allow no replay next to a running relay.
    rig.relay()?.terminate(LIMIT)?;
    succeeds(&rig, &["replay", "--id", &id, "--yes"]).await?;
    all_needed(relay, &heard, in_nats).await?;
    log_in(&mut rig, "waljet", "seeker")?;
    for _ in 0..2 {
        succeeds(&rig, &["seek", "--lsn", "0/1", "--consumer", "billing", "--yes"]).await?;
    }
    all_needed(&["NATS: seek"], &heard, in_nats).await?;
    log_in(&mut rig, "waljet_status", "status")?;
    // The relay is stopped. A missing permission would give 1.
    ensure!(rig.waljet(&["status"]).await?.status.code() == Some(3));
    all_needed(&["NATS: status and tail"], &heard, in_nats).await?;
    succeeds(&rig, &["tail", "--count", "1"]).await?;
    succeeds(&rig, &["tail", "--since", "1h", "--subject", "outbox.order.*", "--count", "1"]).await?;

    log_in(&mut rig, "waljet", "relay")?;
    admin.batch_execute(&sql("PostgreSQL: the outbox table", |block| block == 1)).await?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "100ms")?;
    rig.start_relay()?;
    wait_for("an empty table", LIMIT, async || {
        let left: i64 = admin.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
        ensure!(left == 0, "{left} rows are left");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())?;
    ensure!(!rig.log().contains("permission") && !rig.log().contains("checkpoint-"), "{}", rig.log());
    Ok(())
}

/// A dead letter, from its beginning to its end.
async fn dead_letter(rig: &Rig, admin: &tokio_postgres::Client) -> Result<()> {
    let refused = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
                   VALUES ('order', 'x', 'created', '{\"version\": 1}', '{\"a b\": \"c\"}')";
    admin.batch_execute(refused).await?;
    wait_for("the dead letter", LIMIT, async || Ok::<_, anyhow::Error>(status(rig).await?["dead_letters"] == 1))
        .await?;
    succeeds(rig, &["dead-letters", "edit", "1", "--null", "headers", "--reason", "a blank"]).await?;
    succeeds(rig, &["dead-letters", "retry", "1", "--wait", "60s"]).await
}

/// Checks that each subject of a list was published to, and clears the record.
async fn all_needed(headings: &[&str], heard: &Mutex<BTreeSet<String>>, in_nats: bool) -> Result<()> {
    // Dead letters are purged only after days, old servers cannot reset a consumer, and buckets are used only if they
    // are configured. The tests in `refill` use the permissions for a refill.
    let is_rare = |granted: &str| {
        ["STREAM.PURGE", "MSG.DELETE", "CONSUMER.RESET"].iter().any(|rare| granted.contains(rare))
            || (!in_nats && granted.contains("KV_"))
    };
    let granted = subjects(headings);
    wait_for("every privilege to be used", LIMIT, async || {
        let heard = heard.lock().unwrap();
        let is_used = |granted: &str| match granted.strip_suffix('>') {
            Some(start) => heard.iter().any(|subject| subject.starts_with(start)),
            None => heard.contains(granted),
        };
        let unused: Vec<&&str> = granted.iter().filter(|granted| !is_used(granted) && !is_rare(granted)).collect();
        ensure!(unused.is_empty(), "nobody needed {unused:?}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    heard.lock().unwrap().clear();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_privileges_are_enough() -> Result<()> {
    smallest_privileges(&Pair::newest()?, "postgres", USUAL, &["auto"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_privileges_are_enough_on_the_oldest_servers() -> Result<()> {
    smallest_privileges(&Pair::oldest()?, "nats", USUAL, &["auto"]).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_documented_privileges_are_enough_in_each_mode_with_a_domain_and_inboxes_elsewhere() -> Result<()> {
        let modes = ["atomic", "fast", "chain", "lanes", "serial"];
        smallest_privileges(&Pair::newest()?, "nats", Place { domain: Some("hub"), inbox: "_RELAY" }, &modes).await
    }
}
