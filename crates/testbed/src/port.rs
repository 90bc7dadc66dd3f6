//! Ports that stay reserved for as long as a test needs them.
//!
//! If a port is found by binding port 0 and closing it, another process may get the same port, and a restarted server
//! could not use it again. So ports are taken from below the kernel's range for outgoing connections, and are reserved
//! by a lock on one file for each port.

use std::fs::{self, File};
use std::net::TcpListener;
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};

use crate::folder;

/// The range of ports. The built-in NATS server of `waljet serve` takes one from 20000 on, without a lease, and Linux uses
/// those from 32768 on for outgoing connections. Browsers refuse the port 10080.
const PORTS: Range<u16> = 10_100..20_000;

/// A port on loopback that no other test of this user takes while the lease exists.
#[derive(Debug)]
pub struct PortLease {
    port: u16,
    /// Closing the file releases the port.
    _lock: File,
}

impl PortLease {
    /// Reserves a free port.
    pub fn take() -> Result<PortLease> {
        let dir = folder::base()?.join("ports");
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let count = PORTS.end - PORTS.start;
        let first = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.subsec_nanos()) / 1000;
        for step in 0..u32::from(count) {
            let port = PORTS.start + ((first + step) % u32::from(count)) as u16;
            let path = dir.join(port.to_string());
            let lock = File::options().create(true).truncate(false).write(true).open(&path);
            let lock = lock.with_context(|| format!("open the port lease {}", path.display()))?;
            // Binding also detects other programs, and leases of other users.
            if lock.try_lock().is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok() {
                return Ok(PortLease { port, _lock: lock });
            }
        }
        bail!("no free port between {} and {}", PORTS.start, PORTS.end)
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

    use super::*;

    #[test]
    fn a_port_is_leased_only_once() {
        let leases: Vec<_> = (0..50).map(|_| PortLease::take().unwrap()).collect();
        let ports: HashSet<_> = leases.iter().map(PortLease::port).collect();
        assert_eq!(ports.len(), leases.len());
    }
}
