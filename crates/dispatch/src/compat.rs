//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

use std::collections::BTreeMap;
use std::time::Duration;

use waljet_engine::database::StoredTry;
use waljet_fault::Fault;
use waljet_job::Reporter;
use waljet_postgres::CleanUpLock;

use crate::store::ConsumerRow;

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::DispatchStatusTracker as Monitor;
    pub use crate::DispatcherOptions as Options;
    pub use crate::DispatcherStatus as Status;
    pub use crate::EventDisposition as Verdict;
    pub use crate::OwnerReport as Report;
    pub use crate::RelativePosition as Place;
    pub use crate::WaitReason as Hindrance;
}

pub(crate) mod store {
    pub use crate::store::WorkerSet as Crew;
}

#[doc(hidden)]
impl crate::store::ConsumerTables {
    #[deprecated = "use `lock_cleanup`"]
    pub async fn hold_clean_up(&self, stream: &str, reporter: &dyn Reporter) -> Result<CleanUpLock, Fault> {
        self.lock_cleanup(stream, reporter).await
    }

    #[deprecated = "use `next_attempts`"]
    pub async fn next_tries(&self, consumer: &ConsumerRow, numbers: &[u64]) -> Result<BTreeMap<u64, Duration>, Fault> {
        self.next_attempts(consumer, numbers).await
    }

    #[deprecated = "use `last_attempts`"]
    pub async fn last_tries(&self, consumer: &ConsumerRow, number: u64) -> Result<Vec<StoredTry>, Fault> {
        self.last_attempts(consumer, number).await
    }
}
