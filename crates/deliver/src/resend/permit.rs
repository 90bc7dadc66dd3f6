//! Admission control for the stream searches that find an event to resend: one search per customer, each with a time
//! budget. Waiting does not use up the budget.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// The time budget of one search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a search waits for the other searches of its customer. Both timeouts together fit into the timeout of an
/// HTTP route.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The semaphore of each customer. The searches that run or wait keep it alive.
static BY_CUSTOMER: Mutex<BTreeMap<Customer, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
/// Limits the concurrent steps of all searches, because each step keeps a core busy and holds pages in memory.
/// Customers alternate step by step.
static CONCURRENT_STEPS: Semaphore = Semaphore::const_new(2);

/// The customer for whom a search runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Customer {
    Tenant(String),
    /// The id of a target that has no tenant.
    Target(i64),
}

impl Customer {
    /// Returns the customer's semaphore, creating it if needed, and forgets those that no search uses.
    fn semaphore(self) -> Arc<Semaphore> {
        let mut all = BY_CUSTOMER.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, weak| weak.strong_count() > 0);
        let weak = all.entry(self).or_default();
        let semaphore = weak.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        *weak = Arc::downgrade(&semaphore);
        semaphore
    }
}

/// The permit to search the stream. A customer has at most one at a time.
pub(super) struct SearchPermit {
    _of_customer: OwnedSemaphorePermit,
    time_left: Duration,
}

impl SearchPermit {
    /// Waits for the earlier searches of a customer. `None` if they take too long.
    pub(super) async fn acquire(customer: Customer) -> Option<Self> {
        let permit = timeout(PERMIT_TIMEOUT, customer.semaphore().acquire_owned()).await.ok()?.ok()?;
        Some(Self { _of_customer: permit, time_left: SEARCH_TIMEOUT })
    }

    /// Runs one step of the search. Returns `None` if the time budget is used up.
    pub(super) async fn step<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let _permit = CONCURRENT_STEPS.acquire().await;
        let began = Instant::now();
        let result = timeout(self.time_left, work).await.ok();
        self.time_left = self.time_left.saturating_sub(began.elapsed());
        result
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Returns how many steps of three seconds a search completes, or `None` if it gets no permit.
    async fn steps(customer: Customer) -> Option<u32> {
        let (mut permit, mut count) = (SearchPermit::acquire(customer).await?, 0);
        // A sleep counts from its creation, so it is created only when the step begins.
        while permit.step(async { sleep(Duration::from_secs(3)).await }).await.is_some() {
            count += 1;
        }
        Some(count)
    }

    #[tokio::test(start_paused = true)]
    async fn a_customer_has_one_search_at_a_time_and_each_search_gets_its_whole_time() {
        let busy = Customer::Tenant("busy".to_owned());
        let customers = std::iter::repeat_n(busy.clone(), 4).chain((0..4).map(Customer::Target));
        let counts = join_all(customers.map(steps)).await;
        assert_eq!(counts[..4], [Some(2), None, None, None]);
        assert_eq!(counts[4..], [Some(2); 4]);
        assert_eq!(steps(busy).await, Some(2));
    }
}
