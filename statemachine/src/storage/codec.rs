//! The bytes of entries, records and their keys, which `image` and `snapshot` store. `encoding` makes those of a value.
//!
//! | what | layout (integers little-endian) |
//! |---|---|
//! | log entry | codec u8, schema u16, head, then for each command: the length of its tail, its tail, the command |
//! | log entry below schema 7 | codec u8, schema u16, head, commands, then for each command that has a tail: its index u64, its tail |
//! | stored value | codec u8, schema u16, hash u128 of (tag, key, codec, schema, payload), payload |
//! | record | its fields of the first release, then its tail |
//! | key | tag u8, then the record's key, big-endian |
//!
//! A tail holds the fields that a struct gained since the first release (`extension`). The schema is the feature level
//! that a binary must know to read the bytes. Among stored values, only the image's head has a schema above the first.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::command::{Cmd, Command, Entry};
use crate::encoding::extension::{self, Tail};
pub use crate::encoding::{CODEC, CodecError, MAX_RECORD_BYTES};
use crate::encoding::{LEVEL, put, put_bytes, take, take_bytes};
use crate::id::*;
use crate::record::{Account, NameKey, Period};

/// The schema that the first release can read.
pub const SCHEMA: u16 = 1;

/// The schema from which on a tail precedes its command. One that follows all commands is found only by decoding them,
/// so its command is decoded twice, and from this level on nearly every submission has a tail.
const TAILS_FIRST: u16 = 7;

/// Largest encoded entry, in bytes. The proposer packs at most 2 MiB; plans and registrations have lower bounds of
/// their own.
pub const MAX_ENTRY_BYTES: usize = 4 << 20;

/// Maximum number of commands of an entry, far above what the proposer packs. One of three bytes takes a hundred in
/// memory.
const MAX_ENTRY_COMMANDS: u64 = 1 << 18;

const ENTRY_HEAD: usize = 3;
const VALUE_HEAD: usize = ENTRY_HEAD + 16;

/// The table of a record: the first byte of its key. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Tag {
    Meta = 0,
    Job = 1,
    Body = 2,
    Task = 3,
    Lease = 4,
    Node = 5,
    Alloc = 6,
    Class = 7,
    Tenant = 8,
    Queue = 9,
    Session = 10,
    Lock = 11,
    Request = 12,
    Ended = 13,
    Bucket = 14,
    Name = 15,
    GpuToken = 16,
    /// Jobs that left memory; key (bucket, job).
    History = 17,
    Event = 18,
    Priority = 19,
    Claim = 20,
    Reservation = 21,
    Runs = 22,
    LastUse = 23,
    Person = 24,
    AccessToken = 25,
    RemovedMachine = 26,
    Audit = 27,
    UserKey = 28,
    Spent = 29,
    Waits = 30,
    Totals = 31,
    Partner = 32,
    Guest = 33,
    Upload = 34,
    GpuTime = 35,
    NodeCapacity = 36,
    Checkpoints = 37,
    Service = 38,
    Removal = 39,
    KeptServiceName = 40,
    Rule = 41,
}

// ------------------------------------------------------------------------------------------------------- log entries

/// The payload of one log entry.
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    let Entry { level, clock_ms, wall_ms, salt, cmds } = entry;
    let head = EntryHead { level: *level, clock_ms: *clock_ms, wall_ms: *wall_ms, salt: *salt };
    encode_entry_of(&head, &cmds.iter().map(EncodedCmd::new).collect::<Vec<_>>())
}

/// An entry without its commands; see [`Entry`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct EntryHead {
    pub level: u16,
    pub clock_ms: u64,
    pub wall_ms: i64,
    pub salt: u64,
}

/// An encoded command. Commands are encoded once, before the proposer knows which entry takes them.
#[derive(Clone, Debug)]
pub struct EncodedCmd {
    released: Vec<u8>,
    tail: Tail,
    /// Feature level of the command's variant.
    level: u16,
}

impl EncodedCmd {
    pub fn new(cmd: &Cmd) -> Self {
        let mut released = Vec::with_capacity(512);
        let tail = extension::written(|| put(cmd, &mut released));
        Self { released, tail, level: cmd.body.level() }
    }

