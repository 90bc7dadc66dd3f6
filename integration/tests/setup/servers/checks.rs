//! What `check` says of tables, transactions and slots that it finds.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, commit_singly, follow_hint, found, found_warning, good, nap, newest, oldest, run_cli, settings, sql_on,
    stored,
};
use waljet_testbed::{Rig, connect, wait_for};

use super::{become_a_plain_role, init};

/// The end of each table definition, after the common columns, and whether it keeps the ids unique.
const TABLES: [(&str, bool); 16] = [
    ("id bigint, PRIMARY KEY (tenant_id, id))", false),
    ("id text, PRIMARY KEY (tenant_id, id))", false),
    ("id bigint)", false),
    ("id bigint); CREATE UNIQUE INDEX ON outbox (id) WHERE tenant_id = 'a'", false),
    ("id bigint, PRIMARY KEY (tenant_id, id)) PARTITION BY LIST (tenant_id)", false),
    ("id bigint, at timestamptz, PRIMARY KEY (tenant_id, id, at)) PARTITION BY RANGE (at)", false),
    ("id bigint) PARTITION BY LIST (tenant_id)", false),
    ("id uuid, PRIMARY KEY (tenant_id, id))", true),
    ("id uuid)", true),
    ("id text DEFAULT gen_random_uuid())", true),
    ("id bigint, PRIMARY KEY (tenant_id, id), UNIQUE (id) INCLUDE (tenant_id))", true),
    ("id bigint GENERATED ALWAYS AS IDENTITY, PRIMARY KEY (tenant_id, id))", true),
    ("id bigint PRIMARY KEY) PARTITION BY HASH (id)", true),
    ("id uuid, PRIMARY KEY (tenant_id, id)) PARTITION BY LIST (tenant_id)", true),
    ("id bigint DEFAULT nextval('numbers'), PRIMARY KEY (tenant_id, id)) PARTITION BY LIST (tenant_id)", true),
    ("id text, at timestamptz, PRIMARY KEY (id, at)) PARTITION BY RANGE (at)", true),
];

