//! The rules for the tables that match a pattern. `tenants` tests them together, under faults.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, fails, good, newest, run_cli, sql_on, until_true};
use waljet_testbed::{Rig, SLOT, connect};

use super::tables::{configure, create, has, publish, status_says, succeeds, until_passed, with_tenants, write};
use super::{events, header};

pub(super) const SOURCES: [&str; 2] = ["wal", "poll"];

/// Sets up a relay for only a pattern, which matches no table yet.
pub(super) async fn without_tenants(source: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("postgres.source", source)?;
    rig.set("nats.duplicate_window", "100ms")?;
    sql_on(&rig, &succeeds(&rig, &["schema", "outbox"]).await?).await?;
    rig.set("outbox.table", "t_*.outbox")?;
    // `waljet dev` asks for a backfill too, which has nothing to do.
    succeeds(&rig, &["init", "--backfill"]).await?;
    Ok(rig)
}

pub(super) async fn start(rig: &mut Rig) -> Result<()> {
    rig.start_relay()?;
    rig.ready().await
}

/// Creates a tenant, and leaves the rest to `waljet init`.
pub(super) async fn admit(rig: &Rig, tenant: &str) -> Result<()> {
    create(rig, tenant).await?;
    succeeds(rig, &["init"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_runs_before_its_first_tenant_and_after_its_last() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        // The slot lacks these rows, and no relay has run yet.
        create(&rig, "t_a").await?;
        write(&rig, "t_a", &[1, 2]).await?;
        start(&mut rig).await?;
        status_says(&rig, 3, "the events of table t_a.outbox wait").await?;
        for command in [&["verify"][..], &["wait", "--timeout", "1s"]] {
            let output = run_cli(&rig, command).await?;
            ensure!(output.code == 3 && output.out.contains("t_a.outbox"), "{command:?}: {}{}", output.out, output.err);
        }
        succeeds(&rig, &["init"]).await?;
        succeeds(&rig, &["wait"]).await?;
        has(&rig, &[("t_a", &[1, 2])]).await?;

        sql_on(&rig, "DROP SCHEMA t_a CASCADE").await?;
        until_true(&rig, "NOT EXISTS (SELECT FROM waljet.covered_table WHERE state = 'covered')").await?;
        status_says(&rig, 0, "").await?;
        good(&rig).await?;
        admit(&rig, "t_b").await?;
        write(&rig, "t_b", &[1]).await?;
        has(&rig, &[("t_a", &[1, 2]), ("t_b", &[1])]).await?;
        ensure!(!rig.log().contains("\"ERROR\""), "{}", rig.log());
        ensure!(!rig.log().contains("publishing the missing events"), "{}", rig.log());
        ensure!(rig.polls() || !rig.log().contains("stopped at a gap"), "{}", rig.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_keeps_the_events_of_a_new_table_whose_rows_are_gone() -> Result<()> {
    let mut rig = without_tenants("wal").await?;
    for tenant in ["t_dropped", "t_emptied"] {
        create(&rig, tenant).await?;
        publish(&rig, tenant).await?;
        write(&rig, tenant, &[1, 2]).await?;
    }
    sql_on(&rig, "DROP SCHEMA t_dropped CASCADE; DELETE FROM t_emptied.outbox").await?;
    start(&mut rig).await?;
    // The running relay meets the row before it searches again.
    let at_once = "CREATE SCHEMA t_late; CREATE TABLE t_late.outbox (LIKE outbox INCLUDING ALL);
        ALTER PUBLICATION waljet ADD TABLE t_late.outbox;
        INSERT INTO t_late.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('t_late', '1', 'e', '1');
        DELETE FROM t_late.outbox";
    sql_on(&rig, at_once).await?;
    has(&rig, &[("t_dropped", &[1, 2]), ("t_emptied", &[1, 2]), ("t_late", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_event_has_its_committed_values_until_a_tenant_lacks_a_replica_identity() -> Result<()> {
    let save_twice = |tenant: &str| {
        format!(
            "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('{tenant}', '1', 'e', '0');
             UPDATE {tenant}.outbox SET payload = '1';"
        )
    };
    for command in ["run", "serve"] {
        let mut rig = without_tenants("wal").await?;
        admit(&rig, "t_a").await?;
        // No relay ever finds this table in the catalog.
        create(&rig, "t_gone").await?;
        publish(&rig, "t_gone").await?;
        sql_on(&rig, &(save_twice("t_a") + &save_twice("t_gone") + "DROP SCHEMA t_gone CASCADE")).await?;
        rig.start_relay_with(&[command])?;
        has(&rig, &[("t_a", &[1]), ("t_gone", &[1])]).await?;

        let keyless = "CREATE SCHEMA t_b; CREATE TABLE t_b.outbox (LIKE outbox INCLUDING ALL EXCLUDING INDEXES)";
        sql_on(&rig, keyless).await?;
        if command == "run" {
            succeeds(&rig, &["init"]).await?;
        }
        status_says(&rig, 0, "").await?;
        let check = run_cli(&rig, &["check"]).await?;
        ensure!(check.code == 0 && check.out.contains("table t_b.outbox has no replica identity"), "{}", check.out);
        sql_on(&rig, &save_twice("t_b")).await?;
        has(&rig, &[("t_a", &[1]), ("t_gone", &[1]), ("t_b", &[0])]).await?;

        sql_on(&rig, "ALTER TABLE t_b.outbox ADD PRIMARY KEY (id)").await?;
        if command == "run" {
            succeeds(&rig, &["init"]).await?;
        }
        until_true(&rig, "SELECT pubupdate FROM pg_publication").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_waits_is_a_warning_with_the_statement_that_releases_it() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        let owner = rig.postgres.url();
        sql_on(&rig, "CREATE ROLE relay LOGIN REPLICATION").await?;
        for tenant in ["t_a", "t_hidden", "t_unlogged"] {
            create(&rig, tenant).await?;
        }
        let migration =
            "ALTER TABLE t_hidden.outbox ENABLE ROW LEVEL SECURITY; ALTER TABLE t_unlogged.outbox SET UNLOGGED";
        sql_on(&rig, migration).await?;
        let init = async |rig: &mut Rig| {
            rig.set("postgres.url", &owner)?;
            let output = run_cli(rig, &["init", "--grant-to", "relay"]).await?;
            ensure!(output.code == 0, "{source}: {}{}", output.out, output.err);
            rig.set("postgres.url", &owner.replace("//postgres", "//relay"))?;
            Ok(output.out + &output.err)
        };
        let remedies = ["ALTER ROLE \"relay\" BYPASSRLS;", "ALTER TABLE \"t_unlogged\".\"outbox\" SET LOGGED;"];
        let printed = init(&mut rig).await?;
        ensure!(remedies.iter().all(|remedy| printed.contains(remedy)), "{printed}");
        start(&mut rig).await?;
        write(&rig, "t_hidden", &[1]).await?;
        write(&rig, "t_a", &[1]).await?;
        has(&rig, &[("t_a", &[1])]).await?;
        status_says(&rig, 3, remedies[0]).await?;
        ensure!(succeeds(&rig, &["check"]).await?.contains(remedies[0]));
        sql_on(&rig, &remedies.concat()).await?;
        has(&rig, &[("t_a", &[1]), ("t_hidden", &[1])]).await?;
        init(&mut rig).await?;
        status_says(&rig, 0, "").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_and_verify_fail_after_a_polled_table_was_dropped_with_unread_rows() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    admit(&rig, "t_a").await?;
    admit(&rig, "t_b").await?;
    start(&mut rig).await?;
    write(&rig, "t_a", &[1]).await?;
    write(&rig, "t_b", &[1]).await?;
    succeeds(&rig, &["wait"]).await?;
    rig.relay()?.terminate(LIMIT)?;
    write(&rig, "t_b", &[2]).await?;
    sql_on(&rig, "DROP SCHEMA t_b CASCADE").await?;
    // Before and after a relay has noticed.
    for timeout in ["1s", "30s"] {
        for command in [&["wait", "--timeout", timeout][..], &["verify"]] {
            let output = run_cli(&rig, command).await?;
            ensure!(
                output.code == 3 && output.out.contains("was dropped with rows"),
                "{command:?}: {}{}",
                output.out,
                output.err
            );
        }
        if timeout == "1s" {
            start(&mut rig).await?;
        }
    }
    let printed = run_cli(&rig, &["wait"]).await?.out;
    let statement = printed.find("DELETE FROM").and_then(|at| printed[at..].split_once(';'));
    sql_on(&rig, statement.context("a statement")?.0).await?;
    succeeds(&rig, &["wait"]).await?;
    succeeds(&rig, &["verify"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_with_a_history_waits_for_an_answer() -> Result<()> {
    for source in SOURCES {
        let mut rig = with_tenants(source, &[]).await?;
        create(&rig, "t_before").await?;
        write(&rig, "t_before", &[1]).await?;
        configure(&mut rig, &["t_*"])?;
        fails(&rig, &["init"], 2, "existing-rows").await?.says(&["table t_before.outbox"]);
        succeeds(&rig, &["init", "--backfill"]).await?;
        rig.relay()?.terminate(LIMIT)?;
        start(&mut rig).await?;
        write(&rig, "t_before", &[2]).await?;
        has(&rig, &[("t_before", &[1, 2])]).await?;

        // A dump keeps both columns that show the age of a row, and a table may have only one of them.
        let searched =
            "SELECT bool_and(xid < searched_xid) FROM t_before.outbox, waljet.covered_table WHERE state = 'pattern'";
        until_true(&rig, searched).await?;
        for (tenant, age) in [("t_xid", "xid, now()"), ("t_time", "pg_current_xact_id(), now() - interval '1 day'")] {
            create(&rig, tenant).await?;
            let restore = format!(
                "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload, xid, created_at)
                 SELECT '{tenant}', '1', 'e', payload, {age} FROM t_before.outbox"
            );
            sql_on(&rig, &restore).await?;
            fails(&rig, &["init"], 2, "existing-rows").await?.says(&[&format!("table {tenant}.outbox")]);
            status_says(&rig, 3, &format!("the events of table {tenant}.outbox wait")).await?;
            succeeds(&rig, &["init", "--skip-existing"]).await?;
            write(&rig, tenant, &[3]).await?;
        }
        has(&rig, &[("t_before", &[1, 2]), ("t_xid", &[3]), ("t_time", &[3])]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_rename_nor_an_unfit_table_holds_up_a_tenant() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        admit(&rig, "t_a").await?;
        start(&mut rig).await?;
        write(&rig, "t_a", &[1]).await?;
        until_passed(&rig, "t_a").await?;
        let renamed = "ALTER SCHEMA t_a RENAME TO t_b; CREATE SCHEMA t_unfit; CREATE TABLE t_unfit.outbox (id int)";
        sql_on(&rig, renamed).await?;
        write(&rig, "t_b", &[2]).await?;
        has(&rig, &[("t_a", &[1]), ("t_b", &[2])]).await?;
        status_says(&rig, 3, "the events of table t_unfit.outbox wait: it matches a pattern, but lacks").await?;
        succeeds(&rig, &["init"]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn numeric_ids_outlast_a_pattern_and_a_rename_and_never_repeat() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &succeeds(&rig, &["schema", "outbox"]).await?).await?;
    rig.set("outbox.columns.id", "seq")?;
    let create = async |rig: &Rig, tenant: &str| {
        create(rig, tenant).await?;
        sql_on(rig, &format!("ALTER TABLE {tenant}.outbox ADD UNIQUE (seq)")).await
    };
    create(&rig, "t_named").await?;
    rig.set("outbox.table", "t_named.outbox")?;
    rig.up().await?;
    write(&rig, "t_named", &[1]).await?;
    until_passed(&rig, "t_named").await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.set("outbox.table", "t_*.outbox")?;
    create(&rig, "t_a").await?;
    succeeds(&rig, &["init"]).await?;
    start(&mut rig).await?;
    write(&rig, "t_a", &[1]).await?;
    events(&rig, 2).await?;

    sql_on(&rig, "ALTER SCHEMA t_a RENAME TO t_b").await?;
    create(&rig, "t_a").await?;
    publish(&rig, "t_a").await?;
    for tenant in ["t_named", "t_b", "t_a"] {
        write(&rig, tenant, &[2]).await?;
    }
    let mut ids: Vec<_> =
        events(&rig, 5).await?.iter().map(|event| header(event, "Nats-Msg-Id").unwrap().to_owned()).collect();
    ids.sort();
    ensure!(ids[2].starts_with("t_a.outbox#") && ids[2].ends_with(":1"), "{ids:?}");
    assert_eq!([&ids[0], &ids[1], &ids[3], &ids[4]], ["1", "2", "t_a.outbox:1", "t_a.outbox:2"]);
    succeeds(&rig, &["wait"]).await?;
    succeeds(&rig, &["verify"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_stops_if_a_table_leaves_its_pattern_with_unpublished_rows() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    admit(&rig, "t_a").await?;
    start(&mut rig).await?;
    write(&rig, "t_a", &[1]).await?;
    until_passed(&rig, "t_a").await?;
    rig.relay()?.terminate(LIMIT)?;
    write(&rig, "t_a", &[2]).await?;
    sql_on(&rig, "ALTER SCHEMA t_a RENAME TO archive").await?;
    rig.start_relay()?;
    status_says(&rig, 3, "with table = \"archive.outbox\"").await?;
    rig.relay()?.kill()?;
    configure(&mut rig, &["archive"])?;
    start(&mut rig).await?;
    has(&rig, &[("t_a", &[1, 2])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_reads_a_swapped_table_to_its_end_and_reports_one_that_is_dropped_too_early() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    for tenant in ["t_a", "t_read", "t_unread", "t_stopped"] {
        create(&rig, tenant).await?;
    }
    succeeds(&rig, &["init"]).await?;
    start(&mut rig).await?;
    let insert = |tenant: &str, number: u32| {
        format!(
            "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('{tenant}', '1', 'e', '{number}')"
        )
    };
    write(&rig, "t_read", &[1]).await?;
    // As the manual says. Until the round is confirmed, the relay cannot know that the stream has the table's rows.
    succeeds(&rig, &["wait"]).await?;
    sql_on(&rig, "DROP SCHEMA t_read CASCADE").await?;

    let swap = "ALTER TABLE t_a.outbox RENAME TO old; CREATE TABLE t_a.outbox (LIKE outbox INCLUDING ALL)";
    sql_on(&rig, &format!("{}; {swap}; {}", insert("t_a", 1), insert("t_a", 2))).await?;
    has(&rig, &[("t_read", &[1]), ("t_a", &[1])]).await?;
    succeeds(&rig, &["init"]).await?;
    has(&rig, &[("t_read", &[1]), ("t_a", &[1, 2])]).await?;
    until_true(&rig, "SELECT 't_a.old'::regclass <> ALL (tables) FROM waljet.checkpoint").await?;
    sql_on(&rig, "DROP TABLE t_a.old").await?;
    status_says(&rig, 0, "").await?;
    ensure!(!rig.log().contains("\"ERROR\"") && !rig.log().contains("not polled any more"), "{}", rig.log());

    // Under a running relay, while none runs, and while the table waits for `waljet init`.
    for tenant in ["t_unread", "t_stopped", "t_waiting"] {
        match tenant {
            "t_stopped" => drop(rig.relay()?.terminate(LIMIT)?),
            "t_waiting" => {
                create(&rig, tenant).await?;
                until_true(&rig, "EXISTS (SELECT FROM waljet.covered_table WHERE state = 'waiting')").await?;
            }
            _ => {}
        }
        sql_on(&rig, &format!("{}; DROP SCHEMA {tenant} CASCADE", insert(tenant, 1))).await?;
        if tenant == "t_stopped" {
            start(&mut rig).await?;
        }
        status_says(&rig, 3, &format!("table {tenant}.outbox (OID ")).await?;
        let status = run_cli(&rig, &["status"]).await?.out;
        let clear = status.lines().find_map(|line| line.split_once("clear this report: ")).context(status.clone())?;
        sql_on(&rig, clear.1).await?;
        status_says(&rig, 0, "").await?;
    }
    write(&rig, "t_a", &[3]).await?;
    has(&rig, &[("t_read", &[1]), ("t_a", &[1, 2, 3])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polled_tenant_whose_owner_may_delete_holds_up_no_other() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    admit(&rig, "t_a").await?;
    start(&mut rig).await?;
    create(&rig, "t_b").await?;
    sql_on(&rig, "CREATE ROLE migrator; ALTER TABLE t_b.outbox OWNER TO migrator").await?;
    succeeds(&rig, &["init"]).await?;
    write(&rig, "t_b", &[1]).await?;
    has(&rig, &[("t_b", &[1])]).await?;
    rig.relay()?.terminate(LIMIT)?;
    write(&rig, "t_a", &[1]).await?;
    rig.start_relay()?;
    has(&rig, &[("t_a", &[1]), ("t_b", &[1])]).await?;
    status_says(&rig, 3, "poll-delete").await?;
    rig.relay()?.terminate(LIMIT)?;
    succeeds(&rig, &["repair", "--yes"]).await?;
    // A table that is configured by name still stops the relay.
    rig.set("outbox.table", "t_b.outbox")?;
    let stopped = run_cli(&rig, &["run"]).await?;
    ensure!(stopped.code != 0 && stopped.err.contains("poll-delete"), "{}", stopped.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_of_another_database_does_not_concern_a_polling_relay() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    start(&mut rig).await?;
    sql_on(&rig, "CREATE DATABASE other").await?;
    let other = connect(&format!("{}other", rig.postgres.url().trim_end_matches("postgres"))).await?;
    other.batch_execute(&format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'pgoutput')")).await?;
    create(&rig, "t_a").await?;
    write(&rig, "t_a", &[1]).await?;
    succeeds(&rig, &["init"]).await?;
    has(&rig, &[("t_a", &[1])]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_is_restored_before_the_first_start_takes_its_answer() -> Result<()> {
    for source in SOURCES {
        let mut rig = without_tenants(source).await?;
        create(&rig, "t_old").await?;
        let old =
            "(aggregate_type, aggregate_id, event_type, xid, created_at) VALUES ('a', '1', 'e', '3', '2020-01-01')";
        sql_on(&rig, &format!("INSERT INTO t_old.outbox {old}")).await?;
        succeeds(&rig, &["init", "--skip-existing"]).await?;
        start(&mut rig).await?;
        write(&rig, "t_old", &[1]).await?;
        has(&rig, &[("t_old", &[1])]).await?;
    }
    Ok(())
}

/// With many tables, a round queries only those that the trigger has noted, unless a row may have bypassed it.
#[tokio::test(flavor = "multi_thread")]
async fn polling_many_tables_finds_the_rows_that_no_trigger_has_noted() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    let tenants =
        (0..26).map(|n| format!("CREATE SCHEMA t_{n}; CREATE TABLE t_{n}.outbox (LIKE outbox INCLUDING ALL);"));
    sql_on(&rig, &tenants.collect::<String>()).await?;
    succeeds(&rig, &["init"]).await?;
    write(&rig, "t_0", &[0]).await?;
    sql_on(&rig, "DELETE FROM waljet.commit_order").await?;
    rig.start_relay()?;
    events(&rig, 1).await?;
    let ways = [
        "INSERT INTO TABLE_ VALUES_",
        "SET session_replication_role = replica; INSERT INTO TABLE_ VALUES_",
        "ALTER TABLE TABLE_ DISABLE TRIGGER waljet_commit; INSERT INTO TABLE_ VALUES_;
         ALTER TABLE TABLE_ ENABLE ALWAYS TRIGGER waljet_commit",
        "DROP TRIGGER waljet_commit ON TABLE_; INSERT INTO TABLE_ VALUES_",
        "CREATE TABLE child () INHERITS (TABLE_); INSERT INTO child (seq, aggregate_type, aggregate_id, event_type)
         VALUES (1, 'order', '1', 'e')",
    ];
    for (way, n) in ways.into_iter().zip(1..) {
        let values = "(aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'e')";
        sql_on(&rig, &way.replace("TABLE_", &format!("t_{n}.outbox")).replace("VALUES_", values)).await?;
        events(&rig, n + 1).await.context(way)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polled_table_that_was_added_without_a_relay_needs_no_catch_up() -> Result<()> {
    let mut rig = without_tenants("poll").await?;
    admit(&rig, "t_a").await?;
    start(&mut rig).await?;
    create(&rig, "t_b").await?;
    write(&rig, "t_b", &[1, 2]).await?;
    until_passed(&rig, "t_b").await?;
    rig.relay()?.terminate(LIMIT)?;
    write(&rig, "t_a", &[1]).await?;
    write(&rig, "t_b", &[3]).await?;
    succeeds(&rig, &["init"]).await?;
    rig.start_relay()?;
    has(&rig, &[("t_a", &[1]), ("t_b", &[1, 2, 3])]).await?;
    let log = rig.log();
    ensure!(!log.contains("catching up"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_holds_back_only_its_own_table() -> Result<()> {
    let insert = |tenant: &str, kind: &str| {
        format!(
            "INSERT INTO {tenant}.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             VALUES ('order', '7', '{kind}', '1', '{}');",
            if kind == "bad" { r#"{"Nats-Expected-Stream": "x"}"# } else { "{}" }
        )
    };
    for store in ["postgres", "nats"] {
        let mut rig = without_tenants("wal").await?;
        rig.set("dead_letter.store", store)?;
        rig.set("route.subject", "outbox.{schema}.{event_type}")?;
        admit(&rig, "t_a").await?;
        admit(&rig, "t_b").await?;
        start(&mut rig).await?;
        sql_on(&rig, &[insert("t_a", "bad"), insert("t_a", "parked"), insert("t_b", "first")].concat()).await?;
        events(&rig, 1).await?;
        // The next relay gets the keys from the store.
        rig.relay()?.terminate(LIMIT)?;
        sql_on(&rig, &[insert("t_a", "parked"), insert("t_b", "second")].concat()).await?;
        sql_on(&rig, "DROP SCHEMA t_a CASCADE").await?;
        start(&mut rig).await?;
        let subjects = async |count| {
            anyhow::Ok(events(&rig, count).await?.iter().map(|event| event.subject.to_string()).collect::<Vec<_>>())
        };
        assert_eq!(subjects(2).await?, ["outbox.t_b.first", "outbox.t_b.second"]);
        let list = run_cli(&rig, &["dead-letters", "list"]).await?.out;
        ensure!(list.contains("order/7 in t_a.outbox"), "{list}");
        succeeds(&rig, &["dead-letters", "discard", "1", "--reason", "a test"]).await?;
        assert_eq!(subjects(4).await?[2..], ["outbox.t_a.parked"; 2]);
    }
    Ok(())
}
