//! The part of the interface that the example `record_format` does not reach.
//!
//! `supplement.txt` has what this test prints with `--nocapture` if `WALJET_PROGRAM` names the recorded release.

use anyhow::{Result, ensure};
use waljet_integration::formats::{Format, Members, add_members, lacking};
use waljet_integration::{Families, add_scrape, newest, run_cli, sql_on};

use crate::overview::with_durable_consumers;

#[tokio::test(flavor = "multi_thread")]
async fn metrics_of_durable_consumers_and_rare_commands_of_targets_keep_their_form() -> Result<()> {
    let mut rig = with_durable_consumers(newest().await?).await?;
    let (mut found, mut families) = (Members::new(), Families::new());
    add_scrape(&mut families, &rig.get("/metrics").await?.body);
    for (name, (kind, labels)) in families.iter().filter(|(name, _)| name.starts_with("waljet_durable_consumer_")) {
        found.insert(format!("relay metric {name}: {kind}"));
        found.extend(labels.iter().map(|label| format!("relay metric {name}: label {label}")));
    }

    rig.allow_webhooks()?;
    ensure!(run_cli(&rig, &["init", "--with", "deliver"]).await?.code == 0);
    // No deliverer runs, so nothing is sent there.
    let url = format!("http://127.0.0.1:{}/", rig.admin_port());
    sql_on(&rig, &format!("INSERT INTO waljet.target (name, url) VALUES ('acme', '{url}')")).await?;
    std::fs::write(rig.config().with_file_name("headers.json"), r#"{"headers": {"X-Key": "1"}}"#)?;
    // The help does not list `--yes` for this command.
    for command in ["targets credentials acme --from headers.json --json", "targets resend acme --dead --yes --json"] {
        let words: Vec<&str> = command.split(' ').collect();
        let printed = run_cli(&rig, &words).await?;
        ensure!(printed.code == 0, "{command}: {}", printed.err);
        add_members(&mut found, &format!("waljet {command}: $"), &serde_json::from_str(&printed.out)?);
    }

    found.iter().for_each(|line| println!("{line}"));
    let recorded = Format::INTERFACE.recorded("supplement.txt")?;
    let gone = lacking(&recorded, &found);
    ensure!(gone.is_empty(), "these are gone, or changed:\n{}", gone.join("\n"));
    Ok(())
}