async fn are_judged_rightly(mut rig: Rig) -> Result<()> {
    rig.set("outbox.preset", "debezium")?;
    sql_on(&rig, "CREATE SEQUENCE numbers; CREATE DOMAIN event_id AS uuid").await?;
    for (rest, good_ids) in TABLES.into_iter().chain([("id event_id)", true)]) {
        let create = format!(
            "DROP TABLE IF EXISTS outbox; CREATE TABLE outbox (tenant_id text, aggregatetype text, aggregateid text, type text, payload text, {rest}"
        );
        sql_on(&rig, &create).await.context(create)?;
        sql_on(&rig, "DROP PUBLICATION IF EXISTS waljet").await?;
        init(&rig).await?;
        if good_ids {
            let printed = good(&rig).await.context(rest)?;
            let only_by_default = rest.contains("DEFAULT") || rest.contains("IDENTITY");
            ensure!(printed.contains("ids of public.outbox") == only_by_default, "{rest}: {printed}");
        } else {
            found(&rig, "same-id").await.context(rest)?.says(&["ids of public.outbox", "\"id\""]);
        }
    }
    // A relay can still start: the ids may be unique without a constraint.
    sql_on(&rig, "DROP TABLE outbox; CREATE TABLE outbox (id text, aggregatetype text, aggregateid text, type text, payload text)").await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    let reported =
        found(&rig, "same-id").await?.hints(&["CREATE UNIQUE INDEX CONCURRENTLY ON \"public\".\"outbox\" (\"id\");"]);
    rig.start_relay()?;
    rig.ready().await?;
    reported.fix(&rig).await?;
    good(&rig).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_that_nothing_keeps_unique_are_refused_and_no_others() -> Result<()> {
    are_judged_rightly(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_of_init_are_good() -> Result<()> {
    for rig in [newest().await?, oldest().await?] {
        for args in [&["init"][..], &["init", "--partitioned"]] {
            let printed = run_cli(&rig, args).await?;
            ensure!(printed.code == 0, "{}{}", printed.out, printed.err);
            let out = good(&rig).await?;
            ensure!(!out.contains("ids of") && !out.contains(MOVES), "{out}");
            sql_on(&rig, "DROP TABLE outbox; DROP PUBLICATION waljet").await?;
        }
    }
    Ok(())
}

/// What `check` says of rows that move to another partition, and of what a publication sends besides inserts.
const MOVES: &str = "a row that an UPDATE moves to another partition arrives as a new insert";
const BESIDES: &str = "also publishes";

/// A table in which a row moves to another partition when its event is handled.
const BY_STATUS: &str = "
    CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'a', aggregateid text DEFAULT '1', type text DEFAULT 'e',
        payload text, status text DEFAULT 'new') PARTITION BY LIST (status);
    CREATE TABLE outbox_new PARTITION OF outbox FOR VALUES IN ('new');
    CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES IN ('old')";

/// The recommended fix prevents moved rows from being published again.
async fn moved_rows_are_reported(mut rig: Rig) -> Result<()> {
    rig.set("outbox.preset", "debezium")?;
    rig.set("nats.duplicate_window", "100ms")?;
    sql_on(&rig, BY_STATUS).await?;
    init(&rig).await?;
    follow_hint(&rig, MOVES).await?;
    let out = good(&rig).await?;
    ensure!(!out.contains(MOVES) && !out.contains(BESIDES), "{out}");
    // PostgreSQL's default for a publication.
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert, update, delete, truncate')").await?;
    let reported = follow_hint(&rig, "also publishes truncate, which the relay ignores").await?;
    ensure!(reported == "ALTER PUBLICATION \"waljet\" SET (publish = 'insert, update, delete');", "{reported}");
    let out = good(&rig).await?;
    ensure!(!out.contains(MOVES) && !out.contains(BESIDES), "{out}");

    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, "INSERT INTO outbox (payload) VALUES ('1'), ('2')").await?;
    stored(&rig, 2).await?;
    nap(1_000).await;
    sql_on(&rig, "UPDATE outbox SET status = 'old'; INSERT INTO outbox (payload) VALUES ('3')").await?;
    rig.settle(LIMIT).await?;
    ensure!(rig.stored().await? == 3, "moved rows were published again:\n{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_check_recommends_for_rows_that_move_between_partitions_keeps_them_from_being_published_again()
-> Result<()> {
    moved_rows_are_reported(newest().await?).await?;
    moved_rows_are_reported(oldest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_that_keeps_people_from_changing_rows_is_named() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("outbox.preset", "debezium")?;
    sql_on(&rig, "CREATE TABLE outbox (id uuid, aggregatetype text, aggregateid text, type text, payload text)")
        .await?;
    init(&rig).await?;
    // A table without partitions has nowhere to move rows to.
    ensure!(!good(&rig).await?.contains(MOVES));
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert, delete')").await?;
    ensure!(sql_on(&rig, "DELETE FROM outbox").await.is_err(), "PostgreSQL lets rows go that it cannot tell");
    follow_hint(&rig, "public.outbox has no primary key: PostgreSQL rejects every DELETE of its rows").await?;
    sql_on(&rig, "DELETE FROM outbox").await?;
    ensure!(!good(&rig).await?.contains(BESIDES));

    // Another table of the publication stays in it, and may need more.
    sql_on(&rig, "CREATE TABLE other (x int PRIMARY KEY); ALTER PUBLICATION waljet ADD TABLE other").await?;
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert, truncate')").await?;
    found_warning(&rig, "also publishes truncate", "if no other subscriber needs more: ALTER PUBLICATION").await?;
    sql_on(&rig, "ALTER PUBLICATION waljet SET TABLE other, outbox WHERE (type = 'a')").await?;
    follow_hint(&rig, "has a row filter").await?;
    ensure!(!good(&rig).await?.contains("has a row filter"));
    let held = "SELECT count(*) FROM pg_publication_tables WHERE pubname = 'waljet'";
    let held: i64 = connect(&rig.postgres.url()).await?.query_one(held, &[]).await?.try_get(0)?;
    ensure!(held == 2, "the publication holds {held} tables");
    Ok(())
}

async fn are_named(rig: Rig) -> Result<()> {
    // Created earlier, so that a new slot inherits its age.
    sql_on(&rig, "SELECT pg_create_logical_replication_slot('earlier', 'pgoutput'); CREATE TABLE other (x int)")
        .await?;
    init(&rig).await?;
    sql_on(&rig, "INSERT INTO other VALUES (1)").await?;
    let out = good(&rig).await?;
    ensure!(!out.contains("skip earlier rows"), "{out}");
    let hint =
        "only copy of unsent events, and may belong to another program): SELECT pg_drop_replication_slot('earlier');";
    found_warning(&rig, "nobody reads slot \"earlier\"", hint).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('earlier')").await?;
    sql_on(&rig, "BEGIN; INSERT INTO other VALUES (1); PREPARE TRANSACTION 'it''s'").await?;
    wait_for("the transaction to be named", LIMIT, async || {
        let out = run_cli(&rig, &["check"]).await?.out;
        Ok::<_, anyhow::Error>(
            out.contains("transaction \"it's\" has been prepared for") && out.contains("ROLLBACK PREPARED 'it''s';"),
        )
    })
    .await?;
    sql_on(&rig, "ROLLBACK PREPARED 'it''s'").await?;
    let out = good(&rig).await?;
    ensure!(!out.contains("prepared for") && !out.contains("nobody reads slot"), "{out}");
    // A publication that is newer than the only slot is still reported.
    sql_on(&rig, "DROP PUBLICATION waljet; CREATE PUBLICATION waljet FOR TABLE outbox").await?;
    sql_on(&rig, "INSERT INTO other VALUES (1)").await?;
    found_warning(&rig, "the server may skip earlier rows", "waljet run").await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_keeps_wal_is_named_and_another_slot_does_not_make_the_publication_look_new() -> Result<()> {
    let prepared = |options: &mut _| settings(options, &[("max_prepared_transactions", "5")]);
    are_named(waljet_integration::rig(prepared).await?).await
}

/// A privilege on a partitioned table does not apply to its partitions, and new ones are created every day.
async fn are_cleaned_up_by_the_tables_name(mut rig: Rig) -> Result<()> {
    rig.set("retention.keep", "0s")?;
    let printed = run_cli(&rig, &["init", "--partitioned"]).await?;
    ensure!(printed.code == 0, "{}{}", printed.out, printed.err);
    sql_on(&rig, "CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-02-01')")
        .await?;
    become_a_plain_role(&mut rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 5).await?;
    client
        .batch_execute("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) SELECT 'a', '1', 'e', '2020-01-05' FROM generate_series(1, 500)")
        .await?;
    rig.settle(LIMIT).await?;
    let lacks = wait_for("a checkpoint that tells what is stored", LIMIT, async || {
        let printed = run_cli(&rig, &["retention", "--yes"]).await?;
        Ok::<_, anyhow::Error>((!printed.err.contains("no stored checkpoint")).then_some(printed))
    })
    .await?;
    ensure!(
        lacks.code == 1 && lacks.err.contains("GRANT SELECT, DELETE ON \"public\".\"outbox\" TO \"relay\";"),
        "{}{}",
        lacks.out,
        lacks.err
    );
    client.batch_execute("GRANT SELECT, DELETE ON outbox TO relay").await?;
    wait_for("all rows to go", LIMIT, async || {
        let printed = run_cli(&rig, &["retention", "--yes"]).await?;
        ensure!(printed.code == 0, "{}{}", printed.out, printed.err);
        Ok::<_, anyhow::Error>(client.query_one("SELECT count(*) FROM outbox", &[]).await?.get::<_, i64>(0) == 0)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_are_cleaned_up_with_the_privilege_that_is_named() -> Result<()> {
    are_cleaned_up_by_the_tables_name(newest().await?).await?;
    are_cleaned_up_by_the_tables_name(oldest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_without_an_end_of_time_is_traced() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    for time in ["infinity", "-infinity"] {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) VALUES ('a', '1', 'e', $1::text::timestamptz) RETURNING id::text";
        let id: String = client.query_one(sql, &[&time]).await?.get(0);
        rig.settle(LIMIT).await?;
        let printed = run_cli(&rig, &["trace", &id]).await?;
        ensure!(printed.code == 0 && printed.out.contains("stored"), "{time}: {}{}", printed.out, printed.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_of_a_rule_or_a_header_that_no_table_has_is_named() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("outbox.tables", r#"[{ table = "public.second" }]"#)?;
    rig.set_raw("route.rules", r#"[{ column = "region", values = ["eu"], subject = "outbox.eu" }]"#)?;
    rig.set_raw("headers.columns", r#"["channel"]"#)?;
    init(&rig).await?;
    for column in ["region", "channel"] {
        found_warning(&rig, &format!("no outbox table has column {column:?}"), "correct the name").await?;
    }
    sql_on(&rig, "ALTER TABLE second ADD region text; ALTER TABLE outbox ADD channel text").await?;
    let printed = good(&rig).await?;
    ensure!(!printed.contains("no outbox table has"), "{printed}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn ids_that_nothing_keeps_unique_are_refused_on_the_oldest_servers() -> Result<()> {
        are_judged_rightly(oldest().await?).await
    }
}
