//! What lies between a contestant and the servers.

use std::net::Ipv4Addr;
use std::time::Duration;

use self::Distance::{Far, Local, Near, Regional};

/// The addresses of servers that are not local. They are reserved for examples, and exist only in the benchmark's namespace.
pub(super) const SUBNET: &str = "192.0.2.0/24";

/// How far away a server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Distance {
    /// On the same machine.
    Local,
    /// In the same data center.
    Near,
    /// In another data center of the region.
    Regional,
    /// In another city.
    Far,
}

impl Distance {
    pub(super) const ALL: [Self; 4] = [Local, Near, Regional, Far];

    /// The address at which every server is that far away.
    pub(super) fn address(self) -> Ipv4Addr {
        match self {
            Local => Ipv4Addr::LOCALHOST,
            Near => Ipv4Addr::new(192, 0, 2, 1),
            Regional => Ipv4Addr::new(192, 0, 2, 2),
            Far => Ipv4Addr::new(192, 0, 2, 3),
        }
    }

    pub(super) fn round_trip(self) -> Duration {
        Duration::from_micros(match self {
            Local => 0,
            Near => 500,
            Regional => 1_000,
            Far => 5_000,
        })
    }
}

/// To which servers the connections are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tls {
    Neither,
    Postgres,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) tls: Tls,
    pub(super) postgres: Distance,
    pub(super) nats: Distance,
    pub(super) replicas: usize,
}

impl Setting {
    /// Whether `--setting` chooses it. A whole name chooses only one setting, although it may be a part of other names.
    pub(super) fn is_chosen_by(&self, part: &str) -> bool {
        if SETTINGS.iter().any(|one| one.name == part) { self.name == part } else { self.name.contains(part) }
    }

    /// Returns the setting that differs from this one only in having no TLS.
    pub(super) fn without_tls(self) -> Option<Self> {
        SETTINGS.into_iter().find(|one| *one == Self { name: one.name, tls: Tls::Neither, ..self })
    }

    /// Whether both are the same for a contestant that does not use PostgreSQL.
    pub(super) fn has_same_broker(&self, other: &Self) -> bool {
        let broker = |one: &Self| (one.tls == Tls::Both, one.nats, one.replicas);
        broker(self) == broker(other)
    }
}

pub(super) const PLAIN: Setting =
    Setting { name: "plain", tls: Tls::Neither, postgres: Local, nats: Local, replicas: 1 };
pub(super) const TLS: Setting = Setting { name: "TLS", tls: Tls::Both, ..PLAIN };
const POSTGRES_TLS: Setting = Setting { name: "TLS only to PostgreSQL", tls: Tls::Postgres, ..PLAIN };

pub(super) const SETTINGS: [Setting; 12] = [
    PLAIN,
    POSTGRES_TLS,
    TLS,
    Setting { name: "0.5 ms to both", postgres: Near, nats: Near, ..TLS },
    Setting { name: "1 ms to PostgreSQL, no TLS", postgres: Regional, ..PLAIN },
    Setting { name: "1 ms and TLS only to PostgreSQL", postgres: Regional, ..POSTGRES_TLS },
    Setting { name: "1 ms to PostgreSQL", postgres: Regional, ..TLS },
    Setting { name: "5 ms to PostgreSQL, no TLS", postgres: Far, ..PLAIN },
    Setting { name: "5 ms and TLS only to PostgreSQL", postgres: Far, ..POSTGRES_TLS },
    Setting { name: "5 ms to PostgreSQL", postgres: Far, ..TLS },
    Setting { name: "5 ms to NATS", nats: Far, ..TLS },
    Setting { name: "three replicas", replicas: 3, ..TLS },
];
