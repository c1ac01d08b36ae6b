//! Runs the workers' operations in this process, as the agent chains them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use proptest::prelude::{Just, ProptestConfig, prop, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy as _;
use proto::Message;
use proto::v1::{Catalog, CatalogKind};
use rustix::fs::{FallocateFlags, fallocate};
use tempfile::TempDir;

use super::*;
use crate::sys::dir_tree::open_dir;
use crate::worker::transfer::index::{self, Record};
use crate::worker::transfer::source::Visitor;
use crate::worker::transfer::{Holes, Merge, Purpose, Source, Strategy, pack, receive};
use crate::worker::{Operation, manifest};

/// Longer than a tick of the clock that dates files.
const TICK: Duration = Duration::from_millis(25);
const MIB: u64 = 1 << 20;

thread_local! {
    /// Where the current test keeps its files.
    static SCRATCH: RefCell<PathBuf> = RefCell::new(std::env::temp_dir());
}

fn tempdir() -> io::Result<TempDir> {
    SCRATCH.with_borrow(|dir| tempfile::tempdir_in(dir))
}

/// Moves the current test's files to a file system that stores whole seconds: ext4 with 128-byte inodes. It is mounted in
/// the namespace of a process, and so vanishes with it.
struct CoarseFileSystem {
    holder: Child,
    _image: TempDir,
}

impl CoarseFileSystem {
    /// Needs root.
    fn mount() -> Option<Self> {
        const SCRIPT: &str = "truncate -s 1G image; mkfs.ext4 -q -I 128 image >&2; mkdir root; mount -o loop image root
            echo; exec cat";
        let image = tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", SCRIPT]).current_dir(image.path());
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        let is_mounted = holder.stdout.take()?.read_exact(&mut [0]).is_ok();
        SCRATCH.set(format!("/proc/{}/cwd/root", holder.id()).into());
        is_mounted.then_some(Self { holder, _image: image })
    }
}

impl Drop for CoarseFileSystem {
    fn drop(&mut self) {
        SCRATCH.set(std::env::temp_dir());
        // This closes its input first.
        let _ = self.holder.wait();
    }
}

/// Bytes that do not repeat.
fn noise(seed: u64, length: u64) -> Vec<u8> {
    let mut bytes = vec![0; length as usize];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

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
        self.capture_with(bases, &mut FakeFreezer::default(), |capture| Capture { moment, ..capture })
    }

    /// `alter` changes the request for `out`, as it is now.
    fn capture_with(
        &self,
        bases: &[&Path],
        freezer: &mut FakeFreezer,
        alter: impl FnOnce(Capture) -> Capture,
    ) -> io::Result<Option<TempDir>> {
        let target = tempdir()?;
        let capture = alter(Capture {
            source: Source { root: self.work(), manifest: Some(self.manifest()), ..Source::default() },
            alias: None,
            baseline: None,
            directory: "out".into(),
            is_pin: false,
            may_be_pruned: false,
            seen_root: self.work(),
            moment: Moment::Now,
            token: self.token,
            is_first_node: self.is_first,
            bases: bases.iter().map(PathBuf::from).collect(),
            target: target.path().into(),
            max_bytes: u64::MAX,
            budget: None,
            saved: None,
        });
        let captured = capture.capture(capture.open()?, freezer)?;
        Ok(matches!(captured, Captured::Stored { .. }).then_some(target))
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

/// Stops a thread that holds `job` while it writes. The default cannot.
#[derive(Default)]
struct FakeFreezer<'a> {
    job: Option<&'a Mutex<()>>,
    frozen: Option<MutexGuard<'a, ()>>,
    requests: u32,
}

impl recopy::Freezer for FakeFreezer<'_> {
    fn freeze(&mut self) -> io::Result<bool> {
        self.requests += 1;
        self.frozen = self.job.map(|job| job.lock().unwrap());
        Ok(self.frozen.is_some())
    }

    fn thaw(&mut self) -> io::Result<bool> {
        Ok(self.frozen.take().is_some())
    }
}

fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    File::options().append(true).open(path)?.write_all(bytes)
}

fn merge(from: &Path, into: &Path, strategy: Strategy) {
    let merge = Merge { from: from.into(), into: into.into(), strategy };
    merge.apply(merge.open().unwrap()).unwrap();
}

