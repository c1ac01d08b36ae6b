//! Makes a tree from another node's catalog. The receiver asks for the catalog, then for the files that its own trees
//! lack, and takes all others from those trees.
//!
//! The second request has a bit for each entry of the catalog. The reply names each file by its entry's position. If
//! the receiver has an earlier version with which a file begins, it asks only for the tail. The file's digest verifies the
//! joined result.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use proto::v1::{Catalog, CatalogEntry, CatalogKind};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::catalog::{self, as_path};
use super::content::{corrupt, set_metadata, verify};
use super::pool::{Pool, open_bases};
use crate::sys::dir_tree;
use crate::worker::file_map::FileMap;
use crate::worker::transfer::source::{Item, Source, Visitor, open_file};
use crate::worker::transfer::{Digest, check_space, index};
use crate::worker::work_dir::{PERMISSIONS, WorkDir};
use crate::worker::{Channel, Class, Operation};

/// Keeps [`Wanted`] within a frame. Further files that have grown are sent whole.
const MAX_TAILS: usize = 10_000;

/// What a receiver asks for. The default is the catalog.
#[derive(Default, Serialize, Deserialize)]
pub struct Wanted {
    /// A bit for each entry of the catalog.
    pub files: Vec<u8>,
    /// By position, the offset up to which the receiver has a wanted file.
    pub tails: BTreeMap<u64, u64>,
}

/// The name of a file that is sent from an offset on. It has a hole up to there.
fn tail_name(position: usize, offset: u64) -> PathBuf {
    format!("{position}-{offset}").into()
}

/// Visits what a receiver has asked for.
pub(in crate::worker::transfer) fn for_each_wanted(
    root: OwnedFd,
    wanted: &Wanted,
    visit: Visitor<'_>,
) -> io::Result<()> {
    let tree = WorkDir::everything(root);
    if wanted.files.is_empty() {
        return visit(Path::new(index::FILE), open_file(&tree, Path::new(index::FILE))?);
    }
    for (position, entry) in catalog::read(&tree)?.0.entries.iter().enumerate() {
        if wanted.files.get(position / 8).is_some_and(|byte| byte >> (position % 8) & 1 == 1) {
            let (file, meta) = tree.open_regular(as_path(&entry.path))?.ok_or(Errno::NOENT)?;
            let (name, map) = match wanted.tails.get(&(position as u64)) {
                Some(&offset) => (tail_name(position, offset), FileMap::from_bounds(meta.len(), &[0, offset])),
                None => (position.to_string().into(), FileMap::from_bounds(meta.len(), &entry.holes)),
            };
            // A file that is too short for its map is damaged, which the receiver reports.
            visit(&name, Item::File(file, meta, map))?;
        }
    }
    Ok(())
}

