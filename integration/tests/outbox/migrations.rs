//! The SQL files of `migrations/`, as another tool would apply them.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use waljet_integration::{newest, oldest};
use waljet_testbed::{Rig, connect};

/// What is in the database besides what it comes with.
const OBJECTS: &str = "
    SELECT count(*) FROM (SELECT oid FROM pg_class WHERE relnamespace > 16384 OR relnamespace = 'public'::regnamespace
                          UNION ALL SELECT oid FROM pg_proc WHERE pronamespace > 16384) objects";

async fn there_and_back(rig: &Rig) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../migrations");
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).with_context(|| format!("read {name}"));
    let mut names: Vec<String> = std::fs::read_dir(&folder)?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok()?.strip_suffix(".up.sql").map(str::to_owned))
        .collect();
    names.sort();
    ensure!(names.len() >= 5, "{names:?}");
    let client = connect(&rig.postgres.url()).await?;
    for outbox in ["0001_outbox", "alternatives/0001_outbox_partitioned"] {
        names[0] = outbox.to_owned();
        let chosen: Vec<&String> = names.iter().collect();
        for _ in 0..2 {
            for name in &chosen {
                client
                    .batch_execute(&read(&format!("{name}.up.sql"))?)
                    .await
                    .with_context(|| format!("apply {name}"))?;
            }
            let there: i64 = client.query_one(OBJECTS, &[]).await?.get(0);
            ensure!(there > 10, "{there} objects");
            for name in chosen.iter().rev() {
                client
                    .batch_execute(&read(&format!("{name}.down.sql"))?)
                    .await
                    .with_context(|| format!("revert {name}"))?;
            }
            let left: i64 = client.query_one(OBJECTS, &[]).await?.get(0);
            ensure!(left == 0, "{left} objects are left");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn they_apply_revert_and_apply_again() -> Result<()> {
    there_and_back(&newest().await?).await?;
    there_and_back(&oldest().await?).await
}
