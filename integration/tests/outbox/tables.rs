//! Outbox tables that are added or dropped while the relay publishes others, and very many tables.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, broker, fails, good, newest, not_ready_for, repair, run_cli, slot_free, sql_on, until_true,
};
use waljet_testbed::{Rig, connect, wait_for};

use super::{events, header};

/// Sets up a relay for `public.outbox` and the outboxes of these tenants.
pub(super) async fn with_tenants(source: &str, tenants: &[&str]) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("postgres.source", source)?;
    // The broker must not hide duplicates.
    rig.set("nats.duplicate_window", "100ms")?;
    configure(&mut rig, tenants)?;
    rig.up().await?;
    Ok(rig)
}

pub(super) fn configure(rig: &mut Rig, tenants: &[impl AsRef<str>]) -> Result<()> {
    let tables: Vec<_> = tenants.iter().map(|name| format!("{{ table = '{}.outbox' }}", name.as_ref())).collect();
    rig.set_raw("outbox.tables", &format!("[{}]", tables.join(", ")))
}

pub(super) async fn create(rig: &Rig, tenant: &str) -> Result<()> {
    sql_on(rig, &format!("CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.outbox (LIKE outbox INCLUDING ALL)")).await
}

pub(super) async fn publish(rig: &Rig, tenant: &str) -> Result<()> {
    if rig.polls() { Ok(()) } else { sql_on(rig, &format!("ALTER PUBLICATION waljet ADD TABLE {tenant}.outbox")).await }
}

/// Commits an event for each number, all of the tenant's one aggregate.
pub(super) async fn write(rig: &Rig, tenant: &str, numbers: &[u32]) -> Result<()> {
    for number in numbers {
        let columns = "aggregate_type, aggregate_id, event_type, payload";
        sql_on(rig, &format!("INSERT INTO {tenant}.outbox ({columns}) VALUES ('{tenant}', '1', 'e', '{number}')"))
            .await?;
    }
    Ok(())
}

/// Waits until the stream has exactly these events of each tenant, in this order.
pub(super) async fn has(rig: &Rig, expected: &[(&str, &[u32])]) -> Result<()> {
    let all = events(rig, expected.iter().map(|(_, numbers)| numbers.len()).sum()).await?;
    for (tenant, numbers) in expected {
        let own = all.iter().filter(|message| message.subject.as_str() == format!("outbox.{tenant}.e"));
        let own: Vec<u32> = own.map(|message| String::from_utf8_lossy(&message.payload).parse().unwrap()).collect();
        assert_eq!(own, *numbers, "{tenant}");
    }
    Ok(())
}

pub(super) async fn succeeds(rig: &Rig, args: &[&str]) -> Result<String> {
    let output = run_cli(rig, args).await?;
    ensure!(output.code == 0, "{args:?} exits with {}: {}{}", output.code, output.out, output.err);
    Ok(output.out)
}

/// Waits until `waljet status` has this exit code and prints this text.
pub(super) async fn status_says(rig: &Rig, code: i32, text: &str) -> Result<()> {
    let says = wait_for("the status", LIMIT, async || {
        let status = run_cli(rig, &["status"]).await?;
        ensure!(status.code == code && status.out.contains(text), "{}: {}{}", status.code, status.out, status.err);
        Ok::<_, anyhow::Error>(true)
    });
    says.await.with_context(|| rig.log())
}

async fn restart(rig: &mut Rig) -> Result<()> {
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await
}

/// Waits until the checkpoint's snapshot has passed all rows of a tenant.
pub(super) async fn until_passed(rig: &Rig, tenant: &str) -> Result<()> {
    let shown = "bool_and(pg_visible_in_snapshot(o.xid, snapshot::pg_snapshot))";
    until_true(rig, &format!("SELECT {shown} FROM {tenant}.outbox o, waljet.checkpoint")).await
}

