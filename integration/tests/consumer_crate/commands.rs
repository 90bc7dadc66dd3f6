//! `waljet consumers` and `waljet dead-letters --consumer`, beside a running service and on events of a real relay.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::Client;
use waljet_consumer::error::REMOVED;
use waljet_consumer::{Error, Rejected};
use waljet_integration::{LIMIT, newest, oldest, server_time};
use waljet_testbed::{Rig, connect, wait_for};

use super::world::{consumer, record};

/// A relay, and two processes of a service with a database of its own. The service rejects negative numbers.
struct Shop {
    rig: Rig,
    outbox: Client,
    url: String,
    effects: Client,
    services: JoinSet<Result<(), Error>>,
}

impl Shop {
    async fn open(mut rig: Rig) -> Result<Self> {
        rig.up().await?;
        let outbox = connect(&rig.postgres.url()).await?;
        outbox.batch_execute("CREATE DATABASE postgres_billing").await?;
        let url = format!("{}_billing", rig.postgres.url());
        let effects = connect(&url).await?;
        effects.batch_execute("CREATE TABLE effect (n bigserial, aggregate text, number int)").await?;
        let mut shop = Self { rig, outbox, url, effects, services: JoinSet::new() };
        assert_eq!(shop.json("consumers").await?, json!([]));
        for _ in 0..2 {
            shop.services.spawn(consumer(&shop.rig.nats.url(), &shop.url).await?.run(async |tx, event| {
                ensure!(event.json::<i32>()? > 0, Rejected::new("negative \u{1b}[31m"));
                tokio::time::sleep(Duration::from_millis(10)).await;
                record(tx, event).await
            }));
        }
        Ok(shop)
    }

    async fn commit(&self, aggregate: &str, numbers: RangeInclusive<i32>) -> Result<()> {
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', $1, 'paid', to_jsonb(n) FROM generate_series($2::int, $3) n";
        self.outbox.execute(insert, &[&aggregate, numbers.start(), numbers.end()]).await?;
        Ok(())
    }

    /// Runs a command that has to end with this code, and returns standard output and standard error.
    async fn waljet(&self, line: &str, code: i32) -> Result<[String; 2]> {
        let args: Vec<&str> = line.split(' ').chain(["--database", &self.url]).collect();
        let output = self.rig.waljet(&args).await?;
        let texts = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        ensure!(output.status.code() == Some(code) && !texts.concat().contains('\u{1b}'), "{line}: {texts:#?}");
        Ok(texts)
    }

    async fn prints(&self, line: &str, code: i32, expected: &str) -> Result<()> {
        let text = self.waljet(line, code).await?.concat();
        ensure!(text.contains(expected), "{line}: {text}");
        Ok(())
    }

