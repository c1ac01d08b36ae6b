//! Runs the workers' operations in this process, as the agent chains them.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proptest::prelude::{Just, ProptestConfig, prop, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy as _;
use proto::Message;
use proto::v1::{Catalog, CatalogKind};
use tempfile::{TempDir, tempdir};

use super::*;
use crate::sys::dir_tree::open_dir;
use crate::worker::transfer::index::{self, Record};
use crate::worker::transfer::{Merge, Purpose, Source, Strategy, pack, receive};
use crate::worker::{Operation, manifest};

/// Longer than a tick of the clock that dates files.
const TICK: Duration = Duration::from_millis(25);

/// One node's part of an attempt.
struct Node {
    dir: TempDir,
    token: u64,
    is_first: bool,
}

impl Node {
    /// Restores these shards, which are in the order of their ranks.
    fn start(token: u64, is_first: bool, shards: &[&Path]) -> Self {
        let node = Self { dir: tempdir().unwrap(), token, is_first };
        fs::create_dir(node.work()).unwrap();
        fs::write(node.manifest(), "").unwrap();
        let mut trees = shards
            .iter()
            .rev()
            .map(|shard| transfer(shard, &[], Layout::Unpacked { root: node.work(), only: None }).unwrap().0);
        if let Some(merged) = trees.next() {
            trees.for_each(|tree| merge(tree.path(), merged.path(), Strategy::Shards));
            merge(merged.path(), &node.work(), Strategy::Restore(node.manifest()));
            let name = if shards.len() == 1 { shards[0].file_name().unwrap().to_str().unwrap() } else { "" };
            append(&node.manifest(), &manifest::restored_tree_entry(name)).unwrap();
        }
        std::thread::sleep(TICK);
        node
    }

    fn work(&self) -> PathBuf {
        self.dir.path().join("work")
    }

    fn manifest(&self) -> PathBuf {
        self.dir.path().join(manifest::FILE)
    }

    fn capture(&self, moment: Moment, bases: &[&Path]) -> io::Result<Option<TempDir>> {
        let target = tempdir()?;
        let capture = Capture {
            source: Source { root: self.work(), path: PathBuf::new(), manifest: Some(self.manifest()) },
            alias: None,
            baseline: None,
            directory: "out".into(),
            moment,
            token: self.token,
            is_first_node: self.is_first,
            bases: bases.iter().map(PathBuf::from).collect(),
            target: target.path().into(),
            max_bytes: u64::MAX,
            saved: None,
        };
        Ok(capture.capture(capture.open()?)?.map(|_| target))
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.work().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn probe(&self, saved_state: Option<u64>, tolerance: Tolerance) -> Activity {
        let probe = Probe { work: self.work(), directory: "out".into(), saved_state, tolerance, survey: self.survey() };
        probe.observe(probe.open().unwrap()).unwrap()
    }

    fn survey(&self) -> PathBuf {
        self.dir.path().join("survey")
    }
}

fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    File::options().append(true).open(path)?.write_all(bytes)
}

fn merge(from: &Path, into: &Path, strategy: Strategy) {
    let merge = Merge { from: from.into(), into: into.into(), strategy };
    merge.apply(merge.open().unwrap()).unwrap();
}

fn send(tree: &Path, wanted: &[u8]) -> io::Result<TempDir> {
    let (mut archive, received, root) = (Vec::new(), tempdir()?, open_dir(tree)?);
    pack::archive(|visit| for_each_wanted(root, wanted, visit).map(|()| false), &mut |chunk| archive.write_all(chunk))?;
    receive::receive(archive.as_slice(), received.path(), None, Purpose::Restore).map(|_| received)
}

fn checksum(tree: &Path, reads_files: bool) -> io::Result<[u8; 32]> {
    Ok(CatalogChecksum { root: tree.into(), reads_files }.compute(open_dir(tree)?)?.digest)
}

/// Returns the new tree, and the number of files that were sent.
fn transfer(tree: &Path, bases: &[&Path], layout: Layout) -> io::Result<(TempDir, u32)> {
    let (catalog, target, digest) = (send(tree, &[])?, tempdir()?, checksum(tree, false)?);
    let bases = bases.iter().map(PathBuf::from).collect();
    let assembly = Assembly { catalog: catalog.path().into(), digest, bases, target: target.path().into(), layout };
    let wanted = assembly.find_missing(assembly.open()?)?;
    let files = if wanted.is_empty() { tempdir()? } else { send(tree, &wanted)? };
    assembly.assemble(assembly.open()?, open_dir(files.path())?)?;
    Ok((target, wanted.iter().map(|byte| byte.count_ones()).sum()))
}

