//! Decides whether clean-up may delete the rows that a checkpoint shows as stored.
//!
//! A checkpoint says what the broker once had. If the broker has lost some of that, the rows are the only copy, and a
//! catch-up needs them. So the broker is asked before each clean-up: nobody may have noticed the loss yet.

use waljet_fault::Fault;

use crate::broker_view::Comparison;
use crate::{BrokerView, DeadLetters, StreamMark};

/// Checks that the broker has lost nothing since the stream was `seen`. It must be asked after the checkpoint and the
/// open dead letters were read.
///
/// # Errors
///
/// No row may be deleted: the broker does not answer, or [went back](crate::error::STREAM_WENT_BACK).
pub async fn check_broker(broker: &impl BrokerView, seen: &StreamMark) -> Result<(), Fault> {
    let seen = StreamMark::latest(Some(seen), broker.dead_letters().published().await?.as_ref());
    let Some(loss) = Comparison::of(broker, seen.as_ref()).await?.loss else { return Ok(()) };
    Err(Fault { message: format!("no row is deleted: {}", loss.message), ..loss })
}
