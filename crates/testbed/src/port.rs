//! Ports that stay reserved for as long as a test needs them.
//!
//! If a port is found by binding port 0 and closing it, another process may get the same port, and a restarted server
//! could not use it again. So ports are taken from below the kernel's range for outgoing connections. A lease holds the
//! UDP port with the same number, which leaves the TCP port to the server. Unlike a lock file, this also excludes the
//! tests of another user, and those with another temporary folder.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};

/// The range of ports. The built-in NATS server of `waljet serve` takes one from 20000 on, without a lease, and Linux uses
/// those from 32768 on for outgoing connections. Browsers refuse the port 10080.
const PORTS: Range<u16> = 10_100..20_000;

/// A port on loopback that no other test takes while the lease exists.
#[derive(Debug)]
pub struct PortLease {
    port: u16,
    /// Closing the socket releases the port.
    _lock: UdpSocket,
}

impl PortLease {
    /// Reserves a free port.
    pub fn take() -> Result<PortLease> {
        let count = PORTS.end - PORTS.start;
        let first = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.subsec_nanos()) / 1000;
        (0..u32::from(count))
            .find_map(|step| Self::reserve(PORTS.start + ((first + step) % u32::from(count)) as u16))
            .with_context(|| format!("no free port between {} and {}", PORTS.start, PORTS.end))
    }

    /// Returns `None` if the port is leased, or if another program listens on it.
    fn reserve(port: u16) -> Option<PortLease> {
        let lock = UdpSocket::bind(("127.0.0.1", port)).ok()?;
        TcpListener::bind(("127.0.0.1", port)).ok()?;
        Some(PortLease { port, _lock: lock })
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

    use std::collections::HashSet;
    use std::env;
    use std::process::Command;

    use super::*;
    use crate::folder::Folder;

    #[test]
    fn a_port_is_leased_only_once() {
        let leases: Vec<_> = (0..50).map(|_| PortLease::take().unwrap()).collect();
        let ports: HashSet<_> = leases.iter().map(PortLease::port).collect();
        assert_eq!(ports.len(), leases.len());
    }

    /// `./test` moves the temporary folder into memory, but `./demo` and `./test FILTER` do not.
    #[test]
    fn a_lease_excludes_a_process_with_another_temporary_folder() {
        // The test starts itself as that process.
        if let Ok(port) = env::var("LEASED_PORT") {
            assert!(PortLease::reserve(port.parse().unwrap()).is_none());
            return;
        }
        let (lease, folder) = (PortLease::take().unwrap(), Folder::create("ports").unwrap());
        let mut other = Command::new(env::current_exe().unwrap());
        other.arg("a_lease_excludes_").env("LEASED_PORT", lease.port().to_string()).env("TMPDIR", folder.path());
        let printed = String::from_utf8(other.output().unwrap().stdout).unwrap();
        assert!(printed.contains("ok. 1 passed"), "{printed}");
    }
}
