//! What today's program does with the schema of an earlier format: nothing, until `waljet init` has upgraded it.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, fails, found, not_ready};
use waljet_testbed::{Rig, connect};

/// The rows and functions of schema `waljet`, and the positions of the slots.
const CONTENTS: &str = "
    SELECT query_to_xml(format('SELECT t::text FROM %s t ORDER BY 1', oid::regclass), true, false, '')::text
    FROM pg_class WHERE relnamespace = to_regnamespace('waljet') AND relkind = 'r'
    UNION ALL SELECT proname || prosrc FROM pg_proc WHERE pronamespace = to_regnamespace('waljet')
    UNION ALL SELECT concat(slot_name, active, confirmed_flush_lsn) FROM pg_replication_slots
    ORDER BY 1";

const COMMANDS: [&str; 10] = [
    "status",
    "repair --yes",
    "verify",
    "replay --since 1h --yes",
    "retention --yes",
    "dead-letters retry --all --yes",
    "slot drop --yes",
    "consumers",
    "targets list",
    "timers list",
];

async fn contents(rig: &Rig) -> Result<(Vec<String>, u64)> {
    let rows = connect(&rig.postgres.url()).await?.query(CONTENTS, &[]).await?;
    Ok((rows.iter().map(|row| row.get(0)).collect(), rig.stored().await?))
}

/// Starts a relay on an older schema. Checks that it waits, that all commands fail, and that nothing changes.
pub(super) async fn start_before_init(rig: &mut Rig) -> Result<()> {
    let before = contents(rig).await?;
    rig.start_relay()?;
    let reason = not_ready(rig, "schema-older", LIMIT).await?;
    ensure!(reason.contains("part relay of schema waljet"), "{reason}");
    found(rig, "schema-older").await?.hints(&["waljet init"]);
    for command in COMMANDS {
        fails(rig, &command.split(' ').collect::<Vec<_>>(), 1, "schema-older").await?.hints(&["waljet init"]);
    }
    ensure!(rig.log().contains("waljet init"), "{}", rig.log());
    ensure!(contents(rig).await? == before, "something has changed before waljet init");
    Ok(())
}
