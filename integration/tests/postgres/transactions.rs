//! Shapes of transactions, and what of them is never stored.

use anyhow::Result;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::{connect, wait_for};

use crate::common::transactions::{key, rows, sessions};

/// Rows of each piece of a large transaction, far more than 64 kB of them.
const PIECE: i64 = 2_000;

#[tokio::test(flavor = "multi_thread")]
async fn large_transactions_that_interleave_arrive_whole_and_in_the_order_of_their_commits() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    // Changed while the relay runs: from now on the server spills the rows of a transaction to disk, or would stream them.
    rig.postgres.set(&[("logical_decoding_work_mem", "64kB")]).await?;
    let [first, second, rolled_back, killed] = sessions::<4>(&rig).await?;
    rows(&first, "first", 1, PIECE).await?;
    rows(&rolled_back, "rolled back", 1, PIECE).await?;
    rows(&second, "second", 1, PIECE).await?;
    rows(&killed, "killed", 1, PIECE).await?;
    rows(&first, "first", PIECE + 1, 2 * PIECE).await?;
    rows(&second, "second", PIECE + 1, 2 * PIECE).await?;
    let other = connect(&rig.postgres.url()).await?;
    let pid: i32 = killed.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    other.execute("SELECT pg_terminate_backend($1)", &[&pid]).await?;
    rolled_back.batch_execute("ROLLBACK").await?;
    assert_eq!(rig.stored().await?, 0, "rows of open transactions were stored");
    second.batch_execute("COMMIT").await?;
    first.batch_execute("COMMIT").await?;
    rig.settle(LIMIT).await?;
    // If positions rise from message to message, transactions cannot be interleaved.
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 4 * PIECE as u64);
    assert_eq!((key(&rig, 1).await?, key(&rig, 2 * PIECE as u64 + 1).await?), ("second".into(), "first".into()));
    // Otherwise the setting had no effect, and the test proves nothing.
    let spilled = "SELECT coalesce(sum(spill_txns + stream_txns), 0)::bigint FROM pg_stat_replication_slots";
    wait_for("the server to tell that it kept rows on disk", LIMIT, async || {
        Ok::<_, anyhow::Error>(other.query_one(spilled, &[]).await?.get::<_, i64>(0) >= 2)
    })
    .await
}
