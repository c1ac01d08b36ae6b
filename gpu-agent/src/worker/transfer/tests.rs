use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use tempfile::{TempDir, tempdir};

use super::*;
use crate::sys::dir_tree::open_dir;
use crate::worker::{Operation, manifest};

fn write(root: &TempDir, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    let path = root.path().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o4470)).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_millis(1_000_500)).unwrap();
}

/// Of the results at `path`, or of a stored tree if that is empty.
fn archive(root: &TempDir, path: &str) -> Vec<u8> {
    let manifest = (!path.is_empty()).then(|| root.path().join(MANIFEST));
    let holes = if manifest.is_some() { Holes::Any } else { Holes::Recorded };
    let (source, mut bytes) =
        (Source { root: root.path().into(), path: path.into(), manifest, aliases: Vec::new() }, Vec::new());
    pack::pack(&source, source.open().unwrap(), holes, &mut |chunk| io::Write::write_all(&mut bytes, chunk)).unwrap();
    bytes
}

const MANIFEST: &str = "manifest";

fn save_version(root: &TempDir, path: &str, max_bytes: u64) -> io::Result<TempDir> {
    let source = Source {
        root: root.path().into(),
        path: path.into(),
        manifest: Some(root.path().join(MANIFEST)),
        aliases: Vec::new(),
    };
    let (handles, target) = (source.open()?, tempdir()?);
    SaveVersion { source, alias: None, target: target.path().into(), max_bytes, saved: None, has_ended: false }
        .copy(handles, None)
        .map(|_| target)
}

fn merge(from: &TempDir, into: &TempDir, strategy: Strategy) -> io::Result<Option<String>> {
    let merge = Merge { from: from.path().into(), into: into.path().into(), strategy };
    merge.apply(merge.open()?)
}

#[test]
fn a_copy_of_a_tree_has_its_content_and_digest() {
    let (work, copy, long) = (tempdir().unwrap(), tempdir().unwrap(), "n".repeat(200));
    let weights: Vec<u8> = (0..251).cycle().take(524_295).collect();
    write(&work, "out/5/weights", &weights);
    write(&work, format!("out/5/{long}"), "");
    write(&work, OsStr::from_bytes(b"out/5/\xff"), "x");
    write(&work, "config", "beside");
    fs::create_dir(work.path().join("out/5/empty")).unwrap();
    let links = [("inner", ".//weights"), ("long", &long), ("outer", "../../config"), ("data", "/mnt/data/")];
    links.iter().for_each(|(name, target)| symlink(target, work.path().join("out/5").join(name)).unwrap());
    symlink(work.path().join("out/5/weights"), work.path().join("out/5/absolute")).unwrap();
    let bytes = archive(&work, "./out/5/");
    drop(work);

    let digest = receive::receive(bytes.as_slice(), copy.path(), None, Purpose::Store).unwrap();
    assert_eq!(blake3::hash(&bytes), digest);
    fs::remove_file(copy.path().join(index::FILE)).unwrap();
    let (stored, second) = (archive(&copy, ""), tempdir().unwrap());
    let digest = receive::receive(stored.as_slice(), second.path(), None, Purpose::Store).unwrap();
    assert_eq!(blake3::hash(&archive(&second, "")), digest);
    let path = |name: &str| copy.path().join("out/5").join(name);
    for link in ["inner", "absolute"] {
        assert!(path(link).is_symlink() && fs::read(path(link)).unwrap() == weights, "{link}");
    }
    assert_eq!(fs::read(path("outer")).unwrap(), b"beside");
    assert!(path("empty").is_dir() && path("data").is_symlink() && !copy.path().join("config").exists());
    let meta = path("weights").metadata().unwrap();
    assert_eq!((meta.mode() & 0o7777, meta.mtime()), (0o670, 1_000));
    // Another release must compute the same digest, or it would take every stored checkpoint for corrupt.
    assert_eq!(hex::encode(&digest[..8]), "d70c49425a9419d4");
}

