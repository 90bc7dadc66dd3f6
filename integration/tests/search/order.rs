//! The events of one order, each with what has become of it.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, run_cli, sql_on};
use waljet_testbed::{Rig, wait_for};

use super::shop::{Shop, TOTAL};
use super::{asked, each, traced};

/// Waits until the events of an aggregate have these types, and these states at the consumer and at the target.
async fn until_listed(rig: &Rig, aggregate: &str, expected: &Value) -> Result<Value> {
    wait_for(&format!("{aggregate} to be {expected}"), LIMIT, async || {
        let listing = traced(rig, 0, &format!("--aggregate {aggregate}")).await?;
        let states =
            |event: &Value| json!([event["type"], event["consumers"][0]["state"], event["targets"][0]["state"]]);
        let found: Value = listing["events"].as_array().into_iter().flatten().map(states).collect();
        ensure!(found == *expected, "{listing}");
        Ok(Some(listing))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_one_role_lists_the_events_of_an_order_with_their_states_and_its_timers() -> Result<()> {
    let shop = Shop::open().await?;
    let rig = &shop.rig;
    let test = async {
        let mut ids = Vec::new();
        for event_type in ["paid", "paiid\u{e4}", "shipped"] {
            ids.push(json!(shop.publish("order/42", event_type, 0).await?));
            shop.publish("user/42", "created", 0).await?;
        }
        shop.publish("order/142", "paid", 408).await?;
        sql_on(rig, "SELECT waljet.schedule('order.overdue', id, '2999-01-01') FROM unnest('{42,43}'::text[]) id")
            .await?;

        let expected = json!([
            ["order.paid", "dead", "done"],
            ["order.paiid\u{e4}", null, null],
            ["order.shipped", "waiting", null]
        ]);
        let listing = until_listed(rig, "order/42", &expected).await?;
        assert_eq!(each(&listing, "id")?, ids.iter().collect::<Vec<_>>());
        assert_eq!(listing["events"][2]["consumers"][0]["behind"], ids[0]);
        ensure!(listing["timers"][0]["type"] == "order.overdue" && listing["timers"][1].is_null(), "{listing}");
        assert_eq!(listing["searched"]["before"], Value::Null);
        assert_eq!(each(&traced(rig, 0, "order/42").await?, "id")?, each(&listing, "id")?);
        assert_eq!(each(&traced(rig, 0, "--aggregate 42").await?, "id")?.len(), 6);
        assert_eq!(traced(rig, 3, "order/5").await?["events"], json!([]));

        let printed = run_cli(rig, &["trace", "order/42"]).await?.out;
        for line in [
            "billing: dead: dead letter 1: the event can never be processed: <i>no such customer",
            "no consumer and no target wants this event of type order.paiid\u{e4} of tenant Łódź",
            "consumer billing: it takes only order.*d",
            "target acme: it takes only order.paid",
            "order.overdue",
            "the whole stream",
        ] {
            ensure!(printed.contains(line), "expected {line:?} in\n{printed}");
        }
        until_listed(rig, "order/142", &json!([["order.paid", "done", "sending"]])).await?;

        let found: Value = serde_json::from_str(&asked(rig, 200, "/events?search=order/42").await?)?;
        assert_eq!(each(&found, "id")?, each(&listing, "id")?);
        let event =
            asked(rig, 200, &format!("/event?sequence={}&payload=true", found["events"][0]["sequence"])).await?;
        ensure!(event.contains(TOTAL) && event.contains("Łódź") && !event.contains("DE7"), "{event}");
        Ok(())
    };
    shop.with_worker(Box::pin(test)).await
}
