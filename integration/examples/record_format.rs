//! Records what a program offers and stores as `integration/tests/fixtures/format16`. Only release 0.8.0 may be recorded:
//!
//! ```sh
//! git worktree add ../format16 v0.8.0
//! (cd ../format16 && cargo build --package waljet --bin waljet)
//! export $(./tools.sh --pairs) RUST_BACKTRACE=0    # or a dead letter has the paths of your machine
//! WALJET_PROGRAM=$(realpath ../format16/target/debug/waljet) cargo run --package waljet-integration --example record_format
//! ```
//!
//! Arguments choose parts: `configuration`, `relay`, `shop`, `built-in`, `new-outbox`, `expired`, `jobs`, `repaired`,
//! `takeover`, `durable-consumer` and `shared-stream`, and those of the interface: `words`, `answers` and `shop-answers`.
//! Without arguments, it records all of them, but the interface only if the format is `Format::INTERFACE`.
//!
//! The configurations and the events are not recorded: they are what the program is given. The libraries have
//! `clients/conformance/public_names.py`.
//!
//! Compare new answers with those of the last format. A slow machine also records values that a process samples only
//! after some seconds. Give those the type `null`, which allows any, and remove the items of such lists.
//!
//! To record an earlier format again, run this example in the commit that added its recording. Format 11 has the
//! parts `relay` and `shop`, and needs another `FORMAT` there. Format 12 has no part `relay`, and its `shop` is from
//! commit 3f7c9948, which stores the same.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::formats::{
    CONFIRMED, Format, Members, STORED, STORES, Shop, answers, commit, commits, configure, keys, published,
    read_streams, shape_of_publication, shop_answers, shown,
};
use waljet_integration::{LIMIT, all_metrics, newest, oldest, program, slot_free, status};
use waljet_testbed::{Pair, Rig, SLOT, connect, wait_for};

/// A slot that keeps the transactions until they are recorded.
const RECORDING: &str = "recording";

/// What is recorded.
const FORMAT: Format = Format::Sixteen;

#[tokio::main]
async fn main() -> Result<()> {
    ensure!(
        std::env::var_os("WALJET_PROGRAM").is_some(),
        "WALJET_PROGRAM has to name a program of the recorded format"
    );
    let parts: Vec<String> = std::env::args().skip(1).collect();
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|name| name == part);
    let of_interface = |part: &str| FORMAT == Format::INTERFACE && wanted(part);
    if wanted("configuration") {
        configuration()?;
    }
    if of_interface("words") {
        write("commands.txt", &command_lines(&printed(&["docs", "cli"])?))?;
        write("codes.txt", &codes(&printed(&["docs", "errors"])?))?;
    }
    if of_interface("answers") {
        Box::pin(relay_answers()).await?;
    }
    if wanted("relay") {
        for store in STORES {
            // Newer servers accept what older ones stored.
            stored(oldest().await?, store).await.with_context(|| format!("record the store {store}"))?;
        }
    }
    if of_interface("shop-answers") {
        let one = Box::pin(shop_answers(newest().await?)).await?;
        write("shop/answers.txt", &common(&one, &Box::pin(shop_answers(newest().await?)).await?))?;
    }
    if wanted("shop") {
        Box::pin(stored_by_shop(oldest().await?)).await?;
    }
    for part in ["built-in", "new-outbox", "expired", "jobs"].into_iter().filter(|part| wanted(part)) {
        Box::pin(stored_in_database(oldest().await?, part)).await.with_context(|| format!("record {part}"))?;
    }
    if wanted("repaired") {
        let mut rig = oldest().await?;
        let mut shop = Shop::new(&mut rig, FORMAT).await?;
        Box::pin(shop.make_history_of_repair(&mut rig)).await?;
        write_both_servers(&rig, &shop, "repaired").await?;
    }
    if wanted("takeover") {
        let mut rig = oldest().await?;
        let shop = Shop::new(&mut rig, FORMAT).await?;
        shop.make_history_of_takeover(&rig).await?;
        write_both_servers(&rig, &shop, "takeover").await?;
    }
    if wanted("durable-consumer") {
        let mut rig = oldest().await?;
        let shop = Shop::new(&mut rig, FORMAT).await?;
        Box::pin(shop.make_history_of_durable_consumer(&mut rig)).await?;
        write_both_servers(&rig, &shop, "durable-consumer").await?;
    }
    if wanted("shared-stream") {
        let mut rig = oldest().await?;
        let shop = Shop::new(&mut rig, FORMAT).await?;
        Box::pin(shop.make_history_of_shared_stream(&mut rig)).await?;
        write_both_servers(&rig, &shop, "shared-stream").await?;
    }
    Ok(())
}

