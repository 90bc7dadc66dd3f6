//! Timers are set, replaced and cancelled around their time, while relays and PostgreSQL are killed.

use std::time::Duration;

use anyhow::{Result, ensure};
use waljet_integration::{newest, sql_on};
use waljet_testbed::{Rig, connect};

use crate::common::timers::{published, set_up, until, url, value};

/// The service. It notes what it was told in the same transaction, so a crash leaves no doubt about it.
///
/// Each step sets some timers, and cancels or replaces those whose moment has come. It returns whether all is done.
const SERVICE: &str = "
    CREATE TABLE told (id uuid PRIMARY KEY, number integer, due_at timestamptz, act_at timestamptz, outcome text);
    CREATE INDEX ON told (act_at) WHERE outcome IS NULL;
    CREATE INDEX ON told (number);
    CREATE FUNCTION set_timer(number integer) RETURNS void LANGUAGE sql AS $$
        INSERT INTO told SELECT waljet.schedule('order.overdue', number::text, at), number, at,
            at + (random() * 100 - 40) * interval '1 ms'
        FROM (SELECT clock_timestamp() + random() * interval '400 ms' AS at) due $$;
    CREATE FUNCTION step(total integer) RETURNS boolean LANGUAGE plpgsql AS $$
    DECLARE
        last constant integer := (SELECT coalesce(max(number), 0) FROM told);
        timer told;
        result text;
    BEGIN
        PERFORM set_timer(n) FROM generate_series(last + 1, least(last + 5, total)) n;
        FOR timer IN SELECT * FROM told WHERE outcome IS NULL AND act_at <= now() LOOP
            result := 'left';
            IF random() < 0.4 THEN
                result := CASE WHEN waljet.cancel('order.overdue', timer.number::text) THEN 'cancelled' ELSE 'late' END;
            ELSIF random() < 0.4 THEN
                PERFORM set_timer(timer.number);
                result := CASE WHEN EXISTS (SELECT id FROM outbox WHERE id = timer.id) THEN 'late' ELSE 'replaced' END;
            END IF;
            UPDATE told SET outcome = result WHERE id = timer.id;
        END LOOP;
        -- The relay meets timers that are held.
        PERFORM pg_sleep(0.005);
        RETURN last = total AND NOT EXISTS (SELECT FROM told WHERE outcome IS NULL);
    END $$;
    GRANT ALL ON told TO shop";

#[tokio::test(flavor = "multi_thread")]
async fn each_timer_fires_once_unless_it_was_cancelled_or_replaced() -> Result<()> {
    Box::pin(under_faults(1500, 3)).await
}

async fn under_faults(timers: u32, faults: u32) -> Result<()> {
    let mut rig = newest().await?;
    set_up(&mut rig, "").await?;
    sql_on(&rig, SERVICE).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let mut second = rig.second_relay()?;
    for fault in 0..=faults {
        // The service waits for the relay after each fault. Otherwise it could finish while no relay works.
        let probe = value(&connect(&rig.postgres.url()).await?, "waljet.schedule('probe.set', '1', now())").await?;
        until(&rig, &format!("EXISTS (SELECT FROM outbox WHERE id = '{probe}')")).await?;
        let (before, total) = (timers * fault / (faults + 1), timers * (fault + 1) / (faults + 1));
        let service = tokio::spawn(serve(url(&rig, "shop"), total));
        until(&rig, &format!("EXISTS (SELECT FROM told WHERE number > {})", (before + 3 * total) / 4)).await?;
        match fault % 3 {
            _ if fault == faults => {}
            0 => rig.relay()?.start_again()?,
            1 => {
                rig.postgres.kill().await?;
                rig.postgres.start_again().await?;
            }
            _ => {
                second.start_again()?;
                rig.relay()?.start_again()?;
            }
        }
        service.await?;
    }
    until(&rig, "NOT EXISTS (TABLE waljet.timer)").await?;
    compare(&rig).await
}

/// Makes steps until so many timers are set and dealt with. It connects again after a crash.
async fn serve(url: String, total: u32) {
    loop {
        if let Ok(client) = connect(&url).await {
            while let Ok(is_done) = value(&client, &format!("step({total})")).await {
                if is_done == "true" {
                    return;
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn compare(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let wrong = "ARRAY(SELECT told FROM told LEFT JOIN outbox USING (id)
        WHERE (outcome IN ('cancelled', 'replaced')) = (seq IS NOT NULL) OR created_at < due_at LIMIT 10)";
    assert_eq!(value(&client, wrong).await?, "{}", "these are lost, have fired early, or must not have fired");
    let outcomes = "ARRAY(SELECT outcome || ' ' || count(*) FROM told GROUP BY outcome ORDER BY 1)";
    let outcomes = value(&client, outcomes).await?;
    println!("{outcomes}");
    ensure!(outcomes.split(',').count() == 4, "an outcome is missing in {outcomes}");
    let rows = client.query("SELECT id::text FROM outbox ORDER BY id", &[]).await?;
    let fired: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    let mut stored = published(rig, fired.len() as u64).await?;
    stored.sort();
    ensure!(stored == fired, "the stream has {} events, and the outbox {}", stored.len(), fired.len());
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_of_ten_thousand_timers_fires_once_unless_it_was_cancelled_or_replaced() -> Result<()> {
        Box::pin(under_faults(10_000, 24)).await
    }
}
