//! Reads the content of a stream: its last events, those past a position, and the sequence of a single event.

pub(crate) mod bulk;
pub(crate) mod durable;
pub(crate) mod follow;
mod placed;
pub(crate) mod readback;
pub(crate) mod removed;
pub(crate) mod scan;
pub(crate) mod seek;
pub(crate) mod tail;
pub(crate) mod times;

use waljet_fault::Fault;
use waljet_stream::Refused;

use crate::connect::answer::ApiError;

/// Gives a failure of the shared reader the code that it has in this crate.
pub(crate) fn failed(refused: Refused, stream: &str) -> Fault {
    let error = match refused {
        Refused::NotFound => ApiError::Broker { err_code: 10059, description: String::new() },
        Refused::Answered(err_code, description) => ApiError::Broker { err_code, description },
        Refused::Failed(cause) => ApiError::Other(Fault::new(crate::error::DISCONNECTED, "no answer").cause(cause)),
    };
    error.fault("read the stream", stream)
}
