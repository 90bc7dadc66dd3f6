//! Timers that repeat, and `waljet timers list`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio_postgres::Client;
use waljet_integration::{messages, newest, oldest, run_cli, sql_on};

use super::functions::refusal;
use super::{header, metric, published, set_up, until, value};

/// The timers that a relay of 0.3.0 would fire, or count as refused or paused, at any time.
const SEEN_BY_0_3: &str = "SELECT count(*) FROM waljet.timer WHERE retry_at IS NULL OR retry_at <= '9999-01-01 00:00Z'";

/// Sets a timer, lets it fire so often, cancels it, and returns the times of its events in Berlin.
async fn times(client: &Client, schedule: &str, count: usize) -> Result<Vec<String>> {
    value(client, &format!("waljet.schedule_every('report.due', 'daily', zone => 'Europe/Berlin', {schedule})"))
        .await?;
    let next =
        "SELECT to_char((headers ->> 'Waljet-Due-Time')::timestamptz AT TIME ZONE 'Europe/Berlin', 'MM-DD HH24:MI')
        FROM waljet.take_timers(ARRAY(SELECT id FROM waljet.timer), now())";
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(value(client, next).await?);
    }
    ensure!(value(client, "waljet.cancel('report.due', 'daily')").await? == "true");
    Ok(times)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeating_timer_follows_the_calendar_of_its_zone() -> Result<()> {
    let mut rig = oldest().await?;
    let shop = set_up(&mut rig, "").await?;
    for every in ["1 day", "24 hours"] {
        let year = times(&shop, &format!("every => '{every}', starts_at => '2101-01-01 02:30+01'"), 365).await?;
        ensure!(year.windows(2).all(|two| two[0][..5] < two[1][..5]) && year[364] == "12-31 02:30", "{year:?}");
        // One night has no 02:30.
        assert_eq!(year.iter().filter(|time| !time.ends_with("02:30")).collect::<Vec<_>>(), ["03-27 03:30"]);
    }
    let months = times(&shop, "every => '1 month', starts_at => '2101-01-31 09:00+01'", 4).await?;
    assert_eq!(months, ["01-31 09:00", "02-28 09:00", "03-31 09:00", "04-30 09:00"]);
    let hours = times(&shop, "every => '1 hour', starts_at => '2101-10-30 01:30+02'", 4).await?;
    assert_eq!(hours, ["10-30 01:30", "10-30 02:30", "10-30 02:30", "10-30 03:30"]);

    the_same_schedule_changes_nothing(&shop).await?;
    for (schedule, reason) in [
        ("'0.5 s'", "expected 1 second to 100 years"),
        ("NULL", "expected 1 second to 100 years"),
        ("'1 month -29 days'", "expected 1 second to 100 years"),
        ("'1 day', zone => 'Europe/Atlantis'", "such as Europe/Berlin"),
        ("'1 day', zone => 'UTC+2'", "such as Europe/Berlin"),
        ("'1 day', starts_at => 'infinity'", "expected a time"),
    ] {
        let said = refusal(&shop, &format!("SELECT waljet.schedule_every('a.b', '1', {schedule})")).await?;
        ensure!(said.starts_with("22023") && said.contains(reason), "{schedule}: {said}");
    }
    Ok(())
}

async fn the_same_schedule_changes_nothing(shop: &Client) -> Result<()> {
    let set = async |more: &str| value(shop, &format!("waljet.schedule_every('report.due', 'daily', {more})")).await;
    let row = async || value(shop, "SELECT t FROM waljet.timer t").await;
    let (id, before) = (set("'1 day'").await?, row().await?);
    ensure!(value(shop, "SELECT due_at - set_at = '1 day' FROM waljet.timer").await? == "true");
    ensure!(set("'1 day'").await? == id && row().await? == before);

    let id = set("'1 day', starts_at => '2020-01-01 03:00Z'").await?;
    let is_next = "SELECT due_at BETWEEN now() AND now() + '24 h' AND (due_at AT TIME ZONE 'UTC')::time = '03:00' \
                   FROM waljet.timer";
    ensure!(value(shop, is_next).await? == "true");
    // A start of the service must not drop a time that the relay has yet to catch up on.
    shop.batch_execute("UPDATE waljet.timer SET due_at = due_at - interval '48 h'").await?;
    ensure!(set("'1 day', '7', starts_at => '2021-05-05 03:00Z'").await? == id);
    ensure!(value(shop, "SELECT due_at < now() AND payload = '7' FROM waljet.timer").await? == "true");
    ensure!(set("'1 day', starts_at => '2021-05-05 04:00Z'").await? == id);
    ensure!(refusal(shop, "SELECT waljet.schedule('report.due', 'daily', now())").await?.contains("cancel it first"));
    assert_eq!(value(shop, SEEN_BY_0_3).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_times_that_a_timer_has_missed_become_one_event_and_it_goes_on() -> Result<()> {
    let mut rig = newest().await?;
    let shop = set_up(&mut rig, "").await?;
    let id = value(&shop, "waljet.schedule_every('report.due', 'daily', '1 day', tenant_id => 'acme')").await?;
    let long_ago = "'2020-01-01 00:00Z'::timestamptz + (now() AT TIME ZONE 'UTC' - interval '1 hour')::time";
    sql_on(
        &rig,
        &format!("UPDATE waljet.timer SET (starts_at, due_at, repeat_at) = ({long_ago}, {long_ago}, {long_ago})"),
    )
    .await?;
    sql_on(&rig, "ALTER TABLE outbox ADD CONSTRAINT closed CHECK (false)").await?;
    rig.start_relay()?;
    metric(&rig, "waljet_timers_refused{} 1").await?;
    assert_eq!(value(&shop, SEEN_BY_0_3).await?, "0");
    sql_on(&rig, "ALTER TABLE outbox DROP CONSTRAINT closed").await?;
    assert_eq!(published(&rig, 1).await?, [&*id]);
    ensure!(header(&messages(&rig).await?[0], "Waljet-Due-Time")?.starts_with("2020-01-01T"));

    value(&shop, "waljet.schedule_every('clock.ticked', '1', '1 second')").await?;
    published(&rig, 1 + 3).await?;
    ensure!(value(&shop, "waljet.cancel('clock.ticked', '1')").await? == "true");
    until(&rig, "SELECT count(*) = 1 FROM outbox WHERE aggregate_type = 'report'").await?;

    value(&shop, "waljet.schedule('order.overdue', 42, '2999-01-01 00:00Z', key => 'last')").await?;
    let list = async |flags: &str| {
        let args: Vec<_> = ["timers", "list", "--json"].into_iter().chain(flags.split_whitespace()).collect();
        anyhow::Ok(serde_json::from_str::<Value>(&run_cli(&rig, &args).await?.out)?)
    };
    let first = list("--limit 1").await?;
    let timer = &first["timers"][0];
    assert_eq!(
        json!([first["total"], timer["type"], timer["tenant_id"], timer["every"], timer["zone"]]),
        json!([2, "report.due", "acme", "1 day", "UTC"])
    );
    ensure!(timer["id"] != *id && first["timers"][1].is_null());
    for (flags, total) in
        [("--type order.*", 1), ("--aggregate order/42", 1), ("--tenant globex", 0), ("--repeating", 1), ("--due", 0)]
    {
        assert_eq!(list(flags).await?["total"], total, "{flags}");
    }
    ensure!(run_cli(&rig, &["timers", "list"]).await?.out.contains("1 day in UTC"));
    Ok(())
}
