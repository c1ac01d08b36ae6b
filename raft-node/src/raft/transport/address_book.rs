//! The replicas' addresses, from the membership and from discovery. Pure: `peer_discovery` decides which replicas to
//! query, and when.
//!
//! A directory can be copied, and the replica's id with it. So each start of the program draws a random number, its
//! *process*. If one id runs as two processes, one of them runs on a copy, and the later one must stop.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::raft::types::Peer;

/// The result of probing an address for a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The replica responded with this process number.
    Replica(u64),
    /// Another replica, or none.
    Nothing,
}

/// The decision on a replica's claim to have a new address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Use the claimed address from now on.
    Moves,
    /// Accept the replica, but keep its known address.
    Stays,
    /// Another process with its id answers at the known address.
    Taken,
}

/// Judges a claim of `process` to be a replica, by what answers at that replica's known address and at the claimed one.
pub fn evaluate_announcement(at_noted: ProbeResult, at_announced: ProbeResult, process: u64) -> Verdict {
    match (at_noted, at_announced) {
        (ProbeResult::Replica(other), _) if other != process => Verdict::Taken,
        (_, ProbeResult::Replica(there)) if there == process => Verdict::Moves,
        _ => Verdict::Stays,
    }
}

/// Whether others can reach a replica at this address. They can't at 0.0.0.0, which stands for all interfaces.
pub fn names_a_place(addr: &str) -> bool {
    addr.parse::<SocketAddr>().map_or_else(|_| addr.contains(':'), |addr| !addr.ip().is_unspecified())
}

#[derive(Clone, Debug)]
struct PeerEntry {
    /// Its addresses in the membership.
    noted: Peer,
    /// The addresses at which it was discovered later, if they differ.
    moved: Option<Peer>,
    /// The replica's last known process number.
    process: Option<u64>,
}

/// The replicas of the group, this one included.
#[derive(Clone, Debug, Default)]
pub struct AddressBook(BTreeMap<u64, PeerEntry>);

impl AddressBook {
    /// Applies a membership. An address that changed in it overrides a previously discovered one.
    pub fn update_membership(&mut self, members: &BTreeMap<u64, Peer>) {
        self.0.retain(|id, _| members.contains_key(id));
        for (id, peer) in members {
            let known = self.0.entry(*id);
            let known = known.or_insert_with(|| PeerEntry { noted: peer.clone(), moved: None, process: None });
            if known.noted != *peer {
                known.noted = peer.clone();
                known.moved = None;
            }
        }
    }

    /// A member's newest known addresses.
    pub fn peer(&self, id: u64) -> Option<&Peer> {
        self.0.get(&id).map(|known| known.moved.as_ref().unwrap_or(&known.noted))
    }

    pub fn ids(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }

    /// Notes that a member was found at other addresses.
    pub fn moved(&mut self, id: u64, to: Peer) {
        if let Some(known) = self.0.get_mut(&id) {
            known.moved = (known.noted != to).then_some(to);
        }
    }

    /// Notes a member's process.
    pub fn record_process(&mut self, id: u64, process: u64) {
        if let Some(known) = self.0.get_mut(&id) {
            known.process = Some(process);
        }
    }

    /// Whether this process number and address are already recorded for the member.
    pub fn is_settled(&self, id: u64, process: u64, at: &Peer) -> bool {
        self.0.get(&id).is_some_and(|known| known.process == Some(process)) && self.peer(id) == Some(at)
    }

    /// Members at other addresses than the membership says, for the leader to correct it.
    pub fn changed_addresses(&self) -> BTreeMap<u64, Peer> {
        self.0.iter().filter_map(|(id, known)| Some((*id, known.moved.clone()?))).collect()
    }

    /// Addresses to try for an unreachable member: those that peers `reported`, and all members' addresses, since the
    /// network may have reassigned them.
    pub fn fallback_addresses(&self, id: u64, reported: impl IntoIterator<Item = Peer>) -> Vec<Peer> {
        let Some(known) = self.peer(id) else { return Vec::new() };
        let noted = self.0.values().map(|known| known.noted.clone());
        let mut places: Vec<Peer> = Vec::new();
        for place in reported.into_iter().chain(noted).filter(|place| place.peer_addr != known.peer_addr) {
            if places.iter().all(|other| other.peer_addr != place.peer_addr) {
                places.push(place);
            }
        }
        places
    }

