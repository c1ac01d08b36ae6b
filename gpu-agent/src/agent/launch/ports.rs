//! Chooses MASTER_PORT and PORT from a range below the ephemeral ports. For a gang over several nodes the former
//! stays bound from Prepared until the barrier opens.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::ops::RangeInclusive;

/// Below Linux's default ephemeral range (32768 and up), next to torchrun's usual port.
pub const DEFAULT_RANGE: RangeInclusive<u16> = 29_500..=32_499;

pub struct Ports {
    range: RangeInclusive<u16>,
    reserved: BTreeMap<u64, TcpListener>,
}

impl Ports {
    pub fn new(range: RangeInclusive<u16>) -> Self {
        Self { range, reserved: BTreeMap::new() }
    }

    /// Chooses a port that no process listens on and no attempt in `taken` has; `None` = all are busy. The search
    /// starts at a place derived from the token, so that agents on one machine rarely collide. `keep`: the port stays
    /// bound until [`Ports::free`].
    pub fn choose(&mut self, token: u64, taken: impl Fn(u16) -> bool, keep: bool) -> Option<u16> {
        let (first, count) = (*self.range.start(), self.range.len() as u64);
        let start = token.wrapping_mul(0x9e37_79b9_7f4a_7c15) % count.max(1);
        for i in 0..count {
            let port = first + ((start + i) % count) as u16;
            if taken(port) {
                continue;
            }
            // An IPv6 listener takes the port in both address families.
            let both = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
            let bound = both.or_else(|error| match error.kind() {
                ErrorKind::AddrInUse => Err(error),
                _ => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)),
            });
            if let Ok(listener) = bound {
                if keep {
                    self.reserved.insert(token, listener);
                }
                return Some(port);
            }
        }
        None
    }

    pub fn free(&mut self, token: u64) {
        self.take(token);
    }

    /// The port that was kept for the attempt. It is free once this is dropped.
    pub fn take(&mut self, token: u64) -> Option<TcpListener> {
        self.reserved.remove(&token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::wait_until;

    #[test]
    fn a_reserved_port_is_not_chosen_again_until_it_is_freed() {
        let probe = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = probe.local_addr().unwrap().port();
        let mut ports = Ports::new(port..=port);
        assert_eq!(ports.choose(1, |_| false, true), None, "another process listens on it");
        drop(probe);
        wait_until("the port is free", || ports.choose(1, |_| false, true) == Some(port));
        assert_eq!(ports.choose(2, |_| false, true), None);
        ports.free(1);
        assert_eq!(ports.choose(2, |_| true, false), None, "a live attempt has it");
        wait_until("it is free again", || ports.choose(2, |_| false, false) == Some(port));
    }
}
