//! Schemas as people write them, and faulty ones.

use anyhow::Result;
use serde_json::{Value, json};
use waljet_integration::{fails, newest, run_cli, sql_on};
use waljet_testbed::Rig;

use super::write;
use crate::verify::{finds, holds, id};

const ARGS: [&str; 3] = ["verify", "--schemas", "schemas"];

/// Stores an event for each payload; their numbers begin with 1.
async fn with_payloads(payloads: &[Value]) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.up().await?;
    for (number, payload) in (1..).zip(payloads) {
        let columns = "id, aggregate_type, aggregate_id, event_type, payload";
        sql_on(
            &rig,
            &format!("INSERT INTO outbox ({columns}) VALUES ('{}', 'order', '1', 'paid', '{payload}')", id(number)),
        )
        .await?;
    }
    holds(&rig, payloads.len() as u64).await?;
    Ok(rig)
}

fn set_schema(rig: &Rig, schema: &Value) -> Result<()> {
    write(rig, "schemas/order/paid/1.json", schema.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn prices_and_patterns_mean_what_people_expect() -> Result<()> {
    let rig = with_payloads(&[json!(19.99), json!(0.07), json!(19.995), json!("Anna"), json!("")]).await?;
    let drafts = [
        "http://json-schema.org/draft-04/schema#",
        "http://json-schema.org/draft-07/schema#",
        "https://json-schema.org/draft-07/schema",
        "http://json-schema.org/schema#",
        "https://json-schema.org/draft/2019-09/schema",
        "https://json-schema.org/draft/2020-12/schema",
    ];
    let patterns = [r"^(?!\s*$).+", r"^(?=.*[A-Z]).+$", r"^[\w-.]+$", r"^.{1,65535}$", r"(.)\1", r"^\S.{0,20000}$"];
    for (draft, pattern) in drafts.into_iter().zip(patterns) {
        set_schema(&rig, &json!({ "$schema": draft, "multipleOf": 0.01, "pattern": pattern }))?;
        finds(&rig, &ARGS[1..], &[("invalid", 3), ("invalid", 5)]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recursive_alternatives_end_for_valid_and_invalid_payloads() -> Result<()> {
    let tree = |leaf| (0..60).fold(leaf, |below, _| json!({ "below": below, "kind": "b" }));
    let rig = with_payloads(&[tree(json!(1)), tree(json!("wrong")), json!("wrong")]).await?;
    let branch =
        |kind| json!({ "type": "object", "properties": { "below": { "$ref": "#" }, "kind": { "const": kind } } });
    for keyword in ["oneOf", "anyOf"] {
        set_schema(&rig, &json!({ keyword: [branch("a"), branch("b"), branch("c"), { "type": "integer" }] }))?;
        let report = finds(&rig, &ARGS[1..], &[("invalid", 2), ("invalid", 3)]).await?.to_string();
        assert!(report.contains(keyword) && report.contains("too many alternatives"), "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payload_beyond_the_stated_depth_is_a_doubt_and_violates_nothing() -> Result<()> {
    let nested = |levels| (0..levels).fold(json!(1), |inner, _| json!([inner]));
    let rig = with_payloads(&[nested(127), nested(128)]).await?;
    set_schema(&rig, &json!({ "items": { "$ref": "#" } }))?;
    let output = run_cli(&rig, &[&ARGS[..], &["--json"]].concat()).await?;
    let report: Value = serde_json::from_str(&output.out)?;
    assert_eq!(report["schemas"], json!({ "valid": 1, "without_schema": 0, "beyond_limits": 1 }));
    assert_eq!((output.code, &report["invalid"]), (3, &json!(0)));
    let doubt = report["doubts"][0].to_string();
    assert!(doubt.contains(&id(2)) && doubt.contains("127 levels"), "{doubt}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_faulty_schema_is_blamed_and_not_the_event() -> Result<()> {
    let rig = with_payloads(&[json!("a".repeat(60))]).await?;
    write(&rig, "schemas/back.json", r#"{"allOf": [{"$ref": "order/paid/1.json"}]}"#)?;
    write(&rig, "schemas/typo.json", r#"{"type": "strin"}"#)?;
    for schema in [
        json!({ "$ref": "#" }),
        json!({ "oneOf": [{ "type": "string" }, { "$ref": "#" }] }),
        json!({ "$ref": "../../back.json" }),
        json!({ "$ref": "../../typo.json" }),
        json!({ "$ref": "#/$defs/missing" }),
        json!({ "required": true }),
        json!({ "pattern": "(" }),
    ] {
        set_schema(&rig, &schema)?;
        fails(&rig, &ARGS, 2, "verify").await?.says(&["1.json", "cannot be used"]);
    }
    set_schema(&rig, &json!({ "pattern": r"^(a|aa)+(?=a)\1b" }))?;
    fails(&rig, &ARGS, 1, "verify").await?.says(&["1.json", "cannot be used", "steps"]);
    Ok(())
}
