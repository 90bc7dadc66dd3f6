//! Limits the requests that are under way, so that those of one customer wait only for each other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// How long a request waits for its turn.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// The most requests of one customer that run at once.
const OF_A_CUSTOMER: usize = 4;
/// The most that run or wait. Each has one of the few connections of the listener.
const LONGEST_QUEUE: usize = 20;

/// Whose request it is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Customer {
    Tenant(String),
    /// The request names no tenant, only this target.
    Target(String),
}

/// The turns for one kind of request.
#[derive(Debug)]
pub(super) struct Turns {
    of_all: Semaphore,
    /// Each request that runs or waits has a reference to the semaphore of its customer.
    by_customer: Mutex<HashMap<Customer, Weak<Semaphore>>>,
}

/// The right to run, until it is dropped.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    _of_customer: OwnedSemaphorePermit,
    _of_all: SemaphorePermit<'a>,
}

impl Turns {
    /// Lets this many requests of all customers run at once.
    pub(super) fn new(most: usize) -> Self {
        Self { of_all: Semaphore::new(most), by_customer: Mutex::default() }
    }

    /// Waits for a turn. `None` if too many requests are under way.
    pub(super) async fn take(&self, customer: Customer) -> Option<Turn<'_>> {
        let own = Some(self.of_customer(customer)).filter(|own| Arc::strong_count(own) <= LONGEST_QUEUE)?;
        let both = async {
            Some(Turn { _of_customer: own.acquire_owned().await.ok()?, _of_all: self.of_all.acquire().await.ok()? })
        };
        timeout(LONGEST_WAIT, both).await.ok()?
    }

    fn of_customer(&self, customer: Customer) -> Arc<Semaphore> {
        let mut all = self.by_customer.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, own| own.strong_count() > 0);
        let known = all.entry(customer).or_default();
        let own = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(OF_A_CUSTOMER)));
        *known = Arc::downgrade(&own);
        own
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[tokio::test]
    async fn the_requests_of_one_customer_run_wait_or_are_refused_and_another_gets_its_turn() {
        let (turns, context) = (Turns::new(2 * OF_A_CUSTOMER), &mut Context::from_waker(Waker::noop()));
        let request = |tenant: &str| Box::pin(turns.take(Customer::Tenant(tenant.to_owned())));
        let (mut running, mut waiting, mut refused) = (Vec::new(), Vec::new(), 0);
        for mut request in (0..LONGEST_QUEUE + 3).map(|_| request("busy")) {
            match request.as_mut().poll(context) {
                Poll::Ready(Some(turn)) => running.push(turn),
                Poll::Ready(None) => refused += 1,
                Poll::Pending => waiting.push(request),
            }
        }
        assert_eq!((running.len(), refused), (OF_A_CUSTOMER, 3));
        assert!(matches!(request("other").as_mut().poll(context), Poll::Ready(Some(_))));
        running.pop();
        assert!(matches!(waiting[0].as_mut().poll(context), Poll::Ready(Some(_))));
    }
}