    /// Bytes that the command adds to an entry.
    #[expect(clippy::len_without_is_empty, reason = "no command is empty")]
    pub fn len(&self) -> usize {
        self.released.len() + self.tail.bytes.len()
    }

    /// Checks that replicas can read the command. Once committed, an unreadable one would stop them all, at every start.
    pub fn verify(&self) -> Result<(), CodecError> {
        let head = EntryHead { level: LEVEL, clock_ms: 0, wall_ms: 0, salt: 0 };
        read_entry(&encode_entry_of(&head, std::slice::from_ref(self))).map(drop)
    }

    /// The part of the command that needs the highest feature level, and that level.
    pub fn needs(&self) -> (&'static str, u16) {
        let of_variant = ("this command", self.level);
        let of_field = self.tail.newest.map(|field| (field.name, field.level));
        of_field.filter(|(_, level)| *level > self.level).unwrap_or(of_variant)
    }
}

/// Writes the same bytes as [`encode_entry`] for an entry of this head and these commands.
pub fn encode_entry_of(head: &EntryHead, cmds: &[EncodedCmd]) -> Vec<u8> {
    const MAX_HEAD_BYTES: usize = 64;
    let mut out = Vec::with_capacity(MAX_HEAD_BYTES + cmds.iter().map(EncodedCmd::len).sum::<usize>());
    let schema = cmds.iter().map(|cmd| cmd.needs().1).max().unwrap_or(SCHEMA);
    put_head(schema, &mut out);
    // bincode writes a struct as its fields in a row, and a list as its length (u64) and its items.
    put(head, &mut out);
    put(&(cmds.len() as u64), &mut out);
    for cmd in cmds {
        if schema >= TAILS_FIRST {
            put_bytes(&cmd.tail.bytes, &mut out);
        }
        out.extend_from_slice(&cmd.released);
    }
    if schema < TAILS_FIRST {
        for (index, cmd) in (0u64..).zip(cmds).filter(|(_, cmd)| !cmd.tail.bytes.is_empty()) {
            put(&index, &mut out);
            put_bytes(&cmd.tail.bytes, &mut out);
        }
    }
    out
}

/// An entry that is ready to be applied.
pub struct DecodedEntry {
    pub(crate) entry: Entry,
    /// For each command that has a request id, the [`digest`] of its body.
    pub(crate) digests: Vec<Option<u128>>,
}

impl DecodedEntry {
    pub fn entry(&self) -> &Entry {
        &self.entry
    }
}

impl From<Entry> for DecodedEntry {
    fn from(entry: Entry) -> Self {
        let digests = entry.cmds.iter().map(|cmd| cmd.request.map(|_| digest(&cmd.body))).collect();
        Self { entry, digests }
    }
}

/// Distinguishes a retry from a different request with the same ID: xxh3-128 of the canonical bytes.
pub(crate) fn digest(command: &Command) -> u128 {
    let mut bytes = Vec::with_capacity(512);
    canonical(command, &mut bytes);
    xxh3_128(&bytes)
}

/// [`read_entry`] without the digests.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, CodecError> {
    read_entry(bytes).map(|logged| logged.entry)
}

