//! Finds and reserves free local TCP ports.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tokio::net::TcpSocket;

/// The default of `admin.listen`.
pub(crate) const ADMIN_PORT: u16 = 9464;
/// The defaults of `deliver.listen` and `dispatch.listen`. They are skipped, since those processes exit if their port
/// is taken.
const OTHER_PARTS_PORTS: [u16; 2] = [9465, 9466];

/// Returns the first free port from `first` on, so that it is the same after a restart. The port stays taken until the
/// listener is dropped.
pub(crate) fn reserve_from(first: u16) -> (u16, Option<TcpListener>) {
    candidates(first).find_map(|port| Some((port, Some(reserve(port)?)))).unwrap_or((first, None))
}

/// Returns the ports that a process may choose by itself.
pub(crate) fn candidates(first: u16) -> impl Iterator<Item = u16> {
    (first..first.saturating_add(100)).filter(|port| !OTHER_PARTS_PORTS.contains(port))
}

/// Takes a port, unless a server has it.
pub(crate) fn reserve(port: u16) -> Option<TcpListener> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // macOS lets us bind this address although a server listens on all addresses, as one in Docker does.
    let has_listener =
        cfg!(not(target_os = "linux")) && TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
    TcpListener::bind(address).ok().filter(|_| !has_listener)
}

/// A port for a server that this process starts. On Linux, no other `waljet serve` takes it while the server is down.
pub(crate) struct HeldPort {
    pub(crate) number: u16,
    /// A socket that is bound to the port but does not listen.
    _socket: Option<TcpSocket>,
}

impl HeldPort {
    /// Takes the first port from `first` on that nobody uses or holds.
    pub(crate) fn first_from(first: u16) -> Self {
        candidates(first).find_map(|number| Self::take(number).ok()).unwrap_or(Self { number: first, _socket: None })
    }

    fn take(number: u16) -> io::Result<Self> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, number));
        let socket = TcpSocket::new_v4()?;
        // The order matters. Binding without `SO_REUSEADDR` fails if another process holds the port. Setting the option
        // afterwards lets our own server listen on it.
        socket.bind(address)?;
        socket.set_reuseaddr(true)?;
        // Only Linux is known to behave that way, so test it. If the socket would block our own server, release it.
        Ok(Self { number, _socket: TcpListener::bind(address).is_ok().then_some(socket) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_process_leaves_the_ports_of_deliverer_and_dispatcher_free() {
        assert_eq!(candidates(ADMIN_PORT).take(3).collect::<Vec<_>>(), [9464, 9467, 9468]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_held_port_is_chosen_by_nobody_else_before_and_after_its_server_runs() {
        let held = HeldPort::first_from(30_000);
        for _ in 0..2 {
            assert_ne!(HeldPort::first_from(held.number).number, held.number);
            assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, held.number)).is_ok());
        }
    }
}
