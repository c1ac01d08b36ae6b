//! Normal operation of the log: rolling segments, purging, reading from disk, and rejecting gaps.

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::*;

#[test]
fn a_new_log_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(&dir.path().join("made/log"), &quiet());
    assert_eq!(log.reader().state(), Default::default());
    assert_eq!((log.reader().vote(), log.reader().committed()), (None, None));
    assert_eq!(*log.durable_index().borrow(), None);
    let LogError::InUse { .. } = refused(&dir.path().join("made/log"), &quiet()) else { panic!("another error") };
}

#[test]
fn non_contiguous_or_oversized_entries_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &quiet());
    append(&log, records(0..5, 1, 10));
    for wrong in [records(6..8, 1, 10), records(4..6, 1, 10), vec![record(5, 1, 1), record(7, 1, 1)]] {
        let error = durably(|done| log.append(wrong, done)).expect_err("a hole");
        assert!(matches!(error, LogError::Hole { .. }), "{error}");
    }
    let huge = record(5, 1, raft_node::log::MAX_DATA + 1);
    let error = durably(|done| log.append(vec![huge], done)).expect_err("too large");
    assert!(error.to_string().contains(&raft_node::log::MAX_DATA.to_string()), "{error}");
    assert_eq!(all(&log.reader()), records(0..5, 1, 10));
}

