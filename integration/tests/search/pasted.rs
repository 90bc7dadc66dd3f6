//! Each command takes the same forms of ids and aggregates.

use anyhow::{Result, ensure};
use serde_json::Value;
use waljet_integration::{newest, run_cli, sql_on, stored, until_true};
use waljet_testbed::Rig;

const STORED: &str = "0aaaaaaa-0000-4000-8000-00000000000a";
const REFUSED: &str = "0bbbbbbb-0000-4000-8000-00000000000b";

/// Returns the output as JSON, whatever the exit code is.
async fn printed(rig: &Rig, command: &str) -> Result<Value> {
    let output = run_cli(rig, &format!("{command} --json").split(' ').collect::<Vec<_>>()).await?;
    serde_json::from_str(&output.out).map_err(|_| anyhow::anyhow!("{command}: {}{}", output.out, output.err))
}

#[tokio::test(flavor = "multi_thread")]
async fn all_commands_take_an_id_in_capitals_and_an_aggregate_with_slashes_with_or_without_its_type() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let events = format!(
        r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, headers) VALUES
            ('{STORED}', 'file', 'a/b', 'saved', '{{}}'), ('{REFUSED}', 'file', 'a/b', 'lost', '{{"Nats-Rollup": "all"}}');
        SELECT waljet.schedule('file.expired', 'a/b', '2999-01-01')"#
    );
    sql_on(&rig, &events).await?;
    stored(&rig, 1).await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.dead_letter)").await?;

    let capitals = STORED.to_uppercase();
    assert_eq!(printed(&rig, &format!("seek --event {capitals}")).await?["sequence"], 1);
    assert_eq!(printed(&rig, &format!("replay --id {capitals}")).await?["events"], 1);
    assert_eq!(printed(&rig, &format!("dead-letters list --id {}", REFUSED.to_uppercase())).await?[0]["id"], REFUSED);
    assert_eq!(printed(&rig, "timers list --type expired").await?["total"], 1);
    for aggregate in ["file/a/b", "a/b"] {
        let traced = printed(&rig, &format!("trace {aggregate}")).await?;
        assert_eq!([&traced["events"][0]["id"], &traced["events"][1]["id"]], [STORED, REFUSED], "{traced}");
        assert_eq!(printed(&rig, &format!("tail --count 1 --aggregate {aggregate}")).await?["id"], STORED);
        assert_eq!(printed(&rig, &format!("dead-letters list --aggregate {aggregate}")).await?[0]["id"], REFUSED);
        assert_eq!(printed(&rig, &format!("timers list --aggregate {aggregate}")).await?["total"], 1);
        let replayed = printed(&rig, &format!("replay --from table --aggregate {aggregate}")).await?;
        ensure!(replayed["events"].as_u64() > Some(0), "{replayed}");
    }
    // Without its row, only the stream has the event.
    sql_on(&rig, &format!("DELETE FROM outbox WHERE id = '{STORED}'")).await?;
    assert_eq!(printed(&rig, &format!("trace {capitals}")).await?["state"], "stored");

    for command in ["trace b", "trace user/a/b", "dead-letters list --aggregate b", "timers list --aggregate b"] {
        let output = run_cli(&rig, &command.split(' ').collect::<Vec<_>>()).await?;
        let said = output.out + &output.err;
        ensure!(said.contains("an aggregate as order/42 or as 42") && !said.contains("rolled back"), "{said}");
    }
    let by_id = run_cli(&rig, &["dead-letters", "show", REFUSED]).await?;
    ensure!(by_id.code == 2 && by_id.err.contains("pass this value to waljet trace"), "{}", by_id.err);

    // Nothing is given up if the id is also that of another type of aggregate.
    let other = r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
        VALUES ('user', 'a/b', 'lost', '{"Nats-Rollup": "all"}')"#;
    sql_on(&rig, other).await?;
    until_true(&rig, "(SELECT count(*) = 2 FROM waljet.dead_letter)").await?;
    let refused = run_cli(&rig, &["dead-letters", "discard", "--aggregate", "a/b", "--reason", "x", "--yes"]).await?;
    ensure!(refused.code == 2 && refused.err.contains(r#"{"file", "user"}"#), "{}", refused.err);
    Ok(())
}
