//! Many events, with invalid ones ("poison") of every kind among them, and a relay that is killed again and again.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{newest, pause, seed};
use waljet_testbed::{Rig, connect, wait_for};

use super::{does, list};

/// Events, ordering keys, and how many events are poison.
const EVENTS: u32 = 100_000;
const KEYS: u32 = 1_000;
const POISON: u32 = 100;

/// Longer than everything takes on two busy cores.
const LONG: Duration = Duration::from_secs(600);

/// A table without constraints, which accepts every kind of invalid event.
const TABLE: &str = "CREATE TABLE outbox (
    seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, id text, aggregate_type text, aggregate_id text, event_type text,
    payload bytea, headers json, tenant_id text, schema_version text)";

/// One kind of poison: which column holds what, why that is refused, and what fixes it.
struct Kind {
    column: &'static str,
    value: &'static str,
    reason: &'static str,
    fix: &'static [&'static str],
}

const KINDS: [Kind; 12] = [
    Kind {
        column: "payload",
        value: "convert_to('\"' || repeat('x', 2000000) || '\"', 'UTF8')",
        reason: "message-too-large",
        fix: &["--payload", "-"],
    },
    Kind {
        column: "event_type",
        value: "E'a\\x01\\x07b'",
        reason: "control-character",
        fix: &["--set", "event_type=ab"],
    },
    Kind {
        column: "headers",
        value: "'{\"x\": \"a\\r\\nNats-Msg-Id: z\"}'",
        reason: "header-invalid",
        fix: &["--set", "headers={\"x\": \"a\"}"],
    },
    Kind {
        column: "headers",
        value: "'{\"Nats-Rollup\": \"all\"}'",
        reason: "header-reserved",
        fix: &["--null", "headers"],
    },
    Kind { column: "event_type", value: "''", reason: "column-empty", fix: &["--set", "event_type=fixed"] },
    Kind { column: "event_type", value: "'a.*'", reason: "subject-invalid", fix: &["--subject", "outbox.item.other"] },
    Kind {
        column: "event_type",
        value: "'$JS.API.STREAM.PURGE.OUTBOX'",
        reason: "subject-invalid",
        fix: &["--set", "event_type=x"],
    },
    Kind { column: "payload", value: "'{not json'", reason: "payload-invalid", fix: &["--payload", "-"] },
    Kind { column: "id", value: "NULL", reason: "column-empty", fix: &["--set", "id="] },
    Kind { column: "headers", value: "'{\"x\": [1, 2]}'", reason: "header-invalid", fix: &["--set", "headers={}"] },
    Kind {
        column: "headers",
        value: "'{\"x\": \"a\\u0000b\"}'",
        reason: "header-invalid",
        fix: &["--set", "headers={}"],
    },
    // One of these is enough.
    Kind {
        column: "payload",
        value: "convert_to(repeat('x', 300000000), 'UTF8')",
        reason: "message-too-large",
        fix: &["--payload", "-"],
    },
];

fn kind(poison: u32) -> &'static Kind {
    let last = KINDS.len() - 1;
    if poison + 1 == POISON { &KINDS[last] } else { &KINDS[poison as usize % last] }
}

/// The number of an invalid event: one in each batch, each with a different key.
fn bad(poison: u32) -> u32 {
    poison * (EVENTS / POISON) + poison * 9
}

/// Commits all events, a thousand in a transaction, with one poisonous row in each.
async fn produce(client: &Client) -> Result<()> {
    for poison in 0..POISON {
        let batch = EVENTS / POISON;
        let (first, kind) = (poison * batch, kind(poison));
        let bad = bad(poison);
        let column = |name: &str, good: &str| {
            if name == kind.column {
                format!("CASE n WHEN {bad} THEN {} ELSE {good} END", kind.value)
            } else {
                good.to_owned()
            }
        };
        let sql = format!(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers)
             SELECT {}, 'item', (n * 7 % {KEYS})::text, {}, {}, {} FROM generate_series({first}, {}) AS n ORDER BY n",
            column("id", "'e' || n"),
            column("event_type", "'changed'"),
            column("payload", "convert_to('{\"n\": ' || n || '}', 'UTF8')"),
            column("headers", "'{\"trace\": \"1\"}'::json"),
            first + batch - 1
        );
        client.batch_execute(&sql).await.with_context(|| format!("commit batch {poison}"))?;
    }
    Ok(())
}

/// Kills the relay and starts it again, at random, until `done`.
async fn kill_until<T>(
    rig: &mut Rig,
    random: &mut fastrand::Rng,
    what: &str,
    done: impl AsyncFn(&Rig) -> Result<Option<T>>,
) -> Result<T> {
    let deadline = tokio::time::Instant::now() + LONG;
    // On a busy machine the largest event takes a while, so the time between kills grows.
    for life in 6.. {
        let before = tokio::time::Instant::now();
        while before.elapsed() < Duration::from_secs(life) {
            pause(random, 800).await;
            if let Some(found) = done(rig).await? {
                return Ok(found);
            }
            if life < 12 && random.u8(..) < 40 {
                break;
            }
        }
        if tokio::time::Instant::now() > deadline {
            bail!("{what} did not come in time:\n{}", rig.log());
        }
        rig.relay()?.start_again()?;
    }
    unreachable!("the loop has no end")
}

