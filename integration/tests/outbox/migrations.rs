//! The SQL files of `migrations/`, as another tool would apply them.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use waljet_integration::{newest, oldest};
use waljet_testbed::{Rig, connect};

async fn apply_all(rig: &Rig) -> Result<()> {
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
        client.batch_execute("BEGIN").await?;
        for name in &names {
            client.batch_execute(&read(&format!("{name}.up.sql"))?).await.with_context(|| format!("apply {name}"))?;
        }
        for part in waljet_schema::PARTS {
            let found: String = client.query_one(&part.query(), &[]).await?.try_get(0)?;
            let version = waljet_schema::State::read(part, &found).map(|state| state.version);
            ensure!(version == Some(part.latest()), "part {} has version {version:?}", part.name);
        }
        client.batch_execute("ROLLBACK").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_their_order_they_lead_to_the_current_version_of_each_part() -> Result<()> {
    apply_all(&newest().await?).await?;
    apply_all(&oldest().await?).await
}
