//! Detects a size limit on the path to the stream that silently drops messages, similar to path MTU discovery.
//!
//! A server between the relay and the stream, such as the hub of a leaf node, may have a lower `max_payload` than the
//! relay's own server. An oversized message closes the connection between those two servers, and the relay gets no
//! error. So if the same messages are lost repeatedly while the stream responds, the relay sends a probe of their size,
//! followed by small probes. If only the small ones get a response, size is the cause.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use waljet_event::Position;

use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::error;

/// After this many generations (publishing sessions) in a row that stored nothing and began with the same message, the
/// relay checks the size.
const LOSSES_BEFORE_PROBE: u32 = 3;
/// No server has a lower limit than this.
const MIN_LIMIT: usize = 1024;
/// How long the result is valid: an operator may have raised the limit.
const LIMIT_TTL: Duration = Duration::from_secs(30);
/// How long the servers may take to reconnect to each other.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a small probe is sent while the servers reconnect.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// How long the response to the large probe may lag behind the response to a later, small probe.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// What is known about the size limit between the relay and the stream.
#[derive(Debug, Default)]
pub(crate) struct PathLimit {
    /// The first lost message, and how often it was lost in a row.
    lost: Option<(Position, u32)>,
    /// The size of the largest message that was in flight together with the first lost one.
    largest: usize,
    /// The largest size that may reach the stream, and when this was determined.
    limit: Option<(usize, Instant)>,
}

impl PathLimit {
    /// Notes that a generation ended without storing anything: the position of its first message, and the size of its
    /// largest one.
    pub(crate) fn lost(&mut self, first: Position, largest: usize) {
        let earlier_losses = self.lost.filter(|(position, _)| *position == first).map_or(0, |(_, times)| times);
        self.lost = Some((first, earlier_losses + 1));
        self.largest = largest;
    }

    /// Notes that messages were stored.
    pub(crate) fn was_stored(&mut self) {
        self.lost = None;
    }

    /// Returns the largest message size that reaches the stream, if it is known to be lower than the server's limit.
    pub(crate) fn limit(&self, now: Instant) -> Option<usize> {
        self.limit.filter(|(_, at)| now.duration_since(*at) < LIMIT_TTL).map(|(limit, _)| limit)
    }

    /// Probes whether messages were lost because of their size, and updates the limit. It does so only after repeated
    /// losses, or when a known limit has expired.
    pub(crate) async fn check(&mut self, api: &JetStreamApi, stream: &str) {
        let is_size_suspected =
            self.lost.is_some_and(|(_, times)| times >= LOSSES_BEFORE_PROBE) && self.largest > MIN_LIMIT;
        let size = match self.limit {
            Some(_) if self.limit(Instant::now()).is_some() => return,
            // The known limit has expired: probe with the size that was lost before.
            Some((limit, _)) => limit + 1,
            None if is_size_suspected => self.largest,
            None => return,
        };
        self.limit = None;
        if is_size_dropped(api, stream, size).await {
            tracing::warn!(
                %stream, size,
                "messages of this size do not reach the stream: a server in between has a lower max_payload"
            );
            self.limit = Some((size - 1, Instant::now()));
        }
        self.lost = None;
    }
}

/// Returns whether a request of this size is lost while later ones get a response.
async fn is_size_dropped(api: &JetStreamApi, stream: &str, size: usize) -> bool {
    let got_response = |result: Result<(), ApiError>| matches!(result, Ok(()) | Err(ApiError::Broker { .. }));
    // Completes once a small probe has got a response, and the large one has had extra time for its own.
    let small_probes = async {
        while !got_response(api.probe_with_size(stream, 0).await) {
            sleep(PROBE_INTERVAL).await;
        }
        sleep(RESPONSE_GRACE_PERIOD).await;
    };
    let large_probe = async {
        let result = api.probe_with_size(stream, size).await;
        // A timeout is no response, so leave the decision to the small probes.
        if matches!(result, Err(ApiError::Other(fault)) if fault.code == error::TIMEOUT) {
            std::future::pending::<()>().await;
        }
    };
    let lost = async {
        tokio::select! {
            biased;
            // Any result other than a timeout, even "no responders", shows that the large probe was not dropped.
            () = large_probe => false,
            () = small_probes => true,
        }
    };
    timeout(RECONNECT_TIMEOUT, lost).await.unwrap_or(false)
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