/// Compares the stream with the table: every event except the discarded ones, once, and in the order of its key.
async fn compare(rig: &Rig, client: &Client, given_up: &[String]) -> Result<()> {
    let mut places = HashMap::new();
    for row in client.query("SELECT id, aggregate_id, seq FROM outbox WHERE id IS NOT NULL", &[]).await? {
        places.insert(row.try_get::<_, String>(0)?, (row.try_get::<_, String>(1)?, row.try_get::<_, i64>(2)?));
    }
    // The operator gave an id to each row that had none. It shows the row's position.
    let nameless = client.query("SELECT aggregate_id, seq FROM outbox WHERE id IS NULL", &[]).await?;
    for row in nameless {
        let seq: i64 = row.try_get(1)?;
        places.insert(format!("fixed-{}", seq - 1), (row.try_get(0)?, seq));
    }
    let stored = waljet_testbed::stored_ids(&rig.nats.url(), waljet_testbed::STREAM).await?;
    let (mut seen, mut last, mut duplicated, mut reordered) = (HashMap::new(), HashMap::new(), 0, 0);
    for id in &stored {
        let (key, seq) = places.get(id).with_context(|| format!("{id} was never committed"))?;
        duplicated += u32::from(seen.insert(id, ()).is_some());
        reordered += u32::from(last.insert(key, seq).is_some_and(|before| before > seq));
    }
    let lost = places.keys().filter(|id| !seen.contains_key(id) && !given_up.contains(id)).count();
    println!(
        "committed {}, stored {}, given up {}, lost {lost}, duplicated {duplicated}, reordered {reordered}",
        places.len(),
        stored.len(),
        given_up.len()
    );
    ensure!((lost, duplicated, reordered) == (0, 0, 0), "the committed and the stored events differ");
    ensure!(stored.len() + given_up.len() == places.len());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hundred_poisonous_events_among_a_hundred_thousand_stop_nobody_else() -> Result<()> {
        let seed = seed()?;
        println!("repeat with WALJET_SEED={seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let mut rig = newest().await?;
        let client = connect(&rig.postgres.url()).await?;
        client.batch_execute(TABLE).await?;
        if rig.polls() {
            client.batch_execute("ALTER TABLE outbox ADD xid xid8 DEFAULT pg_current_xact_id()").await?;
        }
        rig.set("outbox.payload_format", "json")?;
        rig.set("route.unsafe_token", "refuse")?;
        rig.up().await?;
        let started = tokio::time::Instant::now();
        let produced = tokio::spawn(async move { produce(&client).await.map(|()| client) });

        // Later events of the invalid events' keys are parked, and all others are stored.
        let count = async |rig: &Rig| {
            let status = waljet_integration::status(rig).await.unwrap_or_default();
            let aside = status["dead_letters"].as_u64().unwrap_or(0)
                + status["dead_letter_store"]["parked"].as_u64().unwrap_or(0);
            let found = (rig.stored().await?, aside);
            Ok((found.0 + found.1 == u64::from(EVENTS)).then_some(found))
        };
        let (stored, aside) = kill_until(&mut rig, &mut random, "the good events", count).await?;
        println!("{stored} stored and {aside} set aside after {:.1} s", started.elapsed().as_secs_f64());
        let client = produced.await??;
        let letters = list(&rig, &[]).await?;
        let dead: Vec<&Value> = letters.iter().filter(|letter| letter["state"] == "dead").collect();
        ensure!(
            dead.len() == POISON as usize && letters.len() as u64 == aside,
            "{} of {} are dead",
            dead.len(),
            letters.len()
        );
        for (poison, letter) in (0..).zip(&dead) {
            assert_eq!(letter["reason"], kind(poison).reason, "{letter}");
        }

        // Two thirds are fixed and retried, and the others are discarded, while the relay is still being killed.
        let mut given_up = Vec::new();
        let good = rig.config().with_file_name("payload");
        std::fs::write(&good, "{\"fixed\": true}")?;
        let operate = async |rig: &Rig, poison: u32, letter: &Value| {
            let number = letter["letter"].to_string();
            if poison % 3 == 2 {
                does(rig, &["discard", &number, "--reason", "nobody needs it"]).await?;
                return Ok::<_, anyhow::Error>(());
            }
            let (path, id) = (good.display().to_string(), format!("id=fixed-{}", bad(poison)));
            let fix = kind(poison).fix.iter().map(|word| match *word {
                "-" => path.as_str(),
                "id=" => id.as_str(),
                word => word,
            });
            let args: Vec<&str> = ["edit", &number, "--reason", "poison"].into_iter().chain(fix).collect();
            does(rig, &args).await?;
            does(rig, &["retry", &number]).await.map(drop)
        };
        for (poison, letter) in (0..).zip(&dead) {
            if poison % 3 == 2 {
                let id = letter["id"].as_str().map_or_else(|| format!("fixed-{}", bad(poison)), str::to_owned);
                given_up.push(id);
            }
            operate(&rig, poison, letter).await?;
            if random.u8(..) < 30 {
                rig.relay()?.start_again()?;
            }
        }
        let settled = async |rig: &Rig| Ok(list(rig, &[]).await?.is_empty().then_some(()));
        kill_until(&mut rig, &mut random, "all dead letters to be closed", settled).await?;
        let total = u64::from(EVENTS) - given_up.len() as u64;
        wait_for("the last events", LONG, async || Ok::<_, anyhow::Error>(rig.stored().await? == total)).await?;
        compare(&rig, &client, &given_up).await?;
        println!("all was settled after {:.1} s", started.elapsed().as_secs_f64());
        Ok(())
    }
}
