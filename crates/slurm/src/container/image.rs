//! Turns an image into a directory, with unsquashfs or skopeo, and a directory back into an image.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;

use job_runtime::atomic_file::{self, DEFAULT_MODE, Durability, PRIVATE_MODE, Replacement};
use job_runtime::mount::Mount;
use job_runtime::steps::DISK_FULL_MARKER;
use tempfile::TempDir;

use super::manifest::Manifest;
use super::options::{Image, Options};
use super::tool::run;
use super::{image_config, layers, registry};
use crate::node_process::{context, scratch_dir};

const ROOT: &str = "rootfs";
const MOUNTS: &str = "mounts.json";

/// The unpacked files of a container.
pub enum Rootfs {
    /// Kept until the attempt ends.
    Named(PathBuf),
    Temporary(TempDir),
}

impl Rootfs {
    pub fn prepare(options: &Options) -> io::Result<Self> {
        if let Some(file) = &options.save {
            // Fails before the step has done work that it could not save.
            temporary_file_beside(file)?;
        }
        Self::unpack(options).inspect_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                // If this fails too, the disk is still full, and the agent sees that itself.
                let _ = scratch_dir().and_then(|dir| File::create(dir.join(DISK_FULL_MARKER)));
            }
        })
    }

    fn unpack(options: &Options) -> io::Result<Self> {
        let unpack = |dir: &Path| match &options.image {
            Some(Image::Squashfs(file)) => unsquash(file, &dir.join(ROOT)),
            Some(Image::Registry(name)) => pull(name, &dir.join(ROOT)).map_err(context(format!("cannot pull {name}"))),
            None => Err(io::Error::other("the job has no container of this name here; --container-image creates it")),
        };
        if let Some(name) = &options.name {
            let mut is_new = false;
            let dir = create_once(&format!("container-{name}"), |dir| unpack(dir).map(|()| is_new = true))?;
            if options.must_create && !is_new {
                return Err(io::Error::other(format!("--container-name={name}:create: the container already exists")));
            }
            return Ok(Self::Named(dir));
        }
        let dir = tempfile::tempdir_in(scratch_dir()?)?;
        unpack(dir.path())?;
        Ok(Self::Temporary(dir))
    }

    pub fn path(&self) -> PathBuf {
        match self {
            Self::Named(dir) => dir.join(ROOT),
            Self::Temporary(dir) => dir.path().join(ROOT),
        }
    }

    /// A step that joins a named container without mounts of its own gets those of the last step.
    pub fn mounts(&self, given: &[Mount]) -> io::Result<Vec<Mount>> {
        let absolute = |mount: &Mount| match mount.is_bind() {
            true => std::path::absolute(&mount.source).map(|source| Mount { source, ..mount.clone() }),
            false => Ok(mount.clone()),
        };
        match fs::read(self.path().with_file_name(MOUNTS)) {
            Ok(last) if given.is_empty() => Ok(serde_json::from_slice(&last)?),
            _ => given.iter().map(absolute).collect(),
        }
    }

    pub fn remember_mounts(&self, mounts: &[Mount]) -> io::Result<()> {
        let Self::Named(dir) = self else { return Ok(()) };
        atomic_file::write(&dir.join(MOUNTS), &serde_json::to_vec(mounts)?, PRIVATE_MODE, Durability::Unsynced)
    }

    /// Replaces `file` only with a complete image.
    pub fn save(&self, file: &Path) -> io::Result<()> {
        let new = temporary_file_beside(file)?;
        make_accessible(&self.path())?;
        let mut command = Command::new("mksquashfs");
        command.arg(self.path()).arg(new.path()).args(["-noappend", "-all-root", "-exit-on-error", "-mem", "256M"]);
        run(command.args(["-processors", &processors()]), &[0])?;
        new.commit(Durability::Contents).map(drop).map_err(context(format!("cannot save the container as {file:?}")))
    }
}

impl Drop for Rootfs {
    fn drop(&mut self) {
        if matches!(self, Self::Temporary(_)) && fs::remove_dir_all(self.path()).is_err() {
            // `TempDir` then tries again.
            let _ = make_accessible(&self.path());
        }
    }
}

/// Images have directories that their owner cannot write, and files that it cannot read.
fn make_accessible(root: &Path) -> io::Result<()> {
    run(Command::new("chmod").args(["-R", "u+rwX"]).arg(root), &[0])
}

fn temporary_file_beside(file: &Path) -> io::Result<Replacement<'static>> {
    let created = match file.is_dir() {
        true => Err(io::ErrorKind::IsADirectory.into()),
        false => Replacement::new(&std::path::absolute(file)?, DEFAULT_MODE),
    };
    created.map_err(context(format!("cannot save the container as {file:?}")))
}

/// Returns a scratch directory that the first of the job's steps to ask has filled.
fn create_once(name: &str, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<PathBuf> {
    let scratch = scratch_dir()?;
    let (dir, lock) = (scratch.join(name), File::create(scratch.join(format!("lock-{name}")))?);
    lock.lock()?;
    if !dir.exists() {
        let new = tempfile::tempdir_in(&scratch)?;
        fill(new.path())?;
        fs::rename(new.keep(), &dir)?;
    }
    Ok(dir)
}

fn processors() -> String {
    std::thread::available_parallelism().map_or(1, usize::from).to_string()
}

fn unsquash(file: &Path, root: &Path) -> io::Result<()> {
    /// Such as device files, which only root can create.
    const NON_FATAL_ERRORS: i32 = 2;
    File::open(file).map_err(context(format!("cannot open the image {file:?}")))?;
    let mut command = Command::new("unsquashfs");
    // Its buffers, in MiB, count against the job's memory.
    command.args(["-no-xattrs", "-da", "64", "-fr", "64", "-processors", &processors(), "-dest"]).arg(root);
    run(command.arg(std::path::absolute(file)?), &[0, NON_FATAL_ERRORS])
        .map_err(context(format!("cannot unpack {file:?}")))
}

fn pull(name: &str, root: &Path) -> io::Result<()> {
    let dir = create_once(&format!("image-{}", name.replace('/', "+")), |dir| registry::download(name, dir))?;
    let manifest = Manifest::read(&dir)?;
    fs::create_dir(root)?;
    for layer in &manifest.layers {
        layers::apply(BufReader::new(File::open(dir.join(layer.file()))?), root)?;
    }
    let config = image_config::read(dir.join(manifest.config.file()))?;
    layers::apply(io::Cursor::new(image_config::as_layer(config.as_bytes())?), root)
}
