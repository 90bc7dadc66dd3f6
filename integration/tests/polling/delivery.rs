//! Each event once and in the order of its aggregate, whatever writers and servers do.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, load, messages, next_phase, not_ready_for, pause, seed, sql_on, stored};
use waljet_testbed::{Workload, WorkloadOptions, connect, wait_for};

use super::{all_stored, count, done, events, init_for_role, polled, wait_for_count};

#[tokio::test(flavor = "multi_thread")]
async fn open_and_prepared_transactions_delay_nothing_and_lose_nothing() -> Result<()> {
    let mut rig = polled().await?;
    let port = rig.postgres.port();
    init_for_role(&mut rig, port).await?;
    let (open, early) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
    open.batch_execute(&format!("BEGIN; SAVEPOINT a; {}; RELEASE a", events("open", 1, 2))).await?;
    sql_on(&rig, &format!("BEGIN; {}; PREPARE TRANSACTION 'later'", events("prepared", 1, 2))).await?;
    // The transaction with the lower id writes the later event.
    early.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    sql_on(&rig, &events("both", 1, 1)).await?;
    early.batch_execute(&format!("{}; COMMIT", events("both", 2, 2))).await?;
    rig.start_relay()?;
    all_stored(&rig).await?;
    open.batch_execute("COMMIT").await?;
    stored(&rig, 4).await?;
    rig.relay()?.start_again()?;
    rig.postgres.restart().await?;
    sql_on(&rig, "COMMIT PREPARED 'later'").await?;
    all_stored(&rig).await?;
    assert_eq!(rig.stored().await?, 6);
    assert_eq!(count(&rig, "outbox WHERE xmax <> '0'").await? + count(&rig, "pg_publication").await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn asynchronous_commits_that_a_crash_undoes_are_never_published() -> Result<()> {
    let mut rig = polled().await?;
    rig.postgres.set(&[("synchronous_commit", "off"), ("wal_writer_delay", "10s")]).await?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    let seed = seed()?;
    println!("repeat with WALJET_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let workload =
        Workload::start(WorkloadOptions { rate: Some(200.0), seed, ..WorkloadOptions::new(rig.postgres.url()) })
            .await?;
    for round in 0..6 {
        next_phase(&rig, &workload, 400).await?;
        pause(&mut random, 300).await;
        if round % 3 != 0 {
            rig.postgres.kill().await?;
            rig.postgres.start_again().await?;
        }
        if round % 3 != 1 {
            rig.relay()?.start_again()?;
        }
    }
    workload.stop().await;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_owner_is_replaced_and_stands_by_when_it_wakes_up() -> Result<()> {
    let mut rig = polled().await?;
    rig.set("publisher.mode", "chain")?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    let mut second = rig.second_relay()?;
    wait_for("the second relay to stand by", LIMIT, async || second.log().contains("slot-active")).await?;
    let workload = load(&rig, 50.0).await?;
    next_phase(&rig, &workload, 1_000).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    wait_for("the second relay to poll", LIMIT, async || second.log().contains("polling started")).await?;
    rig.relay()?.signal(libc::SIGCONT)?;
    not_ready_for(&rig, "slot-active").await?;
    next_phase(&rig, &workload, 1_000).await?;
    second.kill()?;
    rig.ready().await?;
    workload.stop().await;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn several_tables_are_polled_while_their_columns_change() -> Result<()> {
    let mut rig = polled().await?;
    let other = "CREATE TABLE \"Other's\" (id bigserial PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload text,
                 \"T x\" xid8 DEFAULT pg_current_xact_id()); ALTER ROLE postgres SET bytea_output = 'escape'";
    sql_on(&rig, other).await?;
    rig.set_raw(
        "outbox.tables",
        r#"[{ table = "Other's", preset = "debezium", columns = { xid = "T x", sequence = "id" } }]"#,
    )?;
    done(&rig, &["init", "--partitioned"]).await?;
    rig.up().await?;
    let insert = |payload| format!("INSERT INTO \"Other's\" VALUES (DEFAULT, 'a', '1', 'e', '{payload}')");
    let partition = "CREATE TABLE recent PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO (MAXVALUE)";
    sql_on(&rig, &format!("{partition}; {}; {}", events("1", 1, 1), insert("text"))).await?;
    stored(&rig, 2).await?;
    sql_on(
        &rig,
        &format!("ALTER TABLE \"Other's\" ALTER payload TYPE bytea USING payload::bytea; {}", insert("\\x00ff")),
    )
    .await?;
    stored(&rig, 3).await?;
    sql_on(&rig, &format!("{}; ALTER TABLE \"Other's\" RENAME type TO kind", insert("last"))).await?;
    not_ready_for(&rig, "column-missing").await?;
    sql_on(&rig, "ALTER TABLE \"Other's\" RENAME kind TO type").await?;
    stored(&rig, 4).await?;
    let payloads: Vec<_> = messages(&rig).await?.into_iter().map(|message| message.payload).collect();
    assert_eq!(payloads, [&b"{\"version\": 1}"[..], b"text", b"\x00\xff", b"last"]);
    done(&rig, &["check"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_while_the_column_of_their_headers_has_another_name() -> Result<()> {
    let mut rig = polled().await?;
    rig.up().await?;
    let rename = r#"ALTER TABLE outbox RENAME headers TO meta; ALTER TABLE outbox DROP tenant_id;
        INSERT INTO outbox (aggregate_type, aggregate_id, event_type, meta) VALUES ('a', '1', 'e', '{"X-Of": "1"}')"#;
    sql_on(&rig, rename).await?;
    not_ready_for(&rig, "column-missing").await?;
    sql_on(&rig, "ALTER TABLE outbox RENAME meta TO headers").await?;
    stored(&rig, 1).await?;
    let headers = messages(&rig).await?[0].headers.clone().unwrap_or_default();
    ensure!(headers.get("X-Of").is_some(), "{headers:?}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_round_continues_after_a_kill_and_keeps_no_transaction_open() -> Result<()> {
        let mut rig = polled().await?;
        rig.init().await?;
        let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                 SELECT 'file', '1', 'stored', jsonb_build_object('version', n, 'data', repeat('x', 500000)) FROM generate_series(1, 20) n";
        let same_numbers =
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, seq) OVERRIDING SYSTEM VALUE
                        SELECT 'same', 's' || n, 'made', '{\"version\": 1}', -7 FROM generate_series(1, 2500) n";
        for sql in [&events("a", 1, 9_000), large, same_numbers, &events("a", 9_001, 15_000)] {
            sql_on(&rig, sql).await?;
        }
        let limit = async |rig: &waljet_testbed::Rig, most| {
            let discard = async_nats::jetstream::stream::DiscardPolicy::New;
            waljet_integration::edit_stream(&rig.nats.url(), |config| {
                (config.max_messages, config.discard) = (most, discard);
            })
            .await
        };
        limit(&rig, 1_000).await?;
        rig.start_relay()?;
        not_ready_for(&rig, "stream-full").await?;
        wait_for_count(&rig, "pg_stat_activity WHERE application_name = 'waljet' AND xact_start IS NOT NULL", 0)
            .await?;
        rig.relay()?.kill()?;
        let waiting = done(&rig, &["verify", "--since", "1h", "--json"]).await?;
        ensure!(waiting.contains("\"in_flight\": 16520"), "{waiting}");
        limit(&rig, -1).await?;
        rig.start_relay()?;
        all_stored(&rig).await
    }
}
