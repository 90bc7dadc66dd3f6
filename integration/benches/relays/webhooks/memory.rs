//! The most memory with 10,000 targets, 1,000 of them unhealthy with 100,000 waiting events.

use anyhow::{Result, ensure};
use waljet_testbed::{PortLease, http_get};

use super::setup::{LIMIT, Row, Setup};
use crate::meter::peak_memory;

pub(super) async fn measure(setup: &Setup) -> Result<Row> {
    let admin = PortLease::take()?;
    let mut deliverer =
        setup.rig.deliverer(&[("WALJET_DELIVER__LISTEN", &format!("127.0.0.1:{}", admin.port()))], &[])?;
    setup.add_targets(10_000, "CASE WHEN t < 1000 THEN 'down' ELSE 'ok' END").await?;
    // With five keys for each target, every event waits for one that has failed. That needs the most memory.
    setup.store(100_000, "n % 1000", "n % 5000").await?;
    let mut peak = 0.0;
    // The second process reads the waiting events from the database.
    for _ in 0..2 {
        setup.store(18_000, "1000 + n % 9000", "n").await?;
        setup.take_arrivals(18_000).await?;
        setup.until("SELECT count(*) = 1000 FROM waljet.target_state WHERE failures_in_a_row >= 5").await?;
        setup.until("SELECT count(*) = 100000 FROM waljet.target_event").await?;
        ensure!(
            http_get(admin.port(), "/metrics")?.body.contains("target=\"9999\""),
            "the metrics of the targets are missing"
        );
        peak = peak_memory(deliverer.pid())?.max(peak);
        deliverer.terminate(LIMIT)?;
        deliverer.start_again()?;
    }
    Ok(("peak memory with 10,000 targets and 100,000 waiting events".to_owned(), format!("{peak:.0} MiB")))
}