#[test]
fn saving_a_checkpoint_fails_if_it_is_too_large_or_outside_the_work_directory() {
    const LIMIT: u64 = 3 * MIN_ENTRY_BYTES;
    let (work, other) = (tempdir().unwrap(), tempdir().unwrap());
    write(&work, "model", "12345");
    write(&work, "large", [0; LIMIT as usize]);
    fs::create_dir_all(work.path().join("a/b/c")).unwrap();
    symlink(other.path(), work.path().join("link")).unwrap();
    let error = |path, max_bytes| save_version(&work, path, max_bytes).err().map(|error| error.kind());
    assert_eq!(error("model", LIMIT), None);
    assert_eq!(["large", "a"].map(|path| error(path, LIMIT)), [Some(io::ErrorKind::FileTooLarge); 2]);
    assert_eq!(["none", "model/none"].map(|path| error(path, LIMIT)), [Some(io::ErrorKind::NotFound); 2]);
    assert_eq!(["link", "..", "/"].map(|path| error(path, LIMIT)), [Some(io::ErrorKind::Other); 3]);
}

#[test]
fn a_sparse_file_stays_sparse_in_an_input_and_in_a_checkpoint() {
    const LENGTH: u64 = 1 << 40;
    let work = tempdir().unwrap();
    let file = File::create(work.path().join("data")).unwrap();
    file.write_all_at(b"middle", LENGTH / 2).and_then(|()| file.set_len(LENGTH)).unwrap();
    let version = save_version(&work, "data", 1 << 20).unwrap();
    for bytes in [archive(&work, "data"), archive(&version, "")] {
        let (copy, restored) = (tempdir().unwrap(), tempdir().unwrap());
        receive::receive(bytes.as_slice(), copy.path(), Some(0), Purpose::Store).unwrap();
        write(&restored, MANIFEST, "");
        fs::set_permissions(restored.path().join(MANIFEST), Permissions::from_mode(0o600)).unwrap();
        merge(&copy, &restored, Strategy::Restore(restored.path().join(MANIFEST))).unwrap();
        let file = File::open(restored.path().join("data")).unwrap();
        let (meta, mut middle) = (file.metadata().unwrap(), [0; 6]);
        file.read_exact_at(&mut middle, LENGTH / 2).unwrap();
        assert_eq!((meta.len(), &middle), (LENGTH, b"middle"));
        assert!(meta.blocks() * 512 < 1 << 20);
    }
}

#[test]
fn the_digest_of_a_checkpoint_does_not_depend_on_the_holes_that_its_file_system_keeps() {
    let work = tempdir().unwrap();
    write(&work, "zeros", vec![0; 2 << 20]);
    File::create(work.path().join("hole")).unwrap().set_len(2 << 20).unwrap();
    let version = save_version(&work, ".", u64::MAX).unwrap();
    let before = archive(&version, "");
    for name in ["zeros", "hole"] {
        let mut file = File::options().write(true).open(version.path().join(name)).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        match name {
            "zeros" => file.set_len(0).and_then(|()| file.set_len(2 << 20)).unwrap(),
            _ => io::Write::write_all(&mut file, &vec![0; 2 << 20]).unwrap(),
        }
        file.set_modified(modified).unwrap();
    }
    assert!(archive(&version, "") == before);
}