/// What a job can see of a directory, apart from times. A file also names the first of its hard links.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut pending, mut found) = (vec![PathBuf::from("out")], BTreeMap::new());
    while let Some(path) = pending.pop() {
        let Ok(meta) = root.join(&path).symlink_metadata() else { continue };
        if meta.is_dir() {
            pending.extend(fs::read_dir(root.join(&path)).unwrap().map(|entry| path.join(entry.unwrap().file_name())));
        }
        found.insert(path, meta);
    }
    let describe = |(path, meta): (&PathBuf, &fs::Metadata)| {
        let first_name = found.iter().find(|(_, other)| other.ino() == meta.ino()).map(|(name, _)| name);
        let content = match fs::read_link(root.join(path)) {
            Ok(target) => format!("{target:?}"),
            Err(_) => format!("{:?}", fs::read_to_string(root.join(path)).ok()),
        };
        (path.clone(), format!("{:o} {content} {first_name:?}", meta.mode()))
    };
    found.iter().map(describe).collect()
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "d/a", "d/b"];

#[derive(Clone, Copy, Debug)]
enum FileOperation {
    Create(u8),
    /// Keeps the size and the mtime.
    WriteInPlace(u8),
    Append(u8),
    MakeDirectory,
    Rename(usize),
    Delete,
    HardLink(usize),
    SymbolicLink(usize),
    Chmod(u32),
}

