//! Fixed-size hashes of event ids, for deduplicating millions of events in memory.

use std::hash::{DefaultHasher, Hash, Hasher};

use waljet_event::Lsn;

/// 128 bits of an event id: small enough to keep millions of ids in memory, and large enough to rule out collisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdDigest(u64, u64);

impl IdDigest {
    /// Returns the digest of an event id.
    #[must_use]
    pub fn of(id: &str) -> Self {
        let half = |salt: u64| {
            let mut hasher = DefaultHasher::new();
            (salt, id).hash(&mut hasher);
            hasher.finish()
        };
        Self(half(1), half(2))
    }

    /// Combines the id with the transaction of its event. Two tables may use the same numbers, and an id may be used
    /// again. Only a message of the same transaction is the same event.
    #[must_use]
    pub fn at(self, commit_lsn: Lsn) -> Self {
        Self(self.0 ^ commit_lsn.0, self.1)
    }

    /// Combines the id with a subject. On a shared stream, a message without a position is a copy of an event only if
    /// both are the same.
    #[must_use]
    pub fn under(self, subject: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        subject.hash(&mut hasher);
        Self(self.0, self.1 ^ hasher.finish())
    }

    /// Returns bytes that sort like the digests.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.0) << 64 | u128::from(self.1)).to_be_bytes()
    }

    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let whole = u128::from_be_bytes(bytes);
        Self((whole >> 64) as u64, whole as u64)
    }
}
