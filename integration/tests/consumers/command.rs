//! `waljet test-consumer` on consumers that are wrong on purpose, and where it cannot test at all.

use anyhow::{Result, ensure};
use futures_util::StreamExt;
use serde_json::Value;
use tokio::try_join;
use waljet_integration::{broker, newest};
use waljet_testbed::Rig;

use super::recipes::{INVOICES, Size, TestOutput, script, test_consumer};

/// Enough to find each fault.
const fn small(kills: u32) -> Size {
    Size { events: 150, keys: 5, kills }
}

/// Makes sure that the fault of a wrong consumer is found, and that the rule is named which it breaks.
async fn breaks(rig: &Rig, run: &str, (name, kills): (&str, u32), kind: &str, rule: &str) -> Result<()> {
    let file = format!("{}/tests/consumers/wrong/{name}.py", env!("CARGO_MANIFEST_DIR"));
    let TestOutput { code, report, stderr } =
        test_consumer(rig, name, small(kills), INVOICES, &[], &[run, "python", &file]).await?;
    ensure!(code == 3 && report["passed"] == false, "{name} ended with {code}: {report:#}\n{stderr}");
    ensure!(report[kind].as_array().is_some_and(|ids| !ids.is_empty()), "{name}: {report:#}");
    let findings = report["findings"].as_array().map(Vec::as_slice).unwrap_or_default();
    let named = |finding: &Value| finding["rule"] == rule && finding["fix"].as_str().is_some_and(|fix| !fix.is_empty());
    ensure!(findings.iter().any(named), "{name}: {report:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_tested_is_no_fault_of_the_consumer() -> Result<()> {
    let rig = newest().await?;
    for (name, effects, command, expected) in [
        ("ends", INVOICES, "true", "times without receiving an event"),
        ("missing", INVOICES, "/nowhere/billing", "could not start the consumer"),
        ("query", "SELECT nothing", "true", "--effects"),
    ] {
        let TestOutput { code, stderr, .. } = test_consumer(&rig, name, small(0), effects, &[], &[command]).await?;
        ensure!(code == 1 && stderr.contains(expected), "{name} ended with {code}: {stderr}");
    }
    let mut streams = broker(&rig).await?.stream_names();
    ensure!(streams.next().await.is_none(), "a test has left its stream behind");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Python with the packages of the recipes"]
    async fn python_consumers_that_are_wrong_on_purpose_are_found() -> Result<()> {
        let (rig, run) = (newest().await?, script("python")?);
        try_join!(
            breaks(&rig, &run, ("acknowledges_first", 2), "lost", "commit-before-acknowledge"),
            breaks(&rig, &run, ("marks_apart", 5), "lost", "one-transaction"),
            breaks(&rig, &run, ("logs_errors", 1), "lost", "no-acknowledgement-after-error"),
            breaks(&rig, &run, ("forgets_position", 0), "duplicated", "first-time-only"),
            breaks(&rig, &run, ("several_at_once", 0), "reordered", "one-after-the-other")
        )?;
        Ok(())
    }
}
