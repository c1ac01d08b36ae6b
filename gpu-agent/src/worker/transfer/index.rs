//! Records what a shard of a checkpoint or an input cannot hold in its tree: deletions, exact times, and which entries
//! the attempt wrote. A record is `STATE MODE SECONDS NANOSECONDS PATH` and a NUL. The manifest's origin comes first.
//!
//! A stored sparse file also has `holes:BOUND,BOUND,... PATH` and a NUL, with the bounds of its `FileMap`. During a
//! restore, a node's own shard gets `own:PATH` and a NUL for each path at which another node wrote something else.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::worker::file_map::FileMap;
use crate::worker::manifest::ORIGIN_PREFIX;

/// At the top of the shard.
pub const FILE: &str = ".ares-checkpoint";
const HOLES_PREFIX: &[u8] = b"holes:";
const OWN_PREFIX: &[u8] = b"own:";

/// Relative to the start of the attempt. If nodes disagree, the greatest wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Unchanged = 0,
    Deleted = 1,
    Written = 2,
}

#[derive(Clone, Copy)]
pub(super) struct Record {
    pub state: State,
    pub mode: u32,
    /// Seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl Record {
    pub const DELETED: Self = Self { state: State::Deleted, mode: 0, modified: (0, 0) };

    pub fn new(state: State, meta: &Metadata) -> Self {
        Self { state, mode: meta.mode(), modified: (meta.mtime(), meta.mtime_nsec()) }
    }

    pub fn encode(self, path: &Path) -> Vec<u8> {
        let fields = format!("{} {} {} {} ", self.state as u8, self.mode, self.modified.0, self.modified.1);
        [fields.as_bytes(), path.as_os_str().as_bytes(), b"\0"].concat()
    }

    fn decode(bytes: &[u8]) -> Option<(PathBuf, Self)> {
        let mut fields = bytes.splitn(5, |byte| *byte == b' ');
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse::<i64>().ok();
        let state = *[State::Unchanged, State::Deleted, State::Written].get(usize::try_from(number()?).ok()?)?;
        let record = Self { state, mode: number()?.try_into().ok()?, modified: (number()?, number()?) };
        Some((OsStr::from_bytes(fields.next()?).into(), record))
    }
}

#[derive(Default)]
pub(super) struct Index {
    pub origin: Vec<u8>,
    pub records: BTreeMap<PathBuf, Record>,
    /// See [`encode_own`].
    pub own_paths: BTreeSet<PathBuf>,
}

/// Reads the concatenated indexes of some shards. The last one that wrote a path wins.
pub(super) fn read(file: File) -> io::Result<Index> {
    let mut index = Index::default();
    for bytes in BufReader::new(file).split(0) {
        let bytes = bytes?;
        if bytes.starts_with(ORIGIN_PREFIX) {
            index.origin = [bytes.as_slice(), b"\0"].concat();
            continue;
        }
        if bytes.starts_with(HOLES_PREFIX) {
            continue;
        }
        if let Some(path) = bytes.strip_prefix(OWN_PREFIX) {
            index.own_paths.insert(OsStr::from_bytes(path).into());
            continue;
        }
        let (path, new) = Record::decode(&bytes).ok_or_else(|| io::Error::other("its index is malformed"))?;
        let old = index.records.entry(path).or_insert(new);
        if new.state == State::Written || (new.state, new.modified) > (old.state, old.modified) {
            *old = new;
        }
    }
    Ok(index)
}

/// Says that what this node wrote at and below the path is not for the other nodes.
pub(super) fn encode_own(path: &Path) -> Vec<u8> {
    [OWN_PREFIX, path.as_os_str().as_bytes(), b"\0"].concat()
}

pub(super) fn encode_holes(path: &Path, map: &FileMap) -> Vec<u8> {
    let bounds: Vec<String> = map.bounds().iter().map(u64::to_string).collect();
    [HOLES_PREFIX, bounds.join(",").as_bytes(), b" ", path.as_os_str().as_bytes(), b"\0"].concat()
}

/// The bounds of the holes of each sparse file. A damaged record is left out, since the tree's digest reveals it.
pub(super) fn read_holes(file: File) -> io::Result<HashMap<PathBuf, Vec<u64>>> {
    let decode = |record: &[u8]| {
        let mut fields = record.strip_prefix(HOLES_PREFIX)?.splitn(2, |byte| *byte == b' ');
        let bounds: Option<_> = str::from_utf8(fields.next()?).ok()?.split(',').map(|it| it.parse().ok()).collect();
        Some((PathBuf::from(OsStr::from_bytes(fields.next()?)), bounds?))
    };
    let mut holes = HashMap::new();
    for record in BufReader::new(file).split(0) {
        holes.extend(decode(&record?));
    }
    Ok(holes)
}