/// Reads what [`encode_entry`] wrote. Memory use is at most a small multiple of the bytes' length, even for hostile
/// bytes. A command's body and its tail are its canonical bytes, so its digest needs no new encoding.
pub fn read_entry(bytes: &[u8]) -> Result<DecodedEntry, CodecError> {
    if bytes.len() > MAX_ENTRY_BYTES {
        return Err(CodecError::Long { len: bytes.len(), limit: MAX_ENTRY_BYTES });
    }
    let (schema, mut rest) = after_head(bytes, ENTRY_HEAD)?;
    let ((head, count), _) = next::<(EntryHead, u64)>(&mut rest)?;
    if count > MAX_ENTRY_COMMANDS {
        return Err(CodecError::Payload(format!("it has {count} commands, the limit is {MAX_ENTRY_COMMANDS}")));
    }
    // Size the allocation for submissions, the most common command, each of which exceeds 128 bytes.
    let likely = (count as usize).min(rest.len() / 128);
    let mut cmds = Vec::with_capacity(likely);
    let mut bodies = Vec::with_capacity(likely);
    let mut needs = SCHEMA;
    for _ in 0..count {
        let tail = if schema >= TAILS_FIRST { take_bytes(&mut rest)? } else { &[] };
        let request = next_request(&mut rest)?;
        let (actor, _) = next(&mut rest)?;
        let ((body, released), level) = extension::read(tail, || next(&mut rest))?;
        needs = needs.max(level);
        cmds.push(Cmd { request, actor, body });
        bodies.push((released, tail));
    }
    if schema >= TAILS_FIRST && !rest.is_empty() {
        return Err(CodecError::Trailing(rest.len()));
    }
    for (index, tail) in tails(rest)? {
        let found = usize::try_from(index).ok().and_then(|at| cmds.get_mut(at).zip(bodies.get_mut(at)));
        let (cmd, (released, own_tail)) =
            found.ok_or_else(|| CodecError::Payload("a tail belongs to no command".to_owned()))?;
        let ((whole, _), level) = extension::read(tail, || take(released))?;
        needs = needs.max(level);
        cmd.body = whole;
        *own_tail = tail;
    }
    // A command's level can depend on the values in its tail.
    let needs = cmds.iter().map(|cmd| cmd.body.level()).fold(needs, u16::max);
    // Without this check, an entry cut off before its tails would pass for one without tails.
    if needs != schema {
        return Err(CodecError::Payload(format!("its commands need schema {needs}, it names {schema}")));
    }
    let digests = cmds
        .iter()
        .zip(bodies)
        .map(|(cmd, (released, tail))| cmd.request.map(|_| hash_parts([released, tail])))
        .collect();
    let EntryHead { level, clock_ms, wall_ms, salt } = head;
    Ok(DecodedEntry { entry: Entry { level, clock_ms, wall_ms, salt, cmds }, digests })
}

/// Takes a value of an entry off the front of `rest`. Also returns its bytes.
fn next<'a, T: DeserializeOwned>(rest: &mut &'a [u8]) -> Result<(T, &'a [u8]), CodecError> {
    let (value, used) = take(rest)?;
    let bytes;
    (bytes, *rest) = rest.split_at(used);
    Ok((value, bytes))
}

/// Like `next`, specialized for a request id, which serde would read byte by byte.
fn next_request(rest: &mut &[u8]) -> Result<Option<RequestId>, CodecError> {
    const SOME: u8 = 1;
    let Some(([SOME, id @ ..], behind)) = rest.split_first_chunk::<17>() else { return Ok(next(rest)?.0) };
    *rest = behind;
    Ok(Some(RequestId(*id)))
}

/// The tails behind an entry's commands, each with the index of its command.
fn tails(mut rest: &[u8]) -> Result<Vec<(u64, &[u8])>, CodecError> {
    let mut tails: Vec<(u64, &[u8])> = Vec::new();
    while !rest.is_empty() {
        let trailing = CodecError::Trailing(rest.len());
        match next::<u64>(&mut rest).and_then(|(index, _)| Ok((index, take_bytes(&mut rest)?))) {
            Ok((index, tail)) if !tail.is_empty() && tails.last().is_none_or(|(last, _)| *last < index) => {
                tails.push((index, tail));
            }
            _ => return Err(trailing),
        }
    }
    Ok(tails)
}

// ------------------------------------------------------------------------------------------------------ stored values

/// Encodes a record as it is stored under `key` of table `tag`.
pub fn encode_value<T: Serialize>(tag: Tag, key: &[u8], value: &T) -> Vec<u8> {
    let mut payload = Vec::with_capacity(256);
    canonical(value, &mut payload);
    seal(SCHEMA, tag, key, &payload)
}

/// Reads what [`encode_value`] wrote under the same tag and key.
pub fn decode_value<T: DeserializeOwned>(tag: Tag, key: &[u8], bytes: &[u8]) -> Result<T, CodecError> {
    decode_record(open_sealed(tag, key, bytes)?)
}

