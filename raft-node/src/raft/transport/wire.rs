//! The byte format of messages between replicas, and of a stored membership. Payloads are copied as they are, never
//! encoded again. Integers are little-endian; a list is a u32 count and its items; an optional value is a byte 0, or a
//! byte 1 and the value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use proto::v1::PeerBytes;

use planted::{Bug, planted};
use statemachine::record::LogPosition;

use crate::raft::types::{
    Entry, EntryPayload, LeaderId, LogId, Membership, Payload, Peer, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    log_id,
};

/// First byte of every message. A replica that receives another value is too old, or too new, for the sender.
const FORMAT: u8 = 1;

/// Why bytes can't be read as a message: damage on the way, or a sender with another format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("message ends {0} bytes too early")]
    Short(usize),
    #[error("{0} bytes are left after the message")]
    Trailing(usize),
    #[error("format {0} is unknown (this replica speaks {FORMAT})")]
    Format(u8),
    #[error("{what} has the unknown tag {tag}")]
    Tag { what: &'static str, tag: u8 },
    #[error("its checksum is wrong: data was corrupted in transit, perhaps by a faulty network card")]
    Changed,
    #[error("an address is not valid UTF-8")]
    Text,
    #[error("membership: {0}")]
    Membership(String),
}

type Result<T> = std::result::Result<T, WireError>;

/// A value with a byte format.
pub trait Wire: Sized {
    fn put(&self, out: &mut BytesMut);
    fn read(from: &mut Bytes) -> Result<Self>;

    /// Estimates the encoded size, to avoid reallocating the buffer.
    fn size_hint(&self) -> usize {
        128
    }
}

/// Encodes the format byte followed by the value.
pub fn encode<T: Wire>(value: &T) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + value.size_hint());
    out.put_u8(FORMAT);
    value.put(&mut out);
    out.freeze()
}

/// Like [`encode`], with a checksum. TCP's own checksum can't detect what a network card changes before computing it.
pub fn seal<T: Wire>(value: &T) -> PeerBytes {
    let data = encode(value);
    PeerBytes { crc: crc32fast::hash(&data), data }
}

/// Reads a message from [`seal`].
pub fn open<T: Wire>(message: PeerBytes) -> Result<T> {
    if message.crc != crc32fast::hash(&message.data) {
        return Err(WireError::Changed);
    }
    decode(message.data)
}

/// Reads a value from [`encode`], which must take up all of `bytes`. Payloads borrow from them.
pub fn decode<T: Wire>(mut bytes: Bytes) -> Result<T> {
    let format = u8::read(&mut bytes)?;
    if format != FORMAT {
        return Err(WireError::Format(format));
    }
    let value = T::read(&mut bytes)?;
    if bytes.is_empty() { Ok(value) } else { Err(WireError::Trailing(bytes.len())) }
}

fn need(from: &Bytes, len: usize) -> Result<()> {
    if from.len() < len { Err(WireError::Short(len - from.len())) } else { Ok(()) }
}

// -------------------------------------------------------------------------------------------------------------- parts

impl Wire for u8 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(*self);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        need(from, 1)?;
        Ok(from.get_u8())
    }
}

impl Wire for u32 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32_le(*self);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        need(from, 4)?;
        Ok(from.get_u32_le())
    }
}

impl Wire for u64 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(*self);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        need(from, 8)?;
        Ok(from.get_u64_le())
    }
}

impl Wire for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        match u8::read(from)? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(WireError::Tag { what: "a flag", tag }),
        }
    }
}

impl Wire for Bytes {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32_le(self.len() as u32);
        out.extend_from_slice(self);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        let len = u32::read(from)? as usize;
        need(from, len)?;
        Ok(from.split_to(len))
    }
}

