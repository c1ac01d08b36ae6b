//! Gives an attempt its own /tmp, /var/tmp and /dev/shm, with those entries of the node's that it names. Its ranks and
//! steps on this node share them, as they share the mount namespace. /dev/shm ends with that namespace, and the agent
//! deletes the directories behind the others when the attempt ends.
//!
//! The directories and their mount points belong to root. The shim may reach its own files through them, so the job
//! must be unable to put anything else in their place.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::mount::{MsFlags, mount};
use rustix::fs::{Mode, OFlags, fstatvfs, openat, readlinkat};
use rustix::process::umask;

use super::effective_user::as_user;
use super::work_mount::{create_dirs, fd_path};
use crate::ipc::record::{PrivateDir, Spec};

const NONE: Option<&str> = None;

#[derive(Debug, thiserror::Error)]
#[error("the job names the node's {}, which cannot be shown among its own temporary files: {error}", path.display())]
struct HiddenEntry {
    path: PathBuf,
    error: io::Error,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the job's output in {} would be deleted when it ends, since each job has its own temporary files. Give a path \
     in the job's directory instead",
    .0.display()
)]
struct LostOutput(PathBuf);

/// Whether [`attach`] failed because the job would lose its output.
pub fn is_lost_output(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<LostOutput>())
}

/// Whether [`attach`] failed because of an entry that the job names.
pub fn is_hidden_entry(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<HiddenEntry>())
}

/// Call it in the init process of the attempt's namespaces, once mounts no longer propagate to the host. `ranks`: those
/// that share the namespaces.
pub fn attach(ranks: &[&Spec]) -> io::Result<()> {
    let Some(first) = ranks.first() else { return Ok(()) };
    for dir in &first.private_dirs {
        let mut names: BTreeSet<OsString> = dir.names.iter().map(OsString::from).collect();
        names.extend(own_entries_with_prefix(dir, first)?);
        for spec in ranks {
            names.extend(create_outputs(dir, spec)?);
        }
        if let Some(output) = dir.outputs.iter().find(|output| !is_on_node(dir, output)) {
            return Err(io::Error::other(LostOutput(dir.path.join(output))));
        }
        let of_node = File::open(&dir.path)?;
        replace(dir, &of_node)?;
        let mut waiting = Vec::from_iter(names.clone());
        while let Some(name) = waiting.pop() {
            let hidden = |error| io::Error::other(HiddenEntry { path: dir.path.join(&name), error });
            let Some(target) = show_entry(dir, &of_node, &name).map_err(hidden)? else { continue };
            if let Some((linked, _)) = entry_of(dir, &dir.path.join(target))
                && names.insert(linked.clone())
            {
                waiting.push(linked);
            }
        }
    }
    Ok(())
}

/// The paths that the job names and has filled, although the node has no such entry. Its user may have meant to keep them.
pub fn filled_named_paths(spec: &Spec) -> Vec<String> {
    let mut paths = Vec::new();
    for dir in &spec.private_dirs {
        // Here the node's entries are only their empty mount points.
        let Some(storage) = &dir.storage else { continue };
        let filled = dir.names.iter().filter(|name| is_entry_name(name.as_ref()) && has_content(&storage.join(name)));
        paths.extend(filled.map(|name| dir.path.join(name).display().to_string()));
    }
    paths
}

/// A name may go on after a space, so each of its readings counts.
fn is_on_node(dir: &PrivateDir, output: &str) -> bool {
    dir.names.iter().any(|name| name.starts_with(output) && dir.path.join(name).symlink_metadata().is_ok())
}

fn is_entry_name(name: &OsStr) -> bool {
    !name.is_empty() && name != "." && name != ".."
}

fn has_content(path: &Path) -> bool {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()),
        Ok(found) => found.is_file() && found.len() > 0,
        Err(_) => false,
    }
}