impl FileOperation {
    /// Links are not followed, so that an operation stays within `dir`.
    fn apply(self, dir: &Path, name: usize) -> io::Result<()> {
        let path = dir.join(NAMES[name]);
        let is_file = path.symlink_metadata().is_ok_and(|meta| meta.is_file());
        if dir.join("d").is_symlink() && name > 3 {
            return Ok(());
        }
        match self {
            Self::Create(byte) if !path.is_symlink() => fs::write(path, [byte; 3]),
            Self::WriteInPlace(byte) if is_file => {
                let file = File::options().write(true).open(path)?;
                let modified = file.metadata()?.modified()?;
                file.write_all_at(&[byte], 0).and_then(|()| file.set_modified(modified))
            }
            Self::Append(byte) if is_file => append(&path, &[byte]),
            Self::MakeDirectory => fs::create_dir(path),
            Self::Rename(to) => fs::rename(path, dir.join(NAMES[to])),
            Self::Delete => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
            Self::HardLink(to) if is_file => fs::hard_link(path, dir.join(NAMES[to])),
            Self::SymbolicLink(to) => symlink(NAMES[to], path),
            Self::Chmod(mode) if is_file => fs::set_permissions(path, Permissions::from_mode(mode)),
            _ => Ok(()),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// In one of two directories, each of which one node writes to.
    Change {
        directory: usize,
        name: usize,
        operation: FileOperation,
    },
    SaveVersion,
    Exit,
    /// The job goes back to its last checkpoint version.
    LoseNode,
}

fn steps() -> impl proptest::strategy::Strategy<Value = Vec<Step>> {
    use FileOperation::*;
    let (byte, name) = (|| b'a'..b'e', || 0..NAMES.len());
    let operation = prop_oneof![
        4 => byte().prop_map(Create),
        2 => byte().prop_map(WriteInPlace),
        2 => byte().prop_map(Append),
        2 => Just(MakeDirectory),
        2 => name().prop_map(Rename),
        2 => Just(Delete),
        2 => name().prop_map(HardLink),
        1 => name().prop_map(SymbolicLink),
        2 => prop::sample::select(&[0o444, 0o600, 0o755][..]).prop_map(Chmod),
    ];
    let change = (0..2usize, name(), operation);
    let step = prop_oneof![
        20 => change.prop_map(|(directory, name, operation)| Step::Change { directory, name, operation }),
        2 => Just(Step::SaveVersion),
        2 => Just(Step::Exit),
        1 => Just(Step::LoseNode),
    ];
    prop::collection::vec(step, 20..80)
}

/// A job, and the same job on shared storage.
struct Job {
    nodes: Vec<Node>,
    /// By rank: the shard on its own node, and its second copy.
    shards: Vec<Option<(TempDir, TempDir)>>,
    shared: TempDir,
    /// The shared directory at the last checkpoint version.
    shared_at_version: TempDir,
}

fn copy_of(dir: &TempDir) -> TempDir {
    let copy = tempdir().unwrap();
    assert!(Command::new("cp").arg("-a").arg(dir.path().join(".")).arg(copy.path()).status().unwrap().success());
    copy
}

impl Job {
    fn save_version(&mut self, moment: fn() -> Moment) {
        for (node, shard) in self.nodes.iter().zip(&mut self.shards) {
            let (own, second): (Vec<&Path>, Vec<&Path>) = shard.iter().map(|it| (it.0.path(), it.1.path())).unzip();
            *shard = node.capture(moment(), &own).unwrap().map(|tree| {
                let (copy, _) = transfer(tree.path(), &second, Layout::Stored).unwrap();
                assert_eq!(checksum(copy.path(), true).unwrap(), checksum(tree.path(), true).unwrap());
                (tree, copy)
            });
        }
        self.shared_at_version = copy_of(&self.shared);
    }

    /// The first node reads its own copies, and the other the second ones.
    fn restart(&mut self) {
        for (rank, node) in self.nodes.iter_mut().enumerate() {
            let shards = self.shards.iter().flatten().map(|(own, second)| if rank == 0 { own } else { second }.path());
            *node = Node::start(node.token + 1, rank == 0, &shards.collect::<Vec<_>>());
            assert_eq!(describe(&node.work()), describe(self.shared.path()), "on node {rank}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_restored_directory_matches_what_shared_storage_would_hold(count in 1..=2usize, steps in steps()) {
        let nodes = (0..count).map(|rank| Node::start(1, rank == 0, &[])).collect();
        let (shared, shared_at_version) = (tempdir().unwrap(), tempdir().unwrap());
        let mut job = Job { nodes, shards: (0..count).map(|_| None).collect(), shared, shared_at_version };
        for step in steps.into_iter().chain([Step::Exit]) {
            match step {
                Step::Change { directory, name, operation } => {
                    // The nodes swap their directories at each restart.
                    let node = &job.nodes[(directory + job.nodes[0].token as usize) % count];
                    let [own, shared] = [node.work(), job.shared.path().into()].map(|root| {
                        let dir = root.join("out").join(directory.to_string());
                        fs::create_dir_all(&dir).and_then(|()| operation.apply(&dir, name)).is_ok()
                    });
                    prop_assert_eq!(own, shared);
                }
                Step::SaveVersion => {
                    std::thread::sleep(TICK);
                    job.save_version(|| Moment::Now);
                }
                Step::Exit => {
                    job.save_version(|| Moment::AfterExit);
                    job.restart();
                }
                Step::LoseNode => {
                    job.shared = copy_of(&job.shared_at_version);
                    job.restart();
                }
            }
        }
    }

    #[test]
    fn a_malformed_catalog_writes_nothing_outside_the_target(
        entries in prop::collection::vec((0..4i32, "(\\.\\.|\\.|a|b|/){1,5}", "(\\.\\.|a|/){1,4}"), 1..6),
    ) {
        let (parent, tree) = (tempdir().unwrap(), tempdir().unwrap());
        let entry = |(kind, path, target): (i32, String, String)| {
            let entry = catalog::entry(Path::new(&path), CatalogKind::Record, Record::DELETED);
            proto::v1::CatalogEntry { kind, target: target.into(), ..entry }
        };
        let catalog = Catalog { entries: entries.into_iter().map(entry).collect(), ..Catalog::default() };
        fs::write(tree.path().join(index::FILE), catalog.encode_to_vec()).unwrap();
        let (digest, target) = (checksum(tree.path(), false).unwrap(), parent.path().join("target"));
        fs::create_dir(&target).unwrap();
        let assembly = Assembly { catalog: tree.path().into(), digest, bases: Vec::new(), target, layout: Layout::Stored };
        let _ = assembly.assemble(assembly.open().unwrap(), open_dir(tree.path()).unwrap());
        prop_assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
    }
}

fn inode(tree: &TempDir, path: &str) -> u64 {
    tree.path().join(path).metadata().unwrap().ino()
}

#[test]
fn unchanged_files_are_shared_and_only_new_ones_are_sent() {
    let node = Node::start(1, true, &[]);
    ["out/old", "out/moved"].iter().for_each(|path| node.write(path, path));
    std::thread::sleep(TICK);
    let first = node.capture(Moment::Now, &[]).unwrap().unwrap();
    let (first_copy, sent) = transfer(first.path(), &[], Layout::Stored).unwrap();
    assert_eq!(sent, 2);

    node.write("out/new", "new");
    fs::rename(node.work().join("out/moved"), node.work().join("out/renamed")).unwrap();
    let second = node.capture(Moment::AfterExit, &[first.path()]).unwrap().unwrap();
    let (second_copy, sent) = transfer(second.path(), &[first_copy.path()], Layout::Stored).unwrap();
    assert_eq!(sent, 1);
    for (before, after) in [(&first, &second), (&first_copy, &second_copy)] {
        assert_eq!(inode(before, "out/old"), inode(after, "out/old"));
        assert_eq!(inode(before, "out/moved"), inode(after, "out/renamed"));
    }
    let layout = Layout::Unpacked { root: node.work(), only: None };
    assert_eq!(transfer(second.path(), &[second.path()], layout).unwrap().1, 0);
}

/// The base's catalog is changed to claim other content, which the next checkpoint version repeats only if it reads nothing.
#[test]
fn an_unchanged_file_is_not_read_again_even_after_a_restart() {
    let node = Node::start(1, true, &[]);
    node.write("out/weights", "1");
    std::thread::sleep(TICK);
    let base = node.capture(Moment::Now, &[]).unwrap().unwrap();
    let restarted = Node::start(2, true, &[base.path()]);
    let digests = |tree: &TempDir| {
        let catalog = Catalog::decode(fs::read(tree.path().join(index::FILE)).unwrap().as_slice()).unwrap();
        (catalog.entries.last().unwrap().digest.clone(), catalog)
    };
    let (_, mut catalog) = digests(&base);
    catalog.entries.last_mut().unwrap().digest = vec![7; 32].into();
    fs::write(base.path().join(index::FILE), catalog.encode_to_vec()).unwrap();
    for node in [node, restarted] {
        assert_eq!(digests(&node.capture(Moment::Now, &[base.path()]).unwrap().unwrap()).0, vec![7; 32]);
    }
}

#[test]
fn a_corrupt_file_is_detected_locally_and_by_a_receiver() {
    let node = Node::start(1, true, &[]);
    node.write("out/weights", "right");
    let tree = node.capture(Moment::Now, &[]).unwrap().unwrap();
    fs::write(tree.path().join("out/weights"), "wrong").unwrap();
    let unpacked = || Layout::Unpacked { root: node.work(), only: None };
    let errors = [
        checksum(tree.path(), true).err(),
        transfer(tree.path(), &[], Layout::Stored).err(),
        transfer(tree.path(), &[tree.path()], unpacked()).err(),
    ];
    assert_eq!(errors.map(|error| error?.raw_os_error()), [catalog::corrupt().raw_os_error(); 3]);
}

/// Runs `work` while another thread repeats `write`.
fn while_writing<T>(write: impl Fn(u64) + Sync, work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    write(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                write(round);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

#[test]
fn a_checkpoint_capture_succeeds_while_a_log_file_grows() {
    let node = Node::start(1, true, &[]);
    node.write("out/log", "");
    let log = node.work().join("out/log");
    let tree = while_writing(
        |round| append(&log, format!("step {round}\n").as_bytes()).unwrap(),
        || {
            assert!(matches!(node.probe(None, Tolerance::Appends), Activity::Quiet(_)));
            node.capture(Moment::Quiet { tolerance: Tolerance::Appends, survey: Some(node.survey()) }, &[])
        },
    );
    let tree = tree.unwrap().unwrap();
    checksum(tree.path(), true).unwrap();
    assert!(fs::read(log).unwrap().starts_with(&fs::read(tree.path().join("out/log")).unwrap()));
}

#[test]
fn a_constantly_rewritten_file_is_captured_only_if_small_files_may_change() {
    let node = Node::start(1, true, &[]);
    let rewrite = |round| {
        node.write("status.tmp", format!("{round:09}"));
        fs::create_dir_all(node.work().join("out")).unwrap();
        fs::rename(node.work().join("status.tmp"), node.work().join("out/status")).unwrap();
    };
    while_writing(rewrite, || {
        assert_eq!(node.probe(None, Tolerance::Appends), Activity::Busy);
        let tree = node.capture(Moment::Quiet { tolerance: Tolerance::SmallFiles, survey: None }, &[]).unwrap();
        checksum(tree.unwrap().path(), true).unwrap();
    });
}

#[test]
fn a_checkpoint_capture_fails_if_files_change_after_the_activity_check() {
    // The second is a rewrite that only looks like an append.
    for (path, content) in [("out/step-2", "2"), ("out/last", "longer")] {
        let node = Node::start(1, true, &[]);
        node.write("out/last", "1");
        let Activity::Quiet(state) = node.probe(None, Tolerance::Appends) else { panic!("it is not quiet") };
        assert_eq!(node.probe(Some(state), Tolerance::Appends), Activity::Unchanged);
        node.write(path, content);
        let moment = Moment::Quiet { tolerance: Tolerance::Appends, survey: Some(node.survey()) };
        assert!(node.capture(moment, &[]).is_err(), "{path}");
    }
}

#[test]
fn a_partial_transfer_includes_the_targets_of_its_symlinks() {
    let node = Node::start(1, true, &[]);
    ["out/step-1/weights", "out/step-2/weights"].iter().for_each(|path| node.write(path, path));
    symlink(node.work().join("out/step-1"), node.work().join("out/best")).unwrap();
    let tree = node.capture(Moment::AfterExit, &[]).unwrap().unwrap();
    let layout = Layout::Unpacked { root: PathBuf::new(), only: Some("./out/best/weights".into()) };
    let (part, sent) = transfer(tree.path(), &[], layout).unwrap();
    drop(node);
    assert_eq!(sent, 1);
    assert_eq!(fs::read(part.path().join("out/best/weights")).unwrap(), b"out/step-1/weights");
}
