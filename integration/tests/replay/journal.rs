//! A replay from an LSN with the default settings: it reads the journal, and says what that lacks.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{
    LIMIT, broker, commit_singly, fails, insert, keep_database, load, messages, newest, oldest, progress, run_cli,
    sql_on, status, stored, take_database_back, until_true, wal_end,
};
use waljet_testbed::{Rig, STREAM, Workload, WorkloadOptions, connect, large_transaction, wait_for};

use super::{all_stored, copied, ids, start, with_window};

/// Runs a command, and returns its JSON.
async fn json(rig: &Rig, exit: i32, command: &str) -> Result<Value> {
    let output = run_cli(rig, &command.split(' ').chain(["--json"]).collect::<Vec<_>>()).await?;
    ensure!(output.code == exit, "{command} ended with {}:\n{}{}", output.code, output.out, output.err);
    serde_json::from_str(&output.out).context(output.err)
}

/// Publishes a replay. Returns its report, and the ids of the events that it has copied.
async fn replay(rig: &Rig, range: &str) -> Result<(Value, Vec<String>)> {
    let output = run_cli(rig, &Vec::from_iter(format!("replay {range} --yes --json").split(' '))).await?;
    let report: Value = serde_json::from_str(&output.out).context(output.err)?;
    ensure!(output.code == if report["rows_removed"] == true { 3 } else { 0 }, "exit code {}: {report}", output.code);
    let end = format!(":replay:{}", report["run"].as_str().context("no name")?);
    Ok((report, copied(rig).await?.into_iter().filter(|copy| copy.id.ends_with(&end)).map(|copy| copy.of).collect()))
}

fn header(message: &async_nats::Message, name: &str) -> Option<String> {
    Some(message.headers.as_ref()?.get(name)?.to_string())
}

/// Returns the ids and the positions of the stream's events, without the copies.
async fn events(rig: &Rig) -> Result<(Vec<String>, Vec<String>)> {
    let all = messages(rig).await?;
    let event = |message| header(message, "Nats-Msg-Id").zip(header(message, "Waljet-Position"));
    Ok(all.iter().filter_map(event).unzip())
}

async fn rows(rig: &Rig) -> Result<Vec<String>> {
    ids(&connect(&rig.postgres.url()).await?, "SELECT id::text FROM outbox ORDER BY seq").await
}

