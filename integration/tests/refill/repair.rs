//! `waljet repair` after each incident of the manual, with the least privileges, three readers and a webhook target.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, Source};
use serde_json::Value;
use waljet_integration::{
    LIMIT, broker, fails, insert, keep_database, keep_streams, load, not_ready, rig, run_cli, run_cli_with, run_ends,
    slot_free, sql_on, take_database_back, take_streams_back, until_true,
};
use waljet_testbed::{Pair, Program, ProgramOptions, Rig, STREAM, connect, wait_for};

use super::durables::until_recorded;
use super::losses::{SMALL_FILES, damage_first_file, lose_disk, until_journaled};
use super::shop::{RUN, Shop};

const HALT: (&str, &str) = ("postgres.on_gap", "halt");
const DROP_SLOT: &str = "SELECT pg_drop_replication_slot('waljet')";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    DroppedSlot,
    MovedSlot,
    LostDisk,
    LostDiskAndSlot,
    LostNewestMessages,
    Hole,
    DroppedPublication,
}

impl Incident {
    /// Lets it happen to a stopped service.
    async fn happen(self, rig: &Rig) -> Result<()> {
        match self {
            Self::DroppedSlot => sql_on(rig, DROP_SLOT).await,
            Self::MovedSlot => sql_on(rig, "SELECT pg_replication_slot_advance('waljet', pg_current_wal_lsn())").await,
            Self::LostDisk => lose_disk(&rig.nats).await,
            Self::LostDiskAndSlot => lose_disk(&rig.nats).await.and(sql_on(rig, DROP_SLOT).await),
            Self::LostNewestMessages => {
                let kept = keep_streams(rig).await?;
                let (stored, mut relay) = (rig.stored().await?, rig.second_relay()?);
                until_true(rig, &format!("SELECT stream_sequence > {stored} FROM waljet.checkpoint")).await?;
                relay.terminate(LIMIT)?;
                take_streams_back(rig, &kept).await
            }
            Self::Hole => damage_first_file(&rig.nats).await,
            Self::DroppedPublication => sql_on(rig, "DROP PUBLICATION waljet").await,
        }
    }

    fn steps(self) -> &'static [&'static str] {
        match self {
            Self::DroppedSlot | Self::MovedSlot | Self::LostNewestMessages => &["catch-up"],
            Self::LostDisk | Self::LostDiskAndSlot => &["create-stream", "catch-up"],
            Self::Hole => &["delete-stream", "create-stream", "catch-up"],
            Self::DroppedPublication => &["create-publication", "catch-up"],
        }
    }
}

/// Runs the command, which has to end with this exit code, and returns its report.
async fn repair(rig: &Rig, flags: &[&str], code: i32) -> Result<Value> {
    let output = run_cli(rig, &[&["repair", "--json"], flags].concat()).await?;
    ensure!(output.code == code, "{flags:?} has ended with {}: {}{}", output.code, output.out, output.err);
    serde_json::from_str(&output.out).context(output.err)
}

fn steps(report: &Value) -> Vec<&str> {
    report["steps"].as_array().into_iter().flatten().filter_map(|step| step["kind"].as_str()).collect()
}

/// Returns all that a repair may change.
async fn state(rig: &Rig) -> Result<String> {
    let sql = "SELECT concat(ARRAY(SELECT c FROM waljet.checkpoint c), ARRAY(SELECT j FROM waljet.journal j),
        ARRAY(SELECT d FROM waljet.delivery d), ARRAY(SELECT accepted_gaps::text FROM waljet.consumer_declaration),
        ARRAY(SELECT confirmed_flush_lsn FROM pg_replication_slots), ARRAY(SELECT oid FROM pg_publication))";
    let database: String = connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?.get(0);
    let stream = broker(rig).await?.get_stream(STREAM).await.ok();
    let stream = stream.map(|stream| (stream.cached_info().created, stream.cached_info().state.last_sequence));
    Ok(format!("{database} {stream:?}"))
}

async fn changes_nothing(rig: &Rig, flags: &[&str], code: i32) -> Result<Value> {
    let before = state(rig).await?;
    let report = repair(rig, flags, code).await?;
    assert_eq!(state(rig).await?, before, "{flags:?}: {report}");
    Ok(report)
}

