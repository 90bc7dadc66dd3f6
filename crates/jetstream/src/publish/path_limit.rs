//! Detects messages that do not reach the stream because of their size.
//!
//! A server between the relay and the stream, such as the hub of a leaf node, may have a lower limit than the relay's
//! own server. It closes the connection between the two servers, and the relay gets no error. So if the same messages
//! are lost again and again although the stream answers, the relay sends a request of their size, and small ones after
//! it. If only the small ones are answered, the size is the reason.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use waljet_event::Position;

use crate::connect::api::Api;
use crate::connect::api_error::ApiError;
use crate::error;

/// After this many generations in a row that stored nothing and began with the same message, the relay checks the size.
const LOST: u32 = 3;
/// No server has a lower limit than this.
const SMALL: usize = 1024;
/// How long the result is valid: an operator may have raised the limit.
const VALID_FOR: Duration = Duration::from_secs(30);
/// How long the servers may take to reconnect to each other.
const RECONNECT_TIME: Duration = Duration::from_secs(15);
/// How often to check whether they have.
const CHECK_AGAIN: Duration = Duration::from_millis(200);
/// How long an answer may be later than the one to a later request.
const LATE: Duration = Duration::from_secs(1);

/// What is known about the size limit between the relay and the stream.
#[derive(Debug, Default)]
pub(crate) struct PathLimit {
    /// The first lost message, and how often it was lost in a row.
    lost: Option<(Position, u32)>,
    /// The size of the largest message that was in flight with it.
    largest: usize,
    /// The largest size that may reach the stream, and when this was determined.
    limit: Option<(usize, Instant)>,
}

impl PathLimit {
    /// Notes that a generation ended without storing anything: the position of its first message, and the size of its
    /// largest one.
    pub(crate) fn lost(&mut self, first: Position, largest: usize) {
        let before = self.lost.filter(|(lost, _)| *lost == first).map_or(0, |(_, times)| times);
        (self.lost, self.largest) = (Some((first, before + 1)), largest);
    }

    /// Notes that messages were stored.
    pub(crate) fn was_stored(&mut self) {
        self.lost = None;
    }

    /// Returns the largest size that reaches the stream, if it is known to be lower than the server's limit.
    pub(crate) fn limit(&self, now: Instant) -> Option<usize> {
        self.limit.filter(|(_, at)| now.duration_since(*at) < VALID_FOR).map(|(limit, _)| limit)
    }

    /// Checks whether a size limit is the reason for lost messages, if there are any, and whether a known limit still
    /// exists.
    pub(crate) async fn check(&mut self, api: &Api, stream: &str) {
        let suspect = self.lost.is_some_and(|(_, times)| times >= LOST) && self.largest > SMALL;
        let size = match self.limit {
            Some(_) if self.limit(Instant::now()).is_some() => return,
            Some((limit, _)) => limit + 1,
            None if suspect => self.largest,
            None => return,
        };
        self.limit = None;
        if is_lost(api, stream, size).await {
            tracing::warn!(
                %stream, size,
                "messages of this size do not reach the stream: a server in between has a lower max_payload"
            );
            self.limit = Some((size - 1, Instant::now()));
        }
        self.lost = None;
    }
}

/// Returns whether a request of this size is lost while later ones are answered.
async fn is_lost(api: &Api, stream: &str, size: usize) -> bool {
    let answered = |result: Result<(), ApiError>| matches!(result, Ok(()) | Err(ApiError::Broker { .. }));
    let later = async {
        while !answered(api.padded(stream, 0).await) {
            sleep(CHECK_AGAIN).await;
        }
        sleep(LATE).await;
    };
    let large = async {
        if matches!(api.padded(stream, size).await, Err(ApiError::Other(fault)) if fault.code == error::TIMEOUT) {
            std::future::pending::<()>().await;
        }
    };
    let lost = async {
        tokio::select! {
            biased;
            // Any answer counts, and also the error that nobody receives the subject: then nothing was lost.
            () = large => false,
            () = later => true,
        }
    };
    timeout(RECONNECT_TIME, lost).await.unwrap_or(false)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_losses_of_the_same_message_start_a_check() {
        let position = |ordinal| format!("1:1:0/10:{ordinal}").parse::<Position>().unwrap();
        let mut path_limit = PathLimit::default();
        for (ordinal, times) in [(1, 1), (1, 2), (2, 1), (2, 2), (2, 3)] {
            path_limit.lost(position(ordinal), 5000);
            assert_eq!(path_limit.lost, Some((position(ordinal), times)));
        }
        path_limit.was_stored();
        assert_eq!(path_limit.lost, None);
    }
}