/// The directory's entry that the path is or leads through, and whether the path ends there.
fn entry_of(dir: &PrivateDir, path: &Path) -> Option<(OsString, bool)> {
    let rest = dir.aliases.iter().chain([&dir.path]).find_map(|name| path.strip_prefix(name).ok())?;
    let mut components = rest.components();
    let Component::Normal(name) = components.next()? else { return None };
    Some((name.to_owned(), components.next().is_none()))
}

fn own_entries_with_prefix(dir: &PrivateDir, spec: &Spec) -> io::Result<Vec<OsString>> {
    if dir.prefixes.is_empty() {
        return Ok(Vec::new());
    }
    let uid = spec.user.as_ref().map_or(0, |user| user.uid);
    let has_prefix = |name: &OsStr| dir.prefixes.iter().any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()));
    let entries = fs::read_dir(&dir.path)?.flatten().filter(|entry| has_prefix(&entry.file_name()));
    let own = entries.filter(|entry| entry.metadata().is_ok_and(|found| found.uid() == uid));
    Ok(own.map(|entry| entry.file_name()).collect())
}

/// Output files must outlive the job, so their entries are created in the node's directory. Returns their names.
fn create_outputs(dir: &PrivateDir, spec: &Spec) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for sink in [&spec.attached.stdout, &spec.attached.stderr].into_iter().flatten() {
        let Some((name, is_file)) = entry_of(dir, &sink.path) else { continue };
        let path = dir.path.join(&name);
        let of_job = spec.env.iter().find(|(name, _)| name == proto::umask::VARIABLE);
        let of_shim =
            of_job.and_then(|(_, mask)| proto::umask::parse(mask)).map(|mask| umask(Mode::from_raw_mode(mask)));
        let create = || if is_file { File::create_new(&path).map(drop) } else { fs::create_dir(&path) };
        let created = as_user(spec.user.as_ref(), create)?;
        if let Some(mask) = of_shim {
            umask(mask);
        }
        match created {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io::Error::other(HiddenEntry { path, error }));
            }
            _ => names.push(name),
        }
    }
    Ok(names)
}

fn replace(dir: &PrivateDir, of_node: &File) -> io::Result<()> {
    let Some(storage) = &dir.storage else {
        let space = fstatvfs(of_node)?;
        let options = format!("mode=1777,size={}", space.f_blocks.saturating_mul(space.f_frsize));
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        return Ok(mount(Some("tmpfs"), &dir.path, Some("tmpfs"), flags, Some(options.as_str()))?);
    };
    fs::create_dir(storage)?;
    fs::set_permissions(storage, Permissions::from_mode(0o1777))?;
    Ok(mount(Some(storage), &dir.path, NONE, MsFlags::MS_BIND, NONE)?)
}

/// Shows an entry of the covered directory, if there is one. A link is copied, since root must not follow a user's, and
/// its target is returned.
fn show_entry(dir: &PrivateDir, of_node: &File, name: &OsStr) -> io::Result<Option<PathBuf>> {
    if !is_entry_name(name) {
        return Ok(None);
    }
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let Ok(entry) = openat(of_node, name, flags, Mode::empty()).map(File::from) else { return Ok(None) };
    let place = dir.path.join(name);
    match entry.metadata() {
        Ok(found) if found.is_symlink() => {
            let target = PathBuf::from(OsString::from_vec(readlinkat(&entry, "", Vec::new())?.into_bytes()));
            symlink(&target, &place)?;
            // The kernel decides by a link's owner who may follow it here.
            lchown(&place, Some(found.uid()), Some(found.gid()))?;
            return Ok(Some(target));
        }
        Ok(found) if !found.is_dir() => drop(File::create_new(&place)?),
        // A user's FUSE mount does not answer root.
        _ => create_dirs(&place)?,
    }
    match mount(Some(&fd_path(&entry)), &place, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE) {
        // It was deleted meanwhile.
        Err(nix::Error::ENOENT) => fs::remove_dir(&place).or_else(|_| fs::remove_file(&place))?,
        mounted => mounted?,
    }
    Ok(None)
}
