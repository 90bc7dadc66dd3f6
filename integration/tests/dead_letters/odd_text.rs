//! Rows with very many headers, very long texts, or characters that a terminal acts on.

use anyhow::{Result, ensure};
use serde_json::Value;
use waljet_integration::{CliOutput, insert, newest, run_cli, sql_on};
use waljet_testbed::connect;

use super::{does, list, stored, wait_for_dead_letters};

/// Clears the screen, overwrites the line, forges another one, begins an 8-bit sequence, and reverses the text.
const ODD: &str = "7\u{1b}[2J\r\nforged\u{9b}\u{202e}";

const TABLE: &str = "CREATE TABLE outbox (
    id text PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text NOT NULL, aggregate_id text NOT NULL,
    event_type text NOT NULL, payload jsonb, headers jsonb NOT NULL DEFAULT '{}', tenant_id text,
    schema_version integer NOT NULL DEFAULT 1, created_at timestamptz NOT NULL DEFAULT now(),
    seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 NOT NULL DEFAULT pg_current_xact_id())";

fn is_harmless(text: &str) -> bool {
    !text.contains(['\u{1b}', '\r', '\u{9b}', '\u{202e}']) && !text.contains("\nforged")
}

/// With quadratic work, each of these rows takes several times as long as the test waits.
#[tokio::test(flavor = "multi_thread")]
async fn enormous_headers_make_a_dead_letter_and_stop_nobody() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
               SELECT 'many', '1', 'e', jsonb_object_agg('h' || n, 'v') FROM generate_series(1, 500000) n
               UNION ALL SELECT 'words', '1', 'e', jsonb_build_object('h', repeat('=?x?q?a', 600000))";
    sql_on(&rig, sql).await?;
    insert(&rig, 1..=1).await?;
    stored(&rig, 1).await?;
    wait_for_dead_letters(&rig, 2, 0).await?;
    assert!(list(&rig, &[]).await?.iter().all(|letter| letter["reason"] == "headers-too-large"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_the_log_show_any_text_of_a_row_and_a_terminal_acts_on_none() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, TABLE).await?;
    rig.up().await?;
    let long = "ä".repeat(35_000) + &"x".repeat(35_000);
    let client = connect(&rig.postgres.url()).await?;
    let sql = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, tenant_id, payload)
               VALUES ($1, 'order', $2, $3, $2, to_jsonb($2::text))";
    for row in [[ODD, ODD, ODD], ["long", &long, "e"], ["stored\u{202e}", "\u{202e}", "e\u{202e}"]] {
        client.execute(sql, &[&row[0], &row[1], &row[2]]).await?;
    }
    stored(&rig, 1).await?;
    wait_for_dead_letters(&rig, 2, 0).await?;
    let commands: [(&[&str], i32); 10] = [
        (&["route"], 3),
        (&["trace", ODD], 3),
        (&["trace", "stored\u{202e}"], 0),
        (&["trace", &long], 0),
        (&["dead-letters", "list"], 0),
        (&["dead-letters", "show", "1"], 0),
        (&["dead-letters", "show", "2", "--payload"], 0),
        (&["dead-letters", "show", ODD.split('\n').next().unwrap()], 2),
        (&["dead-letters", "show", "\u{202e}"], 2),
        (&["status"], 3),
    ];
    for (args, expected) in commands {
        for form in [&[][..], &["--json"]] {
            let CliOutput { code, out, err } = run_cli(&rig, &[args, form].concat()).await?;
            ensure!(code == expected, "{:.40} ended with {code}: {err:.500}", args.join(" "));
            ensure!(is_harmless(&out) && is_harmless(&err), "{args:?}: {out:?} {err:?}");
        }
    }
    let shown: Value = serde_json::from_str(&does(&rig, &["show", "1", "--payload", "--json"]).await?)?;
    assert_eq!([&shown["id"], &shown["payload"]], [ODD, ODD]);
    assert!(is_harmless(&rig.log()), "{:?}", rig.log());
    Ok(())
}
