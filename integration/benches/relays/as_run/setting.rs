//! What lies between a contestant and the servers.

use std::net::Ipv4Addr;
use std::time::Duration;

use self::Distance::{Far, Local, Near};

/// The addresses of servers that are not local. They are reserved for examples, and exist only in the benchmark's namespace.
pub(super) const SUBNET: &str = "192.0.2.0/24";

/// How far away a server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Distance {
    /// On the same machine.
    Local,
    /// In the same data center.
    Near,
    /// In another city.
    Far,
}

impl Distance {
    /// The address at which every server is that far away.
    pub(super) fn address(self) -> Ipv4Addr {
        match self {
            Local => Ipv4Addr::LOCALHOST,
            Near => Ipv4Addr::new(192, 0, 2, 1),
            Far => Ipv4Addr::new(192, 0, 2, 2),
        }
    }

    pub(super) fn round_trip(self) -> Duration {
        Duration::from_micros(match self {
            Local => 0,
            Near => 500,
            Far => 5_000,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    pub(super) name: &'static str,
    /// Whether the connections to both servers are encrypted.
    pub(super) tls: bool,
    pub(super) postgres: Distance,
    pub(super) nats: Distance,
    pub(super) replicas: usize,
}

pub(super) const PLAIN: Setting = Setting { name: "plain", tls: false, postgres: Local, nats: Local, replicas: 1 };
pub(super) const TLS: Setting = Setting { name: "TLS", tls: true, ..PLAIN };

pub(super) const SETTINGS: [Setting; 6] = [
    PLAIN,
    TLS,
    Setting { name: "0.5 ms to both", postgres: Near, nats: Near, ..TLS },
    Setting { name: "5 ms to PostgreSQL", postgres: Far, ..TLS },
    Setting { name: "5 ms to NATS", nats: Far, ..TLS },
    Setting { name: "three replicas", replicas: 3, ..TLS },
];
