//! Opens a log, and distinguishes a torn write (truncated with a warning) from corruption (an error with file and
//! offset). Nothing on disk changes until all checks have passed.
//!
//! An invalid frame in a closed segment is corruption. In the last segment it is corruption if a later valid frame
//! shows that it had been synced; otherwise neither it nor anything after it was acknowledged. Trailing zeros in the
//! last segment are preallocated space.

use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{FlockOperation, flock};

use super::disk_space::is_zero;
use super::durable_offset::{DurableOffset, DurableOffsetFile};
use super::frame::{self, Base, Frame, Kind};
use super::segment::{Segment, SegmentFile};
use super::view::{FramePosition, View};
use super::vote::{StoredVote, VoteFiles};
use super::{LogError, Options, Record, Vote, disk_reserve};
use crate::data_dir::handle::OpenDir;

/// Attempts to lock the directory, over 300 ms in total.
const MAX_LOCK_ATTEMPTS: u32 = 30;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// An opened log: everything in it is durable.
pub(super) struct Recovered {
    pub view: View,
    /// Oldest first. The last one is written to, and there is always one.
    pub segments: VecDeque<Segment>,
    pub votes: VoteFiles,
    /// Locked while the log is open.
    pub dir: OpenDir,
}

pub(super) fn open(dir: &Path, options: &Options) -> Result<Recovered, LogError> {
    std::fs::create_dir_all(dir).map_err(LogError::io("create", dir))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        File::open(parent).and_then(|it| it.sync_all()).map_err(LogError::io("sync", parent))?;
    }
    let locked = lock(dir)?;
    let (kept, orphans) = segment_numbers(dir)?;
    let (vote, known) = find_vote(dir, !kept.is_empty())?;
    let plan = replay(dir, &kept, vote, options)?;
    let known = known.max(DurableOffsetFile::read(dir).unwrap_or_default());
    check_durable(dir, &plan, known)?;
    commit(locked, options, plan, orphans, (vote, known))
}

/// Locks the directory, since only one process may write to it. Tries for a while: the last holder may be exiting, and
/// a process that it has just forked holds the lock, too, until its exec.
fn lock(dir: &Path) -> Result<OpenDir, LogError> {
    let open = OpenDir::open(dir).map_err(LogError::io("open", dir))?;
    for _ in 0..MAX_LOCK_ATTEMPTS {
        match flock(&open.file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(open),
            Err(rustix::io::Errno::WOULDBLOCK) => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(error) => return Err(LogError::io("lock", dir)(error.into())),
        }
    }
    Err(LogError::InUse { path: dir.to_owned() })
}

/// The newest segments without a gap, ascending, and the files before them. A purge removes the oldest files first, but
/// a removal may not have become durable. If a file in between was lost instead, the segments lack entries and are
/// refused.
fn segment_numbers(dir: &Path) -> Result<(Vec<u32>, Vec<PathBuf>), LogError> {
    let mut numbers = Vec::new();
    for item in std::fs::read_dir(dir).map_err(LogError::io("list", dir))? {
        let name = item.map_err(LogError::io("list", dir))?.file_name();
        numbers.extend(name.to_str().and_then(SegmentFile::number));
    }
    numbers.sort_unstable();
    let gap = numbers.windows(2).rposition(|pair| pair[0] + 1 != pair[1]);
    let kept = numbers.split_off(gap.map_or(0, |at| at + 1));
    Ok((kept, numbers.into_iter().map(|number| SegmentFile::path(dir, number)).collect()))
}

/// The vote, and how far the log was durable when the vote was saved.
fn find_vote(dir: &Path, has_log: bool) -> Result<(Option<Vote>, DurableOffset), LogError> {
    let lost = |what: &str| Err(LogError::VoteLost { path: dir.join("vote-a"), what: what.to_owned() });
    match (VoteFiles::inspect(dir)?, has_log) {
        (StoredVote::Vote(Some(_), _), false) => Err(LogError::damaged(dir, 0, "there is a vote but no log")),
        (StoredVote::Vote(vote, known), _) => Ok((vote, known)),
        (StoredVote::Blank, false) => Ok((None, DurableOffset::default())),
        (StoredVote::Blank, true) => lost("there is a log but no readable vote, neither here nor in vote-b"),
        (StoredVote::Bad, _) => lost("both copies of the vote, this one and vote-b, are damaged"),
    }
}

/// The changes that make the disk equal to what was recovered.
struct Plan {
    view: View,
    segments: VecDeque<Segment>,
    /// The last segment if its creation never finished. It holds no entries.
    partial_segment: Option<PathBuf>,
    /// Whether the last segment has a torn tail to truncate.
    cut: bool,
    /// The contents of the last segment.
    read: Bytes,
}