#[test]
fn a_tree_that_would_fill_the_disk_is_refused() {
    let error = receive::receive(io::empty(), tempdir().unwrap().path(), Some(u64::MAX), Purpose::Store).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_restore_combines_directories_and_replaces_everything_else() {
    let [from, into, outside] = [(); 3].map(|()| tempdir().unwrap());
    let new = ["out/both", "out/new", "was-dir", "was-file/x", "was-link/x"];
    new.iter().for_each(|path| write(&from, path, "new"));
    ["out/both", "out/old", "was-dir/x", "was-file"].iter().for_each(|path| write(&into, path, "old"));
    symlink(outside.path(), into.path().join("was-link")).unwrap();
    write(&from, index::FILE, "");
    write(&into, MANIFEST, "");
    merge(&from, &into, Strategy::Restore(into.path().join(MANIFEST))).unwrap();
    let read = |path| fs::read_to_string(into.path().join(path)).unwrap();
    assert_eq!(new.map(read), ["new"; 5]);
    assert_eq!(read("out/old"), "old");
    assert_eq!([from, outside].map(|dir| fs::read_dir(dir.path()).unwrap().count()), [0, 0]);
}

#[test]
fn an_input_replaces_only_equal_entries() {
    let long = "x".repeat(300_000);
    let kinds = ["directory", "link a", "link b", "a", "b", &format!("{long}a"), &format!("{long}b")];
    let create = |root: &TempDir, path: &str, kind: &str| {
        write(root, format!("{path}-beside"), "equal");
        match kind.strip_prefix("link ") {
            Some(target) => symlink(target, root.path().join(path)).unwrap(),
            None if kind == "directory" => fs::create_dir(root.path().join(path)).unwrap(),
            None => write(root, path, kind),
        }
    };
    for (directory, path) in [(None, "out/x"), (Some("7"), "7/out/x")] {
        for (new, old) in kinds.iter().flat_map(|new| kinds.map(|old| (*new, old))) {
            let [from, into] = [(); 2].map(|()| tempdir().unwrap());
            create(&from, "out/x", new);
            create(&into, path, old);
            write(&from, index::FILE, "");
            write(&into, MANIFEST, "");
            let manifest = into.path().join(MANIFEST);
            let strategy = Strategy::Input { manifest, path: "out".into(), directory: directory.map(Into::into) };
            let expected = if new == old { None } else { Some(path) };
            assert_eq!(merge(&from, &into, strategy).unwrap().as_deref(), expected, "{new:.9} over {old:.9}");
        }
    }
}

#[test]
fn a_task_directory_does_not_follow_a_symlink_of_the_same_name() {
    let [from, into, outside] = [(); 3].map(|()| tempdir().unwrap());
    write(&from, "out/model", "new");
    write(&from, index::FILE, "");
    symlink(outside.path(), into.path().join("7")).unwrap();
    let manifest = into.path().join(MANIFEST);
    fs::write(&manifest, "").unwrap();
    let strategy = Strategy::Input { manifest, path: "out".into(), directory: Some("7".into()) };
    assert_eq!(merge(&from, &into, strategy).unwrap().as_deref(), Some("7"));
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}

#[test]
fn a_symlink_to_a_parent_directory_adds_no_files_to_a_job_input() {
    let (work, input) = (tempdir().unwrap(), tempdir().unwrap());
    ["out/model", "other"].iter().for_each(|path| write(&work, path, ""));
    symlink("..", work.path().join("out/up")).unwrap();
    receive::receive(archive(&work, "out").as_slice(), input.path(), None, Purpose::Input).unwrap();
    assert_eq!(["out/up/out/model", "other"].map(|path| input.path().join(path).exists()), [true, false]);
}

#[test]
fn a_missing_version_path_is_treated_as_a_file_name_prefix() {
    let (work, paths) = (tempdir().unwrap(), ["out/m-7.index", "out/m-7-data/0", "out/m-70.index"]);
    paths.iter().for_each(|path| write(&work, path, ""));
    let copy = save_version(&work, "out/m-7", u64::MAX).unwrap();
    assert_eq!(paths.map(|path| copy.path().join(path).exists()), [true, true, false]);
}

#[test]
fn a_checkpoint_omits_uploaded_files_virtual_environments_and_step_images() {
    let work = tempdir().unwrap();
    let (omitted, kept) = (["train.py", "env/pyvenv.cfg", ".ares-steps/image"], ["state", ".cache/state"]);
    omitted.iter().chain(&kept).for_each(|path| write(&work, path, ""));
    let uploaded = work.path().join("train.py").metadata().unwrap();
    write(&work, MANIFEST, manifest::entry(Path::new("train.py"), &uploaded));
    symlink("env/pyvenv.cfg", work.path().join("link")).unwrap();
    let copy = save_version(&work, ".", u64::MAX).unwrap();
    let exists = |path: &str| copy.path().join(path).exists();
    assert_eq!((omitted.map(exists), kept.map(exists)), ([false; 3], [true; 2]));
}

#[test]
fn a_version_copies_the_staged_files_that_the_job_names_or_links_to() {
    let (work, staged) = (tempdir().unwrap(), ["base.pt", "train.py", "main.py"]);
    staged[..2].iter().for_each(|path| write(&work, path, ""));
    symlink("train.py", work.path().join("main.py")).unwrap();
    let entry = |path: &str| manifest::entry(Path::new(path), &work.path().join(path).symlink_metadata().unwrap());
    write(&work, MANIFEST, staged.map(entry).concat());
    symlink("base.pt", work.path().join("best")).unwrap();
    for named in ["base.pt", "base", "best", "."] {
        let copy = save_version(&work, named, u64::MAX).unwrap();
        assert_eq!(staged.map(|path| copy.path().join(path).exists()), [true, false, false], "{named}");
    }
}

#[test]
fn a_file_larger_than_one_chunk_is_transferred_intact() {
    let (work, copy, content) = (tempdir().unwrap(), tempdir().unwrap(), "abc".repeat(CHUNK_BYTES));
    write(&work, "weights", &content);
    let bytes = archive(&work, "");
    assert_eq!(blake3::hash(&bytes), receive::receive(bytes.as_slice(), copy.path(), None, Purpose::Store).unwrap());
    assert!(fs::read_to_string(copy.path().join("weights")).unwrap() == content);
}

#[test]
fn a_copy_follows_no_link_out_of_the_work_directory() {
    let (work, outside) = (tempdir().unwrap(), tempdir().unwrap());
    write(&outside, "file", "");
    let relative = Path::new("..").join(outside.path().file_name().unwrap());
    for (name, target) in [("absolute", outside.path()), ("relative", &relative), ("loop", Path::new("loop"))] {
        symlink(target, work.path().join(name)).unwrap();
    }
    let input = tempdir().unwrap();
    receive::receive(archive(&work, ".").as_slice(), input.path(), None, Purpose::Input).unwrap();
    for copy in [input, save_version(&work, ".", u64::MAX).unwrap()] {
        let index = restore::take_index(&File::open(copy.path()).unwrap().into()).unwrap();
        assert_eq!(index.records.keys().collect::<Vec<_>>(), ["absolute", "loop", "relative"].map(Path::new));
    }
}

#[test]
fn restoring_a_malicious_file_index_changes_nothing_outside_the_work_directory() {
    let outside = tempdir().unwrap();
    write(&outside, "file", "");
    let file = outside.path().join("file");
    let observe = || [outside.path(), &file].map(|path| path.metadata().map(|it| (it.mode(), it.mtime())).unwrap());
    let (before, relative) = (observe(), Path::new("..").join(outside.path().file_name().unwrap()).join("file"));
    for (path, is_valid) in
        [(Path::new("link"), true), (Path::new("link/file"), true), (&relative, false), (&file, false)]
    {
        for state in [index::State::Deleted, index::State::Written] {
            let (shard, work) = (tempdir().unwrap(), tempdir().unwrap());
            symlink(outside.path(), shard.path().join("link")).unwrap();
            write(&shard, index::FILE, index::Record { state, mode: 0o777, modified: (1, 0) }.encode(path));
            let manifest = work.path().join(MANIFEST);
            fs::write(&manifest, "").unwrap();
            let result = merge(&shard, &work, Strategy::Restore(manifest));
            assert_eq!((result.is_ok(), observe()), (is_valid, before), "{path:?}");
        }
    }
}

/// A shard as it is unpacked, whose attempt wrote these files and deleted those.
fn shard(origin: &str, written: &[(&str, &str)], deleted: &[&str]) -> TempDir {
    let shard = tempdir().unwrap();
    let mut records = origin.as_bytes().to_vec();
    for (path, content) in written {
        write(&shard, path, content);
        let record = index::Record { state: index::State::Written, mode: 0o644, modified: (7, 8) };
        records.extend(record.encode(Path::new(path)));
    }
    records.extend(deleted.iter().flat_map(|path| index::Record::DELETED.encode(Path::new(path))));
    fs::write(shard.path().join(index::FILE), records).unwrap();
    shard
}

/// A staged work directory with these files, and the path of its manifest.
fn staged(files: &[&str]) -> (TempDir, PathBuf) {
    let work = tempdir().unwrap();
    files.iter().for_each(|path| write(&work, path, "staged"));
    let manifest = work.path().join(MANIFEST);
    fs::write(&manifest, "").unwrap();
    (work, manifest)
}

fn read_manifest(path: &Path) -> manifest::Manifest {
    manifest::Manifest::read(File::open(path).unwrap())
}

#[test]
fn a_parents_files_replace_staged_ones_and_its_deletions_need_the_same_origin() {
    for (origin, is_deleted) in [("origin:a\0", true), ("origin:b\0", false)] {
        let from = shard("origin:a\0", &[("config", "new")], &["old"]);
        let (work, manifest) = staged(&["config", "old"]);
        let strategy = Strategy::Parent { manifest: manifest.clone(), path: ".".into(), origin: origin.into() };
        assert_eq!(merge(&from, &work, strategy).unwrap(), None);
        let config = work.path().join("config");
        assert_eq!(fs::read_to_string(&config).unwrap(), "new");
        assert!(read_manifest(&manifest).is_unchanged(Path::new("config"), &config.metadata().unwrap()));
        assert_eq!(work.path().join("old").exists(), !is_deleted);
    }
}

#[test]
fn a_restored_file_stays_a_nodes_own_if_any_other_node_wrote_it_differently() {
    let own = shard("", &[("out/rng", "a"), ("out/same", "x"), ("out/alone", "x")], &[]);
    let others = ["a", "b"].map(|rng| shard("", &[("out/rng", rng), ("out/same", "x")], &[]));
    for other in &others {
        conflict::mark_own(&open_dir(own.path()).unwrap(), &open_dir(other.path()).unwrap()).unwrap();
    }
    merge(&own, &others[1], Strategy::Shards).unwrap();
    let (work, path) = staged(&[]);
    merge(&others[1], &work, Strategy::Restore(path.clone())).unwrap();
    assert_eq!(fs::read_to_string(work.path().join("out/rng")).unwrap(), "a");
    let manifest = read_manifest(&path);
    for (path, is_own) in [("out/rng", true), ("out/same", false), ("out/alone", false)] {
        let meta = work.path().join(path).metadata().unwrap();
        assert_eq!(manifest.is_own(Path::new(path), &meta), is_own, "{path}");
        assert_eq!(manifest.is_restored(Path::new(path), &meta), !is_own, "{path}");
        assert!(manifest.restored_paths().contains(Path::new(path)), "its deletion must be recorded");
    }
}

#[test]
fn an_input_is_shared_only_if_its_links_need_nothing_outside_its_path() {
    let work = tempdir().unwrap();
    ["out/a/model", "out/b/model"].iter().for_each(|path| write(&work, path, ""));
    symlink("../a", work.path().join("out/b/base")).unwrap();
    symlink("a", work.path().join("out/last")).unwrap();
    for (path, expected) in
        [("out", true), ("out/a", true), ("out/a/model", true), ("out/b", false), ("out/last", false)]
    {
        let tree = tempdir().unwrap();
        receive::receive(archive(&work, path).as_slice(), tree.path(), None, Purpose::Input).unwrap();
        let prepare = PrepareShared { tree: tree.path().into(), path: path.into() };
        assert_eq!(prepare.apply(prepare.open().unwrap()).unwrap(), expected, "{path}");
        assert_eq!(tree.path().join(index::FILE).exists(), !expected, "a plain copy needs the index");
        if expected {
            assert_eq!(tree.path().join("out/a/model").metadata().unwrap().mtime_nsec(), 500_000_000);
        }
    }
}

#[test]
fn a_mount_point_hides_no_file_and_is_no_result() {
    let cases = [
        ("new/deep", true, None),
        ("new/deep", false, None),
        ("empty", true, None),
        ("empty", false, Some("empty")),
        ("data", true, Some("data/sub/file")),
        ("data/sub/file", false, Some("data/sub/file")),
        ("link/new", true, Some("link")),
    ];
    for (path, is_dir, obstacle) in cases {
        let (work, manifest) = staged(&["data/sub/file"]);
        fs::create_dir_all(work.path().join("empty/sub")).unwrap();
        symlink("data", work.path().join("link")).unwrap();
        let points = vec![MountPoint { path: path.into(), is_dir, mode: 0o444, modified: UNIX_EPOCH }];
        let make = MakeMountPoints { work: work.path().into(), manifest, points, start: PathBuf::new() };
        assert_eq!(make.apply(make.open().unwrap()).unwrap().as_deref(), obstacle, "{path}");
        if obstacle.is_none() {
            assert_eq!(work.path().join(path).metadata().unwrap().is_dir(), is_dir);
            read_manifest(&make.manifest).prune(work.path()).unwrap();
            assert!(!work.path().join("new").exists());
        }
    }
}
