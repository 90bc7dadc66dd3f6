//! Files as editors and other tools save them, and files beyond the limits.

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use waljet_integration::{newest, run_cli, sql_on};
use waljet_testbed::Rig;

use super::write;
use crate::dead_letters::wait_for_dead_letters;
use crate::verify::{commit, finds, id, succeeds};

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Runs a command, which must end with this code and print this text. Returns all that it printed.
async fn prints(rig: &Rig, line: &str, code: i32, text: &str) -> Result<String> {
    let output = run_cli(rig, &line.split(' ').collect::<Vec<_>>()).await?;
    let printed = output.out + &output.err;
    assert!(output.code == code && printed.contains(text), "{line}: exit code {}: {printed}", output.code);
    Ok(printed)
}

#[tokio::test(flavor = "multi_thread")]
async fn dumps_of_the_nats_command_are_read() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    commit(&rig, 1, 3).await?;
    let data = |n: u32| BASE64_STANDARD.encode(json!({ "n": n }).to_string());
    let hdrs = |n| BASE64_STANDARD.encode(format!("NATS/1.0\r\nNats-Msg-Id: {}\r\n\r\n", id(n)));
    let dumped = json!({ "Subject": "a", "Header": { "Nats-Msg-Id": [id(1)] }, "Data": data(1) });
    let (got, empty) = (json!({ "hdrs": hdrs(2), "data": data(2) }), json!({ "hdrs": hdrs(3) }));
    write(&rig, "dump", format!("{dumped}\n{got}\n{empty}"))?;
    finds(&rig, &["--against", "dump"], &[("changed", 3)]).await?;
    write(&rig, "dump", format!("\u{feff}{got:#}"))?;
    prints(&rig, "verify --against dump", 2, "jq -c").await?;
    prints(&rig, "verify --against .", 2, "is a directory").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_keeps_json_and_says_if_the_payload_is_still_too_large() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               VALUES ('order', '1', 'paid', to_jsonb(repeat('x', 1100000)))";
    sql_on(&rig, sql).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    let edit = "dead-letters edit 1 --reason test --payload new";
    for (content, code, text) in [
        (b"{\"a\": 1,}".to_vec(), 2, "is not JSON"),
        (b"\"\xe4\"".to_vec(), 2, "not UTF-8"),
        (Vec::new(), 2, "is not JSON"),
        (vec![b'1'; (32 << 20) + 1], 2, "larger than 32 MiB"),
        (json!("x".repeat(1_050_000)).to_string().into_bytes(), 0, "still cannot be published"),
        ("\u{feff}[]".into(), 0, "can be published now"),
        (utf16("{}\r\n"), 0, "converted to UTF-8"),
    ] {
        write(&rig, "new", content)?;
        prints(&rig, edit, code, text).await?;
    }
    succeeds(&rig, "dead-letters show 1 --save saved").await?;
    assert_eq!(std::fs::read(rig.config().with_file_name("saved"))?, b"{}\r\n");
    write(&rig, "new", b"\xff\0")?;
    prints(&rig, &format!("{edit} --not-json"), 0, "can be published now").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_key_in_utf16_is_reported_and_large_files_are_refused() -> Result<()> {
    let mut rig = newest().await?;
    write(&rig, "key", "k".repeat(32))?;
    rig.set("deliver.master_key_file", "key")?;
    rig.init().await?;
    sql_on(&rig, "INSERT INTO waljet.target (name, url) VALUES ('acme', 'https://localhost/')").await?;
    let secret = "targets secret acme";
    assert!(!prints(&rig, secret, 0, "whsec_").await?.contains("UTF-16"));
    // The secret is from Python's `hmac`, with the bytes of the file as its key.
    write(&rig, "key", utf16(&"k".repeat(32)))?;
    assert!(prints(&rig, secret, 0, "UTF-16").await?.contains("whsec_7EDKNSPr4ItDjjAP/IfEg5HsFgRUJ6E4Ys+gu8AQdIE="));
    write(&rig, "key", utf16("0123456789\r\n"))?;
    prints(&rig, secret, 2, "10 characters").await?;

    write(&rig, "key", vec![b'#'; (16 << 20) + 1])?;
    prints(&rig, secret, 2, "larger than 16 MiB").await?;
    prints(&rig, "check --config key", 2, "larger than 16 MiB").await.map(drop)
}