/// The relay gets settings that the replay does not get, and the events are only milliseconds old.
async fn from_a_noted_lsn(mut rig: Rig, init: &[&str], settings: &[(&str, &str, &str)]) -> Result<Rig> {
    settings.iter().try_for_each(|(key, own, _)| rig.set(key, own))?;
    ensure!(run_cli(&rig, init).await?.code == 0);
    rig.start_relay()?;
    rig.ready().await?;
    settings.iter().try_for_each(|(key, _, default)| rig.set(key, default))?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    let noted = wal_end(&rig).await?;
    insert(&rig, 2..=6).await?;
    let (report, of) = replay(&rig, &format!("--from-lsn {noted}")).await?;
    ensure!(report["from"] == "journal" && of == rows(&rig).await?[1..], "{report}: {of:?}");
    let shown = run_cli(&rig, &["replay", "--from-lsn", &noted]).await?;
    let is_exact = shown.out.contains("from    the journal\nevents  5 (") && !shown.err.contains("not possible");
    ensure!(shown.code == 2 && is_exact, "{}{}", shown.out, shown.err);
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_from_a_noted_lsn_needs_no_setting() -> Result<()> {
    let rig = from_a_noted_lsn(newest().await?, &["init", "--partitioned"], &[]).await?;
    // An idle relay has nothing to wait for, so nothing has to make it store its position.
    let writes_nothing = async || {
        until_true(&rig, "SELECT confirmed_flush_lsn >= pg_current_wal_lsn() FROM pg_replication_slots").await?;
        let before = wal_end(&rig).await?;
        let plan = json(&rig, 2, "replay --from-lsn 0/0").await?;
        anyhow::Ok((wal_end(&rig).await? == before).then_some(plan))
    };
    let plan = wait_for("a dry run without WAL of the server's own", LIMIT, writes_nothing).await?;
    ensure!(plan["events"] == 6 && plan["omitted"]["relay_at"].is_null(), "{plan}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_finds_the_slot_and_the_publication_of_the_relay() -> Result<()> {
    let settings = [("postgres.slot", "my_slot", "waljet"), ("postgres.publication", "mine", "waljet")];
    let mut rig = from_a_noted_lsn(oldest().await?, &["init"], &settings).await?;
    // What a stopped relay has not read is in no journal, but still in the WAL.
    rig.relay()?.terminate(LIMIT)?;
    let log = rig.log();
    ensure!(log.contains("switching to serial mode") && !log.contains("publishing failed"), "{log}");
    let noted = wal_end(&rig).await?;
    insert(&rig, 7..=8).await?;
    let (report, of) = replay(&rig, &format!("--from-lsn {noted}")).await?;
    ensure!(report["from"] == "wal" && of == rows(&rig).await?[6..], "{report}: {of:?}");
    let plan = json(&rig, 2, "replay --from-lsn 0/0").await?;
    ensure!(plan["events"] == 6 && plan["omitted"]["relay_at"].is_string(), "{plan}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_from_an_lsn_works_beside_a_relay_that_polls() -> Result<()> {
    from_a_noted_lsn(oldest().await?, &["init"], &[("postgres.source", "poll", "wal")]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_and_the_wal_give_the_same_copies_in_the_same_order() -> Result<()> {
    let (rig, client) = with_window(newest().await?).await?;
    let noted = wal_end(&rig).await?;
    large_transaction(&rig.postgres.url(), 5, 10).await?;
    // Whatever the four writers do, this row is inserted before theirs and committed after them.
    let late = "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                VALUES ('late', 'Zoë', 'made', '{\"version\": 1}')";
    client.batch_execute(late).await?;
    let writers = WorkloadOptions { workers: 4, transactions: Some(200), ..WorkloadOptions::new(rig.postgres.url()) };
    Workload::start(writers).await?.finish().await;
    client.batch_execute("COMMIT").await?;
    all_stored(&rig).await?;
    let (all, positions) = events(&rig).await?;
    ensure!(all != rows(&rig).await?, "the table has the order of the stream");

    let within = format!("--from-lsn {} --to-lsn {}", positions[301], positions[304]);
    let ranges = [
        (format!("--from-lsn {noted}"), &all[300..]),
        (within, &all[301..304]),
        (format!("--from-lsn {noted} --aggregate late/Zoë"), &all[all.len() - 1..]),
    ];
    for (range, expected) in ranges {
        for (flag, source) in [("auto", "wal"), ("journal", "journal")] {
            let (report, of) = replay(&rig, &format!("{range} --from {flag}")).await?;
            ensure!(report["from"] == source && of == expected, "{range}: {report}");
        }
        let mut copies = messages(&rig).await?;
        let from_journal = copies.split_off(copies.len() - expected.len());
        for (one, other) in from_journal.iter().rev().zip(copies.iter().rev()) {
            ensure!(content(one) == content(other), "{one:?}\n{other:?}");
        }
    }
    ensure!(json(&rig, 0, &format!("seek --lsn {}", positions[302])).await?["sequence"] == 303);
    Ok(())
}

/// Returns all of a copy but the name of its run.
fn content(copy: &async_nats::Message) -> (&str, Vec<String>, &[u8]) {
    let headers = copy.headers.iter().flat_map(|headers| headers.iter());
    let mut lines: Vec<String> = headers.map(|(name, values)| format!("{name}: {values:?}")).collect();
    lines.retain(|line| !line.starts_with("Nats-Msg-Id:") && !line.starts_with("Waljet-Replay:"));
    lines.sort();
    (copy.subject.as_str(), lines, &copy.payload)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_has_chosen_a_chain_makes_way_also_after_a_restart() -> Result<()> {
    let mut rig = oldest().await?;
    rig.up().await?;
    let workload = load(&rig, 50.0).await?;
    progress(&rig).await?;
    ensure!(status(&rig).await?["nats"]["mode"] == "chain");
    // At this rate, the stream seldom ends with a copy, from which a starting relay could tell.
    let mut slow = start(&rig, &["replay", "--from-lsn", "0/0", "--rate", "1", "--yes"])?;
    wait_for("a copy", LIMIT, async || anyhow::Ok(!copied(&rig).await?.is_empty()))
        .await
        .with_context(|| slow.log())?;
    let kept_apart = async |rig: &Rig| {
        progress(rig).await?;
        let nats = &status(rig).await?["nats"];
        ensure!(
            nats["mode"] == "serial" && nats["fence_failures"] == 0 && nats["foreign_publisher"] == false,
            "{nats}"
        );
        Ok(())
    };
    kept_apart(&rig).await?;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    kept_apart(&rig).await?;
    slow.kill()?;
    let (_, of) = replay(&rig, "--from-lsn 0/0").await?;
    workload.stop().await;
    all_stored(&rig).await?;
    ensure!(of.len() > 100 && events(&rig).await?.0.starts_with(&of), "the copies are not the events in their order");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_counts_rows_that_are_gone_and_dead_letters_and_takes_rows_as_they_are_now() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '7', E'b\\nc')").await?;
    insert(&rig, 1..=5).await?;
    stored(&rig, 5).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq IN (3, 4); UPDATE outbox SET payload = '\"erased\"' WHERE seq = 6")
        .await?;
    let plan = json(&rig, 2, "replay --from-lsn 0/0").await?;
    ensure!(plan["events"] == 3 && plan["removed"] == 2 && plan["omitted"]["dead_letters"] == 1, "{plan}");
    let done = run_cli(&rig, &["replay", "--from-lsn", "0/0", "--yes"]).await?;
    ensure!(done.code == 3 && done.err.contains("not included: 2 events whose rows are gone"), "{}", done.err);
    ensure!(messages(&rig).await?[5..].last().is_some_and(|copy| copy.payload == "\"erased\""));

    for command in ["dead-letters edit 1 --set event_type=made --reason typo", "dead-letters retry 1"] {
        ensure!(run_cli(&rig, &command.split(' ').collect::<Vec<_>>()).await?.code == 0);
    }
    until_true(&rig, "NOT EXISTS (SELECT FROM waljet.dead_letter WHERE open)").await?;
    let ((report, of), mut expected) = (replay(&rig, "--from-lsn 0/0").await?, rows(&rig).await?);
    expected.rotate_left(1);
    ensure!(of == expected && report["events"] == 4 && report["removed"] == 2, "{report}: {of:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_replay_says_so_and_fails() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    let by_id = format!("--id {}", rows(&rig).await?.join(" --id "));
    let ranges = ["--from-lsn 0/0", "--since 1h", "--aggregate order/1", &by_id];
    let all_end_with = async |flags: &str, exit: i32, events: u64| {
        for range in ranges {
            let report = json(&rig, exit, &format!("replay {range}{flags}")).await?;
            ensure!(report["events"] == events && report["partial"] == (events < 3), "{range}{flags}: {report}");
        }
        Ok(())
    };
    all_end_with(" --strict --yes", 0, 3).await?;

    // No cleanup would begin in the middle.
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 2").await?;
    all_end_with(" --strict", 3, 2).await?;
    all_end_with(" --strict --yes", 3, 2).await?;
    for range in ranges {
        let done = run_cli(&rig, &["replay", "--yes"].into_iter().chain(range.split(' ')).collect::<Vec<_>>()).await?;
        ensure!(done.code == 3 && done.out.contains("partial  published only 2 events"), "{}{}", done.out, done.err);
    }

    sql_on(&rig, "DELETE FROM outbox").await?;
    all_end_with("", 3, 0).await?;
    all_end_with(" --yes", 3, 0).await?;
    ensure!(json(&rig, 0, "replay --until 1h --strict --yes").await?["partial"] == false);

    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    ensure!(json(&rig, 3, "replay --since 1h --yes").await?["omitted"]["unchecked"] == true);
    ensure!(json(&rig, 0, "replay --since 0s --from table --yes").await?["partial"] == false);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_says_what_was_cleaned_up_and_what_has_expired() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=4).await?;
    rig.settle(LIMIT).await?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    let cleaned = async || {
        run_cli(&rig, &["retention", "--yes"]).await?;
        anyhow::Ok(rows(&rig).await?.is_empty())
    };
    wait_for("the rows to be removed", LIMIT, cleaned).await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM waljet.journal_page)").await?;
    for versions in [5..=6, 7..=9] {
        insert(&rig, versions).await?;
        rig.settle(LIMIT).await?;
    }
    let (all, positions) = events(&rig).await?;
    let from = |index: usize| format!("--from-lsn {}", positions[index]);
    let plan = json(&rig, 2, &format!("replay {}", from(1))).await?;
    ensure!(plan["events"] == 5 && plan["removed"] == 3 && plan["omitted"]["expired"] == 0, "{plan}");

    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.purge().sequence(7).await?;
    until_true(&rig, "(SELECT floor = 7 FROM waljet.journal)").await?;
    for (index, expired) in [(4, 6), (6, 0)] {
        let (report, of) = replay(&rig, &from(index)).await?;
        ensure!(of == all[6..] && report["omitted"]["expired"] == expired, "{report}: {of:?}");
    }
    stream.purge().await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM waljet.journal_page)").await?;
    let refused = run_cli(&rig, &["replay", "--from-lsn", &positions[4], "--yes"]).await?;
    ensure!(refused.code == 3 && refused.err.contains("[replay-window]"), "{}", refused.err);
    let (_, hint) = refused.err.split_once("waljet replay ").context("no hint")?;
    ensure!(replay(&rig, hint.lines().next().unwrap_or_default()).await?.1 == all[4..]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_replay_from_the_journal_continues_with_the_same_events() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 200).await?;
    let mut slow = start(&rig, &["replay", "--from-lsn", "0/0", "--rate", "1", "--yes"])?;
    wait_for("a copy", LIMIT, async || anyhow::Ok(!copied(&rig).await?.is_empty()))
        .await
        .with_context(|| slow.log())?;
    ensure!(slow.terminate(LIMIT)?.0.code() == Some(1), "{}", slow.log());
    commit_singly(&client, 10).await?;
    // The stream stands in for a page that cannot be read.
    client.batch_execute("UPDATE waljet.journal_page SET entries = '\\xff' WHERE first_sequence = 1").await?;
    let log = slow.log();
    let again = log.split_once("duplicates: waljet replay ").and_then(|(_, rest)| rest.split_once(" --rate"));
    let (report, of) = replay(&rig, &again.context("it does not say how to continue")?.0.replace('\'', "")).await?;
    ensure!(of == rows(&rig).await?[..200] && report["already_published"] != 0, "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_lsn_that_fits_two_histories_needs_the_whole_position() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let backup = keep_database(&rig).await?;
    rig.start_relay()?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, "SELECT pg_switch_wal()").await?;
    insert(&rig, 2..=2).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    std::fs::write(backup.join("standby.signal"), "")?;
    take_database_back(&rig, &backup).await?;
    sql_on(&rig, "SELECT pg_promote()").await?;
    sql_on(&rig, "SELECT pg_logical_emit_message(true, 'other', repeat(' ', 500000))").await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    rig.ready().await?;
    insert(&rig, 3..=5).await?;
    stored(&rig, 5).await?;

    let (all, positions) = events(&rig).await?;
    let lsn = positions[3].split(':').nth(2).context("no LSN")?;
    for window in ["0s", "1h"] {
        rig.set("replay.window", window)?;
        for command in [["seek", "--lsn", lsn], ["replay", "--from-lsn", lsn]] {
            fails(&rig, &command, 1, "position-unclear").await?.hints(&[&positions[1], &positions[3]]);
        }
        for (index, expected, removed) in [(1, &all[2..], Some(1)), (3, &all[3..], None)] {
            ensure!(json(&rig, 0, &format!("seek --lsn {}", positions[index])).await?["sequence"] == index + 1);
            let (report, of) = replay(&rig, &format!("--from-lsn {}", positions[index])).await?;
            ensure!(of == expected && report["removed"].as_u64() == removed, "{report}: {of:?}");
        }
    }
    fails(&rig, &["replay", "--from-lsn", "1:1:0/1:0"], 1, "position-unclear").await?.says(&["no event is kept"]);
    Ok(())
}
