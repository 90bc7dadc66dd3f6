//! Finds free ports of this machine.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

/// The default of `admin.listen`.
pub(crate) const ADMIN_PORT: u16 = 9464;
/// The defaults of `deliver.listen` and `dispatch.listen`. Those processes end if their port is taken.
const OF_OTHER_PARTS: [u16; 2] = [9465, 9466];

/// Returns the first free port from `first` on, so that it is the same after a restart. The port stays taken until the
/// listener is dropped.
pub(crate) fn reserve_from(first: u16) -> (u16, Option<TcpListener>) {
    candidates(first).find_map(|port| Some((port, Some(reserve(port)?)))).unwrap_or((first, None))
}

/// Returns the ports that a process may choose by itself.
pub(crate) fn candidates(first: u16) -> impl Iterator<Item = u16> {
    (first..first.saturating_add(100)).filter(|port| !OF_OTHER_PARTS.contains(port))
}

/// Takes a port, unless a server has it.
pub(crate) fn reserve(port: u16) -> Option<TcpListener> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // macOS lets us bind this address although a server listens on all addresses, as one in Docker does.
    let answers =
        cfg!(not(target_os = "linux")) && TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
    TcpListener::bind(address).ok().filter(|_| !answers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_process_leaves_the_ports_of_deliverer_and_dispatcher_free() {
        assert_eq!(candidates(ADMIN_PORT).take(3).collect::<Vec<_>>(), [9464, 9467, 9468]);
    }
}