impl Wire for String {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32_le(self.len() as u32);
        out.extend_from_slice(self.as_bytes());
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        String::from_utf8(Bytes::read(from)?.into()).map_err(|_| WireError::Text)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        if bool::read(from)? { Ok(Some(T::read(from)?)) } else { Ok(None) }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32_le(self.len() as u32);
        for item in self {
            item.put(out);
        }
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        // An item takes at least one byte, so a false count can't request more memory than a small multiple of the
        // message.
        let count = u32::read(from)? as usize;
        need(from, count)?;
        (0..count).map(|_| T::read(from)).collect()
    }
}

impl Wire for LeaderId {
    fn put(&self, out: &mut BytesMut) {
        self.term.put(out);
        self.node_id.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(LeaderId { term: u64::read(from)?, node_id: u64::read(from)? })
    }
}

impl Wire for LogId {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id.put(out);
        self.index.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        let leader = LeaderId::read(from)?;
        Ok(log_id(leader.term, leader.node_id, u64::read(from)?))
    }
}

impl Wire for Vote {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id.put(out);
        self.committed.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Vote { leader_id: LeaderId::read(from)?, committed: bool::read(from)? })
    }
}

impl Wire for Peer {
    fn put(&self, out: &mut BytesMut) {
        self.peer_addr.put(out);
        self.api_addr.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Peer { peer_addr: String::read(from)?, api_addr: String::read(from)? })
    }
}

impl Wire for Membership {
    fn put(&self, out: &mut BytesMut) {
        let configs = self.get_joint_config();
        out.put_u32_le(configs.len() as u32);
        for voters in configs {
            voters.iter().copied().collect::<Vec<u64>>().put(out);
        }
        out.put_u32_le(self.nodes().count() as u32);
        for (id, peer) in self.nodes() {
            id.put(out);
            peer.put(out);
        }
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        let configs: Vec<Vec<u64>> = Vec::read(from)?;
        let configs: Vec<BTreeSet<u64>> = configs.into_iter().map(|voters| voters.into_iter().collect()).collect();
        let count = u32::read(from)? as usize;
        need(from, count)?;
        let mut nodes = BTreeMap::new();
        for _ in 0..count {
            nodes.insert(u64::read(from)?, Peer::read(from)?);
        }
        if configs.is_empty() && nodes.is_empty() {
            // The membership of a replica that has not heard from a group yet; `new` would refuse it.
            return Ok(Membership::default());
        }
        let configs = if planted(Bug::LearnerCounts) { vec![nodes.keys().copied().collect()] } else { configs };
        Membership::new(configs, nodes).map_err(|err| WireError::Membership(err.to_string()))
    }
}

/// The membership of a group of one, decided at `at` by its only member, in the format of `Meta::membership`.
pub fn sole_member(at: LogPosition, peer: &Peer) -> Vec<u8> {
    let members = BTreeMap::from([(at.leader, peer.clone())]);
    let membership = Membership::new(vec![BTreeSet::from([at.leader])], members).expect("the one voter is a member");
    encode(&StoredMembership::new(Some(log_id(at.term, at.leader, at.index)), membership)).to_vec()
}

impl Wire for StoredMembership {
    fn put(&self, out: &mut BytesMut) {
        self.log_id().put(out);
        self.membership().put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(StoredMembership::new(Option::read(from)?, Membership::read(from)?))
    }
}

impl Wire for SnapshotMeta {
    fn put(&self, out: &mut BytesMut) {
        self.last_log_id.put(out);
        self.last_membership.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(SnapshotMeta { last_log_id: Option::read(from)?, last_membership: StoredMembership::read(from)? })
    }
}

impl Wire for Entry {
    fn put(&self, out: &mut BytesMut) {
        self.log_id.put(out);
        match &self.payload {
            EntryPayload::Blank => out.put_u8(0),
            EntryPayload::Normal(Payload(bytes)) => {
                out.put_u8(1);
                bytes.put(out);
            }
            EntryPayload::Membership(membership) => {
                out.put_u8(2);
                membership.put(out);
            }
        }
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        let log_id = LogId::read(from)?;
        let payload = match u8::read(from)? {
            0 => EntryPayload::Blank,
            1 => EntryPayload::Normal(Payload(Bytes::read(from)?)),
            2 => EntryPayload::Membership(Membership::read(from)?),
            tag => return Err(WireError::Tag { what: "an entry", tag }),
        };
        Ok(Entry { log_id, payload })
    }
}

