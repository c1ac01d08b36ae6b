//! Tests of entries, of the image on a slow or full disk, and of snapshots.

use std::time::Duration;

use statemachine::storage::LogBounds;
use statemachine::{Cmd, Command, LEVEL};

use super::*;
use crate::raft::state::flush_signal::FlushCommand;
use crate::raft::state::image_writer::Writer;
use crate::raft::types::{Membership, Peer};

fn shared(dir: &Path) -> Arc<Shared> {
    let recovered = storage::open(dir, LogBounds::default()).expect("an empty directory opens");
    Arc::new(Shared::new(dir, [7; 16], recovered).expect("a new state"))
}

fn entry(index: u64, level: u16) -> Entry {
    entry_of(index, level, "o".to_owned())
}

fn entry_of(index: u64, level: u16, owner: String) -> Entry {
    let body = Command::OpenSession { owner, ttl_ms: 60_000 };
    let cmds = vec![Cmd { request: None, actor: "a".to_owned(), body }];
    let entry = statemachine::Entry { level, clock_ms: index, wall_ms: 0, salt: index, cmds };
    let payload = EntryPayload::Normal(Payload(codec::encode_entry(&entry).into()));
    Entry { log_id: log_id(1, 1, index), payload }
}

fn first() -> Entry {
    let members = std::collections::BTreeMap::from([(1, Peer::default())]);
    let voters = vec![std::collections::BTreeSet::from([1])];
    let membership = Membership::new(voters, members).expect("one voter with its peer");
    Entry { log_id: log_id(0, 1, 0), payload: EntryPayload::Membership(membership) }
}

#[test]
fn an_entry_of_a_newer_feature_level_fails_without_changing_the_state() {
    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    shared.apply(&first()).expect("applied");
    assert_eq!(shared.apply(&entry(1, LEVEL)).expect("applied").outcomes.len(), 1);
    let refused = shared.apply(&entry(2, LEVEL + 1)).expect_err("this binary is too old");
    assert!(refused.to_string().contains("newer binary"), "{refused}");
    assert_eq!(shared.state().meta.applied.index, 1);
}

/// Each entry is answered before its batch ends, and a command that needs the new level can follow the answer.
#[test]
fn a_new_feature_level_is_published_before_its_batch_ends() {
    use futures::{FutureExt, StreamExt, stream};
    use openraft::storage::RaftStateMachine;

    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    let mut machine = crate::raft::state::adapter::StateMachine::new(shared.clone(), Default::default());
    let endless_batch =
        stream::iter([first(), entry(1, LEVEL)].map(|entry| Ok((entry, None)))).chain(stream::pending());
    assert!(machine.apply(endless_batch).now_or_never().is_none());
    assert_eq!(shared.applied.borrow().level, LEVEL);
}

#[test]
fn the_image_is_written_only_after_the_log_is_durable() {
    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    for entry in [first(), entry(1, LEVEL), entry(2, LEVEL)] {
        shared.apply(&entry).expect("applied");
    }
    shared.publish(0);
    // A leader may apply entries that only the others have synced; its own log is durable up to entry 1.
    let (durable, log) = watch::channel(Some(1));
    let writer = Writer::start(shared.clone(), log).expect("a thread");
    std::thread::sleep(Duration::from_millis(storage::FLUSH_INTERVAL_MS + 500));
    assert_eq!(shared.marks().borrow().image, None, "the cut at entry 2 waits");
    durable.send_replace(Some(2));
    writer.finish();
    assert_eq!(shared.marks().borrow().image, Some(2));
}

#[test]
fn replicas_flush_their_images_at_different_entries() {
    let cuts = || {
        let dir = tempfile::tempdir().expect("a directory");
        let shared = shared(dir.path());
        let is_due = |index: &u64| {
            shared.apply(&entry(*index, LEVEL)).expect("applied");
            shared.publish(0);
            shared.bell.wait(Instant::now()) == FlushCommand::CutNow
        };
        let records = |_| shared.take_cut().expect("something has changed").records();
        (1..).filter(is_due).map(records).take(2).collect::<Vec<_>>()
    };
    let (one, other) = (cuts(), cuts());
    assert_ne!(one, other);
    let around = FLUSH_THRESHOLD_RECORDS / 2..2 * FLUSH_THRESHOLD_RECORDS;
    assert!(one.iter().chain(&other).all(|records| around.contains(records)), "{one:?}, {other:?}");
}

/// A small file system in a mount namespace of its own; `None` where mounting is not allowed.
fn small_disk(mib: u64) -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir().expect("a directory");
    let mount = |args: &[&str]| {
        let run = std::process::Command::new("mount").args(args).arg(dir.path()).output();
        run.is_ok_and(|output| output.status.success())
    };
    // SAFETY: file descriptors stay shared.
    let left = unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.is_ok();
    let private = left && std::process::Command::new("mount").args(["--make-rprivate", "/"]).status().is_ok();
    if private && mount(&["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"]) {
        return Some(dir);
    }
    eprintln!("SKIPPED: no disk was filled, that needs the right to mount");
    None
}

