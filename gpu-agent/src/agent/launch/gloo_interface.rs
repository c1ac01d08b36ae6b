//! Chooses the network interface for gloo where its own choice would fail.
//!
//! Gloo listens on the address of the host's name, and on loopback if the name does not resolve. Ubuntu's installer maps
//! the name to 127.0.1.1, which no other node can reach. vLLM uses gloo beside NCCL.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use crate::agent::host_name;

pub const VARIABLE: &str = "GLOO_SOCKET_IFNAME";
/// A launch waits this long for a name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The interface of `advertised_host`, unless other nodes can reach the address of this host's name.
pub fn choose(advertised_host: &str) -> Option<String> {
    if resolve(host_name()).is_some_and(|address| !address.is_loopback()) {
        return None;
    }
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    match resolve(advertised_host.to_owned()) {
        // The whole cluster is on this machine.
        Some(address) if address.is_loopback() && advertised_host.parse::<IpAddr>().is_ok() => None,
        Some(IpAddr::V6(address)) if !address.is_loopback() => of_ipv6(address, &read("/proc/net/if_inet6")),
        Some(IpAddr::V4(address)) if !address.is_loopback() => of_ipv4(address, &read("/proc/net/route")),
        // The advertised name means loopback here too, so only the default route is left.
        _ => of_ipv4(Ipv4Addr::UNSPECIFIED, &read("/proc/net/route")),
    }
}

/// The first address of a name, which is the one that gloo takes.
pub fn resolve(name: String) -> Option<IpAddr> {
    if let Ok(address) = name.parse() {
        return Some(address);
    }
    let (sender, receiver) = mpsc::channel();
    let look_up = move || sender.send((name.as_str(), 0).to_socket_addrs().ok().and_then(|mut all| all.next()));
    std::thread::Builder::new().name("resolve".into()).spawn(look_up).ok()?;
    Some(receiver.recv_timeout(LOOKUP_TIMEOUT).ok()??.ip())
}

/// The interface of the most specific route that covers the address: that of its subnet, or else the default route.
/// The kernel prints addresses as numbers in the machine's byte order.
fn of_ipv4(address: Ipv4Addr, routes: &str) -> Option<String> {
    let covering = routes.lines().filter_map(|route| {
        let fields: Vec<&str> = route.split_ascii_whitespace().collect();
        let number = |index: usize| Some(u32::from_be(u32::from_str_radix(fields.get(index)?, 16).ok()?));
        let (network, mask) = (number(1)?, number(7)?);
        (u32::from(address) & mask == network).then_some((mask, fields[0]))
    });
    // Of equally specific routes the first has the lowest metric, and `max_by_key` returns the last.
    covering.rev().max_by_key(|(mask, _)| *mask).map(|(_, interface)| interface.to_owned())
}

/// Each line has an address as 32 hex digits, and ends with its interface.
fn of_ipv6(address: Ipv6Addr, addresses: &str) -> Option<String> {
    let digits = format!("{:032x}", u128::from(address));
    let line = addresses.lines().find(|line| line.starts_with(&digits))?;
    line.split_ascii_whitespace().last().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_belongs_to_the_interface_of_its_subnet_or_of_the_default_route() {
        let route = |interface: &str, network: [u8; 4], mask: [u8; 4]| {
            let [network, mask] = [network, mask].map(u32::from_ne_bytes);
            format!("{interface}\t{network:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n")
        };
        let routes = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".to_owned(),
            route("eno1", [0; 4], [0; 4]),
            route("wlan0", [0; 4], [0; 4]),
            route("ib0", [10, 7, 0, 0], [255, 255, 0, 0]),
        ];
        let interface = |address: [u8; 4]| of_ipv4(address.into(), &routes.concat());
        assert_eq!([interface([10, 7, 3, 4]), interface([10, 8, 0, 1])], [Some("ib0".into()), Some("eno1".into())]);
        let addresses = "fd000000000000000000000000000002 04 40 00 82     eth0\n";
        assert_eq!(of_ipv6("fd00::2".parse().unwrap(), addresses), Some("eth0".into()));
        assert_eq!(choose("127.0.0.1"), None);
    }
}
