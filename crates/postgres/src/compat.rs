//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pipeline::Checkpoint;

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::SharedControlConnection as SharedControl;
    pub use crate::StepOutcome as Outcome;
    pub use crate::StepResult as Done;
}

pub(crate) mod slot {
    pub use crate::slot::DEFAULT_CREATE_TIMEOUT as DEFAULT_CREATE_WAIT;
    pub use crate::slot::LONG_CREATE_TIMEOUT as LONG_CREATE_WAIT;
}

pub(crate) mod installation {
    pub use crate::installation::InstallationLocation as Place;
    pub use crate::installation::RelayRecord as Relay;
}

pub(crate) mod backfill {
    pub use crate::installation::backfill::block_reason as obstacle;
}

pub(crate) mod served {
    pub use crate::installation::served::InstallationRecord as Record;
    pub use crate::installation::served::SourceChoice as Source;
}

pub(crate) mod timers {
    pub use crate::timers::MAX_COUNTED as MOST_COUNTED;
    pub use crate::timers::MovedBatch as Batch;
    pub use crate::timers::TimerPlan as Plan;
}

#[doc(hidden)]
impl crate::CatchUpLock {
    #[deprecated = "use `block_reason`"]
    pub fn obstacle(options: &crate::SourceOptions) -> BoxFuture<'_, Result<Option<Fault>, Fault>> {
        Self::block_reason(options)
    }
}

#[doc(hidden)]
impl crate::CheckpointTable {
    #[deprecated = "use `load_read_only`"]
    pub async fn look(&self) -> Result<Option<Checkpoint>, Fault> {
        self.load_read_only().await
    }
}

#[doc(hidden)]
impl crate::Conninfo {
    #[deprecated = "use `location`"]
    #[must_use]
    pub fn place(&self) -> Self {
        self.location()
    }
}

#[doc(hidden)]
impl crate::JournalTable {
    #[deprecated = "use `read_only`"]
    #[must_use]
    pub fn only_reading(self) -> Self {
        self.read_only()
    }

    #[deprecated = "use `read_as_owner`"]
    #[must_use]
    pub fn reading_as_owner(self) -> Self {
        self.read_as_owner()
    }
}

#[doc(hidden)]
impl crate::ReplicationSource {
    #[deprecated = "use `control_connection`"]
    #[must_use]
    pub fn control(&self) -> crate::SharedControlConnection {
        self.control_connection()
    }
}

#[doc(hidden)]
impl crate::ServerError {
    #[deprecated = "use `has_sqlstate`"]
    #[must_use]
    pub fn is_behind(fault: &Fault, sqlstate: &str) -> bool {
        Self::has_sqlstate(fault, sqlstate)
    }
}

#[doc(hidden)]
impl crate::installation::Installation {
    #[deprecated = "use `location`"]
    pub async fn place(&self) -> Result<Option<crate::installation::InstallationLocation>, Fault> {
        self.location().await
    }
}

#[doc(hidden)]
impl crate::installation::served::Served {
    #[deprecated = "use `store_location`"]
    pub async fn store_place(&self, place: &str, is_new: bool) -> Result<(), Fault> {
        self.store_location(place, is_new).await
    }
}
