//! `waljet test-consumer` on workers.

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::try_join;
use waljet_integration::newest;
use waljet_testbed::connect;

use super::recipes::{INVOICES, Size, TestOutput, script, test_consumer};

const WORKER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/consumers/worker.py");
const PACKAGE: (&str, &str) = ("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/python/src"));

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the packages of the recipes"]
async fn python_workers_pass_unless_they_write_beside_their_transaction() -> Result<()> {
    let (rig, run) = (newest().await?, script("python")?);
    let size = Size { events: 160, keys: 40, kills: 1 };
    let test =
        async |name| test_consumer(&rig, name, size, INVOICES, &[PACKAGE], &[&run, "python", WORKER, name]).await;
    let (right, wrong) = try_join!(test("inside"), test("beside"))?;

    let TestOutput { code, report, stderr } = right;
    ensure!(code == 0 && report["replicas"] == 3, "{report:#}\n{stderr}");
    for (member, least) in [("killed", 2), ("stopped_seconds", 7), ("database_failures", 1), ("delivered", 161)] {
        ensure!(report[member].as_u64() >= Some(least), "{member}: {report:#}");
    }
    // The next test has another stream, in which the position of this one would be a gap.
    let database = connect(&format!("postgres://postgres@127.0.0.1:{}/inside", rig.postgres.port())).await?;
    ensure!(database.query("SELECT FROM waljet.consumer", &[]).await?.is_empty());

    let TestOutput { code, report, stderr } = wrong;
    ensure!(code == 3 && report["duplicated"] != json!([]), "{report:#}\n{stderr}");
    ensure!(report["findings"][0]["rule"] == "one-transaction", "{report:#}");
    Ok(())
}