/// Wraps a payload as a stored value: codec, schema and a hash that also covers tag and key.
pub fn seal(schema: u16, tag: Tag, key: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(VALUE_HEAD + payload.len());
    put_head(schema, &mut out);
    let hash = hash_parts([&[tag as u8], key, &out[..], payload]);
    out.extend_from_slice(&hash.to_le_bytes());
    out.extend_from_slice(payload);
    out
}

/// The payload of a stored value. The checksum is verified first: an unknown codec or schema with a good checksum means
/// a newer binary, not damage.
pub fn open_sealed<'a>(tag: Tag, key: &[u8], bytes: &'a [u8]) -> Result<&'a [u8], CodecError> {
    if bytes.len() < VALUE_HEAD {
        return Err(CodecError::Short { len: bytes.len(), least: VALUE_HEAD });
    }
    let (head, payload) = (&bytes[..ENTRY_HEAD], &bytes[VALUE_HEAD..]);
    let stored = u128::from_le_bytes(bytes[ENTRY_HEAD..VALUE_HEAD].try_into().expect("a slice of 16 bytes"));
    let found = hash_parts([&[tag as u8], key, head, payload]);
    if stored != found {
        return Err(CodecError::Checksum { stored, found });
    }
    Ok(after_head(bytes, VALUE_HEAD)?.1)
}

/// Hash of a record: xxh3-128 over table tag, key bytes and canonical bytes, in this order.
pub fn hash_row(tag: Tag, key: &[u8], canonical: &[u8]) -> u128 {
    hash_parts([&[tag as u8], key, canonical])
}

/// A reusable buffer with a record's tag, key and canonical bytes, contiguous as [`hash_row`] hashes them.
#[derive(Default)]
pub(crate) struct EncodedRow {
    bytes: Vec<u8>,
    key_end: usize,
}

impl EncodedRow {
    pub fn set<K: StoredKey, V: Serialize>(&mut self, tag: Tag, key: &K, record: &V) {
        self.bytes.clear();
        self.bytes.push(tag as u8);
        key.put(&mut self.bytes);
        self.key_end = self.bytes.len();
        canonical(record, &mut self.bytes);
    }

    pub fn key(&self) -> &[u8] {
        &self.bytes[1..self.key_end]
    }

    pub fn canonical(&self) -> &[u8] {
        &self.bytes[self.key_end..]
    }

    pub fn hash(&self) -> u128 {
        xxh3_128(&self.bytes)
    }
}

fn hash_parts<const N: usize>(parts: [&[u8]; N]) -> u128 {
    const INLINE: usize = 1_024;
    let len = parts.iter().map(|part| part.len()).sum();
    if len > INLINE {
        let mut hasher = Xxh3::new();
        parts.iter().for_each(|part| hasher.update(part));
        return hasher.digest128();
    }
    // Nearly all records are small: for them a flat buffer avoids the set-up cost of the streaming hasher.
    let mut flat = [0u8; INLINE];
    let mut end = 0;
    for part in parts {
        flat[end..end + part.len()].copy_from_slice(part);
        end += part.len();
    }
    xxh3_128(&flat[..len])
}

/// Appends the canonical bytes of a record: its fields of the first release, then its tail.
pub fn canonical<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    let tail = extension::written(|| put(value, out));
    out.extend_from_slice(&tail.bytes);
}

/// Reads a record from its canonical bytes; all bytes must be used.
pub fn decode_record<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.len() > MAX_RECORD_BYTES {
        return Err(CodecError::Long { len: bytes.len(), limit: MAX_RECORD_BYTES });
    }
    let (value, used) = take::<T>(bytes)?;
    match &bytes[used..] {
        [] => Ok(value),
        tail => extension::read(tail, || take::<T>(bytes).map(|(value, _)| value)).map(|(value, _)| value),
    }
}

fn put_head(schema: u16, out: &mut Vec<u8>) {
    out.push(CODEC);
    out.extend_from_slice(&schema.to_le_bytes());
}

