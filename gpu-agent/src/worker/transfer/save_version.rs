//! Copies a recorded checkpoint within the node, while the job waits. The kernel clones the files where it can. Hard
//! links would not do, because jobs overwrite files in place.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::index::{self, Record, State};
use super::selection::{Kind, Scope, Sink, select};
use super::source::{EntryCount, Handles, Source, truncated, unreadable};
use super::{MIN_ENTRY_BYTES, check_space, file_time};
use crate::sys::dir_tree;
use crate::worker::file_map::FileMap;
use crate::worker::manifest::Manifest;
use crate::worker::unpack::copied_mode;
use crate::worker::work_dir::WorkDir;
use crate::worker::{Channel, Class, Operation};

/// Returns the size of the copy, or fails with `EFBIG` above `max_bytes`.
#[derive(Serialize, Deserialize)]
pub struct SaveVersion {
    /// These two are as in `Scope`.
    pub source: Source,
    pub alias: Option<PathBuf>,
    /// An empty directory.
    pub target: PathBuf,
    pub max_bytes: u64,
    /// Lists the files of the work directory that the attempt's checkpoint versions copied, in the format of a manifest.
    pub saved: Option<PathBuf>,
    /// The attempt has ended on this node.
    pub has_ended: bool,
}

impl Operation for SaveVersion {
    const NAME: &'static str = "snapshot";
    const CLASS: Class = Class::Launch;
    type Handles = (Handles, OwnedFd, Option<File>);
    type Output = u64;

    fn open(&self) -> io::Result<Self::Handles> {
        let saved = self.saved.as_ref().and_then(|path| File::options().read(true).write(true).open(path).ok());
        Ok((self.source.open()?, dir_tree::open_dir(&self.target)?, saved))
    }

    fn run(self, (handles, target, saved): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        fchdir(target)?;
        Self { target: ".".into(), ..self }.copy(handles, saved)
    }
}

impl SaveVersion {
    pub(super) fn copy(&self, (root, manifest): Handles, saved: Option<File>) -> io::Result<u64> {
        let (work, manifest) = (WorkDir::everything(root), manifest.map(Manifest::read).unwrap_or_default());
        let mut copier = Copier {
            request: self,
            work: &work,
            copied: Manifest::default(),
            index: BufWriter::new(File::create_new(self.target.join(index::FILE))?),
            count: EntryCount::default(),
            bytes: MIN_ENTRY_BYTES,
            last_change: (0, 0),
        };
        ["", index::FILE].iter().try_for_each(|path| copier.count.add(Path::new(path)))?;
        copier.append_to_index(manifest.origin())?;
        let (source, alias) = (&self.source, self.alias.as_deref());
        select(
            &work,
            &manifest,
            &Scope { source, alias, may_be_pruned: self.has_ended, persistent: None },
            &mut copier,
        )?;
        copier.index.flush()?;
        // An incomplete list only keeps files for longer.
        let _ = saved.map(|saved| copier.update_saved(saved));
        // Or a file that the job rewrites at once would be pruned as saved.
        file_time::wait_until_passed(copier.last_change);
        Ok(copier.bytes)
    }
}

struct Copier<'a> {
    request: &'a SaveVersion,
    work: &'a WorkDir,
    /// The files and links that were copied.
    copied: Manifest,
    index: BufWriter<File>,
    count: EntryCount,
    bytes: u64,
    /// The newest ctime of a copied file.
    last_change: (i64, i64),
}

impl Sink for Copier<'_> {
    fn entry(&mut self, path: &Path, meta: &Metadata, kind: Kind, state: State) -> io::Result<bool> {
        let copy = self.request.target.join(path);
        match kind {
            Kind::Directory => self.reserve(path, 0).and_then(|()| fs::create_dir(copy))?,
            Kind::Link(target) => {
                self.reserve(path, 0)?;
                symlink(self.request.source.portable_target(path, target), copy)?;
            }
            Kind::File => {
                let opened = self.work.open_regular(path).map_err(|error| unreadable(path, &error))?;
                let Some((file, meta)) = opened else { return Ok(false) };
                self.copy_file(path, &file, &meta)?;
            }
        }
        if !meta.is_dir() {
            self.copied.insert(path, meta);
        }
        self.record(path, Record::new(state, meta)).map(|()| true)
    }

    fn record(&mut self, path: &Path, record: Record) -> io::Result<()> {
        self.append_to_index(&record.encode(path))
    }
}

impl Copier<'_> {
    fn copy_file(&mut self, path: &Path, file: &File, meta: &Metadata) -> io::Result<()> {
        let map = FileMap::find(file, meta.len());
        self.reserve(path, map.data_bytes())?;
        let copy = File::create_new(self.request.target.join(path))?;
        if map.copy(file, &copy)? != map {
            return Err(truncated(path));
        }
        if map.is_sparse() {
            copy.set_len(map.length())?;
            self.append_to_index(&index::encode_holes(path, &map))?;
        }
        self.last_change = self.last_change.max((meta.ctime(), meta.ctime_nsec()));
        copy.set_permissions(Permissions::from_mode(copied_mode(meta.mode())))
    }

    /// Lists the copied files. Those of earlier saves that the job has kept stay in the list, marked as such.
    fn update_saved(&mut self, saved: File) -> io::Result<()> {
        let (mut list, earlier) = (std::mem::take(&mut self.copied), Manifest::read(saved.try_clone()?));
        list.keep_earlier(earlier, |path| self.work.file(path, OFlags::PATH | OFlags::NOFOLLOW).is_ok());
        list.overwrite(saved)
    }

    fn append_to_index(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.charge(bytes.len() as u64)?;
        self.index.write_all(bytes)
    }

    fn reserve(&mut self, path: &Path, bytes: u64) -> io::Result<()> {
        self.count.add(path)?;
        self.charge(bytes.max(MIN_ENTRY_BYTES))?;
        check_space(&self.request.target, bytes)
    }

    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.checked_add(bytes).filter(|sum| *sum <= self.request.max_bytes).ok_or(Errno::FBIG)?;
        Ok(())
    }
}