#[test]
fn a_full_disk_during_a_flush_only_delays_the_image() {
    let Some(dir) = small_disk(48) else { return };
    let home = dir.path().join("home");
    let shared = shared(&home);
    shared.apply(&first()).expect("applied");
    shared.apply(&entry(1, LEVEL)).expect("applied");
    let (_durable, log) = watch::channel(Some(u64::MAX));
    // No free space is required, so that the write itself finds the disk full.
    let writer = Writer::start_with(shared.clone(), log, 0).expect("a thread");
    let wait = |what: &str, holds: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !holds() {
            assert_eq!(*shared.failed().borrow(), None, "{what}");
            assert!(began.elapsed() < Duration::from_secs(30), "{what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    wait("a first cut", &|| shared.marks().borrow().image == Some(1));
    let ballast = dir.path().join("ballast");
    let mut file = std::fs::File::create(&ballast).expect("created");
    while std::io::Write::write_all(&mut file, &[1; 4096]).is_ok() {}
    drop(file);
    // The store has some space in reserve.
    let mut index = 1;
    while !*shared.short_of_room().borrow() {
        index += 1;
        let owner = (0..10u64).map(|word| format!("{:016x}", (index * 10 + word).wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        shared.apply(&entry_of(index, LEVEL, owner.collect())).expect("apply goes on");
        assert!(index < 90_000, "the disk never was full");
        std::thread::sleep(Duration::from_micros(100));
    }
    assert!(shared.marks().borrow().image < Some(index));
    std::fs::remove_file(&ballast).expect("removed");
    wait("it goes on", &|| shared.marks().borrow().image == Some(index));
    wait("it says so", &|| !*shared.short_of_room().borrow());
    writer.finish();
    let mut state = shared.state();
    drop(shared);
    let last = Some(state.meta.applied);
    let recovered = storage::open(&home, LogBounds { purged: None, last }).expect("a good image");
    let mut found = recovered.state;
    assert_eq!((recovered.source, found.meta.applied), (Source::Image, state.meta.applied));
    assert_eq!(found.digest(), state.digest());
    assert_eq!(found.events, state.events);
}

/// A snapshot of a state with this many entries, and the directory that holds it.
fn ahead(entries: u64) -> (tempfile::TempDir, SnapshotFiles) {
    let dir = tempfile::tempdir().expect("a directory");
    let other = shared(dir.path());
    other.apply(&first()).expect("applied");
    (1..=entries).for_each(|index| drop(other.apply(&entry(index, LEVEL)).expect("applied")));
    let files = other.write_snapshot().expect("a working disk");
    (dir, files)
}

#[test]
fn an_installed_snapshot_supersedes_concurrent_local_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    shared.apply(&first()).expect("applied");
    (1..5_000).for_each(|index| drop(shared.apply(&entry(index, LEVEL)).expect("applied")));
    let older = shared.write_snapshot().expect("a working disk");
    let (_other, files) = ahead(6_000);
    let writing = std::thread::spawn({
        let shared = shared.clone();
        move || (0..20).for_each(|_| drop(shared.write_snapshot().expect("it is tried again")))
    });
    shared.install(&files).expect("installed");
    writing.join().expect("no panic");
    assert_eq!(shared.newest_snapshot().expect("there is one").id.0.index, 6_000);
    shared.has_snapshot(Some(older)).expect("listed");
    assert_eq!(shared.newest_snapshot().expect("there is one").id.0.index, 6_000, "one that was begun earlier");
}

#[test]
fn a_half_applied_entry_is_never_persisted() {
    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    shared.apply(&first()).expect("applied");
    shared.apply(&entry(1, LEVEL)).expect("applied");
    // The state that a panic leaves.
    shared.live().half_applied = true;
    assert!(shared.take_cut().is_none());
    shared.write_snapshot().expect_err("half an entry");
}

#[test]
fn the_log_is_purgeable_below_both_snapshot_and_image() {
    let marks = |oldest, image| Watermarks { oldest_snapshot: oldest, image, ..Watermarks::default() };
    assert_eq!(marks(None, Some(9)).purgeable(), None);
    assert_eq!(marks(Some(9), None).purgeable(), None);
    assert_eq!(marks(Some(5), Some(9)).purgeable(), Some(5));
    assert_eq!(marks(Some(9), Some(5)).purgeable(), Some(5));
}

#[test]
fn the_applied_position_is_none_until_entry_0_is_applied() {
    let dir = tempfile::tempdir().expect("a directory");
    let shared = shared(dir.path());
    assert_eq!(position(&shared.state()), None);
    assert!(!shared.applied().borrow().has(0));
    shared.apply(&first()).expect("applied");
    shared.publish(0);
    assert_eq!(position(&shared.state()), Some(log_id(0, 1, 0)));
    assert!(shared.applied().borrow().has(0));
}
