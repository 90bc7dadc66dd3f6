//! A relay continues from what one of an earlier format left when it was killed: checkpoint, dead letters, and positions in the stream.

use anyhow::{Result, ensure};
use waljet_integration::formats::{Format, STORES, WAITING, commit, restore};
use waljet_integration::{LIMIT, insert, newest, oldest, until_true};
use waljet_testbed::{Rig, connect, stored_ids, wait_for};

use super::upgrade::start_before_init;
use crate::dead_letters::{does, list};

/// Returns the numbers of the dead letters in a state.
async fn letters(rig: &Rig, state: &str) -> Result<Vec<u64>> {
    let letters = list(rig, &["--all", "--state", state]).await?;
    Ok(letters.iter().filter_map(|letter| letter["letter"].as_u64()).collect())
}

/// Waits until the dead letters with these numbers are in the states dead and parked.
async fn wait_until_dead(rig: &Rig, dead: &[u64], parked: &[u64]) -> Result<()> {
    wait_for("the dead letters", LIMIT, async || {
        let found = (letters(rig, "dead").await?, letters(rig, "parked").await?);
        ensure!(found == (dead.to_vec(), parked.to_vec()), "{found:?}\n{}", rig.log());
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// The relay is started before `waljet init`, and continues by itself.
async fn continues(mut rig: Rig, format: Format, store: &str) -> Result<()> {
    restore(&mut rig, format, store).await?;
    let before = stored_ids(&rig.nats.url(), "OUTBOX").await?;
    commit(&connect(&rig.postgres.url()).await?, WAITING).await?;
    start_before_init(&mut rig).await?;
    rig.init().await?;
    rig.ready().await?;
    // The dead letter that was not confirmed is not stored twice.
    wait_until_dead(&rig, &[1, 5], &[2, 6]).await?;
    ensure!((letters(&rig, "discarded").await?, letters(&rig, "stored").await?) == (vec![3], vec![4]));

    insert(&rig, 1..=5).await?;
    for letter in ["1", "5"] {
        does(&rig, &["edit", letter, "--set", "headers={}", "--reason", "a reserved header"]).await?;
        does(&rig, &["retry", letter, "--wait", "90s"]).await?;
    }
    wait_until_dead(&rig, &[], &[]).await?;
    let client = connect(&rig.postgres.url()).await?;
    let rows: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    // Two events have no row, and one was discarded.
    let expected = rows as u64 + 1;
    wait_for("all events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? >= expected)).await?;
    let comparison = rig.compare().await?;
    let found =
        (comparison.stored, comparison.lost, comparison.duplicated, comparison.reordered_in_key, comparison.unexpected);
    ensure!(found == (expected, 1, 0, 0, 2), "{comparison}\n{}", rig.log());
    let now = stored_ids(&rig.nats.url(), "OUTBOX").await?;
    ensure!(now.starts_with(&before), "{now:?} does not begin with {before:?}");
    if store == "postgres" {
        // The table of format 1 lacks this column.
        until_true(&rig, "(SELECT stream_event IS NOT NULL FROM waljet.checkpoint)").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_continues_from_what_format_1_left_in_each_store() -> Result<()> {
    for store in STORES {
        continues(newest().await?, Format::One, store).await?;
        continues(oldest().await?, Format::One, store).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_continues_from_what_format_13_left_in_each_store() -> Result<()> {
    for store in STORES {
        continues(newest().await?, Format::Thirteen, store).await?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_2_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Two, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_8_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Eight, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_9_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Nine, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_10_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Ten, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_11_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Eleven, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_14_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Fourteen, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_15_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Fifteen, store).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_continues_from_what_format_16_left_in_each_store() -> Result<()> {
        for store in STORES {
            continues(newest().await?, Format::Sixteen, store).await?;
        }
        Ok(())
    }
}