    /// Whether a caller matches the member's known address or process number. Non-members always pass.
    pub fn knows(&self, id: u64, process: u64, at: &str) -> bool {
        let Some(known) = self.0.get(&id) else { return true };
        known.process == Some(process) || self.peer(id).is_some_and(|peer| peer.peer_addr == at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: &str) -> Peer {
        Peer { peer_addr: format!("{host}:7400"), api_addr: format!("{host}:7401") }
    }

    #[test]
    fn a_replicas_address_changes_only_if_no_other_process_has_its_id() {
        let (mine, other) = (ProbeResult::Replica(7), ProbeResult::Replica(8));
        assert_eq!(evaluate_announcement(ProbeResult::Nothing, mine, 7), Verdict::Moves);
        assert_eq!(evaluate_announcement(mine, mine, 7), Verdict::Moves, "one process at two addresses");
        assert_eq!(evaluate_announcement(other, mine, 7), Verdict::Taken, "a copy beside its original");
        assert_eq!(
            evaluate_announcement(ProbeResult::Nothing, ProbeResult::Nothing, 7),
            Verdict::Stays,
            "it can't be reached where it says"
        );
        assert_eq!(evaluate_announcement(ProbeResult::Nothing, other, 7), Verdict::Stays, "another one is there");
        assert_eq!(evaluate_announcement(mine, ProbeResult::Nothing, 7), Verdict::Stays);
    }

    #[test]
    fn the_most_recent_address_update_wins() {
        let mut book = AddressBook::default();
        book.update_membership(&BTreeMap::from([(1, peer("a")), (2, peer("b"))]));
        book.moved(2, peer("c"));
        assert_eq!(book.peer(2), Some(&peer("c")));
        assert_eq!(book.changed_addresses(), BTreeMap::from([(2, peer("c"))]));
        book.update_membership(&BTreeMap::from([(1, peer("a")), (2, peer("b"))]));
        assert_eq!(book.peer(2), Some(&peer("c")), "the membership said nothing new");
        book.update_membership(&BTreeMap::from([(1, peer("a")), (2, peer("d"))]));
        assert_eq!((book.peer(2), book.changed_addresses().len()), (Some(&peer("d")), 0));
        book.update_membership(&BTreeMap::from([(1, peer("a"))]));
        assert_eq!(book.peer(2), None);
    }

    #[test]
    fn an_unreachable_member_is_sought_at_all_known_addresses() {
        let mut book = AddressBook::default();
        book.update_membership(&BTreeMap::from([(1, peer("a")), (2, peer("b")), (3, peer("c"))]));
        assert_eq!(book.fallback_addresses(3, []), [peer("a"), peer("b")], "two may have changed places");
        assert_eq!(book.fallback_addresses(3, [peer("d"), peer("a"), peer("c")]), [peer("d"), peer("a"), peer("b")]);
        book.moved(3, peer("d"));
        assert_eq!(book.fallback_addresses(3, []), [peer("a"), peer("b"), peer("c")], "it may have gone back");
        assert_eq!(book.fallback_addresses(4, [peer("d")]), []);
    }

    #[test]
    fn a_caller_is_recognised_by_its_address_or_its_process_id() {
        let mut book = AddressBook::default();
        assert!(book.knows(2, 5, "elsewhere:1"), "no member yet");
        book.update_membership(&BTreeMap::from([(2, peer("b"))]));
        assert!(book.knows(2, 5, "b:7400"));
        assert!(!book.knows(2, 5, "c:7400"));
        book.record_process(2, 5);
        assert!(book.knows(2, 5, "c:7400"));
        assert!(!book.knows(2, 6, "c:7400"));
    }

    #[test]
    fn a_wildcard_address_is_not_a_peer_address() {
        for (addr, names) in
            [("0.0.0.0:7400", false), ("[::]:7400", false), ("", false), ("10.0.0.1:7400", true), ("host:7400", true)]
        {
            assert_eq!(names_a_place(addr), names, "{addr}");
        }
    }
}
