//! Debezium publishes every logical message that it receives, so waljet must write none on its own initiative.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, insert, newest, repair, run_cli_with, slot_free, stored, until_true};
use waljet_testbed::{Rig, connect, wait_for};

/// Returns the prefixes of the logical messages that the slot `other` has received since the last call.
async fn prefixes(client: &Client) -> Result<Vec<String>> {
    // This commit flushes the WAL, including non-transactional messages.
    client.batch_execute("INSERT INTO flushes DEFAULT VALUES").await?;
    let sql = "SELECT data FROM pg_logical_slot_get_binary_changes('other', NULL, NULL, 'proto_version', '1',
        'publication_names', 'other', 'messages', 'true') WHERE get_byte(data, 0) = ascii('M')";
    let prefix = |data: &[u8]| String::from_utf8_lossy(&data[10..]).split('\0').take(1).collect();
    Ok(client.query(sql, &[]).await?.iter().map(|row| prefix(row.get(0))).collect())
}

/// Runs a command, which must succeed or end as a dry run, without writing a logical message.
async fn run(rig: &Rig, client: &Client, env: &[(&str, &str)], command: &str) -> Result<()> {
    let output = run_cli_with(rig, env, &Vec::from_iter(command.split(' '))).await?;
    let printed = output.out + &output.err;
    ensure!(output.code == 0 || printed.contains("[confirmation-missing]"), "{command}: {printed}");
    let found = prefixes(client).await?;
    ensure!(found.is_empty(), "{command} has written {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_slot_receives_no_logical_message_from_any_command() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.message_prefix", "outbox")?;
    let client = connect(&rig.postgres.url()).await?;
    let schema = "CREATE TABLE flushes (); CREATE PUBLICATION other;
        CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data;
        ALTER ROLE reader SET default_transaction_read_only = on";
    client.batch_execute(schema).await?;
    client.batch_execute("SELECT pg_create_logical_replication_slot('other', 'pgoutput')").await?;
    run(&rig, &client, &[], "init").await?;
    insert(&rig, 1..=3).await?;
    let reader = rig.postgres.url().replace("//postgres@", "//reader@");
    let reader = [("WALJET_POSTGRES__URL", reader.as_str())];
    run(&rig, &client, &reader, "replay --from wal --since 2000-01-01T00:00:00Z").await?;
    rig.start_relay()?;
    stored(&rig, 3).await?;
    // Without help, an idle relay doubles the delay of each checkpoint, and the later rounds would time out.
    for _ in 0..3 {
        run(&rig, &client, &reader, "wait --timeout 20s").await?;
    }
    run(&rig, &client, &reader, "replay --from-lsn 0/0").await?;
    for command in ["replay --from-lsn 0/0 --yes", "verify", "check", "status"] {
        run(&rig, &client, &[], command).await?;
    }

    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    client.batch_execute("SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 4..=4).await?;
    repair(&rig, &[]).await?;
    assert_eq!(prefixes(&client).await?, [""; 0]);

    // What earlier releases write is ignored, and what the user emits reaches every reader.
    let before = rig.stored().await?;
    let messages = "SELECT pg_logical_emit_message(true, 'waljet', ''), pg_logical_emit_message(false, 'waljet', ''),
        pg_logical_emit_message(true, 'waljet-wait', repeat(' ', 65536)), waljet.emit('order', '1', 'paid', '{}')";
    client.batch_execute(messages).await?;
    assert_eq!(prefixes(&client).await?, ["waljet", "waljet", "waljet-wait", "outbox"]);
    rig.start_relay()?;
    run(&rig, &client, &[], "wait").await?;
    assert_eq!(rig.stored().await?, before + 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_heartbeat_of_a_failover_slot_is_no_logical_message() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.heartbeat", "1s")?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("CREATE TABLE flushes (); CREATE PUBLICATION other").await?;
    client.batch_execute("SELECT pg_create_logical_replication_slot('other', 'pgoutput')").await?;
    run(&rig, &client, &[], "init --failover").await?;
    rig.postgres.set(&[("log_statement", "all")]).await?;
    rig.start_relay()?;
    let has_beaten = async || rig.postgres.log().contains("statement: SELECT pg_current_xact_id()\n");
    wait_for("a heartbeat", LIMIT, has_beaten).await.with_context(|| rig.log())?;
    let end: String = client.query_one("SELECT pg_current_wal_insert_lsn()::text", &[]).await?.get(0);
    until_true(&rig, &format!("SELECT confirmed_flush_lsn > '{end}' FROM pg_replication_slots WHERE failover")).await?;
    assert_eq!(prefixes(&client).await?, [""; 0]);
    Ok(())
}
