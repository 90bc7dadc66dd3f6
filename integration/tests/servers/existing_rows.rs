//! The rows that a table has before its relay are never skipped or published by a guess.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, broker, edit_stream, fails, insert, messages, newest, rig, run_cli, run_ends, slot_free, sql_on, stored,
    until_true,
};
use waljet_testbed::{Rig, STREAM, connect};

use super::rejected::objects;

const CODE: &str = "existing-rows";
const UNMARKED: &str = include_str!("../../../migrations/0001_outbox.up.sql");
const SKIP: [&str; 2] = ["init", "--skip-existing"];

async fn with_outbox(polls: bool, is_marked: bool) -> Result<Rig> {
    let rig = rig(|options| options.polls = polls).await?;
    let sql = if is_marked { run_cli(&rig, &["schema", "outbox"]).await?.out } else { UNMARKED.to_owned() };
    sql_on(&rig, &sql).await?;
    Ok(rig)
}

async fn done(rig: &Rig, command: &[&str]) -> Result<()> {
    let output = run_cli(rig, command).await?;
    ensure!(output.code == 0, "{command:?} has ended with {}: {}{}", output.code, output.out, output.err);
    Ok(())
}

/// Starts the relay, and requires that the stream gets these versions, followed by a new one.
async fn publishes(rig: &mut Rig, earlier: &[u64]) -> Result<()> {
    rig.start_relay()?;
    insert(rig, 9..=9).await?;
    let expected = [earlier, &[9]].concat();
    stored(rig, expected.len() as u64).await?;
    done(rig, &["verify"]).await?;
    let version = |payload: &[u8]| serde_json::from_slice::<serde_json::Value>(payload).ok()?["version"].as_u64();
    let found = Vec::from_iter(messages(rig).await?.iter().filter_map(|message| version(&message.payload)));
    ensure!(found == expected, "expected {expected:?}, found {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rows_of_a_marked_table_are_published_by_one_of_several_inits() -> Result<()> {
    for polls in [false, true] {
        let mut rig = with_outbox(polls, true).await?;
        insert(&rig, 1..=3).await?;
        tokio::try_join!(rig.init(), rig.init())?;
        publishes(&mut rig, &[1, 2, 3]).await.with_context(|| format!("polls: {polls}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn any_other_rows_need_an_answer() -> Result<()> {
    let older = "UPDATE outbox SET created_at = now() - interval '1 day' WHERE seq = 1";
    let chosen = ["init", "--backfill", "--where", "seq > 1"];
    type Case<'a> = (bool, bool, &'a str, &'a [&'a str], &'a [u64]);
    let cases: [Case<'_>; 5] = [
        (false, false, "", &SKIP, &[]),
        (true, false, "", &SKIP, &[]),
        (false, true, older, &["init", "--backfill"], &[1, 2, 3]),
        (true, true, older, &chosen, &[2, 3]),
        (false, true, "ALTER TABLE outbox ADD sent_at timestamptz", &chosen, &[2, 3]),
    ];
    for (polls, is_marked, change, answer, expected) in cases {
        let mut rig = with_outbox(polls, is_marked).await?;
        insert(&rig, 1..=3).await?;
        sql_on(&rig, change).await?;
        let before = objects(&rig).await?;
        let question = fails(&rig, &["init"], 2, CODE).await?.says(&["public.outbox has 3 rows"]);
        question.hints(&["init --backfill;", "init --backfill --where CONDITION", "init --skip-existing"]);
        if !polls {
            fails(&rig, &["slot", "create"], 2, CODE).await?;
        }
        ensure!(objects(&rig).await? == before && broker(&rig).await?.get_stream(STREAM).await.is_err());
        done(&rig, answer).await?;
        rig.init().await?;
        publishes(&mut rig, expected).await.with_context(|| format!("{polls} {change} {answer:?}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_committed_during_init_is_published() -> Result<()> {
    for (polls, skips) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut rig = with_outbox(polls, false).await?;
        if skips {
            insert(&rig, 1..=1).await?;
        }
        let service = connect(&rig.postgres.url()).await?;
        let open = "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            VALUES ('order', '1', 'changed', '{\"version\": 2}')";
        service.batch_execute(open).await?;
        let commit = async {
            // Both a new slot and the trigger for polling wait for the transaction.
            until_true(&rig, "EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await?;
            anyhow::Ok(service.batch_execute("COMMIT").await?)
        };
        tokio::try_join!(done(&rig, if skips { &SKIP } else { &["init"] }), commit)?;
        publishes(&mut rig, &[2]).await.with_context(|| format!("polls: {polls}, skips: {skips}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_continues_the_backfill_of_a_marked_table_without_a_flag() -> Result<()> {
    let mut rig = with_outbox(false, true).await?;
    insert(&rig, 1..=3).await?;
    let mut settings = waljet_integration::stream_config("outbox.>");
    (settings.max_messages, settings.discard) = (2, async_nats::jetstream::stream::DiscardPolicy::New);
    broker(&rig).await?.create_stream(settings).await?;
    rig.start_relay_with(&["init"])?;
    stored(&rig, 2).await?;
    rig.relay()?.kill()?;
    edit_stream(&rig.nats.url(), |stream| stream.max_messages = -1).await?;
    rig.init().await?;
    publishes(&mut rig, &[1, 2, 3]).await
}

/// Neither the printed SQL nor a slot from an interrupted `init` decides about the rows.
#[tokio::test(flavor = "multi_thread")]
async fn no_other_way_to_a_slot_hides_the_rows() -> Result<()> {
    let rig = with_outbox(false, false).await?;
    rig.init().await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 1..=3).await?;
    for (flags, slots) in [(&["init", "--print"][..], 0), (&["init", "--print", "--skip-existing"][..], 1)] {
        let script = run_cli(&rig, flags).await?.out;
        sql_on(&rig, script.split("\n\n").find(|step| step.starts_with("-- slot")).context("no slot")?).await?;
        ensure!(super::count(&rig.postgres.url(), "pg_replication_slots").await? == slots, "{flags:?}");
    }
    fails(&rig, &["init"], 2, CODE).await?.hints(&["init --skip-existing", "init --backfill"]);
    assert_eq!(run_cli(&rig, &["verify"]).await?.code, 3);
    done(&rig, &SKIP).await?;
    done(&rig, &["verify"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_sql_leaves_no_slot_behind_a_row_that_commits_meanwhile() -> Result<()> {
    let rig = with_outbox(false, false).await?;
    let script = run_cli(&rig, &["init", "--print"]).await?.out;
    let step = script.split("\n\n").find(|step| step.starts_with("-- slot")).context("no slot")?;
    let url = rig.postgres.url();
    sql_on(&rig, step).await?;
    // This fails unless the step has created the slot for the empty table.
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    let writer = connect(&url).await?;
    let row = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'e', '1')";
    writer.batch_execute(&format!("BEGIN; {row}")).await?;
    let commit = async {
        until_true(&rig, "EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await?;
        anyhow::Ok(writer.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(sql_on(&rig, step), commit)?;
    ensure!(super::count(&url, "pg_replication_slots").await? == 0, "the slot begins after the row");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn skipping_is_rejected_after_a_lost_slot_and_in_a_takeover() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    done(&rig, &SKIP).await?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 2..=2).await?;
    fails(&rig, &SKIP, 2, "config-conflict").await?.hints(&["waljet repair"]);

    // A relay with another name has never covered the rows, and a setting does not decide about them.
    sql_on(&rig, "DELETE FROM waljet.checkpoint").await?;
    rig.set("postgres.on_gap", "catch-up")?;
    run_ends(&mut rig, 4, "checkpoint-missing").await?.hints(&["waljet init"]);
    fails(&rig, &["init"], 2, CODE).await?.says(&["already has events"]);
    assert_eq!(rig.stored().await?, 1);

    let mut rig = with_outbox(false, false).await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, "CREATE PUBLICATION waljet FOR TABLE outbox").await?;
    sql_on(&rig, "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
    insert(&rig, 2..=2).await?;
    fails(&rig, &SKIP, 2, "config-conflict").await?.hints(&["take that slot over"]);
    rig.init().await?;
    publishes(&mut rig, &[2]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn skipping_is_rejected_after_a_failover() -> Result<()> {
    let mut rig = rig(|options| options.polls = true).await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.postgres.stop_fast().await?;
    std::fs::write(rig.postgres.data_dir().join("standby.signal"), "")?;
    rig.postgres.start_again().await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    fails(&rig, &SKIP, 2, "config-conflict").await?.hints(&["waljet repair"]);
    Ok(())
}