// ----------------------------------------------------------------------------------------------------------- messages

impl Wire for AppendEntriesRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.prev_log_id.put(out);
        self.leader_commit.put(out);
        self.entries.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Self {
            vote: Vote::read(from)?,
            prev_log_id: Option::read(from)?,
            leader_commit: Option::read(from)?,
            entries: Vec::read(from)?,
        })
    }

    fn size_hint(&self) -> usize {
        const ENTRY: usize = 32;
        let payload = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(Payload(bytes)) => bytes.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };
        128 + self.entries.iter().map(|entry| ENTRY + payload(entry)).sum::<usize>()
    }
}

/// The answer to one append of a stream. Answers come in the order of the appends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendResponse(pub StreamAppendResult<TypeConfig>);

impl Wire for AppendResponse {
    fn put(&self, out: &mut BytesMut) {
        match &self.0 {
            Ok(matched) => {
                out.put_u8(0);
                matched.put(out);
            }
            Err(StreamAppendError::Conflict(at)) => {
                out.put_u8(1);
                at.put(out);
            }
            Err(StreamAppendError::HigherVote(vote)) => {
                out.put_u8(2);
                vote.put(out);
            }
        }
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(AppendResponse(match u8::read(from)? {
            0 => Ok(Option::read(from)?),
            1 => Err(StreamAppendError::Conflict(LogId::read(from)?)),
            2 => Err(StreamAppendError::HigherVote(Vote::read(from)?)),
            tag => return Err(WireError::Tag { what: "an append's answer", tag }),
        }))
    }
}

/// A request for a vote or pre-vote. openraft's own type names the leader that ordered a transfer of leadership, but the
/// released format has only a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteMessage {
    vote: Vote,
    last_log_id: Option<LogId>,
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for VoteMessage {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        let is_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last_log_id: request.last_log_id, is_transfer }
    }
}

impl VoteMessage {
    /// The request for a voter whose current vote is `own_vote`. A successor campaigns in the term after its leader's,
    /// so a transfer overrides the lease of that term's leader only, and a delayed one cannot depose a later leader.
    pub fn into_request(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        let is_next_term = self.vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
        let leadership_transfer_from = (self.is_transfer && is_next_term).then_some(own_vote);
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}

impl Wire for VoteMessage {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.last_log_id.put(out);
        self.is_transfer.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Self { vote: Vote::read(from)?, last_log_id: Option::read(from)?, is_transfer: bool::read(from)? })
    }
}

impl Wire for VoteResponse<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.vote_granted.put(out);
        self.last_log_id.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Self { vote: Vote::read(from)?, vote_granted: bool::read(from)?, last_log_id: Option::read(from)? })
    }
}

impl Wire for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.from_leader().put(out);
        self.to_node_id().put(out);
        self.last_log_id().copied().put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Self::new(Vote::read(from)?, u64::read(from)?, Option::read(from)?))
    }
}

/// The leader's message before the files of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    pub vote: Vote,
    pub meta: SnapshotMeta,
}