/// The schema, and the bytes after a head of `head` bytes.
fn after_head(bytes: &[u8], head: usize) -> Result<(u16, &[u8]), CodecError> {
    if bytes.len() < head {
        return Err(CodecError::Short { len: bytes.len(), least: head });
    }
    if bytes[0] != CODEC {
        return Err(CodecError::Codec(bytes[0]));
    }
    let schema = u16::from_le_bytes([bytes[1], bytes[2]]);
    if schema > LEVEL {
        return Err(CodecError::Schema(schema));
    }
    Ok((schema, &bytes[head..]))
}

// --------------------------------------------------------------------------------------------------------------- keys

/// A key of a table. Its bytes sort in the same order as the key.
pub trait StoredKey: Ord + Clone {
    fn put(&self, out: &mut Vec<u8>);
    /// `None` if the bytes are not a valid key of this table.
    fn take(bytes: &[u8]) -> Option<Self>;

    fn bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16);
        self.put(&mut out);
        out
    }
}

macro_rules! integer_key {
    ($($key:ty: $inner:ty, $get:expr, $make:expr;)*) => {
        $(impl StoredKey for $key {
            fn put(&self, out: &mut Vec<u8>) {
                let get: fn(&$key) -> $inner = $get;
                out.extend_from_slice(&get(self).to_be_bytes());
            }

            fn take(bytes: &[u8]) -> Option<Self> {
                let make: fn($inner) -> $key = $make;
                Some(make(<$inner>::from_be_bytes(bytes.try_into().ok()?)))
            }
        })*
    };
}

integer_key! {
    u64: u64, |key| *key, |raw| raw;
    u32: u32, |key| *key, |raw| raw;
    JobId: u64, |key| key.0, JobId;
    Token: u64, |key| key.0, Token;
    SessionId: u64, |key| key.0, SessionId;
    ReservationId: u64, |key| key.0, ReservationId;
    NodeId: u32, |key| key.0, NodeId;
    ClassId: u32, |key| key.0, ClassId;
    TenantId: u32, |key| key.0, TenantId;
    UserId: u32, |key| key.0, UserId;
    QueueId: u16, |key| key.0, QueueId;
    RequestId: u128, |key| u128::from_be_bytes(key.0), |raw| RequestId(raw.to_be_bytes());
    GpuUuid: u128, |key| u128::from_be_bytes(key.0), |raw| GpuUuid(raw.to_be_bytes());
}

impl StoredKey for TaskKey {
    fn put(&self, out: &mut Vec<u8>) {
        self.job.put(out);
        self.index.put(out);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (job, index) = bytes.split_at_checked(8)?;
        Some(Self { job: JobId::take(job)?, index: u32::take(index)? })
    }
}

impl StoredKey for crate::record::GuestKey {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.home);
        out.push(u8::from(self.is_filed));
        self.loan.put(out);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (home, [filed @ (0 | 1), loan @ ..]) = bytes.split_first_chunk()? else { return None };
        Some(Self { home: *home, is_filed: *filed == 1, loan: Token::take(loan)? })
    }
}

impl StoredKey for MachineKey {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl StoredKey for String {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        String::from_utf8(bytes.to_vec()).ok()
    }
}