#[derive(Clone, Serialize, Deserialize)]
pub enum Layout {
    /// A copy of the stored tree, which shares files with the node's other trees.
    Stored,
    /// Files of its own, with an index as in any checkpoint, for a job to work on.
    Unpacked {
        /// Where that job will see them. Absolute links stay as they are if the path has not changed.
        root: PathBuf,
        /// Only this path, and what its links lead to.
        only: Option<PathBuf>,
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Assembly {
    /// The directory that has the catalog.
    pub catalog: PathBuf,
    pub digest: Digest,
    /// Earlier trees of the job on this node.
    pub bases: Vec<PathBuf>,
    /// An empty directory.
    pub target: PathBuf,
    pub layout: Layout,
}

pub struct Opened {
    catalog: OwnedFd,
    bases: Vec<(PathBuf, OwnedFd)>,
    target: OwnedFd,
}

/// The catalog, the positions of the entries to create, and the files that are at hand.
struct Plan {
    catalog: Catalog,
    positions: Vec<usize>,
    pool: Pool,
}

impl Assembly {
    pub(super) fn open(&self) -> io::Result<Opened> {
        let (catalog, target) = (dir_tree::open_dir(&self.catalog)?, dir_tree::open_dir(&self.target)?);
        Ok(Opened { catalog, bases: open_bases(&self.bases), target })
    }

    fn plan(&self, opened: Opened) -> io::Result<Plan> {
        let (catalog, digest) = catalog::read(&WorkDir::everything(opened.catalog))?;
        if digest != self.digest || !catalog::is_tree(&catalog) {
            return Err(corrupt());
        }
        let mut pool = Pool::new(&self.target)?;
        opened.bases.into_iter().for_each(|(_, root)| drop(pool.add_base(root)));
        let positions = match &self.layout {
            Layout::Unpacked { only: Some(path), .. } => positions_for(&catalog, path),
            _ => (0..catalog.entries.len()).collect(),
        };
        Ok(Plan { catalog, positions, pool })
    }

    pub(super) fn find_missing(&self, opened: Opened) -> io::Result<Wanted> {
        let Plan { catalog, positions, pool } = self.plan(opened)?;
        let (mut wanted, mut asked) = (Wanted::default(), HashSet::new());
        for position in positions {
            let entry = &catalog.entries[position];
            if entry.kind() == CatalogKind::File && !pool.contains(&entry.digest) && asked.insert(&entry.digest) {
                wanted.files.resize(position / 8 + 1, 0);
                wanted.files[position / 8] |= 1 << (position % 8);
                if let Some((_, offset)) = pool.prefixes_of(entry).next().filter(|_| wanted.tails.len() < MAX_TAILS) {
                    wanted.tails.insert(position as u64, offset);
                }
            }
        }
        Ok(wanted)
    }

    pub(super) fn assemble(&self, opened: Opened, received: OwnedFd) -> io::Result<()> {
        let (received, of_catalog) = (WorkDir::everything(received), WorkDir::everything(opened.catalog.try_clone()?));
        let Plan { catalog, positions, mut pool } = self.plan(opened)?;
        let source = Source { root: as_path(&catalog.root).to_owned(), ..Source::default() };
        let keeps_links = matches!(&self.layout, Layout::Unpacked { root, .. } if *root == source.root);
        // By the first name of a file with several hard links, the first that was created here.
        let mut created: HashMap<&Bytes, PathBuf> = HashMap::new();
        for &position in &positions {
            let entry = &catalog.entries[position];
            let (path, target) = (as_path(&entry.path), as_path(&entry.target));
            let new = self.target.join(path);
            match entry.kind() {
                CatalogKind::Record => {}
                CatalogKind::Directory => fs::create_dir(new)?,
                CatalogKind::Link if keeps_links => symlink(target, new)?,
                CatalogKind::Link => symlink(source.portable_target(path, target.to_owned()), new)?,
                CatalogKind::File => match created.get(&entry.target) {
                    Some(first) => fs::hard_link(first, new)?,
                    None => {
                        self.create_file(entry, (&received, position), &pool, &new)?;
                        pool.add(entry);
                        if !entry.target.is_empty() && !matches!(self.layout, Layout::Stored) {
                            created.insert(&entry.target, new);
                        }
                    }
                },
            }
        }
        match self.layout {
            Layout::Stored => of_catalog.move_out(Path::new(index::FILE), &self.target.join(index::FILE)),
            Layout::Unpacked { .. } => self.finish_unpacked(&catalog, &positions),
        }
    }

    fn create_file(&self, entry: &CatalogEntry, sent: (&WorkDir, usize), pool: &Pool, new: &Path) -> io::Result<()> {
        let (received, position) = sent;
        let whole = PathBuf::from(position.to_string());
        if let Some((file, _)) = received.open_regular(&whole)? {
            verify(&file, entry)?;
            set_metadata(&file, entry)?;
            return received.move_out(&whole, new);
        }
        for (prefix, offset) in pool.prefixes_of(entry) {
            let name = tail_name(position, offset);
            if received.open_regular(&name)?.is_some() {
                check_space(&self.target, offset)?;
                let file = received.file(&name, OFlags::RDWR | OFlags::NOFOLLOW)?;
                FileMap::dense(offset).copy(&pool.open(prefix)?, &file)?;
                verify(&file, entry)?;
                set_metadata(&file, entry)?;
                return received.move_out(&name, new);
            }
        }
        if matches!(self.layout, Layout::Stored) && pool.link(entry, new) { Ok(()) } else { pool.copy(entry, new) }
    }

    /// Gives the files their exact modes, which may forbid reading them, and writes the index.
    fn finish_unpacked(&self, catalog: &Catalog, positions: &[usize]) -> io::Result<()> {
        let mut index = BufWriter::new(File::create_new(self.target.join(index::FILE))?);
        index.write_all(&catalog.origin)?;
        for entry in positions.iter().map(|position| &catalog.entries[*position]) {
            let path = as_path(&entry.path);
            if entry.kind() == CatalogKind::File {
                fs::set_permissions(self.target.join(path), Permissions::from_mode(entry.mode & PERMISSIONS))?;
            }
            index.write_all(&catalog::record_of(entry).encode(path))?;
        }
        index.flush()
    }
}

/// The entries at and below `path`, those on the way to it, and the same for the targets of their links.
fn positions_for(catalog: &Catalog, path: &Path) -> Vec<usize> {
    let source = Source { root: as_path(&catalog.root).to_owned(), ..Source::default() };
    let mut is_selected = vec![false; catalog.entries.len()];
    let mut pending: Vec<PathBuf> = normalized(path).into_iter().collect();
    let mut visited: HashSet<PathBuf> = HashSet::new();
    while let Some(wanted) = pending.pop().filter(|_| visited.len() < catalog.entries.len()) {
        if wanted.ancestors().any(|parent| visited.contains(parent)) {
            continue;
        }
        for (position, entry) in catalog.entries.iter().enumerate() {
            let own = as_path(&entry.path);
            let rest = wanted.strip_prefix(own).ok();
            if rest.is_none() && !own.starts_with(&wanted) {
                continue;
            }
            is_selected[position] = true;
            if entry.kind() == CatalogKind::Link {
                let target = source.portable_target(own, as_path(&entry.target).to_owned());
                let target = normalized(&own.with_file_name("").join(target).join(rest.unwrap_or(Path::new(""))));
                // A link to one of its own parents would select everything.
                pending.extend(target.filter(|target| !own.starts_with(target)));
            }
        }
        visited.insert(wanted);
    }
    (0..is_selected.len()).filter(|position| is_selected[*position]).collect()
}

/// Without `.` and `..`; `None` if the path leaves the tree.
fn normalized(path: &Path) -> Option<PathBuf> {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::Normal(name) => normal.push(name),
            Component::ParentDir if normal.pop() => {}
            _ => return None,
        }
    }
    Some(normal)
}

/// Returns the files to ask for; none if the node has them all. `EBADMSG` means a wrong catalog.
#[derive(Serialize, Deserialize)]
pub struct FindMissing(pub Assembly);

impl Operation for FindMissing {
    const NAME: &'static str = "find-missing";
    const CLASS: Class = Class::Transfer;
    type Handles = Opened;
    type Output = Wanted;

    fn open(&self) -> io::Result<Self::Handles> {
        self.0.open()
    }

    fn run(self, opened: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        fchdir(&opened.target)?;
        Assembly { target: ".".into(), ..self.0 }.find_missing(opened)
    }
}

/// Fails with `EBADMSG` if a file is missing or does not match its digest.
#[derive(Serialize, Deserialize)]
pub struct Assemble {
    pub assembly: Assembly,
    /// The directory with the files that were asked for.
    pub received: PathBuf,
}

impl Operation for Assemble {
    const NAME: &'static str = "assemble";
    const CLASS: Class = Class::Transfer;
    type Handles = (Opened, OwnedFd);
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((self.assembly.open()?, dir_tree::open_dir(&self.received)?))
    }

    fn run(self, (opened, received): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        fchdir(&opened.target)?;
        Assembly { target: ".".into(), ..self.assembly }.assemble(opened, received)
    }
}