fn replay(dir: &Path, numbers: &[u32], vote: Option<Vote>, options: &Options) -> Result<Plan, LogError> {
    let mut plan = Plan {
        view: View::new(options.tail_bytes),
        segments: VecDeque::new(),
        partial_segment: None,
        cut: false,
        read: Bytes::new(),
    };
    for (at, &number) in numbers.iter().enumerate() {
        let file = SegmentFile::open(dir, number)?;
        let newest = at + 1 == numbers.len();
        let bytes = Bytes::from(std::fs::read(&file.path).map_err(LogError::io("read", &file.path))?);
        if newest && is_partly_created(&file, &bytes)? {
            if at == 0 && (vote.is_some() || number != 1) {
                return Err(LogError::damaged(
                    &file.path,
                    0,
                    "the only segment has no valid header, though the log was in use",
                ));
            }
            plan.partial_segment = Some(file.path);
            break;
        }
        let file = Arc::new(file);
        plan.view.segments.insert(number, file.clone());
        let segment = replay_segment(&mut plan.view, file, &bytes, newest)?;
        plan.cut = segment.size < bytes.len() as u64;
        plan.segments.push_back(segment);
        plan.read = bytes;
    }
    if let (Some(index), Some(first)) = (plan.view.missing_place(), plan.segments.front()) {
        let what = format!("entry {index} is in no segment: a segment before this one, or between others, is missing");
        return Err(LogError::damaged(&first.file.path, 0, what));
    }
    Ok(plan)
}

/// Fails if the log ends before the point up to which it was once durable.
fn check_durable(dir: &Path, plan: &Plan, known: DurableOffset) -> Result<(), LogError> {
    let end = plan
        .segments
        .back()
        .map(|last| DurableOffset { segment: last.file.number, offset: last.len })
        .unwrap_or_default();
    if end >= known {
        return Ok(());
    }
    let valid = if end.segment == known.segment { end.offset } else { 0 };
    let what = format!("it is valid up to here, but was durable up to {}: entries are lost", known.offset);
    Err(LogError::damaged(&SegmentFile::path(dir, known.segment), valid, what))
}

/// Whether the creation of the newest segment never finished: its header and base frame are synced before anything else
/// is written.
fn is_partly_created(file: &SegmentFile, bytes: &[u8]) -> Result<bool, LogError> {
    let head = frame::FILE_HEADER;
    let version = frame::file_version(bytes);
    if let Some(found) = version.filter(|found| *found != frame::VERSION) {
        return Err(LogError::Format { path: file.path.clone(), found, known: frame::VERSION });
    }
    let base = bytes.get(head..).and_then(|rest| Frame::decode(rest, file.number, head as u64));
    if version.is_some() && base.is_some() {
        return Ok(false);
    }
    if frame::synced_beyond(bytes, file.number, 0, 0) {
        return Err(LogError::damaged(&file.path, 0, "its header is not valid, but synced frames follow it"));
    }
    tracing::warn!(path = %file.path.display(), "removing an empty, partly created segment");
    Ok(true)
}

fn replay_segment(view: &mut View, file: Arc<SegmentFile>, bytes: &Bytes, newest: bool) -> Result<Segment, LogError> {
    match frame::file_version(bytes) {
        Some(frame::VERSION) => {}
        Some(found) => return Err(LogError::Format { path: file.path.clone(), found, known: frame::VERSION }),
        None => return Err(LogError::damaged(&file.path, 0, "its header is not valid")),
    }
    let size = bytes.len() as u64;
    let mut segment = Segment { len: frame::FILE_HEADER as u64, size, recorded: 0, max_index: None, file };
    while segment.len < size {
        let at = segment.len;
        let Some(found) = Frame::decode(&bytes[at as usize..], segment.file.number, at) else {
            if !newest || !is_zero(&bytes[at as usize..]) {
                judge_bad_frame(&segment.file, bytes, at, newest)?;
                segment.size = at;
            }
            break;
        };
        let place = FramePosition { segment: segment.file.number, offset: at as u32 };
        apply(view, &found, place, bytes).map_err(|what| LogError::damaged(&segment.file.path, at, what))?;
        if found.kind == Kind::Entry {
            segment.max_index = segment.max_index.max(Some(found.id.index));
        }
        segment.recorded = found.synced;
        segment.len += found.len() as u64;
    }
    if segment.len == frame::FILE_HEADER as u64 {
        return Err(LogError::damaged(&segment.file.path, segment.len, "it has no base frame"));
    }
    Ok(segment)
}