/// Also returns the size of the archive.
fn send(tree: &Path, wanted: &Wanted) -> io::Result<(TempDir, u64)> {
    let (mut archive, received, root) = (Vec::new(), tempdir()?, open_dir(tree)?);
    let visit_all = |visit: Visitor<'_>| for_each_wanted(root, wanted, visit).map(|()| false);
    pack::archive(visit_all, Holes::Recorded, &mut |chunk| archive.write_all(chunk))?;
    receive::receive(archive.as_slice(), received.path(), None, Purpose::Restore)?;
    Ok((received, archive.len() as u64))
}

fn checksum(tree: &Path, reads_files: bool) -> io::Result<[u8; 32]> {
    Ok(CatalogChecksum { root: tree.into(), reads_files }.compute(open_dir(tree)?)?.digest)
}

struct Sent {
    files: u32,
    bytes: u64,
}

fn transfer(tree: &Path, bases: &[&Path], layout: Layout) -> io::Result<(TempDir, Sent)> {
    transfer_with(tree, bases, layout, |_| ())
}

/// `alter` changes the request for files on its way.
fn transfer_with(tree: &Path, bases: &[&Path], layout: Layout, alter: fn(&mut Wanted)) -> io::Result<(TempDir, Sent)> {
    let ((catalog, _), target, digest) = (send(tree, &Wanted::default())?, tempdir()?, checksum(tree, false)?);
    let bases = bases.iter().map(PathBuf::from).collect();
    let assembly = Assembly { catalog: catalog.path().into(), digest, bases, target: target.path().into(), layout };
    let mut wanted = assembly.find_missing(assembly.open()?)?;
    alter(&mut wanted);
    let (files, bytes) = if wanted.files.is_empty() { (tempdir()?, 0) } else { send(tree, &wanted)? };
    assembly.assemble(assembly.open()?, open_dir(files.path())?)?;
    Ok((target, Sent { files: wanted.files.iter().map(|byte| byte.count_ones()).sum(), bytes }))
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
            Err(_) => format!("{:?}", fs::read(root.join(path)).ok().map(|it| (it.len(), blake3::hash(&it)))),
        };
        // No test writes that much data to a file, so it would be a hole that was filled.
        let fills_disk = meta.blocks() * 512 >= HOLE_BYTES;
        (path.clone(), format!("{:o} {content} {first_name:?} {fills_disk}", meta.mode()))
    };
    found.iter().map(describe).collect()
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "d/a", "d/b"];
const HOLE_BYTES: u64 = 2 * MIB;
/// Large enough that only the rest of a file that begins with it is sent.
const BLOCK_BYTES: u64 = 70_001;

