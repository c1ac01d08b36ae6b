//! What each released version stored opens in this one: $ARES_TEST_DATA/released has a folder for each.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use raft_node::data_dir::identity::DataDir;
use raft_node::log::storage::LogStore;
use raft_node::log::{EntryId, Log, Options};
use raft_node::raft::transport::wire;
use raft_node::raft::types::{EntryPayload, Payload, StoredMembership};
use statemachine::State;
use statemachine::record::LogPosition;
use statemachine::settings::Settings;
use statemachine::storage::codec::read_entry;
use statemachine::storage::{self, LogBounds, Recovered, Snapshot, Source, snapshot};
use tempfile::TempDir;

/// The archives of this name of all released versions, unpacked.
fn unpacked(name: &str) -> Vec<(String, TempDir)> {
    let data = std::env::var_os("ARES_TEST_DATA").expect("ARES_TEST_DATA names the test data");
    let released = Path::new(&data).join("released");
    let versions = fs::read_dir(&released).unwrap_or_else(|err| panic!("{}: {err}", released.display()));
    let archives = versions.map(|version| version.expect("a folder").path().join(format!("{name}.tar.xz")));
    let archives: Vec<PathBuf> = archives.filter(|path| path.exists()).collect();
    assert!(!archives.is_empty(), "{} holds no {name}.tar.xz", released.display());
    archives
        .into_iter()
        .map(|path| {
            let dir = tempfile::tempdir().expect("a directory");
            let unpacked = Command::new("python3").args(["-m", "tarfile", "-e"]).arg(&path).arg(dir.path()).status();
            assert!(unpacked.expect("python3 runs").success(), "{} was not unpacked", path.display());
            (path.display().to_string(), dir)
        })
        .collect()
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn released_backups_are_rewritten_byte_for_byte() {
    for name in ["copy", "busy-copy", "level3/copy", "new-in-level4/copy", "new-in-0.5.0/copy", "new-in-0.6.0/copy"] {
        for (from, dir) in unpacked(name) {
            let old = Snapshot::kept_at(&dir.path().join("copy")).expect("a copy");
            old.verify().expect("its files are whole");
            let (state, image) = storage::install(&dir.path().join("new"), &old).expect("it opens");
            state.check().expect("all invariants hold");
            let new = snapshot::write(&dir.path().join("again"), state, &image).expect("it is written");
            assert_eq!(new.manifest, old.manifest, "{from}");
        }
    }
}

/// Opens a replica's directory as its start does.
fn recover(dir: &Path) -> Recovered {
    let log = Log::open(&dir.join("log"), Options::default()).expect("the log opens");
    let held = log.reader().state();
    let bounds = LogBounds { purged: held.purged.map(position_of), last: held.last.map(position_of) };
    storage::open(dir, bounds).expect("the state opens")
}

fn position_of(id: EntryId) -> LogPosition {
    LogPosition { term: id.term, leader: id.node, index: id.index }
}

/// The state of a replica's directory, as its image gives it.
fn opened(dir: &Path) -> State {
    let recovered = recover(dir);
    assert_eq!(recovered.source, Source::Image, "{}", dir.display());
    assert!(!dir.join("image.damaged").exists(), "{}", dir.display());
    recovered.state.check().expect("all invariants hold");
    recovered.state
}

/// Applies what the replica's log holds behind `state`, up to an entry.
async fn replay(state: &mut State, dir: &Path, upto: u64) {
    let mut store = LogStore::new(Arc::new(Log::open(&dir.join("log"), Options::default()).expect("the log opens")));
    let from = if state.meta.applied == LogPosition::default() { 0 } else { state.meta.applied.index + 1 };
    let entries = store.get_log_reader().await.try_get_log_entries(from..=upto).await.expect("they are there");
    assert_eq!(entries.len() as u64, upto + 1 - from, "{} has entries {from} to {upto}", dir.display());
    for entry in entries {
        let at = entry.log_id;
        match entry.payload {
            EntryPayload::Normal(Payload(bytes)) => {
                state.apply_logged(read_entry(&bytes).expect("it decodes")).expect("a known level");
            }
            EntryPayload::Membership(membership) => {
                state.set_membership(wire::encode(&StoredMembership::new(Some(at), membership)).to_vec());
            }
            EntryPayload::Blank => {}
        }
        state.set_applied(LogPosition { term: at.leader_id.term, leader: at.leader_id.node_id, index: at.index });
    }
}

/// Cuts the log before its first purge frame, if it has one: the purged entries are still in the segment. The format is
/// described in `src/log/frame.rs`.
fn undo_purge(dir: &Path) {
    const PURGE: u8 = 4;
    let path = dir.join("log/000000000001.log");
    let bytes = fs::read(&path).expect("the first segment");
    let word = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes);
    let mut at = 16;
    while word(at) == Some(0x5EC0_A7E5) {
        if bytes[at + 20] == PURGE {
            fs::write(&path, &bytes[..at]).expect("it is cut");
            fs::remove_file(dir.join("log/durable")).expect("the record of its length");
            return;
        }
        at += 12 + word(at + 4).expect("a length") as usize;
    }
}

