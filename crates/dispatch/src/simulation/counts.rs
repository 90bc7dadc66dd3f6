//! How often something happened, so that it is seen if a kind of fault never does.

/// How often something happened.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) effects: u64,
    pub(super) crashes: u64,
    pub(super) frozen: u64,
    pub(super) taken_over: u64,
    pub(super) gaps: u64,
    pub(super) dead_letters: u64,
    pub(super) lost_replies: u64,
    pub(super) known: u64,
    pub(super) stored: u64,
}

impl Counts {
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
