//! Finds free ports of this machine.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

/// The default of `admin.listen`.
pub(crate) const ADMIN_PORT: u16 = 9464;

/// Returns the first free port from `first` on, so that it is the same after a restart. The port stays taken until the
/// listener is dropped.
pub(crate) fn reserve_from(first: u16) -> (u16, Option<TcpListener>) {
    (first..first.saturating_add(100)).find_map(|port| Some((port, Some(reserve(port)?)))).unwrap_or((first, None))
}

/// Takes a port, unless a server has it.
pub(crate) fn reserve(port: u16) -> Option<TcpListener> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // macOS lets us bind this address although a server listens on all addresses, as one in Docker does.
    let answers =
        cfg!(not(target_os = "linux")) && TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
    TcpListener::bind(address).ok().filter(|_| !answers)
}
