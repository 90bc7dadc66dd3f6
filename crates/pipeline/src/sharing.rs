//! The five senses in which a stream can be *shared* with other publishers.

/// The signs that the relay is not the only publisher of a stream. They differ in what they prove, so each rule names
/// the sign that it needs.
///
/// No server knows them all. A sign that a reader cannot see is `false`:
///
/// | Reader | Signs |
/// | --- | --- |
/// | the publisher, when it opens the stream | all but `has_other_relay` |
/// | [`StreamState`](crate::journal::StreamState), from NATS | `has_foreign_subjects` and `stores_foreign_messages` |
/// | [`Head`](crate::journal::Head), from PostgreSQL | `has_other_relay` |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// `publisher.shared` is set. No message then has a `Nats-Expected-…` header.
    pub is_declared: bool,
    /// The stream captures the relay's subjects and others, too. A stream that lacks the relay's subjects does not
    /// count: it may be corrected while it is being opened, and the mode that it will need then is unknown.
    pub has_foreign_subjects: bool,
    /// The stream has other subjects or sources, so a message in it may not be the relay's. It must not be replaced or
    /// purged as a whole, and an absent message may have been anybody's.
    pub stores_foreign_messages: bool,
    /// This process has seen a message of another publisher, or a replay's copy at the end of the stream.
    pub has_seen_publisher: bool,
    /// The database has the checkpoint of another relay that publishes to the stream.
    pub has_other_relay: bool,
}

impl Sharing {
    /// Returns whether the stream is meant to have other publishers, so that no mode may count on being alone.
    #[must_use]
    pub fn expects_other_publishers(self) -> bool {
        self.is_declared || self.has_foreign_subjects
    }

    /// Returns whether another message may get a sequence between two of the relay's.
    #[must_use]
    pub fn may_have_other_publishers(self) -> bool {
        self.expects_other_publishers() || self.has_seen_publisher
    }
}