async fn stop(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await
}

async fn repairs_each(polls: bool, incidents: &[Incident]) -> Result<()> {
    let test = async |shop: &mut Shop| {
        let mut events = 40;
        shop.place(1..=events).await?;
        shop.check().await?;
        until_recorded(&shop.rig, "exists($.consumers)").await?;
        assert!(steps(&repair(&shop.rig, &["--yes"], 0).await?).is_empty());
        for &incident in incidents {
            println!("{incident:?}");
            stop(&mut shop.rig).await?;
            shop.place(events + 1..=events + 2).await?;
            incident.happen(&shop.rig).await?;
            shop.place(events + 3..=events + 4).await?;
            let (rig, owner) = (&shop.rig, shop.rig.postgres.url());
            assert_eq!(steps(&changes_nothing(rig, &[], 4).await?), incident.steps());
            let (login, flags) = match incident {
                Incident::Hole => {
                    changes_nothing(rig, &["--yes"], 4).await?;
                    (vec![("WALJET_NATS__USER", "test"), ("WALJET_NATS__PASSWORD", "test")], &["--replace-stream"][..])
                }
                Incident::DroppedPublication => (vec![("WALJET_POSTGRES__URL", &*owner)], &[][..]),
                _ => (Vec::new(), &[][..]),
            };
            let output = run_cli_with(rig, &login, &[&["repair", "--yes"], flags].concat()).await?;
            ensure!(
                output.code == 0 && output.err.contains("repaired: start the service"),
                "{}{}",
                output.out,
                output.err
            );
            ensure!(!output.out.contains("not checked"), "{}", output.out);
            assert_eq!((rig.stored().await?, shop.webhooks()), (u64::from(events) + 4, events as usize));
            assert!(steps(&changes_nothing(rig, &["--yes"], 0).await?).is_empty());
            shop.restart(&RUN)?;
            events += 5;
            shop.place(events..=events).await?;
            assert_eq!(shop.check().await?, 0);
        }
        Ok(())
    };
    Box::pin(Shop::open_with(&Pair::newest()?, polls, &[HALT, SMALL_FILES]).await?.with_readers(test)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_stream_and_slot_and_a_dropped_publication_are_repaired() -> Result<()> {
    repairs_each(false, &[Incident::LostDiskAndSlot, Incident::DroppedPublication]).await
}

/// The readers keep the events that the restore has removed. Only the operator may do without a change of a target.
async fn repairs_a_restore(polls: bool, loses_target: bool) -> Result<()> {
    let test = async |shop: &mut Shop| {
        shop.place(1..=3).await?;
        shop.check().await?;
        stop(&mut shop.rig).await?;
        let kept = keep_database(&shop.rig).await?;
        shop.restart(&RUN)?;
        if loses_target {
            sql_on(
                &shop.rig,
                "INSERT INTO waljet.target (private_types, all_tenants, name, url, paused) SELECT true, true, 'new', url, true FROM waljet.target",
            )
            .await?;
        }
        waljet_integration::unrelated_wal(&connect(&shop.rig.postgres.url()).await?, 2).await?;
        shop.place(4..=6).await?;
        shop.check().await?;
        stop(&mut shop.rig).await?;
        take_database_back(&shop.rig, &kept).await?;
        assert_eq!(steps(&changes_nothing(&shop.rig, &[], 4).await?), ["catch-up", "continue-webhooks"]);
        repair(&shop.rig, &["--yes"], if loses_target { 4 } else { 0 }).await?;
        if loses_target {
            assert_eq!(steps(&repair(&shop.rig, &["--yes", "--accept-gap"], 0).await?), ["continue-webhooks"]);
        }
        assert!(steps(&changes_nothing(&shop.rig, &["--yes"], 0).await?).is_empty());
        assert_eq!(shop.webhooks(), 6);
        shop.restart(&RUN)?;
        wait_for("the repeated webhooks", LIMIT, async || shop.webhooks() == 9)
            .await
            .with_context(|| shop.rig.log())?;
        shop.place(7..=8).await?;
        shop.check_effects(8).await.map(drop)
    };
    Box::pin(Shop::open_with(&Pair::newest()?, polls, &[HALT]).await?.with_readers(test)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restore_all_parts_continue() -> Result<()> {
    repairs_a_restore(false, false).await
}

async fn with_ten_events(polls: bool, settings: &[(&str, &str)]) -> Result<Rig> {
    let mut rig = rig(|options| options.polls = polls).await?;
    settings.iter().try_for_each(|(key, value)| rig.set(key, value))?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    rig.settle(LIMIT).await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_repair_is_repeated_while_services_write_and_a_relay_stands_by() -> Result<()> {
    const WAITS: &str = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid')";
    let mut rig = rig(|_| {}).await?;
    rig.up().await?;
    let writers = load(&rig, 5.0).await?;
    until_journaled(&rig, 1).await?;
    stop(&mut rig).await?;
    sql_on(&rig, DROP_SLOT).await?;
    let older = connect(&rig.postgres.url()).await?;
    for signal in [Some(libc::SIGKILL), Some(libc::SIGTERM), None] {
        // The new slot waits for this transaction.
        older.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
        let log = rig.log_path().with_file_name("repair.log");
        let mut repair = Program::start(ProgramOptions { log, ..rig.program_options(&["repair", "--yes"]) })?;
        until_true(&rig, WAITS).await.with_context(|| repair.log())?;
        if let Some(signal) = signal {
            repair.signal(signal)?;
            assert_eq!(repair.wait(LIMIT)?.code(), (signal == libc::SIGTERM).then_some(4));
            older.batch_execute("COMMIT").await?;
            rig.start_relay()?;
            assert_eq!(rig.relay()?.wait(LIMIT)?.code(), Some(4), "{}", rig.log());
        } else {
            rig.start_relay()?;
            not_ready(&rig, "a repair is running: waljet repair", LIMIT).await?;
            older.batch_execute("COMMIT").await?;
            ensure!(repair.wait(LIMIT)?.success(), "{}", repair.log());
        }
    }
    rig.ready().await?;
    writers.stop().await;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check_by_key()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dry_run_names_what_is_in_the_way_deleted_lost_and_repeated_and_no_timer_fires() -> Result<()> {
    let mut rig = with_ten_events(true, &[]).await?;
    stop(&mut rig).await?;
    let nats = broker(&rig).await?;
    let stream = nats.get_stream(STREAM).await?;
    stream.create_consumer(pull::Config { durable_name: Some("audit".to_owned()), ..Default::default() }).await?;
    let sources = Some(vec![Source { name: STREAM.to_owned(), ..Source::default() }]);
    nats.create_stream(Config { name: "ALL".to_owned(), sources, ..Config::default() }).await?;
    stream.delete_message(5).await?;
    rig.nats.restart().await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq IN (2, 3)").await?;
    rig.start_relay()?;
    until_journaled(&rig, 10).await?;

    let dry = run_cli(&rig, &["repair"]).await?;
    for part in ["durable consumer \"audit\"", "2 messages without a row", "stream \"ALL\"", "stop first"] {
        ensure!(dry.code == 4 && dry.out.contains(part), "{part}: {}{}", dry.out, dry.err);
    }
    let printed = dry.err.lines().find_map(|line| line.split_once("are left: waljet ")).context(dry.err.clone())?.1;
    let printed: Vec<&str> = printed.split(' ').collect();
    fails(&rig, &printed, 4, "slot-active").await?.says(&["blocks the repair: waljet", "pid"]);
    stop(&mut rig).await?;
    let timer = "INSERT INTO waljet.timer (id, aggregate_type, aggregate_id, event_type, due_at, payload)
        VALUES (gen_random_uuid(), 'order', '1', 'due', now(), '{}')";
    sql_on(&rig, timer).await?;
    let done = run_cli(&rig, &printed).await?;
    let is_honest = done.out.starts_with("incomplete") && done.err.contains("2 lost messages cannot be restored");
    ensure!(done.code == 3 && is_honest && !done.err.contains("repaired:"), "{}{}", done.out, done.err);
    assert_eq!(rig.stored().await?, 8);
    until_true(&rig, "EXISTS (SELECT FROM waljet.timer)").await?;
    rig.start_relay()?;
    until_journaled(&rig, 11).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_cannot_be_repaired_is_given_up() -> Result<()> {
    for (store, events) in [("postgres", 13), ("none", 11)] {
        let mut rig = with_ten_events(false, &[("checkpoint.store", store)]).await?;
        stop(&mut rig).await?;
        sql_on(&rig, DROP_SLOT).await?;
        insert(&rig, 11..=12).await?;
        if store == "none" {
            fails(&rig, &["repair", "--yes"], 4, "catch-up-unfinished").await?.hints(&["repair --yes --accept-gap"]);
            run_ends(&mut rig, 4, "slot-missing").await?;
        }
        assert_eq!(repair(&rig, &["--yes", "--accept-gap"], 0).await?["loses_events"], store == "none");
        rig.start_relay()?;
        insert(&rig, 13..=13).await?;
        waljet_integration::stored(&rig, events).await?;
        assert_eq!(rig.stored().await?, events);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_what_may_be_a_restore_a_service_with_timers_is_told_of_the_inbox() -> Result<()> {
    let mut rig = with_ten_events(false, &[]).await?;
    stop(&mut rig).await?;
    let timer = "SELECT waljet.schedule('order.due', '1', now() + interval '1 day')";
    for (change, is_told) in [(DROP_SLOT, false), (timer, true)] {
        sql_on(&rig, change).await?;
        let said = run_cli(&rig, &["repair"]).await?.err;
        ensure!(said.contains("set the option inbox") == is_told, "{said}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_flag_is_named_and_nothing_is_created() -> Result<()> {
    let mut rig = with_ten_events(false, &[]).await?;
    until_true(&rig, "SELECT publication IS NOT NULL FROM waljet.checkpoint").await?;
    stop(&mut rig).await?;
    for (flag, exit, code) in [("--slot", 3, "second-relay"), ("--publication", 1, "publication-missing")] {
        fails(&rig, &["repair", "--yes", flag, "other"], exit, code).await?.hints(&[&format!("{flag} waljet")]);
    }
    until_true(&rig, "SELECT count(*) = 1 FROM pg_replication_slots, pg_publication").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_other_incident_with_a_slot_is_repaired() -> Result<()> {
        use Incident::{DroppedSlot, Hole, LostDisk, LostNewestMessages, MovedSlot};
        repairs_each(false, &[DroppedSlot, MovedSlot, LostDisk, LostNewestMessages, Hole]).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_incident_of_a_polling_relay_is_repaired() -> Result<()> {
        repairs_each(true, &[Incident::LostDisk, Incident::LostNewestMessages, Incident::Hole]).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restore_that_has_lost_a_change_of_a_target_needs_the_flag() -> Result<()> {
        repairs_a_restore(true, true).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_disk_with_the_checkpoint_and_the_dead_letters_is_repaired() -> Result<()> {
        let mut rig = with_ten_events(false, &[("checkpoint.store", "nats"), ("dead_letter.store", "nats")]).await?;
        stop(&mut rig).await?;
        lose_disk(&rig.nats).await?;
        repair(&rig, &["--yes"], 0).await?;
        assert_eq!(rig.stored().await?, 10);
        rig.start_relay()?;
        insert(&rig, 11..=12).await?;
        rig.settle(LIMIT).await?;
        rig.compare().await?.check_by_key()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_repair_ends_at_a_full_stream_and_continues_when_there_is_room() -> Result<()> {
        let mut rig = with_ten_events(false, &[("nats.max_bytes", "16KiB")]).await?;
        stop(&mut rig).await?;
        sql_on(&rig, DROP_SLOT).await?;
        insert(&rig, 11..=100).await?;
        fails(&rig, &["repair", "--yes"], 1, "not-drained").await?.says(&["stream-full"]);
        waljet_integration::edit_stream(&rig.nats.url(), |config| config.max_bytes = -1).await?;
        repair(&rig, &["--yes"], 0).await?;
        rig.compare().await?.check_by_key()
    }
}