/// Records the keys that the format has added.
fn configuration() -> Result<()> {
    let mut missing: BTreeSet<String> = keys(FORMAT)?.iter().map(|key| unnumbered(key)).collect();
    for format in Format::WITH_CONFIGURATIONS {
        for name in format.configurations() {
            let keys = shown(format, &["--config", &format!("{name}.toml")], &BTreeMap::new())?;
            let given: BTreeSet<String> = keys.keys().map(|key| unnumbered(key)).collect();
            missing.retain(|key| !given.contains(key));
            if format == FORMAT {
                write(&format!("configuration/{name}.json"), &[serde_json::to_string_pretty(&keys)?])?;
            }
        }
    }
    ensure!(missing.is_empty(), "no configuration has {missing:?}");
    Ok(())
}

/// Records the answers, messages and metrics of a relay.
async fn relay_answers() -> Result<()> {
    let (one, other) = (answers(newest().await?).await?, answers(newest().await?).await?);
    write("answers.txt", &common(&one, &other))?;
    let messages = published(newest().await?).await?;
    write("messages.jsonl", &messages.iter().map(Value::to_string).collect::<Vec<_>>())?;
    let metrics = all_metrics(newest().await?).await?.into_iter();
    let line = |(name, (kind, labels)): (String, (String, _))| {
        [vec![name, kind], Vec::from_iter::<BTreeSet<String>>(labels)].concat().join(" ")
    };
    write("metrics.txt", &metrics.map(line).collect::<Vec<_>>())
}

/// Records what a polling `waljet serve` has stored. Then a relay runs alone, and is killed with an open round.
async fn stored_by_shop(mut rig: Rig) -> Result<()> {
    let mut shop = Shop::new(&mut rig, FORMAT).await?;
    shop.use_serve(&mut rig)?;
    shop.make_history(&mut rig).await?;
    shop.pause_and_set_timer(&rig).await?;
    shop.stop().await?;
    rig.set("checkpoint.interval", "1m")?;
    rig.start_relay()?;
    rig.ready().await?;
    shop.use_quota_and_rename(&rig).await?;
    for _ in 0..3 {
        let before = rig.stored().await?;
        shop.commit("good").await?;
        waljet_integration::stored(&rig, before + 1).await?;
    }
    rig.relay()?.kill()?;
    shop.commit("good").await?;
    shop.until("EXISTS (SELECT FROM waljet.round)").await?;
    shop.set_timer("due", "2020-01-01").await?;
    shop.set_schedule().await?;
    write_both_servers(&rig, &shop, "shop").await
}

/// Records a history with the built-in NATS server, of which only the database lasts.
async fn stored_in_database(mut rig: Rig, part: &str) -> Result<()> {
    let mut shop = Shop::new(&mut rig, FORMAT).await?;
    match part {
        "new-outbox" => shop.make_new_outbox(&rig).await?,
        "expired" => shop.make_history_of_expiry(&mut rig).await?,
        "jobs" => write("jobs/handler.json", &[shop.make_history_of_jobs(&mut rig).await?.to_string()])?,
        _ => shop.make_built_in_history(&mut rig).await?,
    }
    let marks = json!({ "marks": shop.identifiers().await? });
    write(&format!("{part}/marks.json"), &[serde_json::to_string_pretty(&marks)?])?;
    write_database(&rig, part)
}

async fn write_both_servers(rig: &Rig, shop: &Shop, folder: &str) -> Result<()> {
    let marks = json!({ "marks": shop.marks(rig).await?, "accepted": shop.accepted() });
    write(&format!("{folder}/marks.json"), &[serde_json::to_string_pretty(&marks)?])?;
    let streams: Vec<String> = read_streams(rig).await?.iter().map(Value::to_string).collect();
    write(&format!("{folder}/streams.jsonl"), &streams)?;
    write_database(rig, folder)
}

