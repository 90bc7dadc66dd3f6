//! Rows that a query of the outbox shows, and the slot does not.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, fails, good, insert, newest, not_ready, oldest, slot_free, sql_on, stored, until_true,
};
use waljet_testbed::{Rig, wait_for};

use super::{says, shell};

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.up.sql");
const CHILD: &str = "CREATE TABLE child (PRIMARY KEY (id)) INHERITS (outbox);";
const TRIGGER: &str = "CREATE FUNCTION route() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO child SELECT NEW.*; RETURN NULL; END';
    CREATE TRIGGER route BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION route();";
const RULE: &str = "CREATE RULE route AS ON INSERT TO outbox DO INSTEAD INSERT INTO child SELECT NEW.*;";
const DIRECT: &str =
    "INSERT INTO child (aggregate_type, aggregate_id, event_type, seq) VALUES ('order', '2', 'paid', 9)";

#[tokio::test(flavor = "multi_thread")]
async fn an_outbox_that_redirects_its_rows_gets_no_slot_and_serve_polls_it() -> Result<()> {
    let rig = oldest().await?;
    sql_on(&rig, &format!("{OUTBOX} {CHILD}")).await?;
    for route in [RULE, &format!("DROP RULE route ON outbox; {TRIGGER}")] {
        sql_on(&rig, route).await?;
        fails(&rig, &["init"], 1, "table-kind").await?.says(&["public.child"]).hints(&["SOURCE=poll"]);
    }
    let serve = shell(&rig)?.start("waljet serve")?;
    rig.ready().await.with_context(|| serve.log())?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    until_true(&rig, "NOT EXISTS (TABLE pg_replication_slots)").await
}

/// Loses events through a `change` under the running process, and types the repair that `status` prints.
async fn lose_and_repair(rig: &Rig, start: &str, change: &str) -> Result<()> {
    let mut terminal = shell(rig)?;
    let mut process = terminal.start(start)?;
    rig.ready().await.with_context(|| process.log())?;
    insert(rig, 1..=2).await?;
    rig.settle(LIMIT).await?;
    sql_on(rig, change).await?;
    insert(rig, 3..=5).await?;
    not_ready(rig, "[table-kind]", LIMIT).await?;
    ensure!(process.log().contains("events are not published") && rig.stored().await? == 2, "{}", process.log());
    let (exit, checked) = terminal.try_run("waljet check")?;
    let status: serde_json::Value = serde_json::from_str(&says(&terminal, "waljet status --json", 3, &[])?)?;
    let hint = status["problems"][0]["hint"].as_str().with_context(|| status.to_string())?;
    ensure!(checked.contains(hint) && (exit == Some(3)) == change.contains(TRIGGER), "{checked}");
    process.terminate(LIMIT)?;
    slot_free(rig).await?;

    let mut steps: Vec<&str> = hint.split("; then ").skip(1).collect();
    if start == "waljet serve" {
        steps.truncate(steps.len() - 2);
        steps.push(start);
    }
    let catch_up = steps.pop().context("no steps")?;
    for step in steps {
        if step.starts_with(char::is_uppercase) {
            sql_on(rig, step).await?;
        } else {
            terminal.run(step)?;
        }
    }
    let repaired = terminal.start(catch_up)?;
    stored(rig, 5).await.with_context(|| repaired.log())?;
    until_true(rig, "(SELECT gap IS NULL FROM waljet.checkpoint)").await?;
    // The repair may be a command that ends.
    drop(repaired);
    let process = terminal.start(start)?;
    insert(rig, 6..=7).await?;
    stored(rig, 7).await.with_context(|| process.log())?;
    rig.ready().await?;
    until_true(rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE NOT active)").await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_that_is_created_under_run_is_reported_and_repaired() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    lose_and_repair(&rig, "waljet run", &format!("{CHILD} {TRIGGER}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_that_is_configured_as_an_outbox_is_no_problem() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &format!("{OUTBOX} {CHILD} {TRIGGER}")).await?;
    rig.set_raw("outbox.tables", r#"[{ table = "public.child" }]"#)?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    ensure!(!good(&rig).await?.contains("child tables"));
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_child_that_is_created_under_serve_is_reported_and_repaired() -> Result<()> {
        lose_and_repair(&newest().await?, "waljet serve", &format!("{CHILD} {TRIGGER}")).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unlogged_partition_is_reported_and_repaired() -> Result<()> {
        let rig = newest().await?;
        ensure!(rig.waljet(&["init", "--partitioned"]).await?.status.success());
        let partition = "CREATE UNLOGGED TABLE child PARTITION OF outbox FOR VALUES FROM (now()) TO (MAXVALUE)";
        lose_and_repair(&rig, "waljet run", partition).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_archive_is_a_warning_until_it_gets_a_new_event() -> Result<()> {
        let mut rig = newest().await?;
        rig.up().await?;
        insert(&rig, 1..=3).await?;
        rig.settle(LIMIT).await?;
        let archive = "WITH old AS (DELETE FROM ONLY outbox RETURNING *) INSERT INTO child TABLE old";
        sql_on(&rig, &format!("{CHILD} {archive}")).await?;
        wait_for("the warning", LIMIT, async || anyhow::Ok(rig.log().contains("the outbox has child tables"))).await?;
        rig.init().await?;
        ensure!(good(&rig).await?.contains("unless they are only an archive"));
        rig.ready().await?;

        sql_on(&rig, DIRECT).await?;
        not_ready(&rig, "public.child", LIMIT).await?;
        insert(&rig, 4..=4).await?;
        stored(&rig, 4).await?;
        says(&shell(&rig)?, "waljet status", 3, &["outbox: the slot never sends"]).map(drop)
    }
}
