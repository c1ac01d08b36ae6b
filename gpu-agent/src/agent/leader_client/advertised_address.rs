//! Tracks the address at which other nodes reach this one. If DHCP changes it, heartbeats continue from the new
//! address, but log readers and ranks would still connect to the old one.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use proto::names;

use crate::agent::Options;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub struct AdvertisedAddress {
    /// `None` = loopback, or a host that the user named.
    address: Option<IpAddr>,
    /// The agent listens on all addresses of the machine, so that it is reached at a new one, too.
    is_everywhere: bool,
    looked: Option<(Instant, bool)>,
}

impl AdvertisedAddress {
    /// `host`: as [`advertised_host`] found it.
    pub fn new(options: &Options, host: &str) -> Self {
        let (listens, is_named) = (options.listen.ip(), options.advertise.is_some());
        let found: Option<IpAddr> = host.parse().ok().filter(|_| !is_named);
        Self::at(found.unwrap_or(listens), listens.is_unspecified() && !is_named)
    }

    fn at(address: IpAddr, is_everywhere: bool) -> Self {
        let address = Some(address).filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        Self { address, is_everywhere, looked: None }
    }

    pub fn is_gone(&mut self) -> bool {
        let Some(address) = self.address else { return false };
        if let Some((_, gone)) = self.looked.filter(|(at, _)| at.elapsed() < CHECK_INTERVAL) {
            return gone;
        }
        let gone = is_not_here(address);
        self.looked = Some((Instant::now(), gone));
        gone
    }

    /// The machine's new address once the old one is gone, if the agent is reached there.
    pub fn moved(&mut self, options: &Options) -> Option<IpAddr> {
        if !self.is_everywhere || !self.is_gone() {
            return None;
        }
        let new = outward(options).filter(|ip| !ip.is_loopback())?;
        *self = Self::at(new, true);
        Some(new)
    }

    /// Explains why a node that lost its address takes no jobs, and how to fix that.
    pub fn lost_address_message(&self) -> &'static str {
        match self.is_everywhere {
            true => {
                "it has lost its advertised address. The agent switches to a new one once the jobs that use the \
                 old one have ended, or when it is restarted"
            }
            false => {
                "it has lost its listen address: restart the agent with --listen and the new address, or use \
                 0.0.0.0 to follow address changes automatically"
            }
        }
    }
}

/// The host by which other machines reach the agent.
pub fn advertised_host(options: &Options) -> String {
    match (&options.advertise, options.listen.ip()) {
        (Some(host), _) => host.trim_matches(['[', ']']).to_owned(),
        // An unspecified address (all interfaces) is no address at which others reach the machine.
        (None, ip) if ip.is_unspecified() => outward(options).map_or_else(host_name, |ip| ip.to_string()),
        (None, ip) => ip.to_string(),
    }
}

/// The address from which this machine reaches others, or at least a replica.
fn outward(options: &Options) -> Option<IpAddr> {
    let ips = options.servers.iter().filter_map(|server| server.parse::<SocketAddr>().ok());
    let towards = || ips.filter_map(|server| names::towards(server.ip())).find(|ip| !ip.is_loopback());
    names::by_default_route(options.listen.ip()).or_else(towards)
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Whether no interface has the address. Any other error of the bind says nothing about it.
fn is_not_here(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserved for documentation (RFC 5737): no machine has it.
    const NOWHERE: &str = "192.0.2.1";

    fn options(listen: &str, advertise: Option<&str>) -> Options {
        let listen = listen.parse().unwrap();
        Options { listen, advertise: advertise.map(str::to_owned), ..Options::new(Vec::new(), "/d".into()) }
    }

    #[test]
    fn an_advertised_address_that_no_interface_has_is_detected() {
        let is_gone =
            |listen: &str, advertise, host: &str| AdvertisedAddress::new(&options(listen, advertise), host).is_gone();
        assert!(is_gone("192.0.2.1:7500", None, NOWHERE) && is_gone("0.0.0.0:7500", None, NOWHERE));
        assert!(!is_gone("127.0.0.1:7500", None, "127.0.0.1"));
        assert!(!is_gone("0.0.0.0:7500", Some(NOWHERE), NOWHERE), "the user has seen to it");
        assert!(!is_not_here([127, 0, 0, 1].into()));
    }

    #[test]
    fn only_a_wildcard_listener_follows_a_change_of_the_nodes_address() {
        let everywhere = options("0.0.0.0:7500", None);
        let mut home = AdvertisedAddress::new(&everywhere, NOWHERE);
        // A machine without a network has no other one.
        let new = outward(&everywhere).filter(|ip| !ip.is_loopback());
        assert_eq!(home.moved(&everywhere), new);
        assert_eq!(home.is_gone(), new.is_none());
        assert_eq!(home.moved(&everywhere), None, "once");
        let fixed = options("192.0.2.1:7500", None);
        let mut home = AdvertisedAddress::new(&fixed, NOWHERE);
        assert_eq!(home.moved(&fixed), None);
        assert!(home.lost_address_message().contains("--listen and the new address"));
    }
}