#[test]
fn purging_removes_whole_segments_and_survives_reopening() {
    let options = Options { segment_bytes: 4000, tail_bytes: 1000, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    save_vote(&log, 1);
    append(&log, records(0..200, 1, 100));
    let before = segments(dir.path());
    durably(|done| log.purge(id(149, 1), done)).expect("purge");
    drop(log);
    let after = segments(dir.path());
    assert!(after.len() + 4 <= before.len(), "{} of {} segments left", after.len(), before.len());

    let log = open(dir.path(), &options);
    assert_eq!(all(&log.reader()), records(150..200, 1, 100));
    durably(|done| log.purge(id(500, 2), done)).expect("purge beyond the end");
    append(&log, records(501..510, 2, 100));
    drop(log);
    let log = open(dir.path(), &options);
    assert_eq!(log.reader().state().purged, Some(id(500, 2)));
    assert_eq!(all(&log.reader()), records(501..510, 2, 100));
    assert_eq!(segments(dir.path()).len(), 1);
}

#[test]
fn a_purged_segment_that_reappears_is_removed() {
    let options = Options { segment_bytes: 4000, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    save_vote(&log, 1);
    append(&log, records(0..200, 1, 100));
    let oldest = segments(dir.path())[0].clone();
    let bytes = std::fs::read(&oldest).expect("read");
    durably(|done| log.purge(id(149, 1), done)).expect("purge");
    drop(log);
    std::fs::write(&oldest, bytes).expect("write");
    let log = open(dir.path(), &options);
    assert_eq!(all(&log.reader()), records(150..200, 1, 100));
    assert!(!oldest.exists());
}

fn size(path: &Path) -> u64 {
    std::fs::metadata(path).expect("the file").len()
}

#[test]
fn segments_are_preallocated_and_trimmed_when_closed() {
    let options = Options { segment_bytes: 100_000, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    save_vote(&log, 1);
    let (first, spare) = (last_segment(dir.path()), dir.path().join("spare"));
    assert_eq!(size(&first), 100_000);
    append(&log, records(0..1, 1, 1000));
    assert_eq!(size(&first), 100_000);
    assert!(!spare.exists(), "a log that hardly grows needs no spare");

    std::thread::sleep(Duration::from_millis(50));
    append(&log, records(1..41, 1, 1000));
    let made = (0..1000).any(|_| {
        std::thread::sleep(Duration::from_millis(5));
        spare.exists() && size(&spare) == 100_000
    });
    assert!(made, "no spare was made ahead");
    // The spare segment is ready once its thread has exited.
    let threads: Vec<_> = std::fs::read_dir("/proc/self/task").expect("the threads").flatten().collect();
    for thread in threads {
        while std::fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"ares-log-spare\n") {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    append(&log, records(41..120, 1, 1000));
    let paths = segments(dir.path());
    assert_eq!(paths.len(), 2);
    assert_eq!(size(&paths[0]), frames_end(&paths[0]));
    assert!(size(&paths[1]) == 100_000 && ends_clean(&paths[1]));
    drop(log);

    // With smaller segments the current one is already full, and its preallocated space is released.
    let options = Options { segment_bytes: 10_000, ..options };
    let log = open(dir.path(), &options);
    append(&log, records(120..121, 1, 1000));
    drop(log);
    assert_eq!(size(&paths[1]), frames_end(&paths[1]));
    assert_eq!(all(&open(dir.path(), &options).reader()), records(0..121, 1, 1000));
}

#[test]
fn the_last_segment_is_preallocated_again_on_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &quiet());
    save_vote(&log, 1);
    append(&log, records(0..10, 1, 100));
    drop(log);
    let segment = last_segment(dir.path());
    cut_room(&segment);
    let log = open(dir.path(), &quiet());
    assert_eq!(size(&segment), quiet().segment_bytes);
    append(&log, records(10..20, 1, 100));
    drop(log);
    assert!(size(&segment) == quiet().segment_bytes && ends_clean(&segment));
    assert_eq!(all(&open(dir.path(), &quiet()).reader()), records(0..20, 1, 100));
}

#[test]
fn a_half_initialised_spare_is_not_mistaken_for_a_segment() {
    let options = Options { segment_bytes: 4000, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    drop(open(dir.path(), &options));
    let head = std::fs::read(last_segment(dir.path())).expect("read");
    std::fs::write(dir.path().join("spare"), head).expect("write");
    let log = open(dir.path(), &options);
    save_vote(&log, 1);
    for batch in 0..40 {
        append(&log, records(batch * 5..batch * 5 + 5, 1, 100));
    }
    drop(log);
    assert_eq!(all(&open(dir.path(), &options).reader()), records(0..200, 1, 100));
}

#[test]
fn a_read_that_began_before_a_purge_succeeds() {
    let options = Options { segment_bytes: 4000, tail_bytes: 0, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    append(&log, records(0..100, 1, 100));
    let pending = log.reader().begin_read(0..100, usize::MAX).expect("begin");
    assert!(pending.blocks(), "nothing is kept in RAM");
    durably(|done| log.purge(id(99, 1), done)).expect("purge");
    durably(|done| log.purge(id(100, 1), done)).expect("purge, after the segments are gone");
    assert_eq!(pending.finish().expect("read"), records(0..100, 1, 100));
    assert_eq!(all(&log.reader()), vec![]);
}

#[test]
fn entries_beyond_the_tail_cache_are_read_from_disk() {
    let options = Options { tail_bytes: 10_000, ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    for batch in 0..50 {
        append(&log, records(batch * 10..batch * 10 + 10, 1, 400));
    }
    assert!(log.reader().begin_read(0..1, usize::MAX).expect("begin").blocks());
    assert!(!log.reader().begin_read(490..500, usize::MAX).expect("begin").blocks());
    assert_eq!(all(&log.reader()), records(0..500, 1, 400));
}

#[test]
fn the_durable_index_drops_on_truncation_and_rises_only_after_a_sync() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &quiet());
    append(&log, records(0..100, 1, 10));
    let durable = log.durable_index();
    assert_eq!(*durable.borrow(), Some(99));
    log.truncate_after(Some(id(59, 1)), Box::new(|_| {})).expect("truncate");
    assert!(*durable.borrow() <= Some(59));
    append(&log, records(60..70, 2, 10));
    assert_eq!(*durable.borrow(), Some(69));
    let new = all(&log.reader());
    assert_eq!(new[59..], [records(59..60, 1, 10), records(60..70, 2, 10)].concat());
}

#[test]
fn the_commit_index_is_persisted_once_the_log_is_idle() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = Options { mark_after: Duration::from_millis(2), ..quiet() };
    let log = open(dir.path(), &options);
    append(&log, records(0..10, 1, 10));
    log.save_committed(Some(id(7, 1))).expect("save");
    let found = (0..2000).any(|_| {
        std::thread::sleep(Duration::from_millis(5));
        open(copy(dir.path()).path(), &quiet()).reader().committed() == Some(id(7, 1))
    });
    assert!(found);
}

/// As `logrotate` does with `copytruncate`.
#[test]
fn externally_truncated_segments_are_reported_and_appends_continue() {
    let options = Options { segment_bytes: 4000, look_every: Duration::from_millis(20), ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    append(&log, records(0..100, 1, 100));
    save_vote(&log, 3);
    let names = std::fs::read_dir(dir.path()).expect("there").flatten().map(|entry| entry.path());
    let names: Vec<PathBuf> = names.filter(|path| path.file_name().is_some_and(|name| name != "reserve")).collect();
    // Ignore failures, since a file that is being created is renamed in the meantime.
    let emptied = names.iter().filter_map(|path| std::fs::File::options().write(true).open(path).ok()?.set_len(0).ok());
    assert!(emptied.count() > 3);
    // A check that runs midway reports only part of the loss, and may roll to a file that is emptied next.
    let emptied = log.emptied();
    wait_until(|| *emptied.borrow() == Some(99) && newest_segment_has_data(dir.path()));
    append(&log, records(100..120, 1, 100));

    durably(|done| log.purge(id(99, 1), done)).expect("purge");
    wait_until(|| emptied.borrow().is_none());
    let copied = copy(dir.path());
    let again = open(copied.path(), &options);
    assert_eq!(all(&again.reader()), records(100..120, 1, 100));
    assert_eq!(again.reader().vote().map(|vote| vote.term), Some(3));
}

fn newest_segment_has_data(dir: &Path) -> bool {
    let names = std::fs::read_dir(dir).expect("there").flatten().map(|entry| entry.path());
    let newest = names.filter(|path| path.extension().is_some_and(|it| it == "log")).max();
    newest.and_then(|path| std::fs::read(path).ok()).is_some_and(|bytes| bytes.first().is_some_and(|byte| *byte != 0))
}

/// Simulates a cron job that clears `*.log`.
#[test]
fn externally_deleted_files_are_rewritten() {
    let options = Options { segment_bytes: 4000, look_every: Duration::from_millis(20), ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    append(&log, records(0..100, 1, 100));
    save_vote(&log, 3);
    let names = || std::fs::read_dir(dir.path()).expect("there").flatten().map(|entry| entry.path());
    let mut before: Vec<PathBuf> = names().collect();
    // Wait until preallocated files have their final names.
    std::thread::sleep(Duration::from_millis(200));
    before.retain(|path| path.exists());
    assert!(before.iter().filter(|path| path.extension().is_some_and(|it| it == "log")).count() > 2);
    for path in names().filter(|path| path.file_name().is_none_or(|name| name != "reserve")) {
        std::fs::remove_file(path).expect("deleted");
    }
    append(&log, records(100..120, 1, 100));
    let is_back = || before.iter().all(|path| path.exists());
    wait_until(is_back);
    append(&log, records(120..200, 1, 100));
    assert_eq!(all(&log.reader()), records(0..200, 1, 100));
    let copied = copy(dir.path());
    let again = open(copied.path(), &options);
    assert_eq!(all(&again.reader()), records(0..200, 1, 100));
    assert_eq!(again.reader().vote().map(|vote| vote.term), Some(3));

    // A purge tolerates a segment that is already deleted.
    before.retain(|path| path.extension().is_some_and(|it| it == "log"));
    std::fs::remove_file(&before[0]).expect("deleted");
    durably(|done| log.purge(id(150, 1), done)).expect("purge");
    append(&log, records(200..210, 1, 100));
}

/// Simulates `sed -i`, which replaces a file even if it changes nothing.
#[test]
fn externally_replaced_files_are_rewritten_before_the_next_ack() {
    let options = Options { look_every: Duration::from_secs(3_600), ..quiet() };
    let dir = tempfile::tempdir().expect("a directory");
    let log = open(dir.path(), &options);
    append(&log, records(0..10, 1, 100));
    save_vote(&log, 3);
    let names = std::fs::read_dir(dir.path()).expect("there").flatten().map(|entry| entry.path());
    let is_kept = |path: &PathBuf| path.ends_with("000000000001.log") || path.to_string_lossy().contains("/vote");
    let kept: Vec<PathBuf> = names.filter(is_kept).collect();
    assert_eq!(kept.len(), 3, "{kept:?}");
    for path in &kept {
        let edited = dir.path().join("sed");
        std::fs::copy(path, &edited).expect("copied");
        std::fs::rename(&edited, path).expect("renamed");
    }
    append(&log, records(10..20, 1, 100));
    save_vote(&log, 4);
    let copied = copy(dir.path());
    let again = open(copied.path(), &options);
    assert_eq!(all(&again.reader()), records(0..20, 1, 100));
    assert_eq!(again.reader().vote().map(|vote| vote.term), Some(4));
}

/// Simulates mounting over the directory, or unmounting its disk.
#[test]
fn the_log_stops_without_writing_if_its_directory_is_replaced() {
    let options = Options { segment_bytes: 4000, look_every: Duration::from_millis(20), ..quiet() };
    let root = tempfile::tempdir().expect("a directory");
    let (dir, aside) = (root.path().join("log"), root.path().join("aside"));
    let why_it_stops = |log: &Log| {
        let stopped = || log.truncate_after(log.reader().state().last, Box::new(drop)).err();
        wait_until(|| stopped().is_some());
        stopped().expect("for good").to_string()
    };
    let log = open(&dir, &options);
    append(&log, records(0..100, 1, 100));
    std::fs::rename(&dir, &aside).expect("renamed");
    std::fs::create_dir(&dir).expect("made");
    let why = why_it_stops(&log);
    assert!(why.contains("mounted") && why.contains("do not remove it"), "{why}");
    drop(log);
    assert!(segments(&dir).is_empty() && !dir.join("vote-a").exists());
    let log = open(&aside, &options);
    assert_eq!(all(&log.reader()), records(0..100, 1, 100));

    // Until the directory is gone, too, its files are written again.
    wait_until(|| std::fs::remove_dir_all(&aside).is_ok());
    let why = why_it_stops(&log);
    assert!(why.contains("was deleted"), "{why}");
}

/// The log checks its files continuously here, so most swaps fall between its directory check and its next operation.
#[test]
fn a_directory_swapped_in_during_a_file_check_is_not_written_to() {
    let options = Options { segment_bytes: 4000, look_every: Duration::ZERO, ..quiet() };
    for _ in 0..20 {
        let root = tempfile::tempdir().expect("a directory");
        let (dir, other) = (root.path().join("log"), root.path().join("other"));
        std::fs::create_dir(&other).expect("made");
        let log = open(&dir, &options);
        append(&log, records(0..100, 1, 100));
        renameat_with(CWD, &dir, CWD, &other, RenameFlags::EXCHANGE).expect("exchanged");
        wait_until(|| log.truncate_after(log.reader().state().last, Box::new(drop)).is_err());
        drop(log);
        assert_eq!(std::fs::read_dir(&dir).expect("there").count(), 0);
        assert_eq!(all(&open(&other, &options).reader()), records(0..100, 1, 100));
    }
}
