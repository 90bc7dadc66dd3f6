//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::replay_handshake as make_way;
}

pub(crate) mod assemble {
    pub use crate::assemble::AssembledRelay as Relay;
    pub use crate::assemble::StatusViews as Views;
}

pub(crate) mod catch_up {
    pub use crate::catch_up::PreparedCatchUp as Prepared;
}

pub(crate) mod checkpoint {
    pub use crate::checkpoint::RelayCheckpointStore as Store;
}

pub(crate) mod drive {
    pub use crate::drive::RunOutcome as Ended;
}

pub(crate) mod existing_slot {
    pub use crate::existing_slot::SlotDecision as Verdict;
    pub use crate::existing_slot::assess_slot as judge;
    pub use crate::existing_slot::recreate_slot_hint as start_anew;
}

pub(crate) mod journal {
    pub use crate::journal::StandbyStream as Spare;
}

pub(crate) mod process_state {
    pub use crate::process_state::SAMPLE_INTERVAL as EVERY;
    pub use crate::process_state::StatusSample as Sample;
}

pub(crate) mod readers {
    pub use crate::readers::CleanupBlocker as Hold;
}

pub(crate) mod replay {
    pub use crate::replay::PreparedReplay as Prepared;
}

pub(crate) mod replay_handshake {
    pub use crate::replay_handshake::ReplayHandshake as Replays;
}

pub(crate) mod service {
    pub use crate::service::RelayService as Service;
    pub use crate::service::stopped_before_connecting as unreached;
}

pub(crate) mod source {
    pub use crate::source::RelayStream as Stream;
}

pub(crate) mod spans {
    pub use crate::spans::WebhookRequest as Request;
}

#[doc(hidden)]
impl crate::assemble::StatusViews {
    #[deprecated = "use `set_idle`"]
    pub fn show_idle(&self, idle: crate::assemble::Idle) {
        self.set_idle(idle);
    }

    #[deprecated = "use `set_start_fault`"]
    pub fn show_obstacle(&self, fault: &waljet_fault::Fault) {
        self.set_start_fault(fault);
    }

    #[deprecated = "use `set_catching_up`"]
    pub fn catches_up(&self, what: crate::assemble::CatchingUp) {
        self.set_catching_up(what);
    }
}

#[doc(hidden)]
impl crate::RelayOptions {
    #[deprecated = "use `why_no_journal`"]
    pub fn against_journal(&self) -> Option<&'static str> {
        self.why_no_journal()
    }

    #[deprecated = "use `why_no_refill`"]
    pub fn against_refill(&self) -> Option<&'static str> {
        self.why_no_refill()
    }

    #[deprecated = "use `with_existing_columns`"]
    pub fn fitted(&self) -> crate::Call<'_, Result<Self, waljet_fault::Fault>> {
        self.with_existing_columns()
    }
}
