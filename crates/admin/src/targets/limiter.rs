//! Limits concurrent requests, both in total and per customer (a bulkhead), so that one customer cannot starve others.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// How long a request waits for a permit.
pub(super) const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent requests per customer.
const MAX_CONCURRENT_PER_CUSTOMER: usize = 4;
/// The maximum number of running and waiting requests per customer. Each uses one of the listener's few connections.
const MAX_QUEUED_PER_CUSTOMER: usize = 20;

/// The customer that a request counts against.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Customer {
    Tenant(String),
    /// The request names no tenant, only this target.
    Target(String),
}

/// The concurrency limiter for one kind of request.
#[derive(Debug)]
pub(super) struct RequestLimiter {
    total: Semaphore,
    /// Each request that runs or waits has a reference to the semaphore of its customer.
    by_customer: Mutex<HashMap<Customer, Weak<Semaphore>>>,
}

/// Allows a request to run until the permit is dropped.
#[derive(Debug)]
pub(super) struct RequestPermit<'a> {
    _per_customer: OwnedSemaphorePermit,
    _total: SemaphorePermit<'a>,
}

impl RequestLimiter {
    /// Creates a limiter that allows `max_concurrent` requests across all customers.
    pub(super) fn new(max_concurrent: usize) -> Self {
        Self { total: Semaphore::new(max_concurrent), by_customer: Mutex::default() }
    }

    /// Waits for a permit. Returns `None` if the customer's queue is full or the wait times out.
    pub(super) async fn acquire(&self, customer: Customer) -> Option<RequestPermit<'_>> {
        // The reference count is the number of this customer's running and waiting requests.
        let semaphore = Some(self.customer_semaphore(customer))
            .filter(|semaphore| Arc::strong_count(semaphore) <= MAX_QUEUED_PER_CUSTOMER)?;
        let both_permits = async {
            Some(RequestPermit {
                _per_customer: semaphore.acquire_owned().await.ok()?,
                _total: self.total.acquire().await.ok()?,
            })
        };
        timeout(PERMIT_TIMEOUT, both_permits).await.ok()?
    }

    /// Returns the customer's semaphore, creating it if needed, and forgets those that no request uses.
    fn customer_semaphore(&self, customer: Customer) -> Arc<Semaphore> {
        let mut all = self.by_customer.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let weak = all.entry(customer).or_default();
        let semaphore = weak.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(MAX_CONCURRENT_PER_CUSTOMER)));
        *weak = Arc::downgrade(&semaphore);
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[tokio::test]
    async fn the_requests_of_one_customer_run_wait_or_are_refused_and_another_gets_its_turn() {
        let (limiter, context) =
            (RequestLimiter::new(2 * MAX_CONCURRENT_PER_CUSTOMER), &mut Context::from_waker(Waker::noop()));
        let request = |tenant: &str| Box::pin(limiter.acquire(Customer::Tenant(tenant.to_owned())));
        let (mut running, mut waiting, mut rejected) = (Vec::new(), Vec::new(), 0);
        for mut request in (0..MAX_QUEUED_PER_CUSTOMER + 3).map(|_| request("busy")) {
            match request.as_mut().poll(context) {
                Poll::Ready(Some(permit)) => running.push(permit),
                Poll::Ready(None) => rejected += 1,
                Poll::Pending => waiting.push(request),
            }
        }
        assert_eq!((running.len(), rejected), (MAX_CONCURRENT_PER_CUSTOMER, 3));
        assert!(matches!(request("other").as_mut().poll(context), Poll::Ready(Some(_))));
        running.pop();
        assert!(matches!(waiting[0].as_mut().poll(context), Poll::Ready(Some(_))));
    }
}
