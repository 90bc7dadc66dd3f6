//! Counts the faults and effects of a simulation, so that a test notices if some kind of fault never occurs.

/// How often each kind of fault or effect occurred.
#[derive(Debug, Default)]
pub(super) struct FaultTally {
    pub(super) effects: u64,
    pub(super) crashes: u64,
    pub(super) frozen: u64,
    pub(super) taken_over: u64,
    pub(super) gaps: u64,
    pub(super) dead_letters: u64,
    /// Commits that failed, or whose reply was lost.
    pub(super) lost_replies: u64,
    /// Messages that were read, but were not new to the consumer.
    pub(super) known: u64,
    /// Events that were moved into the database.
    pub(super) stored: u64,
}

impl FaultTally {
    pub(super) fn all(&self) -> [u64; 9] {
        let Self { effects, crashes, frozen, taken_over, gaps, dead_letters, lost_replies, known, stored } = *self;
        [effects, crashes, frozen, taken_over, gaps, dead_letters, lost_replies, known, stored]
    }

    pub(super) fn add(&mut self, other: &Self) {
        let [effects, crashes, frozen, taken_over, gaps, dead_letters, lost_replies, known, stored] = other.all();
        self.effects += effects;
        self.crashes += crashes;
        self.frozen += frozen;
        self.taken_over += taken_over;
        self.gaps += gaps;
        self.dead_letters += dead_letters;
        self.lost_replies += lost_replies;
        self.known += known;
        self.stored += stored;
    }
}