impl Wire for SnapshotHeader {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.meta.put(out);
    }

    fn read(from: &mut Bytes) -> Result<Self> {
        Ok(Self { vote: Vote::read(from)?, meta: SnapshotMeta::read(from)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership() -> Membership {
        let peer = |n: u64| Peer { peer_addr: format!("127.0.0.1:{n}"), api_addr: format!("127.0.0.1:{}", n + 1) };
        Membership::new(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
            BTreeMap::from([1, 2, 3, 4].map(|n| (n, peer(n)))),
        )
        .expect("all voters have a peer")
    }

    fn append() -> AppendEntriesRequest<TypeConfig> {
        let entry = |index, payload| Entry { log_id: log_id(7, 1, index), payload };
        AppendEntriesRequest {
            vote: Vote::new_committed(7, 1),
            prev_log_id: Some(log_id(6, 2, 9)),
            leader_commit: None,
            entries: vec![
                entry(10, EntryPayload::Blank),
                entry(11, EntryPayload::Normal(Payload(Bytes::from_static(b"bytes as they are")))),
                entry(12, EntryPayload::Membership(membership())),
            ],
        }
    }

    #[test]
    fn an_append_request_round_trips() {
        let sent = append();
        let got: AppendEntriesRequest<TypeConfig> = decode(encode(&sent)).expect("decodes");
        assert_eq!((got.vote, got.prev_log_id, got.leader_commit), (sent.vote, sent.prev_log_id, sent.leader_commit));
        assert_eq!(got.entries, sent.entries);
    }

    #[test]
    fn responses_votes_and_snapshot_headers_round_trip() {
        for answer in [
            Ok(None),
            Ok(Some(log_id(1, 2, 3))),
            Err(StreamAppendError::Conflict(log_id(4, 5, 6))),
            Err(StreamAppendError::HigherVote(Vote::new(9, 9))),
        ] {
            assert_eq!(decode::<AppendResponse>(encode(&AppendResponse(answer.clone()))), Ok(AppendResponse(answer)));
        }
        let vote = VoteMessage { vote: Vote::new(3, 1), last_log_id: None, is_transfer: true };
        assert_eq!(decode(encode(&vote)), Ok(vote));
        let transfer = TransferLeaderRequest::<TypeConfig>::new(Vote::new_committed(3, 1), 2, Some(log_id(3, 1, 4)));
        assert_eq!(decode(encode(&transfer)), Ok(transfer));
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(1, 1, 50)),
            last_membership: StoredMembership::new(Some(log_id(1, 1, 2)), membership()),
        };
        let header = SnapshotHeader { vote: Vote::new_committed(1, 1), meta };
        assert_eq!(decode(encode(&header)), Ok(header));
        let empty = StoredMembership::default();
        assert_eq!(decode(encode(&empty)), Ok(empty));
    }

    #[test]
    fn a_leadership_transfer_overrides_only_the_previous_terms_lease() {
        let (leader, later_leader) = (Vote::new_committed(3, 1), Vote::new_committed(4, 3));
        let election = VoteRequest::<TypeConfig>::new(Vote::new(4, 2), Some(log_id(3, 1, 9)));
        let transfer = VoteRequest { leadership_transfer_from: Some(leader), ..election.clone() };
        assert_eq!(VoteMessage::from(transfer.clone()).into_request(leader), transfer);
        assert_eq!(VoteMessage::from(transfer).into_request(later_leader), election);
        assert_eq!(VoteMessage::from(election.clone()).into_request(leader), election);
    }

    #[test]
    fn a_corrupted_byte_fails_the_checksum() {
        let sealed = seal(&Vote::new_committed(7, 300));
        assert_eq!(open(sealed.clone()), Ok(Vote::new_committed(7, 300)));
        for at in 0..sealed.data.len() {
            let mut data = sealed.data.to_vec();
            data[at] ^= 1;
            assert_eq!(open::<Vote>(PeerBytes { data: data.into(), ..sealed.clone() }), Err(WireError::Changed));
        }
    }

    #[test]
    fn a_truncated_or_padded_message_is_rejected() {
        let whole = encode(&append());
        for len in 0..whole.len() {
            assert!(decode::<AppendEntriesRequest<TypeConfig>>(whole.slice(..len)).is_err(), "cut to {len} bytes");
        }
        let mut longer = BytesMut::from(&whole[..]);
        longer.put_u8(0);
        let refused = decode::<AppendEntriesRequest<TypeConfig>>(longer.freeze()).map(|_| ());
        assert_eq!(refused, Err(WireError::Trailing(1)));
        let mut foreign = BytesMut::from(&whole[..]);
        foreign[0] = 9;
        assert_eq!(decode::<AppendEntriesRequest<TypeConfig>>(foreign.freeze()).map(|_| ()), Err(WireError::Format(9)));
    }
}
