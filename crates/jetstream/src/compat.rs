//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::ExistingConsumer as Consumer;
    pub use crate::InheritedSettings as Inherited;
    pub use crate::InitOutcome as Outcome;
    pub use crate::InitResult as Done;
    pub use crate::PublisherOptions as LaneOptions;
    pub use crate::check_capacity_for_refill as check_room_for_refill;
    pub use crate::check_with_publisher as check_with_lane;
    pub use crate::has_all_messages as is_whole;
    pub use crate::read_fault as failed;
    pub use crate::read_retained_range as remains;
    pub use crate::read_stream_mark as mark;
    pub use crate::seek_consumer as place_consumer;
    pub use crate::test_stream as trial;
}

pub(crate) mod error {
    pub use crate::error::JETSTREAM_ERRORS as ANSWERS;
    pub use crate::error::UNEXPECTED_RESPONSE as UNEXPECTED_ANSWER;
}

pub(crate) mod options {
    pub use crate::options::PublisherOptions as LaneOptions;
    pub use crate::options::without_credentials as shown;
}

pub(crate) mod test_stream {
    pub use crate::test_stream::ConsumerProgress as Progress;
    pub use crate::test_stream::TestStream as TrialStream;
}

#[doc(hidden)]
impl crate::ConsumerAdmin {
    #[deprecated = "use `restore_blocker`"]
    #[must_use]
    pub fn obstacle(&self, consumer: &crate::RecordedConsumer) -> Option<String> {
        self.restore_blocker(consumer)
    }
}

#[doc(hidden)]
impl crate::JetStreamSink {
    #[deprecated = "use `with_replay_status`"]
    #[must_use]
    pub fn beside(self, replays: tokio::sync::watch::Receiver<bool>) -> Self {
        self.with_replay_status(replays)
    }
}
