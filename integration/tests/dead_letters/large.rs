//! Rows that are far larger than NATS accepts.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, run_cli, sql_on, stored};

use super::{does, list, wait_for_dead_letters};
use crate::common::bounds::memory_kib;

const SIZE: u64 = 100_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_row_becomes_a_dead_letter_without_being_loaded_however_it_is_read() -> Result<()> {
    let value = |kind| format!("('\"' || repeat('x', {SIZE} - 2) || '\"')::{kind}");
    for (source, kind, loses_slot) in [("slot", "jsonb", false), ("poll", "bytea", false), ("slot", "text", true)] {
        let mut rig = newest().await?;
        let table = format!(
            "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order',
                 aggregate_id text, event_type text DEFAULT 'made', payload {kind}, created_at timestamptz DEFAULT now(),
                 seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 NOT NULL DEFAULT pg_current_xact_id())"
        );
        sql_on(&rig, &table).await?;
        if source == "poll" {
            rig.set("postgres.source", source)?;
        }
        rig.set("postgres.on_gap", "catch-up")?;
        rig.up().await?;
        rig.relay()?.terminate(LIMIT)?;
        if loses_slot {
            sql_on(&rig, crate::catch_up::DROP_SLOT).await?;
        }
        let rows = format!("('1', {}), ('1', '2'), ('2', '3')", value(kind));
        sql_on(&rig, &format!("INSERT INTO outbox (aggregate_id, payload) VALUES {rows}")).await?;
        rig.start_relay()?;
        stored(&rig, 1).await?;
        wait_for_dead_letters(&rig, 1, 1).await?;
        let peak = memory_kib(rig.relay()?.pid(), "VmHWM").unwrap_or_default();
        ensure!(peak * 1024 < SIZE, "{source}, {kind}: the relay has used {peak} KiB");
        let letter = list(&rig, &[]).await?.remove(0);
        ensure!(
            letter["reason"] == "message-too-large" && letter.to_string().contains(&format!("{SIZE} bytes")),
            "{letter}"
        );

        // The placeholder is never published, but the hint's repair works.
        let vain = run_cli(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;
        ensure!(vain.out.contains("was rejected again"), "{}{}", vain.out, vain.err);
        let file = rig.log_path().with_file_name("payload.json");
        std::fs::write(&file, "1")?;
        does(&rig, &["edit", "1", "--payload", &file.to_string_lossy(), "--reason", "too large"]).await?;
        does(&rig, &["retry", "1", "--wait", "90s"]).await?;
        stored(&rig, 3).await?;
    }
    Ok(())
}
