//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Fault;

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::AssemblerStep as Step;
    pub use crate::ChangeSource as Source;
    pub use crate::DEFAULT_MAX_BACKOFF as DEFAULT_RETRY_MAX;
    pub use crate::DEFAULT_MIN_BACKOFF as DEFAULT_RETRY_MIN;
    pub use crate::DeadLetterOutcome as Outcome;
    pub use crate::DeliveryReport as Delivery;
    pub use crate::EventPositions as Places;
    pub use crate::PipelineStatus as Status;
    pub use crate::RelayComponent as Part;
    pub use crate::ReplaySelection as Selection;
    pub use crate::SnapshotAtLsn as Horizon;
    pub use crate::StatusChange as Change;
    pub use crate::StatusHistory as Changes;
    pub use crate::StatusTracker as Monitor;
    pub use crate::StatusTrackerOptions as MonitorOptions;
    pub use crate::StreamSample as StreamReading;
    pub use crate::WaitingCounts as Waiting;
    pub use crate::aligned_interval as beats;
    pub use crate::next_aligned_tick as next_beat;
}

pub(crate) mod changes {
    pub use crate::changes::RelayComponent as Part;
    pub use crate::changes::StatusChange as Change;
    pub use crate::changes::StatusHistory as Changes;
}

pub(crate) mod dead_letter {
    pub use crate::dead_letter::DeadLetterOutcome as Outcome;
    pub use crate::dead_letter::EventIdentity as Place;
    pub use crate::dead_letter::FieldChange as Change;
    pub use crate::dead_letter::WaitingCounts as Waiting;
}

pub(crate) mod journal {
    pub use crate::journal::EntryOrigin as Origin;
    pub use crate::journal::EvictionBlocker as Holder;
    pub use crate::journal::JournalChange as Change;
    pub use crate::journal::JournalEntry as Entry;
    pub use crate::journal::JournalPage as Page;
    pub use crate::journal::JournalReader as Reader;
    pub use crate::journal::PageSource as Source;
    pub use crate::journal::RefillBlockReason as Obstacle;
    pub use crate::journal::RefillPolicy as Consent;
    pub use crate::journal::RefillProgress as Progress;
    pub use crate::journal::ReplayCreditSource as ReplayRoom;
    pub use crate::journal::TableLimits as Limits;
}

pub(crate) mod locate {
    pub use crate::locate::EventSample as Sample;
}

pub(crate) mod poll {
    pub use crate::poll::LeaseClaim as Claim;
    pub use crate::poll::LeaseStore as Lease;
    pub use crate::poll::RoundRecording as Record;
    pub use crate::poll::RowPage as Page;
    pub use crate::poll::StreamStateReader as StreamState;
}

pub(crate) mod recovery {
    pub use crate::recovery::RecoveryBackend as Site;
    pub use crate::recovery::RecoveryOptions as Terms;
    pub use crate::recovery::RetainedRange as Remains;
    pub use crate::recovery::TableSnapshot as Snapshot;
}

pub(crate) mod retry {
    pub use crate::retry::DEFAULT_MAX_BACKOFF as DEFAULT_RETRY_MAX;
    pub use crate::retry::DEFAULT_MIN_BACKOFF as DEFAULT_RETRY_MIN;
}

pub(crate) mod source {
    pub use crate::source::ChangeSource as Source;
    pub use crate::source::SnapshotAtLsn as Horizon;
}

pub(crate) mod status {
    pub use crate::status::PipelineStatus as Status;
    pub use crate::status::StatusTracker as Monitor;
    pub use crate::status::StatusTrackerOptions as MonitorOptions;
}

#[cfg(feature = "testing")]
pub(crate) mod testing {
    pub use crate::testing::SimulatedDatabase as Database;
    pub use crate::testing::SimulatedTransaction as Transaction;
    pub use crate::testing::status_tracker as monitor;
}

#[doc(hidden)]
impl crate::Assembler {
    #[deprecated = "use `begin_connection`"]
    pub fn connected(&mut self, history: History) {
        self.begin_connection(history);
    }

