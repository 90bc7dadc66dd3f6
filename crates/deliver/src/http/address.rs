//! The address filter against server-side request forgery (SSRF). Requests may go only to public unicast addresses, and
//! to the networks that the operator allows.
//!
//! The tables follow IANA's registries of special-purpose addresses. The standard library's `is_global` is not stable
//! yet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use ipnet::IpNet;

static NOT_PUBLIC: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = [
        "0.0.0.0/8",        // this network, which reaches this machine
        "10.0.0.0/8",       // private
        "100.64.0.0/10",    // shared by a provider
        "127.0.0.0/8",      // loopback
        "168.63.129.16/32", // the host of a machine in Azure
        "169.254.0.0/16",   // link-local, with the metadata of cloud machines
        "172.16.0.0/12",    // private
        "192.0.0.0/24",     // protocol assignments
        "192.0.2.0/24",     // documentation
        "192.88.99.0/24",   // relays of 6to4
        "192.168.0.0/16",   // private
        "198.18.0.0/15",    // benchmarks
        "198.51.100.0/24",  // documentation
        "203.0.113.0/24",   // documentation
        "224.0.0.0/3",      // multicast, reserved, broadcast
        "::/3",             // these three are everything but global unicast
        "4000::/2",
        "8000::/1",
        "2001::/23",     // protocol assignments, with Teredo
        "2001:db8::/32", // documentation
        "2002::/16",     // 6to4
        "3fff::/20",     // documentation
    ];
    networks.iter().map(|network| network.parse().expect("the table has only networks")).collect()
});

/// Returns whether `address` is public or in one of the `allowed` networks.
pub(super) fn is_allowed(address: IpAddr, allowed: &[IpNet]) -> bool {
    let address = address.to_canonical();
    allowed.iter().any(|network| network.contains(&address)) || is_public(address)
}

fn is_public(address: IpAddr) -> bool {
    let address = match address {
        IpAddr::V6(outer) => translated(outer).map_or(address, IpAddr::V4),
        IpAddr::V4(_) => address,
    };
    !NOT_PUBLIC.iter().any(|network| network.contains(&address))
}

/// Returns the IPv4 address that a NAT64 gateway would connect to. A machine with only IPv6 reaches most hosts in this
/// way.
fn translated(address: Ipv6Addr) -> Option<Ipv4Addr> {
    matches!(address.segments(), [0x64, 0xff9b, 0, 0, 0, 0, _, _])
        .then(|| Ipv4Addr::from_bits(address.to_bits() as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed<'a>(addresses: &'a str, networks: &[&str]) -> Vec<&'a str> {
        let networks: Vec<IpNet> = networks.iter().map(|network| network.parse().unwrap()).collect();
        addresses.split_whitespace().filter(|address| is_allowed(address.parse().unwrap(), &networks)).collect()
    }

    #[test]
    fn only_public_unicast_addresses_are_allowed() {
        let others = "0.0.0.0 10.1.2.3 100.100.100.200 127.9.9.9 169.254.169.254 172.31.255.255 192.168.0.1 \
                      192.0.0.192 224.0.0.1 255.255.255.255 :: ::1 fe80::1 fec0::1 fd00:ec2::254 ff02::1 2001:db8::1";
        assert_eq!(allowed(others, &[]), [""; 0]);
        assert_eq!(allowed("11.0.0.0 172.32.0.0 100.128.0.0 223.255.255.255 2600::1 2001:200::1", &[]).len(), 6);
    }

    #[test]
    fn an_ipv4_address_is_not_hidden_by_ipv6() {
        let hidden = "::ffff:127.0.0.1 ::127.0.0.1 ::ffff:0:10.0.0.1 64:ff9b::169.254.169.254 64:ff9b:1::11.0.0.1 \
                      2002:7f00:1:: 2001::80ff:fffe";
        assert_eq!(allowed(hidden, &[]), [""; 0]);
        assert_eq!(allowed("::ffff:11.0.0.1 64:ff9b::11.0.0.1", &[]).len(), 2);
    }

    #[test]
    fn an_allowed_network_allows_nothing_else() {
        let addresses = "10.1.0.1 ::ffff:10.1.0.1 64:ff9b::10.1.0.1 10.2.0.1 127.0.0.1";
        assert_eq!(allowed(addresses, &["10.1.0.0/16"]), ["10.1.0.1", "::ffff:10.1.0.1"]);
    }
}