#[tokio::test]
#[ignore = "needs ARES_TEST_DATA"]
async fn a_released_log_replays_from_the_start_to_its_recorded_digest() {
    replay_from_start("replica", "data", "copy").await;
    replay_from_start("level3/cluster", "r1/data", "level3/copy").await;
    replay_from_start("new-in-level4/cluster", "r1/data", "new-in-level4/copy").await;
    replay_from_start("new-in-0.5.0/cluster", "r1/data", "new-in-0.5.0/copy").await;
    replay_from_start("new-in-0.6.0/cluster", "r1/data", "new-in-0.6.0/copy").await;
}

/// Replays the log of the replica directory `data` in each `archive`, and compares the state with its `backup`.
async fn replay_from_start(archive: &str, data: &str, backup: &str) {
    let levels = unpacked(archive).into_iter().map(|(_, intact)| opened(&intact.path().join(data)).meta.level);
    for (((from, replica), (_, copy)), level) in unpacked(archive).into_iter().zip(unpacked(backup)).zip(levels) {
        let (dir, copy) = (replica.path().join(data), Snapshot::kept_at(&copy.path().join("copy")).expect("a copy"));
        let identity = DataDir::lock(&dir).expect("it is free").identity().expect("it is a replica's");
        let mut state = State::new(identity.expect("an identity").cluster.0, Settings::default());
        undo_purge(&dir);
        replay(&mut state, &dir, copy.manifest.position.index).await;
        assert_eq!(format!("{:032x}", state.digest_from_scratch()), copy.manifest.digest, "{from}");
        assert_eq!(level, state.meta.level);
    }
}

/// These replicas were killed while busy, and their logs continue past a backup.
#[tokio::test]
#[ignore = "needs ARES_TEST_DATA"]
async fn replaying_a_released_log_onto_a_backup_reproduces_the_replicas_state() {
    for ((from, busy), (_, copy)) in unpacked("busy").into_iter().zip(unpacked("busy-copy")) {
        let copy = Snapshot::kept_at(&copy.path().join("copy")).expect("a copy");
        for name in ["r1/data", "r2/data", "r3/data"] {
            let dir = busy.path().join(name);
            let image = opened(&dir);
            assert!(image.meta.applied.index > copy.manifest.position.index, "{name} went on behind the copy");
            let mut state = copy.load().expect("it opens");
            replay(&mut state, &dir, image.meta.applied.index).await;
            assert_eq!(state.digest_from_scratch(), image.digest_from_scratch(), "{from}, {name}");
        }
    }
}

/// With its image, such a replica replays hardly an entry at its start.
#[tokio::test]
#[ignore = "needs ARES_TEST_DATA"]
async fn a_killed_replica_that_lost_its_image_replays_to_the_same_state() {
    for (from, busy) in unpacked("busy") {
        for name in ["r1/data", "r2/data", "r3/data"] {
            let dir = busy.path().join(name);
            let intact = opened(&dir);
            fs::remove_dir_all(dir.join("image")).expect("the image is there");
            let recovered = recover(&dir);
            let mut state = match recovered.source {
                Source::Empty => State::new(intact.meta.cluster, Settings::default()),
                _ => recovered.state,
            };
            assert!(state.meta.applied.index < intact.meta.applied.index, "{from}, {name} has entries to replay");
            replay(&mut state, &dir, intact.meta.applied.index).await;
            assert_eq!(state.digest_from_scratch(), intact.digest_from_scratch(), "{from}, {name}");
        }
    }
}

/// At level 3, a lease extension and an unlimited lease follow the backup. At levels 4 and 5, changes of services
/// and of the site file do, and at level 6 a drain and the renaming of a job.
#[tokio::test]
#[ignore = "needs ARES_TEST_DATA"]
async fn replaying_each_feature_levels_log_onto_a_backup_reproduces_the_state() {
    let archives = |level| unpacked(&format!("{level}/cluster")).into_iter().zip(unpacked(&format!("{level}/copy")));
    let levels = ["level3", "new-in-level4", "new-in-0.5.0", "new-in-0.6.0"];
    for ((from, cluster), (_, backup)) in levels.into_iter().flat_map(archives) {
        let dir = cluster.path().join("r1/data");
        let image = opened(&dir);
        let mut state = Snapshot::kept_at(&backup.path().join("copy")).expect("a backup").load().expect("it opens");
        assert!(image.meta.applied.index > state.meta.applied.index, "{from} has entries after the backup");
        replay(&mut state, &dir, image.meta.applied.index).await;
        assert_eq!(state.digest_from_scratch(), image.digest_from_scratch(), "{from}");
    }
}
