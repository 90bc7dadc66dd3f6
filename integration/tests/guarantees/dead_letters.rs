//! An event that cannot be published stops only its aggregate.

use anyhow::Result;
use waljet_integration::newest;

use crate::common::dead_letters::fix_and_retry;

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_holds_up_its_aggregate_and_no_other_until_it_is_edited_and_retried() -> Result<()> {
    fix_and_retry(newest().await?).await
}