fn write_database(rig: &Rig, folder: &str) -> Result<()> {
    write(&format!("{folder}/schema.sql"), &dump(rig, &["--section=pre-data"])?)?;
    write(&format!("{folder}/rows.sql"), &dump(rig, &["--section=data", "--section=post-data", "--column-inserts"])?)
}

/// Returns what two runs have in common. A member that had another type the second time may have any.
fn common(one: &Members, other: &Members) -> Vec<String> {
    let member = |line: &str| line.rsplit_once(' ').map(|(member, _)| format!("{member} "));
    let of_any_type = |line: &String| {
        let member = member(line).filter(|member| member.contains('$'))?;
        other.iter().any(|other| other.starts_with(&member)).then(|| format!("{member}null"))
    };
    let lines = one.iter().filter_map(|line| other.get(line).cloned().or_else(|| of_any_type(line)));
    lines.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns a key without its index in an array of tables.
fn unnumbered(key: &str) -> String {
    key.split('.').filter(|part| part.parse::<u8>().is_err()).collect::<Vec<_>>().join(".")
}

fn write(name: &str, lines: &[String]) -> Result<()> {
    ensure!(!lines.is_empty(), "there is nothing for {name}");
    let path = FORMAT.fixture(name);
    std::fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
    std::fs::write(&path, lines.join("\n") + "\n").with_context(|| format!("write {}", path.display()))
}

fn printed(args: &[&str]) -> Result<String> {
    let output = Command::new(program()?).args(args).output()?;
    ensure!(output.status.success(), "waljet {args:?} failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns all codes of `docs/reference/errors.md`.
fn codes(page: &str) -> Vec<String> {
    page.lines().filter_map(|line| line.strip_prefix("### ")).map(str::to_owned).collect()
}

/// What `docs/reference/cli.md` does not list: arguments of every command, and commands that the help does not show.
const UNLISTED: [&str; 5] = [
    "waljet version --config example --log-format json --slot example --publication example",
    "waljet docs cli",
    "waljet docs errors stream-full",
    "waljet docs man example",
    "waljet docs completions bash",
];

/// Makes a command line with every argument of each command, out of `docs/reference/cli.md`.
fn command_lines(page: &str) -> Vec<String> {
    let (mut lines, mut takes_arguments) = (UNLISTED.map(str::to_owned).to_vec(), false);
    for line in page.lines() {
        let code = line.split('`').nth(1).unwrap_or_default();
        if line.starts_with('#') {
            takes_arguments = code.starts_with("waljet ");
            lines.extend(takes_arguments.then(|| code.to_owned()));
        } else if line.starts_with("| `")
            && takes_arguments
            && let Some(command) = lines.last_mut()
        {
            // What follows `--` would include `--help`.
            if code == "COMMAND" {
                continue;
            }
            let is_flag = code.starts_with("--");
            let (flag, value) = if is_flag { code.split_once(' ').unwrap_or((code, "")) } else { ("", code) };
            let word = line.split(" One of `").nth(1).and_then(|words| words.split('`').next());
            for part in [flag, word.unwrap_or(example(value))].into_iter().filter(|part| !part.is_empty()) {
                command.push(' ');
                command.push_str(part);
            }
        }
    }
    lines
}

/// Returns an example value for a placeholder of the command line.
fn example(placeholder: &str) -> &str {
    match placeholder {
        "" => "",
        "CURSOR" => "852010268213059_5",
        "DURATION" => "5s",
        "EVENTS" | "LETTER" | "LETTERS" | "LIMIT" | "MESSAGES" | "N" | "NUMBER" | "PORT" | "ROWS" | "SEQUENCE" => "5",
        "FIELD" => "headers",
        "FIELD=VALUE" => "event_type=created",
        "LSN" => "16/B374D848",
        "STATE" => "dead",
        "SUBJECT" | "TEMPLATE" => "outbox.order.created",
        "TIME" => "2026-01-31T12:00:00Z",
        "TYPE/ID" => "order/42",
        _ => "example",
    }
}

/// Records what a relay has stored when it is killed while some events are stored but not confirmed.
async fn stored(mut rig: Rig, store: &str) -> Result<()> {
    configure(&mut rig, store)?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let create = "SELECT pg_create_logical_replication_slot($1, 'pgoutput')";
    client.execute(create, &[&RECORDING]).await?;
    rig.start_relay()?;
    rig.ready().await?;
    commit(&client, CONFIRMED).await?;
    wait_until_dead(&rig, 3, 1).await?;
    for decision in [
        &["discard", "3", "--reason", "a test order"][..],
        &["edit", "4", "--set", "headers={}", "--reason", "a reserved header"],
        &["retry", "4", "--wait", "60s", "--reason", "it is corrected"],
    ] {
        let output = rig.waljet(&[&["dead-letters"], decision].concat()).await?;
        ensure!(output.status.success(), "{decision:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    wait_until_dead(&rig, 1, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;

    // The first checkpoint of a run is written at once, and the next one not before this relay is killed.
    rig.set("checkpoint.interval", "1m")?;
    rig.start_relay()?;
    rig.ready().await?;
    let before = rig.stored().await?;
    commit(&client, STORED).await?;
    wait_for("four more events to be stored", LIMIT, async || {
        Ok::<_, anyhow::Error>(rig.stored().await? == before + 4)
    })
    .await?;
    wait_until_dead(&rig, 2, 1).await?;
    rig.relay()?.kill()?;

    let streams = read_streams(&rig).await?;
    let checkpoint = checkpoint(&client, &streams, store).await?;
    let commits = commits(&client, RECORDING).await?;
    let marks = json!({ "checkpoint": checkpoint, "commits": commits });
    ensure!(checkpoint["publication"] == shape_of_publication(&client).await?, "{checkpoint}");
    write(&format!("{store}/marks.json"), &[serde_json::to_string_pretty(&marks)?])?;
    write(&format!("{store}/streams.jsonl"), &streams.iter().map(Value::to_string).collect::<Vec<_>>())?;
    write(&format!("{store}/schema.sql"), &dump(&rig, &["--schema-only"])?)?;
    write(&format!("{store}/rows.sql"), &dump(&rig, &["--data-only", "--column-inserts", "--schema=waljet"])?)
}

/// Waits for these numbers of dead letters and parked events.
async fn wait_until_dead(rig: &Rig, dead: u64, parked: u64) -> Result<()> {
    wait_for(&format!("{dead} dead letters and {parked} parked events"), LIMIT, async || {
        let found = status(rig).await?["dead_letter_store"].clone();
        ensure!((found["dead"].as_u64(), found["parked"].as_u64()) == (Some(dead), Some(parked)), "{found}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// Reads the checkpoint from where it is stored.
async fn checkpoint(client: &tokio_postgres::Client, streams: &[Value], store: &str) -> Result<Value> {
    let text: String = if store == "nats" {
        let key = format!("$KV.waljet.OUTBOX.{SLOT}");
        let stored = streams.iter().find(|line| line["subject"] == key.as_str());
        stored.and_then(|line| line["payload"].as_str()).context("there is no checkpoint in NATS")?.to_owned()
    } else {
        client.query_one("SELECT to_json(stored)::text FROM waljet.checkpoint stored", &[]).await?.try_get(0)?
    };
    Ok(serde_json::from_str(&text)?)
}

/// Dumps the database as SQL, without what only a new session needs.
fn dump(rig: &Rig, args: &[&str]) -> Result<Vec<String>> {
    let mut command = Command::new(Pair::oldest()?.postgres.join("pg_dump"));
    command.args(["--no-owner", "--no-privileges", "--dbname", &rig.postgres.url()]).args(args).env("PGTZ", "UTC");
    let output = command.output().context("run pg_dump")?;
    ensure!(output.status.success(), "pg_dump: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout)?;
    let is_noise =
        |line: &&str| ["--", "SET ", "SELECT pg_catalog.set_config", "\\"].iter().any(|start| line.starts_with(start));
    let mut lines: Vec<String> = text.lines().filter(|line| !is_noise(line)).map(str::to_owned).collect();
    lines.dedup_by(|next, line| next.is_empty() && line.is_empty());
    let first = lines.iter().position(|line| !line.is_empty()).unwrap_or_default();
    Ok(lines.split_off(first))
}