    async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.waljet(&format!("{line} --json"), 0).await?[0])?)
    }

    /// Waits until the consumer has an owner, no lag, and these numbers.
    async fn reaches(&self, position: u64, waiting: u64, dead_letters: u64) -> Result<()> {
        wait_for("the consumer to catch up", LIMIT, async || {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let report = &self.json("consumers").await?[0];
            let found = ["position", "waiting", "dead_letters", "lag_messages"].map(|key| report[key].as_u64());
            ensure!(report["owner"].is_string() && found == [position, waiting, dead_letters, 0].map(Some), "{report}");
            anyhow::Ok(true)
        })
        .await
    }

    async fn numbers(&self, aggregate: &str) -> Result<Vec<i32>> {
        let rows =
            self.effects.query("SELECT number FROM effect WHERE aggregate = $1 ORDER BY n", &[&aggregate]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_of_a_consumer_are_listed_edited_retried_and_discarded() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    for (aggregate, dead) in [("a", 1), ("b", 2)] {
        shop.commit(aggregate, -7..=-7).await?;
        shop.commit(aggregate, 2..=3).await?;
        shop.reaches(3 * dead, 2 * dead, dead).await?;
    }
    let of = |command: &str| format!("dead-letters {command} --consumer billing");
    let dead = shop.json(&of("list --state dead --aggregate order/b")).await?;
    ensure!(dead[0]["letter"] == 4 && dead[0]["event_type"] == "paid" && dead[1].is_null(), "{dead}");
    assert_eq!(shop.json(&of("show 1 --payload")).await?["payload"], -7);
    shop.prints(&of("show 1"), 0, "negative").await?;
    shop.prints(&of("retry 1 --wait 60s"), 1, "failed again").await?;
    shop.prints(&of("retry 2"), 0, "waits for an earlier event").await?;
    shop.prints(&of("retry 99"), 2, "there is no dead letter 99").await?;
    shop.prints(&of("edit 1 --set aggregate_id=b --reason test"), 1, "cannot be edited").await?;
    shop.prints("dead-letters list --consumer o'ther", 1, "found \"billing\"").await?;
    shop.prints("dead-letters retry --all --yes", 2, "add --consumer").await?;

    let file = shop.rig.config().with_file_name("payload");
    std::fs::write(&file, "1")?;
    shop.waljet(&of(&format!("edit 1 --payload {} --set tenant_id=Zo\u{eb} --reason sign", file.display())), 0).await?;
    let edited = shop.json(&of("show 1")).await?;
    ensure!(edited["tenant_id"] == "Zo\u{eb}" && edited["history"][1]["reason"] == "sign", "{edited}");
    shop.prints(&of("retry 1 --wait 60s"), 0, "was processed").await?;
    shop.waljet(&of("discard --all --reason test"), 2).await?;
    shop.prints(&of("discard --all --yes --reason it's-a-test"), 0, "4  is discarded").await?;
    shop.reaches(6, 0, 0).await?;
    assert_eq!((shop.numbers("a").await?, shop.numbers("b").await?), (vec![1, 2, 3], vec![2, 3]));
    assert_eq!(shop.json(&of("list")).await?, json!([]));
    shop.prints(&of("show 4"), 0, "it's-a-test").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_a_former_name_becomes_the_owner_again() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    shop.commit("a", 1..=2).await?;
    shop.reaches(2, 0, 0).await?;
    shop.waljet("consumers rename billing invoicing --yes", 0).await?;
    // This only ends the ownership.
    shop.waljet("consumers rewind invoicing --since 2999-01-01T00:00:00Z --yes", 0).await?;
    shop.commit("a", 3..=3).await?;
    shop.reaches(3, 0, 0).await?;
    assert_eq!(shop.numbers("a").await?, [1, 2, 3]);
    assert_eq!(shop.json("consumers").await?[0]["name"], "invoicing");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_working_consumer_is_rewound_and_removed() -> Result<()> {
    let mut shop = Shop::open(oldest().await?).await?;
    shop.commit("a", 1..=5).await?;
    shop.commit("early", -1..=-1).await?;
    shop.reaches(6, 0, 1).await?;
    let rewind = format!("consumers rewind billing --since {}", server_time(&shop.outbox).await?);
    shop.commit("late", -1..=-1).await?;
    shop.commit("early", 1..=1).await?;
    shop.commit("a", 6..=7).await?;
    shop.reaches(10, 1, 2).await?;
    shop.prints(&rewind, 2, "would move from 10 to 6").await?;
    assert_eq!(shop.json("consumers rewind billing --since 2999-01-01T00:00:00Z --yes").await?["to"], 10);

    shop.commit("a", 8..=150).await?;
    wait_for("the service to work", LIMIT, async || anyhow::Ok(shop.numbers("a").await?.len() > 10)).await?;
    assert_eq!(shop.json(&format!("{rewind} --yes")).await?["to"], 6);
    // No waiting event is lost or stored twice.
    shop.reaches(153, 1, 2).await?;
    let numbers = shop.numbers("a").await?;
    let before = i32::try_from(numbers.len())? - 145;
    ensure!(before > 10 && numbers == (1..=before).chain(6..=150).collect::<Vec<_>>(), "{numbers:?}");

    shop.prints("consumers remove billing", 2, "3 unprocessed events").await?;
    shop.reaches(153, 1, 2).await?;
    assert_eq!(shop.json("consumers remove billing --yes").await?["removed"], true);
    // The one that stands by ends, too, and does not add the consumer again.
    while let Some(ended) = timeout(LIMIT, shop.services.join_next()).await? {
        assert_eq!(ended?.map_err(|error| error.code()), Err(REMOVED));
    }
    assert_eq!(shop.json("consumers").await?, json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_has_no_second_effect() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    shop.commit("a", 1..=3).await?;
    shop.reaches(3, 0, 0).await?;
    let output = shop.rig.waljet(&["replay", "--since", "1h", "--yes"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    shop.reaches(6, 0, 0).await?;
    assert_eq!(shop.numbers("a").await?, [1, 2, 3]);
    Ok(())
}
