//! Types that are written in the style of another system, and so would match no event.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_event::check_pattern;
use waljet_integration::{fails, oldest, run_cli, sql_on};
use waljet_schema::CONSUMERS;
use waljet_testbed::connect;

use super::world::World;

/// Patterns are made of up to three of these.
const PIECES: [&str; 18] =
    ["", "a", "a.b", ".", "*", " ", ">", "#", "%", ",", ";", "|", "<", "\n", "\u{85}", "\u{a0}", "\u{feff}", "\u{e0}"];

/// Returns the error of a statement with one pattern, or an empty text.
const REFUSAL: &str =
    "CREATE FUNCTION pg_temp.refusal(statement text, pattern text) RETURNS text LANGUAGE plpgsql AS $$
    BEGIN
        EXECUTE statement USING pattern;
        RAISE no_data_found;
    EXCEPTION WHEN no_data_found THEN RETURN '';
        WHEN check_violation OR invalid_parameter_value THEN RETURN SQLERRM;
    END $$";

async fn refusals(client: &Client, statement: &str, texts: &[String]) -> Result<Vec<String>> {
    let sql = "SELECT ARRAY(SELECT pg_temp.refusal($1, text) FROM unnest($2::text[]) text)";
    Ok(client.query_one(sql, &[&statement, &texts]).await?.try_get(0)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_refuses_what_the_program_refuses_unless_it_is_stored_already() -> Result<()> {
    let mut rig = oldest().await?;
    rig.allow_webhooks()?;
    for part in ["--deliver", "--consumer"] {
        ensure!(run_cli(&rig, &["init", part]).await?.code == 0);
    }
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(REFUSAL).await?;
    let mut patterns = vec!["a.b a.b".to_owned(), "a b.c d".to_owned(), "a<b.c d.e".to_owned()];
    let mut random = fastrand::Rng::with_seed(1);
    patterns.extend((0..600).map(|_| [(); 3].map(|()| PIECES[random.usize(..PIECES.len())]).concat()));
    patterns.push(String::new());
    for statement in [
        "INSERT INTO waljet.target (name, url, events) VALUES ('a', 'http://127.0.0.1/', ARRAY['a.*', $1])",
        "SELECT waljet.add_consumer('a', ARRAY['a.*', $1])",
    ] {
        for (pattern, said) in patterns.iter().zip(refusals(&client, statement, &patterns).await?) {
            let is_right = match check_pattern(pattern) {
                Err(why) if why.is_refused() || statement.contains("waljet.target") => {
                    said.contains(&why.to_string()) && (pattern.is_empty() || said.ends_with(why.hint()))
                }
                _ => said.is_empty(),
            };
            ensure!(is_right, "{statement} with {pattern:?}: {said:?}");
        }
    }
    // A name is refused only if it is that of another consumer, with invisible characters.
    client.batch_execute("SELECT waljet.add_consumer('a', '{a.b}')").await?;
    let names = ["order mails", "geb\u{fc}hr", "b\n", "a ", "\u{a0}a", "a\n"].map(str::to_owned);
    let said = refusals(&client, "SELECT waljet.add_consumer($1, '{a.b}')", &names).await?;
    ensure!(said.iter().map(String::is_empty).eq([true, true, true, false, false, false]), "{said:?}");

    // A worker that an older schema has accepted starts again, and an operator can pause and remove its type.
    let declare = "SELECT waljet.add_consumer('old ', '{a.>,a.*}')";
    sql_on(&rig, &format!("DROP SCHEMA waljet CASCADE; {}", CONSUMERS.between(0, 8))).await?;
    sql_on(&rig, declare).await?;
    ensure!(run_cli(&rig, &["init", "--consumer"]).await?.code == 0);
    sql_on(&rig, declare).await?;
    fails(&rig, &["consumers", "pause", "old ", "a.#"], 1, "consumer").await?.hints(&["write *"]);
    for command in [&["pause"][..], &["resume"], &["drop-type", "--yes"]] {
        let printed = run_cli(&rig, &[&["consumers"], command, &["old ", "a.>"]].concat()).await?;
        ensure!(printed.code == 0, "{command:?}: {}", printed.err);
    }
    ensure!(sql_on(&rig, declare).await.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_target_keeps_its_good_types_and_is_reported_until_the_printed_statement_repairs_it() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    ensure!(world.update("events = '{order.>}'").await.is_err());
    let unchecked = "ALTER TABLE waljet.target DISABLE TRIGGER check_values;
        UPDATE waljet.target SET events = '{user.>}'; SET CONSTRAINTS ALL IMMEDIATE;
        ALTER TABLE waljet.target ENABLE TRIGGER check_values";
    world.sql(unchecked).await?;
    // So many healthy targets come first that the overview does not list it.
    let others = "INSERT INTO waljet.target (name, url, tenant_id) SELECT n, url, n FROM waljet.target, generate_series(1, 60) n";
    world.sql(others).await?;
    world.update("paused = false, events = events || '{order.created}'").await?;
    world.commit("a", 1..=1, "1").await?;
    world.delivered("a", 1).await?;

    let problem = "target a: its type \"user.>\" has a wildcard";
    for command in ["targets", "targets show a"] {
        ensure!(world.ends_with(0, command).await?.1.contains(problem), "{command}");
    }
    let status = world.waljet("status").await?;
    let line = status.lines().find(|line| line.contains(problem)).with_context(|| status.clone())?;
    let repair = &line[line.find("UPDATE").with_context(|| status.clone())?..];
    world.sql(&repair.replace("TYPE,TYPE", "user.*,order.created")).await?;
    ensure!(!world.waljet("status").await?.contains("its type"));

    // The commands that select by a type refuse these forms, too, and understand `*`.
    for command in
        ["tail --count 1 --type", "dead-letters list --type", "dead-letters retry --yes --type", "timers resume"]
    {
        ensure!(world.ends_with(2, &format!("{command} order.>")).await?.1.contains("has a wildcard"), "{command}");
    }
    ensure!(world.ends_with(0, "dead-letters list --type a.b,a.c").await?.1.contains("has several types"));
    ensure!(world.waljet("tail --count 1 --type order.*").await?.contains("order"));

    // A dead letter can have any type, and is found by it.
    let dead = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
        VALUES ('order', '2', 'a,b', '{"Nats-Rollup": "all"}')"#;
    world.sql(dead).await?;
    world.until("EXISTS (TABLE waljet.dead_letter)").await?;
    for pattern in ["order.a,b", "order.*"] {
        ensure!(world.json(&format!("dead-letters list --type {pattern}")).await?[0]["event_type"] == "a,b");
    }
    Ok(())
}
