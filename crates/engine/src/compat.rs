//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

use std::sync::Arc;

use waljet_stream::Event;

use crate::database::{EventDisposition, EventFacts, OwnerToken, RelativePosition, TypeState};
use crate::rules::{
    Arrived, FailedTry, Loaded, Position, QueueId, QueuePosition, Read, Retries, StorageCommand, Time, Work,
};

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::db_writer as keeper;
    pub use crate::executor as outlet;
}

pub(crate) mod database {
    pub use crate::database::ClaimResult as Claim;
    pub use crate::database::ConsumerListing as Listing;
    pub use crate::database::EventDisposition as Verdict;
    pub use crate::database::OwnerReport as Report;
    pub use crate::database::OwnerToken as Owned;
    pub use crate::database::RelativePosition as Place;
    pub use crate::database::WaitReason as Hindrance;
}

pub(crate) mod db_writer {
    pub use crate::db_writer::DbJob as Job;
    pub use crate::db_writer::DbReply as Reply;
    pub use crate::db_writer::DbWriter as Keeper;
}

pub(crate) mod executor {
    pub use crate::executor::Executor as Outlet;
    pub use crate::executor::OwnershipEnd as End;
}

pub(crate) mod protocol {
    pub use crate::protocol::AssignedTask as Task;
    pub use crate::protocol::DEFAULT_SILENCE_TIMEOUT as DEFAULT_SILENCE;
    pub use crate::protocol::DispatcherResponse as Reply;
    pub use crate::protocol::HandlerSpec as Handler;
    pub use crate::protocol::MAX_COUNT as MOST;
    pub use crate::protocol::MAX_LIMIT_NAME_BYTES as LONGEST_LIMIT_NAME;
    pub use crate::protocol::MAX_RETRY_DELAY as LONGEST_RETRY_AFTER;
    pub use crate::protocol::MAX_RETRY_PERIOD as LONGEST_RETRY_FOR;
    pub use crate::protocol::MAX_RUNNING_LIMIT as MOST_RUNNING;
    pub use crate::protocol::MAX_SILENCE_TIMEOUT as LONGEST_SILENCE;
    pub use crate::protocol::ReportedOutcome as Outcome;
    pub use crate::protocol::WorkerReply as Answer;
    pub use crate::protocol::WorkerRequest as Request;
}

pub(crate) mod rules {
    pub use crate::rules::AttemptHistory as LastTries;
    pub use crate::rules::DeclarationOrigin as Origin;
    pub use crate::rules::EventToStore as Waiting;
    pub use crate::rules::FailureKind as Failure;
    pub use crate::rules::KEPT_ATTEMPTS as KEPT_TRIES;
    pub use crate::rules::KeyedScheduler as Flow;
    pub use crate::rules::MAX_REASON_CHARS as LONGEST_REASON;
    pub use crate::rules::MAX_STACK_CHARS as LONGEST_STACK;
    pub use crate::rules::QueueId as Queue;
    pub use crate::rules::RetryRecord as Record;
    pub use crate::rules::RetryState as Tries;
    pub use crate::rules::RetryUpdate as Tried;
    pub use crate::rules::SchedulerLimits as Limits;
    pub use crate::rules::SchedulerView as Schedule;
    pub use crate::rules::StorageCommand as Command;
}

pub(crate) mod service {
    pub use crate::service::ConsumerService as Service;
    pub use crate::service::StartPosition as Start;
}

#[doc(hidden)]
impl<M> crate::rules::KeyedScheduler<M> {
    #[deprecated = "use `accept_message`"]
    pub fn read(&mut self, arrived: Arrived<M>) -> Read {
        self.accept_message(arrived)
    }

    #[deprecated = "use `start_next`"]
    pub fn start(&mut self, now: Time) -> Option<Work<M>> {
        self.start_next(now)
    }

    #[deprecated = "use `record_success`"]
    pub fn succeeded(&mut self, key: &Arc<str>, events: usize) {
        self.record_success(key, events);
    }

    #[deprecated = "use `record_failure`"]
    pub fn failed(&mut self, key: &Arc<str>, failed_try: FailedTry, now: Time) -> bool {
        self.record_failure(key, failed_try, now)
    }

    #[deprecated = "use `record_failure_with`"]
    pub fn failed_under(&mut self, retries: Retries, key: &Arc<str>, failed_try: FailedTry, now: Time) -> bool {
        self.record_failure_with(retries, key, failed_try, now)
    }

    #[deprecated = "use `mark_due`"]
    pub fn due(&mut self, key: &Arc<str>) {
        self.mark_due(key);
    }

    #[deprecated = "use `on_loaded`"]
    pub fn loaded(&mut self, results: Vec<Loaded<M>>) {
        self.on_loaded(results);
    }

    #[deprecated = "use `on_stored`"]
    pub fn stored(&mut self) {
        self.on_stored();
    }

    #[deprecated = "use `set_stored_count`"]
    pub fn counted(&mut self, rows: usize) {
        self.set_stored_count(rows);
    }

    #[deprecated = "use `next_command`"]
    pub fn command(&mut self) -> Option<StorageCommand<M>> {
        self.next_command()
    }

    #[deprecated = "use `try_free_capacity`"]
    pub fn make_room(&mut self, now: Time) -> bool {
        self.try_free_capacity(now)
    }
}

#[doc(hidden)]
impl<M> crate::rules::SchedulerView<'_, M> {
    #[deprecated = "use `load_positions`"]
    pub fn prepare(&mut self, queue: &QueueId, positions: Vec<QueuePosition>, must_store: bool) -> usize {
        self.load_positions(queue, positions, must_store)
    }

    #[deprecated = "use `enable_tenant_fairness`"]
    pub fn tell_tenants_apart(&mut self) {
        self.enable_tenant_fairness();
    }

    #[deprecated = "use `spill_stream_lanes`"]
    pub fn clear_the_way(&mut self, now: Time, max_stored: usize) {
        self.spill_stream_lanes(now, max_stored);
    }
}

#[doc(hidden)]
impl crate::ownership::Ownership {
    #[deprecated = "use `is_lease_valid`"]
    pub fn holds(&self) -> bool {
        self.is_lease_valid()
    }
}

#[doc(hidden)]
impl crate::db_writer::DbWriter {
    #[deprecated = "use `run_watchdog`"]
    pub fn guard(&self, owned: OwnerToken) -> impl Future<Output = ()> + use<> {
        self.run_watchdog(owned)
    }
}

#[doc(hidden)]
impl crate::database::Subscription {
    #[deprecated = "use `disposition_of`"]
    pub fn verdict_on(&self, event: &Event, position: Position, place: RelativePosition) -> EventDisposition<'_> {
        self.disposition_of(event, position, place)
    }

    #[deprecated = "use `disposition`"]
    pub fn verdict(&self, event: &EventFacts<'_>) -> EventDisposition<'_> {
        self.disposition(event)
    }

    #[deprecated = "use `disposition_among`"]
    pub fn verdict_among<'a, I: Iterator<Item = &'a TypeState>>(
        &'a self,
        matching: impl Fn() -> I,
        event: &EventFacts<'_>,
    ) -> EventDisposition<'a> {
        self.disposition_among(matching, event)
    }
}