#[derive(Clone, Copy, Debug)]
enum FileOperation {
    Create(u8),
    /// Keeps the size and the mtime.
    WriteInPlace(u8),
    Append(u8),
    AppendBlock(u8),
    /// Looks like an append from the file's length, and from both of its earlier ends.
    WriteInPlaceAndAppend(u8),
    AppendHole,
    PunchHole,
    Truncate,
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
        let open = || File::options().write(true).open(&path);
        let length = path.metadata().map_or(0, |meta| meta.len());
        match self {
            Self::Create(byte) if !path.is_symlink() => fs::write(path, [byte; 3]),
            Self::WriteInPlace(byte) if is_file => {
                let file = open()?;
                let modified = file.metadata()?.modified()?;
                file.write_all_at(&[byte], 0).and_then(|()| file.set_modified(modified))
            }
            Self::Append(byte) if is_file => append(&path, &[byte]),
            Self::AppendBlock(byte) if is_file => append(&path, &noise(byte.into(), BLOCK_BYTES)),
            Self::WriteInPlaceAndAppend(byte) if is_file => {
                open()?.write_all_at(&[byte], length / 2).and_then(|()| append(&path, &[byte]))
            }
            Self::AppendHole if is_file => open()?.set_len(length + HOLE_BYTES),
            Self::PunchHole if is_file => {
                Ok(fallocate(open()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 1, BLOCK_BYTES)?)
            }
            Self::Truncate if is_file => open()?.set_len((length / 2).min(BLOCK_BYTES)),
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
        8 => byte().prop_map(Create),
        2 => byte().prop_map(WriteInPlace),
        2 => byte().prop_map(Append),
        4 => byte().prop_map(AppendBlock),
        2 => byte().prop_map(WriteInPlaceAndAppend),
        2 => Just(AppendHole),
        1 => Just(PunchHole),
        1 => Just(Truncate),
        2 => Just(MakeDirectory),
        2 => name().prop_map(Rename),
        2 => Just(Delete),
        2 => name().prop_map(HardLink),
        1 => name().prop_map(SymbolicLink),
        2 => prop::sample::select(&[0o444, 0o600, 0o755][..]).prop_map(Chmod),
    ];
    // One name gets most changes, so that a file goes through several between the versions.
    let change = (0..2usize, prop_oneof![Just(0), name()], operation);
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

/// Runs a job on `count` nodes.
fn compare_with_shared_storage(count: usize, steps: Vec<Step>) {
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
                assert_eq!(own, shared);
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
fn a_file_that_is_rewritten_within_one_tick_of_a_coarse_clock_is_restored_as_rewritten() {
    let Some(_mount) = CoarseFileSystem::mount() else {
        return eprintln!("SKIPPED: a file system with coarse times, which needs root");
    };
    let write = |byte| Step::Change { directory: 0, name: 0, operation: FileOperation::Create(byte) };
    // After a version, and after a restore.
    for between in [Step::SaveVersion, Step::Exit] {
        // Early in a second, so that both writes would fall into it.
        std::thread::sleep(Duration::from_millis(1_030 - crate::clock::wall_ms() % 1_000));
        compare_with_shared_storage(1, vec![write(b'a'), between, write(b'b')]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_restored_directory_matches_what_shared_storage_would_hold(count in 1..=2usize, steps in steps()) {
        compare_with_shared_storage(count, steps);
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
    assert_eq!(sent.files, 2);

    node.write("out/new", "new");
    fs::rename(node.work().join("out/moved"), node.work().join("out/renamed")).unwrap();
    let second = node.capture(Moment::AfterExit, &[first.path()]).unwrap().unwrap();
    let (second_copy, sent) = transfer(second.path(), &[first_copy.path()], Layout::Stored).unwrap();
    assert_eq!(sent.files, 1);
    for (before, after) in [(&first, &second), (&first_copy, &second_copy)] {
        assert_eq!(inode(before, "out/old"), inode(after, "out/old"));
        assert_eq!(inode(before, "out/moved"), inode(after, "out/renamed"));
    }
    let layout = Layout::Unpacked { root: node.work(), only: None };
    assert_eq!(transfer(second.path(), &[second.path()], layout).unwrap().1.files, 0);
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
    assert_eq!(errors.map(|error| error?.raw_os_error()), [super::content::corrupt().raw_os_error(); 3]);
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
        // The scope would wait for the writer forever after a failed assertion.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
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
    let job = Mutex::new(());
    let rewrite = |round| {
        let _runs = job.lock().unwrap();
        node.write("status.tmp", format!("{round:09}"));
        fs::create_dir_all(node.work().join("out")).unwrap();
        fs::rename(node.work().join("status.tmp"), node.work().join("out/status")).unwrap();
    };
    while_writing(rewrite, || {
        assert_eq!(node.probe(None, Tolerance::Appends), Activity::Busy);
        let mut freezer = FakeFreezer { job: Some(&job), ..FakeFreezer::default() };
        let moment = Moment::Quiet { tolerance: Tolerance::SmallFiles, survey: None };
        let tree = node.capture_with(&[], &mut freezer, |capture| Capture { moment, ..capture }).unwrap();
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
    assert_eq!(sent.files, 1);
    assert_eq!(fs::read(part.path().join("out/best/weights")).unwrap(), b"out/step-1/weights");
}

#[test]
fn a_sparse_file_costs_only_its_data() {
    const LENGTH: u64 = 1 << 40;
    let node = Node::start(1, true, &[]);
    node.write("out/data.mdb", "head");
    let file = File::options().write(true).open(node.work().join("out/data.mdb")).unwrap();
    file.write_all_at(b"middle", LENGTH / 2).and_then(|()| file.set_len(LENGTH)).unwrap();
    for moment in [Moment::Now, Moment::AfterExit] {
        let tree = node.capture(moment, &[]).unwrap().unwrap();
        let (copy, _) = transfer(tree.path(), &[], Layout::Stored).unwrap();
        let checksum = CatalogChecksum { root: copy.path().into(), reads_files: true };
        assert!(checksum.compute(open_dir(copy.path()).unwrap()).unwrap().bytes < MIB);

        let restored = File::open(Node::start(2, true, &[copy.path()]).work().join("out/data.mdb")).unwrap();
        let (meta, mut middle) = (restored.metadata().unwrap(), [0; 6]);
        restored.read_exact_at(&mut middle, LENGTH / 2).unwrap();
        assert_eq!((meta.len(), &middle), (LENGTH, b"middle"));
        assert!(meta.blocks() * 512 < MIB);
    }
}

#[test]
fn only_the_tail_of_a_file_is_sent_if_the_receiver_has_its_beginning() {
    let node = Node::start(1, true, &[]);
    node.write("out/log", noise(0, MIB));
    let log = node.work().join("out/log");
    let mut tree = node.capture(Moment::Now, &[]).unwrap().unwrap();
    let (first_copy, _) = transfer(tree.path(), &[], Layout::Stored).unwrap();
    let replicate = |tree: &TempDir, alter: fn(&mut Wanted)| {
        let (copy, sent) = transfer_with(tree.path(), &[first_copy.path()], Layout::Stored, alter)?;
        assert!(fs::read(copy.path().join("out/log"))? == fs::read(&log)?);
        io::Result::Ok(sent.bytes)
    };
    // The receiver stays at the first version, also through one that does not change the log.
    for appended in [4_000, 0, 4_000] {
        append(&log, &noise(1, appended)).unwrap();
        tree = node.capture(Moment::Now, &[tree.path()]).unwrap().unwrap();
        assert!(replicate(&tree, |_| ()).unwrap() < 16_000);
    }
    let like_older_sender = |wanted: &mut Wanted| wanted.tails.clear();
    assert!(replicate(&tree, like_older_sender).unwrap() > MIB);

    let overwrite = |path: &Path| File::options().write(true).open(path).unwrap().write_all_at(b"other", MIB / 2);
    overwrite(&first_copy.path().join("out/log")).unwrap();
    assert_eq!(replicate(&tree, |_| ()).unwrap_err().raw_os_error(), super::content::corrupt().raw_os_error());

    overwrite(&log).and_then(|()| append(&log, b"more")).unwrap();
    tree = node.capture(Moment::AfterExit, &[tree.path()]).unwrap().unwrap();
    assert!(replicate(&tree, |_| ()).unwrap() > MIB);
}

/// Whether a periodic version is taken of a large file that `change` writes to between the probe and the capture.
fn is_captured_despite(length: u64, change: impl Fn(&File)) -> bool {
    let node = Node::start(1, true, &[]);
    node.write("out/large", noise(0, 8 * MIB));
    let file = File::options().write(true).open(node.work().join("out/large")).unwrap();
    file.set_len(length).unwrap();
    assert!(matches!(node.probe(None, Tolerance::SmallFiles), Activity::Quiet(_)));
    change(&file);
    node.capture(Moment::Quiet { tolerance: Tolerance::SmallFiles, survey: Some(node.survey()) }, &[]).is_ok()
}

#[test]
fn a_large_file_counts_by_the_bytes_that_change_in_it() {
    let write = |offset, bytes| move |file: &File| file.write_all_at(&noise(1, bytes), offset).unwrap();
    let start_over = |file: &File| file.set_len(0).and_then(|()| file.write_all_at(&noise(0, 7 * MIB), 0)).unwrap();
    let (dense, sparse) = (8 * MIB, 64 * MIB);
    std::thread::scope(|scope| {
        let cases = [
            ("a page", true, scope.spawn(|| is_captured_despite(dense, write(MIB, 4096)))),
            ("a page in a hole", true, scope.spawn(|| is_captured_despite(sparse, write(9 * MIB, 4096)))),
            ("a save in place", false, scope.spawn(|| is_captured_despite(dense, write(MIB, 2 * MIB)))),
            ("a save into a hole", false, scope.spawn(|| is_captured_despite(sparse, write(9 * MIB, 2 * MIB)))),
            ("a save that starts over", false, scope.spawn(|| is_captured_despite(dense, start_over))),
        ];
        for (change, is_tolerated, outcome) in cases {
            assert_eq!(outcome.join().unwrap(), is_tolerated, "{change}");
        }
    });
}

#[test]
fn a_database_that_always_changes_allows_periodic_versions() {
    let node = Node::start(1, true, &[]);
    node.write("out/metrics.db", noise(0, 3 * MIB));
    let file = File::options().write(true).open(node.work().join("out/metrics.db")).unwrap();
    let commit = |round: u64| {
        file.write_all_at(&round.to_le_bytes(), 24).unwrap();
        file.write_all_at(&round.to_le_bytes(), 3 * MIB + round * 8).unwrap();
    };
    while_writing(commit, || {
        assert_eq!(node.probe(None, Tolerance::Appends), Activity::Busy, "it is no log, although it grows");
        assert!(matches!(node.probe(None, Tolerance::SmallFiles), Activity::Quiet(_)));
    });
    // It may change after the survey. A change during the copy itself would tear it, and makes the capture fail.
    let moment = Moment::Quiet { tolerance: Tolerance::SmallFiles, survey: Some(node.survey()) };
    commit(10_000);
    checksum(node.capture(moment, &[]).unwrap().unwrap().path(), true).unwrap();
}

#[test]
fn a_restored_directory_keeps_its_mode() {
    let node = Node::start(1, true, &[]);
    let modes = [("out/frozen", 0o555), ("out/group", 0o2770), ("out/tmp", 0o1777)];
    for (path, mode) in modes {
        node.write(&format!("{path}/file"), "");
        fs::set_permissions(node.work().join(path), Permissions::from_mode(mode)).unwrap();
    }
    let tree = node.capture(Moment::AfterExit, &[]).unwrap().unwrap();
    let restarted = Node::start(2, true, &[tree.path()]);
    assert_eq!(describe(&restarted.work()), describe(&node.work()));
    manifest::Manifest::read(File::open(restarted.manifest()).unwrap()).prune_restored(&restarted.work()).unwrap();
    assert!(!restarted.work().join("out/frozen/file").exists());
    crate::sys::dir_tree::remove(&node.work()).unwrap();
}

/// One transaction: all files get the same number, and the directory of the previous one goes.
fn commit(node: &Node, round: u64) {
    let out = node.work().join("out");
    let database = File::options().write(true).create(true).truncate(false).open(out.join("runs.db")).unwrap();
    for offset in [0, 4 * MIB] {
        database.write_all_at(&round.to_le_bytes(), offset).unwrap();
    }
    append(&out.join("runs.db-wal"), &round.to_le_bytes()).unwrap();
    fs::create_dir(out.join(format!("round-{round}"))).unwrap();
    let _ = fs::remove_dir(out.join(format!("round-{}", round.wrapping_sub(1))));
}

/// Starts a job with a database, a recorded checkpoint, and a journal of this length.
fn node_with_database(journal_bytes: u64) -> Node {
    let node = Node::start(1, true, &[]);
    node.write("out/step-1/weights", "1");
    node.write("out/runs.db", noise(0, 4 * MIB));
    node.write("out/runs.db-wal", noise(1, journal_bytes));
    node
}

/// Repeats a capture until the job's thread gets to write during one, which a busy machine may prevent.
fn capture_during_writes(
    node: &Node,
    bases: &[&Path],
    freezer: &mut FakeFreezer,
    alter: impl Fn(Capture) -> Capture,
) -> io::Result<Option<TempDir>> {
    loop {
        let before = freezer.requests;
        let result = node.capture_with(bases, freezer, &alter);
        if freezer.requests > before || result.is_err() {
            return result;
        }
    }
}

#[test]
fn a_busy_database_and_its_journal_are_copied_at_one_frozen_instant() {
    // Of the larger journal, only the end is copied during the freeze.
    for journal_bytes in [MIB, 64 * MIB] {
        let node = node_with_database(journal_bytes);
        let job = Mutex::new(());
        let write = |round| {
            let _running = job.lock().unwrap();
            commit(&node, round);
        };
        let tree = while_writing(write, || {
            let mut freezer = FakeFreezer { job: Some(&job), ..FakeFreezer::default() };
            capture_during_writes(&node, &[], &mut freezer, |capture| capture).unwrap().unwrap()
        });
        checksum(tree.path(), true).unwrap();
        let database = fs::read(tree.path().join("out/runs.db")).unwrap();
        let journal = fs::read(tree.path().join("out/runs.db-wal")).unwrap();
        let round = database.first_chunk::<8>().unwrap();
        assert!(database.ends_with(round) && journal.ends_with(round));
        assert!(fs::read(node.work().join("out/runs.db-wal")).unwrap().starts_with(&journal));
        assert!(tree.path().join(format!("out/round-{}", u64::from_le_bytes(*round))).is_dir());
        assert_eq!(fs::read_dir(tree.path().join("out")).unwrap().count(), 4);
    }
}

#[test]
fn without_a_freezer_a_busy_file_fails_a_pin_but_not_the_checkpoint_beside_it() {
    let node = node_with_database(MIB);
    let mut freezer = FakeFreezer::default();
    let earlier = node.capture_with(&[], &mut freezer, |capture| capture).unwrap().unwrap();
    assert_eq!(freezer.requests, 0, "files that hold still need no freeze");
    let record = |path: &'static str| {
        move |capture: Capture| Capture { source: Source { path: path.into(), ..capture.source }, ..capture }
    };
    while_writing(
        |round| commit(&node, round),
        || {
            let pin = |capture| Capture { is_pin: true, ..capture };
            assert!(capture_during_writes(&node, &[], &mut freezer, pin).is_err());
            assert!(capture_during_writes(&node, &[], &mut freezer, record("out/runs.db-wal")).is_err());

            let tree = capture_during_writes(&node, &[], &mut freezer, record("out/step-1")).unwrap().unwrap();
            let files = ["out/step-1/weights", "out/runs.db", "out/runs.db-wal"];
            assert_eq!(files.map(|path| tree.path().join(path).exists()), [true, false, false]);

            let tree = capture_during_writes(&node, &[earlier.path()], &mut freezer, record("out/step-1"));
            let tree = tree.unwrap().unwrap();
            checksum(tree.path(), true).unwrap();
            assert_eq!(files.map(|path| inode(&tree, path)), files.map(|path| inode(&earlier, path)));
        },
    );
}

#[test]
fn a_pin_has_only_its_path_and_what_that_links_to() {
    let node = Node::start(1, true, &[]);
    for path in ["out/step-1/weights", "out/step-2/weights", "base/config", "notes"] {
        node.write(path, path);
    }
    symlink("../../base", node.work().join("out/step-1/base")).unwrap();
    symlink("..", node.work().join("out/step-1/all")).unwrap();
    let pin = |path: &str| {
        let alter = |capture| Capture { is_pin: true, directory: path.into(), ..capture };
        node.capture_with(&[], &mut FakeFreezer::default(), alter).unwrap()
    };
    let has = |tree: TempDir| {
        ["out/step-1/weights", "base/config", "out/step-2", "notes"].map(|path| tree.path().join(path).exists())
    };
    assert_eq!(pin("out/step-1").map(has), Some([true, true, false, false]));
    assert_eq!(pin("notes").map(has), Some([false, false, false, true]));
    assert_eq!(pin(".").map(has), Some([true; 4]));
    assert!(pin("out/step-3").is_none());
}

#[test]
fn the_files_of_an_ended_attempt_are_linked_unless_they_have_a_name_elsewhere() {
    let node = Node::start(1, true, &[]);
    for path in ["out/single", "out/twin", "out/cached"] {
        node.write(path, path);
    }
    fs::hard_link(node.work().join("out/twin"), node.work().join("out/other-twin")).unwrap();
    fs::hard_link(node.work().join("out/cached"), node.dir.path().join("cache")).unwrap();
    let first = node.capture(Moment::AfterExit, &[]).unwrap().unwrap();
    let second = node.capture(Moment::AfterExit, &[first.path()]).unwrap().unwrap();
    for tree in [&first, &second] {
        let is_linked = |path| inode(tree, path) == node.work().join(path).metadata().unwrap().ino();
        assert_eq!(["out/single", "out/twin", "out/cached"].map(is_linked), [true, true, false]);
    }
}

#[test]
fn only_new_files_count_against_a_budget() {
    let node = Node::start(1, true, &[]);
    node.write("out/old", noise(0, MIB));
    std::thread::sleep(TICK);
    let base = node.capture(Moment::Now, &[]).unwrap().unwrap();
    node.write("out/new", noise(1, 1_000));
    let fits = |budget| {
        let alter = |capture| Capture { budget: Some(budget), ..capture };
        node.capture_with(&[base.path()], &mut FakeFreezer::default(), alter).unwrap().is_some()
    };
    assert_eq!([999, 1_000].map(fits), [false, true]);
}
