//! Chooses the network interface for gloo, which vLLM uses beside NCCL.
//!
//! Gloo would listen on the first address of the host's name. That is often loopback, link-local, or on a network other
//! than the cluster's.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use proto::{interfaces, names};

pub const VARIABLE: &str = "GLOO_SOCKET_IFNAME";
/// A launch waits this long for a name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The interface that has the advertised address. If none has, as behind NAT, that of the default route.
pub fn choose(advertised_host: &str) -> Option<String> {
    if advertised_host == "localhost" || advertised_host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        // The whole cluster is on this machine.
        return interfaces::name_of(Ipv4Addr::LOCALHOST.into());
    }
    let mut addresses = resolve(advertised_host.to_owned());
    // Only this host resolves its name so: to 127.0.1.1 on Ubuntu, and to link-local addresses first with nss-myhostname.
    addresses.retain(|address| !address.is_loopback());
    addresses.sort_by_key(|address| !interfaces::is_beyond_link(*address));
    let like = addresses.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    // Routed fabrics put a node's address on loopback, where gloo would take 127.0.0.1.
    let loopback = interfaces::name_of(Ipv4Addr::LOCALHOST.into());
    let mut named = addresses.into_iter().filter_map(interfaces::name_of);
    named.find(|name| Some(name) != loopback.as_ref()).or_else(|| interfaces::name_of(names::by_default_route(like)?))
}

/// The addresses of a name, in the resolver's order.
pub fn resolve(name: String) -> Vec<IpAddr> {
    if let Ok(address) = name.parse() {
        return vec![address];
    }
    let (sender, receiver) = mpsc::channel();
    let look_up =
        move || sender.send((name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|at| at.ip()).collect());
    // Without a thread the sender is dropped, and nothing is received.
    let _ = std::thread::Builder::new().name("resolve".into()).spawn(look_up);
    receiver.recv_timeout(LOOKUP_TIMEOUT).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn a_cluster_on_one_machine_uses_loopback() {
        for host in ["127.0.0.1", "127.0.0.2", "localhost"] {
            assert_eq!(choose(host).as_deref(), Some("lo"), "{host}");
        }
    }

    #[test]
    fn the_interface_is_the_one_with_the_address_even_without_a_route_to_it() {
        // The namespace is this thread's, and its children's.
        let in_namespace = || {
            let setup = "ip link add lan type veth peer name vpn && ip link set lan up && ip link set vpn up &&
                ip addr add 10.7.0.2/24 dev lan && ip addr add 100.64.0.2/32 dev vpn && ip route add default dev lan &&
                ip link set lo up && ip addr add 10.9.0.1/32 dev lo";
            let is_set_up = unshare(CloneFlags::CLONE_NEWNET).is_ok()
                && Command::new("sh").args(["-c", setup]).status().is_ok_and(|status| status.success());
            if !is_set_up {
                return eprintln!("SKIPPED: gloo's interface: needs root and iproute2");
            }
            for (host, interface) in
                [("100.64.0.2", "vpn"), ("10.7.0.2", "lan"), ("203.0.113.9", "lan"), ("10.9.0.1", "lan")]
            {
                assert_eq!(choose(host).as_deref(), Some(interface), "{host}");
            }
        };
        std::thread::spawn(in_namespace).join().unwrap();
    }
}
