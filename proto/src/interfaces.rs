//! The addresses of this machine's interfaces.

use std::net::IpAddr;
use std::path::Path;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;

/// The first address that other machines may reach, in the family of `like`.
pub fn first(like: IpAddr) -> Option<IpAddr> {
    let mut interfaces: Vec<_> = getifaddrs().ok()?.collect();
    // A bridge for containers leads to no other machine.
    interfaces.sort_by_key(|it| Path::new("/sys/class/net").join(&it.interface_name).join("bridge").exists());
    interfaces.iter().filter_map(reachable_address).find(|address| address.is_ipv4() == like.is_ipv4())
}

/// The name of the interface that has this address.
pub fn name_of(address: IpAddr) -> Option<String> {
    getifaddrs().ok()?.find(|interface| address_of(interface) == Some(address)).map(|it| it.interface_name)
}

/// Whether the address is neither loopback nor link-local.
pub fn is_beyond_link(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}

fn address_of(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address?;
    address.as_sockaddr_in().map(|v4| v4.ip().into()).or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}

fn reachable_address(interface: &InterfaceAddress) -> Option<IpAddr> {
    if !interface.flags.contains(InterfaceFlags::IFF_UP) || interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) {
        return None;
    }
    address_of(interface).filter(|address| is_beyond_link(*address))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn only_an_address_beyond_the_link_on_a_working_interface_is_reachable() {
        let up = InterfaceFlags::IFF_UP;
        for (text, flags, is_reachable) in [
            ("10.99.0.2", up, true),
            ("fd00::2", up, true),
            ("10.99.0.2", InterfaceFlags::empty(), false),
            ("127.0.0.1", up | InterfaceFlags::IFF_LOOPBACK, false),
            ("169.254.0.2", up, false),
            ("fe80::1", up, false),
        ] {
            let address: IpAddr = text.parse().unwrap();
            let interface = InterfaceAddress {
                interface_name: "eth0".to_owned(),
                flags,
                address: Some(SocketAddr::new(address, 0).into()),
                netmask: None,
                broadcast: None,
                destination: None,
            };
            assert_eq!(reachable_address(&interface), is_reachable.then_some(address), "{text}");
        }
    }
}