/// Decides whether a bad frame is damage (an error) or the end of what was written.
fn judge_bad_frame(file: &SegmentFile, bytes: &[u8], at: u64, newest: bool) -> Result<(), LogError> {
    if !newest {
        return Err(LogError::damaged(&file.path, at, "a frame is not valid in a closed segment"));
    }
    if frame::synced_beyond(bytes, file.number, at as usize + 1, at) {
        return Err(LogError::damaged(
            &file.path,
            at,
            "a frame is not valid, and later frames show that it was synced",
        ));
    }
    tracing::warn!(
        path = %file.path.display(), offset = at, bytes = bytes.len() as u64 - at,
        "the log ends in an invalid frame, as after a power cut; truncating it unless it was acknowledged"
    );
    Ok(())
}

/// Applies one frame to the view. The error says what does not fit.
fn apply(view: &mut View, found: &Frame<'_>, place: FramePosition, bytes: &Bytes) -> Result<(), String> {
    let at_head = place.offset as usize == frame::FILE_HEADER;
    if at_head != (found.kind == Kind::Base) {
        return Err(format!("unexpected {:?} frame", found.kind));
    }
    match found.kind {
        Kind::Base => apply_base(view, found)?,
        Kind::Entry => {
            let record = Record { id: found.id, tag: found.tag, data: bytes.slice_ref(found.data) };
            view.check(std::slice::from_ref(&record)).map_err(|error| error.to_string())?;
            view.push(record);
            view.place(found.id.index, place);
            view.settle(found.id.index + 1, view.truncations());
        }
        Kind::Truncate => {
            if let Some(end) = view.truncate(found.optional_id()).map_err(|error| error.to_string())? {
                view.displace(end);
            }
        }
        Kind::Purge => {
            view.purge(found.id);
            view.settle(view.live().end, view.truncations());
        }
        Kind::Mark => view.committed = found.optional_id().or(view.committed),
    }
    Ok(())
}

/// The first segment's base frame says where the log begins; the others must agree with the segments before them.
fn apply_base(view: &mut View, found: &Frame<'_>) -> Result<(), String> {
    let base = Base::decode(found.data).ok_or("its base frame cannot be decoded")?;
    if view.segments.len() == 1 {
        view.begin(found.optional_id(), base.first, base.last);
        view.settle(view.live().end, view.truncations());
        return Ok(());
    }
    let state = view.state();
    if (state.purged, state.last) != (found.optional_id(), base.last) {
        return Err(format!("the previous segments end at {:?}, but it starts at {:?}", state.last, base.last));
    }
    Ok(())
}

/// Applies the plan to the disk, durably. After a crash, data that was read may exist only in the page cache, and after
/// a failed sync the kernel even considers it clean. So everything not proven durable is rewritten.
fn commit(
    open: OpenDir,
    options: &Options,
    plan: Plan,
    orphans: Vec<PathBuf>,
    (vote, known): (Option<Vote>, DurableOffset),
) -> Result<Recovered, LogError> {
    let Plan { mut view, mut segments, partial_segment, cut, read } = plan;
    let dir = &open;
    for path in orphans.iter().chain(&partial_segment) {
        std::fs::remove_file(path).map_err(LogError::io("remove", path))?;
    }
    let votes =
        VoteFiles::open(dir, vote, known).or_else(|error| match error.is_full() && disk_reserve::release(dir) {
            // Copy-on-write file systems need free space even to overwrite.
            true => VoteFiles::open(dir, vote, known),
            false => Err(error),
        })?;
    view.vote = vote;
    match segments.back() {
        Some(last) => {
            let SegmentFile { path, file, number } = &*last.file;
            let noted = if known.segment == *number { known.offset } else { 0 };
            last.rewrite(&read, noted.max(last.recorded))
                .map_err(LogError::io("rewrite the recovered data of", path))?;
            if cut {
                file.set_len(last.len).map_err(LogError::io("cut", path))?;
            }
            file.sync_all().map_err(LogError::io("sync", path))?;
            dir.sync().map_err(LogError::io("sync", &dir.path))?;
        }
        None => {
            let base = Base { first: 0, last: None };
            let first = Segment::create(dir, 1, None, base, None);
            let first = first.map_err(LogError::io("create the first segment in", &dir.path))?;
            view.segments.insert(1, first.file.clone());
            segments.push_back(first);
        }
    }
    let last = segments.back_mut().expect("made if there was none");
    last.extend(dir, options.segment_bytes).map_err(LogError::io("extend the last segment in", &dir.path))?;
    Ok(Recovered { view, segments, votes, dir: open })
}
