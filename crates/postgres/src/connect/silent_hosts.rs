//! Remembers which addresses did not respond, so that the others are tried first.
//!
//! After a failover, the first host of a URL may be a machine that is gone. A recovery opens dozens of connections,
//! one after the other, and each would wait for that host.

use std::sync::{Mutex, PoisonError};

use crate::connect::options::Endpoint;

/// The unresponsive addresses, the most recent one last. All components of a process share the list, even if each has
/// read its own options.
static SILENT: Mutex<Vec<Endpoint>> = Mutex::new(Vec::new());

/// Records a connection attempt. A refused connection counts as a response.
pub(super) fn note_attempt(endpoint: &Endpoint, is_silent: bool) {
    let mut silent = SILENT.lock().unwrap_or_else(PoisonError::into_inner);
    silent.retain(|known| known != endpoint);
    silent.extend(is_silent.then(|| endpoint.clone()));
}

/// Returns hosts, or the addresses of one host, with those that did not respond moved to the end.
pub(super) fn silent_last(endpoints: &[Endpoint]) -> Vec<Endpoint> {
    let silent = SILENT.lock().unwrap_or_else(PoisonError::into_inner);
    let mut sorted = endpoints.to_vec();
    // `None` sorts first, so responsive endpoints keep their order. A host is silent if one of its addresses is.
    sorted.sort_by_key(|endpoint| silent.iter().rposition(|known| known == endpoint || known.at(None) == *endpoint));
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_host_comes_last_until_it_answers_or_another_one_is_silent() {
        let hosts = ["a", "b", "c"].map(|host| Endpoint::Tcp { host: host.into(), address: None, port: 1 });
        for (tried, is_silent, order) in [(0, true, [1, 2, 0]), (1, true, [2, 0, 1]), (0, false, [0, 2, 1])] {
            note_attempt(&hosts[tried].at(Some([127, 0, 0, 1].into())), is_silent);
            assert_eq!(silent_last(&hosts), order.map(|index: usize| hosts[index].clone()));
        }
    }
}