    #[deprecated = "use `forget_returned_changes`"]
    pub fn forget(&mut self) {
        self.forget_returned_changes();
    }

    #[deprecated = "use `current_commit_lsn`"]
    #[must_use]
    pub fn begun(&self) -> Option<Lsn> {
        self.current_commit_lsn()
    }

    #[deprecated = "use `handle_change`"]
    pub fn step(&mut self, change: crate::SourceChange, size: usize) -> Result<crate::AssemblerStep, Fault> {
        self.handle_change(change, size)
    }
}

#[doc(hidden)]
impl crate::DeadLetter {
    #[deprecated = "use `event_identity`"]
    #[must_use]
    pub fn place(&self) -> crate::dead_letter::EventIdentity {
        self.event_identity()
    }
}

#[doc(hidden)]
impl crate::LastCommit {
    #[deprecated = "use `is_verified_by`"]
    #[must_use]
    pub fn is_proven_by(&self, slot_confirmed: Lsn) -> bool {
        self.is_verified_by(slot_confirmed)
    }
}

#[doc(hidden)]
impl crate::OutboxOptions {
    #[deprecated = "use `with_further_columns`"]
    #[must_use]
    pub fn reading(self, columns: &[&str]) -> Self {
        self.with_further_columns(columns)
    }
}

#[doc(hidden)]
impl<S: crate::ChangeSource, K: crate::Sink, C: crate::Checkpoints, D: crate::DeadLetters> crate::Pipeline<S, K, C, D> {
    #[deprecated = "use `with_replay_credits`"]
    #[must_use]
    pub fn waiting_for_room(self, credits: crate::journal::ReplayCreditSource) -> Self {
        self.with_replay_credits(credits)
    }

    #[deprecated = "use `with_known_rows`"]
    #[must_use]
    pub fn knowing(self, rows: crate::KnownRows) -> Self {
        self.with_known_rows(rows)
    }
}

#[doc(hidden)]
impl crate::ReplaySelection {
    #[deprecated = "use `includes`"]
    #[must_use]
    pub fn takes(&self, message: &crate::OutboundMessage) -> bool {
        self.includes(message)
    }

    #[deprecated = "use `may_include`"]
    #[must_use]
    pub fn may_take(&self, id: &str, commit_time: Timestamp) -> bool {
        self.may_include(id, commit_time)
    }
}

#[doc(hidden)]
impl crate::StreamMark {
    #[deprecated = "use `event_to_verify`"]
    #[must_use]
    pub fn to_look_for(&self, now: &Self) -> Option<crate::StoredEvent> {
        self.event_to_verify(now)
    }
}

#[doc(hidden)]
impl crate::journal::Capacity {
    #[deprecated = "use `of_directory`"]
    #[must_use]
    pub fn of_folder(bytes: u64) -> Self {
        Self::of_directory(bytes)
    }
}

#[doc(hidden)]
impl crate::locate::Bound {
    #[deprecated = "use `lsn_and_ordinal`"]
    #[must_use]
    pub fn place(self) -> (Lsn, u64) {
        self.lsn_and_ordinal()
    }
}

#[cfg(feature = "testing")]
#[doc(hidden)]
impl crate::testing::Broker {
    #[deprecated = "use `contains`"]
    #[must_use]
    pub fn holds(&self, id: &str) -> bool {
        self.contains(id)
    }
}

#[cfg(feature = "testing")]
#[doc(hidden)]
impl crate::testing::MemoryCheckpoints {
    #[deprecated = "use `lose_responses`"]
    pub fn lose_answers(&self, lost: bool) {
        self.lose_responses(lost);
    }
}

#[cfg(feature = "testing")]
#[doc(hidden)]
impl crate::testing::MemoryDeadLetters {
    #[deprecated = "use `contains`"]
    #[must_use]
    pub fn holds(&self, event: &str) -> bool {
        self.contains(event)
    }
}