async fn a_dropped_table_stops_no_other(source: &str) -> Result<()> {
    let mut rig = with_tenants(source, &["a", "b", "c"]).await?;
    for tenant in ["a", "b", "c"] {
        write(&rig, tenant, &[1]).await?;
    }
    has(&rig, &[("a", &[1]), ("b", &[1]), ("c", &[1])]).await?;
    // Until its round is confirmed, a polling relay reports that the table's rows may be lost.
    if rig.polls() {
        succeeds(&rig, &["wait"]).await?;
    }
    sql_on(&rig, "DROP SCHEMA a CASCADE").await?;
    write(&rig, "c", &[2, 3]).await?;
    has(&rig, &[("a", &[1]), ("b", &[1]), ("c", &[1, 2, 3])]).await?;
    status_says(&rig, 0, "table a.outbox was dropped").await?;

    // While no relay runs. Only the WAL still has the table's last event.
    rig.relay()?.kill()?;
    write(&rig, "b", &[2]).await?;
    sql_on(&rig, "ALTER TABLE b.outbox RENAME TO leaving; DROP SCHEMA b CASCADE").await?;
    write(&rig, "c", &[4]).await?;
    succeeds(&rig, &["init"]).await?;
    until_true(&rig, "to_regnamespace('a') IS NULL AND to_regnamespace('b') IS NULL").await?;
    rig.start_relay()?;
    let of_b: &[u32] = if rig.polls() { &[1] } else { &[1, 2] };
    has(&rig, &[("a", &[1]), ("b", of_b), ("c", &[1, 2, 3, 4])]).await?;
    ensure!(rig.polls() || !rig.log().contains("publishing the missing events"), "{}", rig.log());
    ensure!(good(&rig).await?.contains("table b.outbox was dropped"));
    // The cleanup needs a checkpoint with a snapshot, and the first relay may not have lived to store one.
    until_true(&rig, "SELECT snapshot IS NOT NULL FROM waljet.checkpoint").await?;
    succeeds(&rig, &["retention"]).await?;
    let dry_run = run_cli(&rig, &["replay", "--from", "table", "--aggregate", "c/1"]).await?;
    ensure!(format!("{}{}", dry_run.out, dry_run.err).contains("events  4"), "{}{}", dry_run.out, dry_run.err);

    // A table that comes back under its name may be a restored one.
    create(&rig, "a").await?;
    write(&rig, "a", &[1, 2]).await?;
    publish(&rig, "a").await?;
    succeeds(&rig, &["init", "--backfill", "--where", "payload = '2'"]).await?;
    has(&rig, &[("a", &[1, 2]), ("b", of_b), ("c", &[1, 2, 3, 4])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_stops_no_other_with_a_slot() -> Result<()> {
    a_dropped_table_stops_no_other("wal").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_table_stops_no_other_with_polling() -> Result<()> {
    a_dropped_table_stops_no_other("poll").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_dropped_with_a_recorded_round_loses_no_event_of_another() -> Result<()> {
    let mut rig = with_tenants("poll", &["a", "b"]).await?;
    rig.nats.stop().await?;
    let insert = |tenant| {
        format!(
            "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('{tenant}', '1', 'e', '1');"
        )
    };
    sql_on(&rig, &(insert("a") + &insert("b"))).await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.round WHERE counts LIKE '% %')").await?;
    rig.relay()?.kill()?;
    sql_on(&rig, "DROP SCHEMA a CASCADE").await?;
    rig.nats.start_again().await?;
    rig.start_relay()?;
    write(&rig, "b", &[2]).await?;
    has(&rig, &[("b", &[1, 2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_only_leaves_the_publication_still_stops_the_relay() -> Result<()> {
    let rig = with_tenants("wal", &["a"]).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE a.outbox").await?;
    write(&rig, "a", &[1]).await?;
    status_says(&rig, 3, "does not contain table a.outbox").await?;
    publish(&rig, "a").await?;
    has(&rig, &[("a", &[1])]).await?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_table_keeps_its_subjects_and_ids_until_the_configuration_follows() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    let configure = |rig: &mut Rig, table: &str| {
        let settings = "subject = 'outbox.{schema}.own', columns = { id = 'seq' }";
        rig.set_raw("outbox.tables", &format!("[{{ table = '{table}', {settings} }}]"))
    };
    configure(&mut rig, "a.outbox")?;
    restart(&mut rig).await?;
    write(&rig, "a", &[1]).await?;
    sql_on(&rig, "ALTER SCHEMA a RENAME TO b").await?;
    write(&rig, "b", &[2]).await?;
    write(&rig, "public", &[1]).await?;
    events(&rig, 3).await?;
    // A deployment runs init with the new configuration beside the old relay.
    configure(&mut rig, "b.outbox")?;
    succeeds(&rig, &["init"]).await?;
    write(&rig, "b", &[3]).await?;
    events(&rig, 4).await?;
    restart(&mut rig).await?;
    write(&rig, "b", &[4]).await?;
    let messages = events(&rig, 5).await?;
    let own = messages.iter().filter(|message| message.subject.ends_with(".own"));
    let own =
        Vec::from_iter(own.map(|one| format!("{} {}", one.subject, header(one, "Nats-Msg-Id").unwrap_or_default())));
    let expected = ["a.own a.outbox:1", "a.own a.outbox:2", "a.own a.outbox:3", "b.own b.outbox:4"];
    assert_eq!(own, expected.map(|message| format!("outbox.{message}")));
    Ok(())
}

/// Returns a relay that reads `a.outbox` as `a.other`, and has stored an event of each of its tables.
async fn with_renamed_table() -> Result<Rig> {
    let rig = with_tenants("wal", &["a"]).await?;
    write(&rig, "a", &[1]).await?;
    until_true(&rig, "SELECT count(*) = 2 FROM waljet.covered_table").await?;
    sql_on(&rig, "ALTER TABLE a.outbox RENAME TO other").await?;
    write(&rig, "public", &[1]).await?;
    wait_for("the relay to follow", LIMIT, async || rig.log().contains("a table was renamed")).await?;
    until_passed(&rig, "public").await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_table_with_the_name_of_a_renamed_one_replaces_it() -> Result<()> {
    let rig = with_renamed_table().await?;
    let create = "CREATE TABLE a.outbox (LIKE a.other INCLUDING ALL);
        INSERT INTO a.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '2')";
    sql_on(&rig, create).await?;
    // This event would take the position past the row that the slot does not send.
    write(&rig, "public", &[2]).await?;
    status_says(&rig, 3, "does not contain table a.outbox").await?;
    publish(&rig, "a").await?;
    write(&rig, "a", &[3]).await?;
    has(&rig, &[("a", &[1, 2, 3]), ("public", &[1, 2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_table_that_is_replaced_under_its_new_name_stops_the_relay() -> Result<()> {
    let rig = with_renamed_table().await?;
    let replace = "ALTER TABLE a.other RENAME TO old; CREATE TABLE a.other (LIKE a.old INCLUDING ALL);
        ALTER PUBLICATION waljet ADD TABLE a.other;
        INSERT INTO a.other (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'e')";
    sql_on(&rig, replace).await?;
    write(&rig, "public", &[2]).await?;
    status_says(&rig, 3, "table a.outbox").await?;
    rig.not_ready(LIMIT).await?;
    has(&rig, &[("a", &[1]), ("public", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_before_the_copy_of_a_new_table_stops_the_relay() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    create(&rig, "b").await?;
    publish(&rig, "b").await?;
    let writer = connect(&rig.postgres.url()).await?;
    let insert = "INSERT INTO b.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('b', '1', 'e', '1')";
    writer.batch_execute(&format!("BEGIN; {insert}")).await?;
    configure(&mut rig, &["a", "b"])?;
    restart(&mut rig).await?;
    sql_on(&rig, "ALTER SCHEMA b RENAME TO c").await?;
    writer.batch_execute("COMMIT").await?;
    not_ready_for(&rig, "outbox-renamed").await?;
    configure(&mut rig, &["a", "c"])?;
    restart(&mut rig).await?;
    has(&rig, &[("b", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleanup_that_cannot_find_a_renamed_table_says_so() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "500ms")?;
    restart(&mut rig).await?;
    sql_on(&rig, "ALTER SCHEMA a RENAME TO b").await?;
    write(&rig, "b", &[1]).await?;
    has(&rig, &[("b", &[1])]).await?;
    status_says(&rig, 0, "the cleanup has failed").await
}

/// Adds one table after another to a relay that began with one, and gives each answer.
async fn added_tables_wait_for_their_answer(source: &str) -> Result<()> {
    let mut rig = with_tenants(source, &[]).await?;
    let answers: [(&str, &[&str], &[u32]); 3] = [
        ("a", &["init", "--backfill"], &[1, 2, 3, 4]),
        ("b", &["init", "--backfill", "--where", "payload <> '1'"], &[2, 3, 4]),
        ("d", &["init", "--skip-existing"], &[4]),
    ];
    let (mut tenants, mut added, mut own) = (Vec::new(), Vec::new(), Vec::new());
    for (tenant, answer, published) in answers {
        create(&rig, tenant).await?;
        write(&rig, tenant, &[1, 2]).await?;
        own.push(own.len() as u32);
        write(&rig, "public", &own[own.len() - 1..]).await?;
        until_passed(&rig, tenant).await?;
        tenants.push(tenant);
        configure(&mut rig, &tenants)?;
        restart(&mut rig).await?;
        status_says(&rig, 3, &format!("the events of table {tenant}.outbox wait")).await?;
        if !rig.polls() {
            let init = run_cli(&rig, &["init"]).await?;
            let statement = init.err.find("ALTER PUBLICATION").filter(|_| init.code == 0);
            let statement = statement.and_then(|at| init.err[at..].lines().next());
            sql_on(&rig, statement.with_context(|| init.err.clone())?).await?;
        }
        fails(&rig, &["init"], 2, "existing-rows")
            .await?
            .says(&[&format!("table {tenant}.outbox")])
            .hints(&["--backfill", "--skip-existing"]);

        // The other tables keep flowing, and the cleanup keeps the rows that wait.
        write(&rig, tenant, &[3]).await?;
        own.push(own.len() as u32);
        write(&rig, "public", &own[own.len() - 1..]).await?;
        has(&rig, &[&added[..], &[("public", &own[..])]].concat()).await?;
        ensure!(!succeeds(&rig, &["retention"]).await?.contains(&format!("{tenant}.outbox")));

        succeeds(&rig, answer).await?;
        write(&rig, tenant, &[4]).await?;
        added.push((tenant, published));
        has(&rig, &[&added[..], &[("public", &own[..])]].concat()).await?;
        status_says(&rig, 0, "").await?;
    }
    // No later catch-up publishes the excluded rows, or repeats the others.
    rig.relay()?.terminate(LIMIT)?;
    if !rig.polls() {
        slot_free(&rig).await?;
        sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    }
    sql_on(&rig, "UPDATE waljet.checkpoint SET snapshot = NULL").await?;
    repair(&rig, &[]).await?;
    has(&rig, &[&added[..], &[("public", &own[..])]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn added_tables_wait_for_their_answer_with_a_slot() -> Result<()> {
    added_tables_wait_for_their_answer("wal").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_empty_at_init_needs_no_answer_for_its_later_rows() -> Result<()> {
    for source in ["wal", "poll"] {
        let mut rig = with_tenants(source, &[]).await?;
        create(&rig, "a").await?;
        publish(&rig, "a").await?;
        configure(&mut rig, &["a"])?;
        succeeds(&rig, &["init"]).await?;
        write(&rig, "a", &[1, 2]).await?;
        write(&rig, "public", &[1]).await?;
        until_passed(&rig, "a").await?;
        fails(&rig, &["init", "--skip-existing"], 2, "config-conflict").await?.says(&["table a.outbox"]);
        restart(&mut rig).await?;
        write(&rig, "a", &[3]).await?;
        has(&rig, &[("public", &[1]), ("a", &[1, 2, 3])]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rows_of_an_added_table_are_not_in_doubt_if_the_journal_lacks_older_events() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "500ms")?;
    // Without this column, the checkpoint's snapshot says nothing about a row.
    rig.set("outbox.columns.xid", "")?;
    rig.up().await?;
    write(&rig, "public", &[1]).await?;
    until_true(&rig, "SELECT count(*) > 0 FROM waljet.journal_page").await?;
    sql_on(&rig, "DELETE FROM outbox").await?;
    until_true(&rig, "SELECT floor = 2 AND NOT EXISTS (TABLE waljet.journal_page) FROM waljet.journal").await?;
    create(&rig, "a").await?;
    write(&rig, "a", &[1, 2, 3]).await?;
    publish(&rig, "a").await?;
    rig.set_raw("outbox.tables", "[{ table = 'a.outbox', columns = { xid = '' } }]")?;
    succeeds(&rig, &["init", "--backfill", "--where", "payload <> '1'"]).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    has(&rig, &[("public", &[1]), ("a", &[2, 3])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_is_dropped_while_it_waits_stops_no_other() -> Result<()> {
    let mut rig = with_tenants("wal", &[]).await?;
    create(&rig, "a").await?;
    configure(&mut rig, &["a"])?;
    restart(&mut rig).await?;
    sql_on(&rig, "DROP SCHEMA a CASCADE").await?;
    restart(&mut rig).await?;
    write(&rig, "public", &[1]).await?;
    has(&rig, &[("public", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn excluded_rows_that_the_slot_still_has_are_not_published() -> Result<()> {
    let mut rig = with_tenants("wal", &[]).await?;
    rig.relay()?.terminate(LIMIT)?;
    create(&rig, "a").await?;
    publish(&rig, "a").await?;
    write(&rig, "a", &[1, 2]).await?;
    configure(&mut rig, &["a"])?;
    // The second answer replaces the first.
    succeeds(&rig, &["init", "--skip-existing"]).await?;
    succeeds(&rig, &["init", "--backfill", "--where", "payload = '2'"]).await?;
    write(&rig, "a", &[3]).await?;
    rig.start_relay()?;
    status_says(&rig, 0, "").await?;
    has(&rig, &[("a", &[2, 3])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_in_the_place_of_another_does_not_inherit_its_snapshot() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    create(&rig, "b").await?;
    publish(&rig, "b").await?;
    write(&rig, "b", &[1]).await?;
    write(&rig, "a", &[1]).await?;
    until_passed(&rig, "b").await?;
    rig.relay()?.terminate(LIMIT)?;
    // As after an upgrade.
    sql_on(&rig, "DELETE FROM waljet.covered_table").await?;
    configure(&mut rig, &["b"])?;
    fails(&rig, &["init"], 2, "existing-rows").await?.says(&["table b.outbox"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_table_does_not_inherit_the_snapshot_of_the_one_before() -> Result<()> {
    let mut rig = with_tenants("wal", &[]).await?;
    create(&rig, "a").await?;
    publish(&rig, "a").await?;
    write(&rig, "a", &[1]).await?;
    write(&rig, "public", &[1]).await?;
    until_passed(&rig, "a").await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.set("outbox.table", "a.outbox")?;
    for xid in ["", "xid"] {
        rig.set("outbox.columns.xid", xid)?;
        fails(&rig, &["run"], 4, "existing-rows").await?.hints(&["table = \"public.outbox\""]);
    }
    configure(&mut rig, &["public"])?;
    succeeds(&rig, &["init", "--backfill"]).await?;
    rig.start_relay()?;
    has(&rig, &[("public", &[1]), ("a", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_returns_to_the_configuration_repeats_no_event() -> Result<()> {
    let mut rig = with_tenants("wal", &["a", "b"]).await?;
    write(&rig, "a", &[1]).await?;
    has(&rig, &[("a", &[1])]).await?;
    configure(&mut rig, &["b"])?;
    restart(&mut rig).await?;
    write(&rig, "a", &[2]).await?;
    write(&rig, "b", &[1]).await?;
    until_passed(&rig, "a").await?;
    configure(&mut rig, &["a", "b"])?;
    restart(&mut rig).await?;
    status_says(&rig, 3, "the events of table a.outbox wait").await?;
    succeeds(&rig, &["init", "--backfill"]).await?;
    status_says(&rig, 0, "").await?;
    has(&rig, &[("a", &[1, 2]), ("b", &[1])]).await
}

/// Without a record of the table, only the ids show which of its rows are published.
#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_of_an_added_table_skips_the_events_that_are_published() -> Result<()> {
    for (source, has_journal) in [("wal", true), ("wal", false), ("poll", true)] {
        let mut rig = with_tenants(source, &["a"]).await?;
        write(&rig, "a", &[1, 2]).await?;
        has(&rig, &[("a", &[1, 2])]).await?;
        // Without a record of its name, the dropped table would count as replaced by the one in its place.
        until_true(&rig, "SELECT count(*) = 2 FROM waljet.covered_table").await?;
        rig.relay()?.terminate(LIMIT)?;
        let rename = "ALTER SCHEMA a RENAME TO b; CREATE TABLE b.moved (LIKE b.outbox INCLUDING ALL);
            INSERT INTO b.moved OVERRIDING SYSTEM VALUE SELECT * FROM b.outbox; DROP TABLE b.outbox;
            ALTER TABLE b.moved ALTER seq RESTART 3;
            ALTER TABLE b.moved RENAME TO outbox; ALTER PUBLICATION waljet ADD TABLE b.outbox";
        sql_on(&rig, if source == "wal" { rename } else { rename.split("; ALTER PUBLICATION").next().unwrap() })
            .await?;
        write(&rig, "b", &[3]).await?;
        rig.set_raw("checkpoint.journal", &has_journal.to_string())?;
        configure(&mut rig, &["b"])?;
        succeeds(&rig, &["init", "--backfill"]).await?;
        rig.start_relay()?;
        status_says(&rig, 0, "").await?;
        has(&rig, &[("a", &[1, 2]), ("b", &[3])]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_tables_with_the_same_numbers_need_a_prefix() -> Result<()> {
    let mut rig = with_tenants("wal", &["a"]).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.set("outbox.columns.id", "seq")?;
    rig.set_raw("outbox.tables", "[{ table = 'a.outbox', id_prefix = '', columns = { id = 'seq' } }]")?;
    write(&rig, "public", &[1]).await?;
    write(&rig, "a", &[1]).await?;
    fails(&rig, &["run"], 3, "same-id").await?.says(&["public.outbox and a.outbox"]).hints(&["remove id_prefix"]);
    rig.set_raw("outbox.tables", "[{ table = 'a.outbox', columns = { id = 'seq' } }]")?;
    rig.start_relay()?;
    has(&rig, &[("public", &[1]), ("a", &[1])]).await
}

/// The other layout of the guide to writing events.
#[tokio::test(flavor = "multi_thread")]
async fn the_partitions_of_tenants_come_and_go_without_a_restart() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let table = "CREATE TABLE tenant_outbox (LIKE outbox INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id, tenant_id))
        PARTITION BY LIST (tenant_id); ALTER PUBLICATION waljet SET TABLE tenant_outbox";
    sql_on(&rig, table).await?;
    rig.set("outbox.table", "tenant_outbox")?;
    rig.up().await?;
    for tenant in ["a", "b"] {
        let sql = format!(
            "CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.outbox PARTITION OF tenant_outbox FOR VALUES IN ('{tenant}');
            INSERT INTO tenant_outbox (tenant_id, aggregate_type, aggregate_id, event_type, payload)
            VALUES ('{tenant}', '{tenant}', '1', 'e', '1')"
        );
        sql_on(&rig, &sql).await?;
        sql_on(&rig, &format!("DROP SCHEMA {tenant} CASCADE")).await?;
    }
    has(&rig, &[("a", &[1]), ("b", &[1])]).await
}

mod long {
    use super::*;

    /// The server allows 100 arguments of a function, and 1,664 columns of a query.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_stream_of_200_tables_is_refilled() -> Result<()> {
        let tenants: Vec<String> = (0..200).map(|number| format!("t{number}")).collect();
        let tenants: Vec<&str> = tenants.iter().map(String::as_str).collect();
        for source in ["wal", "poll"] {
            let mut rig = with_tenants(source, &tenants).await?;
            let writers: Vec<(&str, &[u32])> = tenants.iter().step_by(5).map(|tenant| (*tenant, &[1, 2][..])).collect();
            for number in [1, 2] {
                for (tenant, _) in &writers {
                    write(&rig, tenant, &[number]).await?;
                }
            }
            has(&rig, &writers).await?;
            succeeds(&rig, &["status"]).await?;
            rig.relay()?.terminate(LIMIT)?;
            broker(&rig).await?.delete_stream("OUTBOX").await?;
            repair(&rig, &[]).await?;
            has(&rig, &writers).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn added_tables_wait_for_their_answer_with_polling() -> Result<()> {
        added_tables_wait_for_their_answer("poll").await
    }
}