/// The names of tenants and GPU types have no zero byte.
impl StoredKey for Account {
    fn put(&self, out: &mut Vec<u8>) {
        let (kind, day) = match self.period {
            Period::Month(first) => (0, first),
            Period::Day(day) => (1, day),
        };
        out.push(kind);
        day.put(out);
        out.extend_from_slice([self.tenant.as_str(), &self.gpu_type, &self.user].join("\0").as_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let (day, names) = rest.split_at_checked(4)?;
        let period = [Period::Month, Period::Day].get(usize::from(*kind))?(u32::take(day)?);
        let mut names = std::str::from_utf8(names).ok()?.splitn(3, '\0').map(str::to_owned);
        Some(Self { period, tenant: names.next()?, gpu_type: names.next()?, user: names.next()? })
    }
}

impl StoredKey for NameKey {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            NameKey::User(id) => {
                out.push(0);
                id.0.put(out);
            }
            NameKey::GpuType(id) => {
                out.push(1);
                out.extend_from_slice(&id.0.to_be_bytes());
            }
            NameKey::Node(id) => {
                out.push(2);
                id.0.put(out);
            }
            NameKey::Tenant(id) => {
                out.push(3);
                id.0.put(out);
            }
        }
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (0, id) => Some(NameKey::User(UserId(u32::take(id)?))),
            (1, id) => Some(NameKey::GpuType(GpuTypeId(u16::from_be_bytes(id.try_into().ok()?)))),
            (2, id) => Some(NameKey::Node(NodeId(u32::take(id)?))),
            (3, id) => Some(NameKey::Tenant(TenantId(u32::take(id)?))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry() -> Entry {
        let owner = "o".repeat(40);
        let cmd = Cmd { request: None, actor: "ann".into(), body: Command::OpenSession { owner, ttl_ms: 1 << 40 } };
        Entry { level: 1, clock_ms: 5, wall_ms: -5, salt: u64::MAX, cmds: vec![cmd; 3] }
    }

    #[test]
    fn verify_rejects_a_command_with_the_wrong_feature_level() {
        let cmd = EncodedCmd::new(&entry().cmds[0]);
        assert_eq!(cmd.verify(), Ok(()));
        assert!(matches!(EncodedCmd { level: LEVEL, ..cmd }.verify(), Err(CodecError::Payload(_))));
    }

    #[test]
    fn decoding_a_log_entry_accepts_only_its_exact_encoding() {
        let bytes = encode_entry(&entry());
        assert_eq!(decode_entry(&bytes), Ok(entry()));
        for len in 0..bytes.len() {
            assert!(decode_entry(&bytes[..len]).is_err(), "{len} bytes");
        }
        assert_eq!(decode_entry(&[&bytes[..], &[0]].concat()), Err(CodecError::Trailing(1)));
        assert_eq!(decode_entry(&[&[2], &bytes[1..]].concat()), Err(CodecError::Codec(2)));
        let newer = LEVEL + 1;
        let of_newer = [&[CODEC][..], &newer.to_le_bytes(), &bytes[3..]].concat();
        assert_eq!(decode_entry(&of_newer), Err(CodecError::Schema(newer)));
        let long = CodecError::Long { len: MAX_ENTRY_BYTES + 1, limit: MAX_ENTRY_BYTES };
        assert_eq!(decode_entry(&vec![1; MAX_ENTRY_BYTES + 1]), Err(long));
    }

    /// Names and bytes of the entries whose format is frozen.
    fn golden_entries() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
        let lines = include_str!("../../tests/golden/entries.hex").lines().filter(|line| !line.starts_with('#'));
        lines.filter_map(|line| line.split_once(' ')).map(|(name, hex)| {
            let pairs = hex.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).expect("hex"));
            (name, pairs.map(|pair| u8::from_str_radix(pair, 16).expect("hex")).collect())
        })
    }

    /// Replicas of earlier releases encode the body again, and all must store the same digest.
    #[test]
    fn command_digests_from_log_bytes_match_those_from_reencoding() {
        for schema in [TAILS_FIRST - 1, LEVEL] {
            let cmds = golden_entries().flat_map(|(_, bytes)| decode_entry(&bytes).expect("it decodes").cmds);
            let cmds = cmds.filter(|cmd| EncodedCmd::new(cmd).needs().1 <= schema);
            let with_and_without =
                |cmd: Cmd| [Some(RequestId([7; 16])), None].map(|request| Cmd { request, ..cmd.clone() });
            let entry = Entry { cmds: cmds.flat_map(with_and_without).collect(), ..entry() };
            let with_tail = entry.cmds.iter().filter(|cmd| !EncodedCmd::new(cmd).tail.bytes.is_empty()).count();
            assert!(with_tail > 10 && entry.cmds.len() - with_tail > 100, "{with_tail} of {}", entry.cmds.len());
            let bytes = encode_entry(&entry);
            assert_eq!(bytes[1..ENTRY_HEAD], schema.to_le_bytes());
            let read = read_entry(&bytes).expect("it decodes");
            assert_eq!(read.entry, entry);
            assert_eq!(read.digests, DecodedEntry::from(entry).digests);
        }
    }

    #[test]
    fn bytes_cut_off_or_appended_are_detected_in_both_layouts() {
        for (name, bytes) in golden_entries() {
            // In the older layout, only the log's checksum notices a cut that leaves the schema true.
            if bytes[1] >= TAILS_FIRST as u8 || name == "submit_job.nice" {
                for len in 0..bytes.len() {
                    assert!(decode_entry(&bytes[..len]).is_err(), "{len} bytes of {name}");
                }
            }
            for appendix in [&[0][..], &[9, 1, 1], &[0, 4, 1, 0, 1, 0]] {
                assert!(decode_entry(&[&bytes[..], appendix].concat()).is_err(), "{appendix:?} behind {name}");
            }
        }
    }

    #[test]
    fn extension_fields_round_trip() {
        let (_, bytes) = golden_entries().find(|(name, _)| *name == "submit_job.nice").expect("a sample");
        let entry = decode_entry(&bytes).expect("it decodes");
        let nice = |cmd: &Cmd| match &cmd.body {
            Command::SubmitJob(submit) => submit.spec.nice(),
            _ => 0,
        };
        let nices: Vec<i16> = entry.cmds.iter().map(nice).collect();
        assert!(nices.chunks(2).all(|pair| pair == [0, -300]), "{nices:?}");
        assert_eq!(EncodedCmd::new(&entry.cmds[0]).needs().1, 1);
        assert_eq!(EncodedCmd::new(&entry.cmds[1]).needs(), ("nice", 2));
    }

    #[test]
    fn pre_encoded_commands_produce_the_same_entry_bytes() {
        for count in [0, 1, 3, 250, 251, 1_000] {
            let entry = Entry { cmds: vec![entry().cmds[0].clone(); count], ..entry() };
            let Entry { level, clock_ms, wall_ms, salt, .. } = entry;
            let cmds: Vec<EncodedCmd> = entry.cmds.iter().map(EncodedCmd::new).collect();
            let head = EntryHead { level, clock_ms, wall_ms, salt };
            assert_eq!(encode_entry_of(&head, &cmds), encode_entry(&entry), "{count} commands");
        }
    }

    #[test]
    fn a_huge_length_prefix_is_rejected_without_allocating() {
        // A head, then 2^63 commands; and a head with one command whose actor has 2^62 bytes.
        for hostile in [&[0xfd, 0, 0, 0, 0, 0, 0, 0, 0x80][..], &[1, 0, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0x40]] {
            let bytes = [&[CODEC, SCHEMA as u8, 0, 1, 5, 9, 7], hostile].concat();
            assert!(matches!(decode_entry(&bytes), Err(CodecError::Payload(_))));
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>, schema in SCHEMA..=LEVEL) {
            let framed = [&[CODEC, schema as u8, 0], &bytes[..]].concat();
            if let Ok(entry) = decode_entry(&framed) {
                prop_assert!(entry.cmds.len() <= bytes.len());
            }
            let _ = decode_record::<crate::record::Lease>(&bytes);
            let _ = decode_value::<crate::record::Node>(Tag::Node, &[], &bytes);
        }

        #[test]
        fn stored_keys_round_trip_and_sort_like_their_bytes(
            left: (u64, u32), right: (u64, u32), text: String, other: String
        ) {
            let key = |(job, index)| TaskKey { job: JobId(job), index };
            let (left, right) = (key(left), key(right));
            prop_assert_eq!(left.cmp(&right), left.bytes().cmp(&right.bytes()));
            prop_assert_eq!(TaskKey::take(&left.bytes()), Some(left));
            prop_assert_eq!(text.cmp(&other), StoredKey::bytes(&text).cmp(&StoredKey::bytes(&other)));
            prop_assert_eq!(String::take(&StoredKey::bytes(&text)), Some(text));
            let names = [NameKey::User(UserId(left.index)), NameKey::GpuType(GpuTypeId(right.index as u16))];
            prop_assert!(names[0].bytes() < names[1].bytes());
            prop_assert_eq!(names.map(|name| NameKey::take(&name.bytes())), names.map(Some));
            prop_assert_eq!(NameKey::take(&[2, 0, 0]), None);
        }
    }
}
