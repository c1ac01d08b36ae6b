//! Enters the submission directory. It runs in the rank's own process, as the job's user, so a hung file system blocks
//! nothing else. Preflight checks use the same code.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;
use rustix::process::fchdir;

use crate::ipc::record::Spec;

/// How messages name the user of a job that runs under the agent's account.
pub const UNNAMED_USER: &str = "the job's user";

/// Directories of which an image has its own. A job that is submitted from one of them starts in the image's.
const IMAGE_DIRS: [&str; 12] =
    ["/", "/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/sbin", "/sys", "/usr", "/var"];

/// Whether a container uses the image's version of this directory rather than the host's.
pub fn is_image_dir(dir: &Path) -> bool {
    IMAGE_DIRS.iter().any(|known| dir == Path::new(known))
}

/// Why a job cannot use its directory on this node.
#[derive(Debug)]
pub struct Unavailable {
    /// A clause without a full stop.
    pub why: String,
    pub error: io::Error,
}

/// Enters the directory that the job was submitted from. A job that does not need it gets the reason why it is
/// unavailable instead of an error.
pub fn enter(spec: &Spec) -> Result<Option<String>, Unavailable> {
    let whose = (spec.user.as_ref().map_or(UNNAMED_USER, |user| &user.name), spec.node.as_str());
    let entered = open(&spec.cwd, spec.cwd_inode, whose)
        .and_then(|dir| fchdir(&dir).map_err(|error| closed(&spec.cwd, whose, error.into())));
    match entered {
        Ok(()) => Ok(None),
        Err(Unavailable { why, .. }) if !spec.needs_directory => Ok(Some(why)),
        Err(Unavailable { why, error }) => {
            let advice = "send a copy with --upload, name a directory of the node with --chdir, or start in an empty \
                          one with ARES_START=fresh";
            Err(Unavailable { why: format!("{why}; {advice}"), error })
        }
    }
}

/// Opens the job's directory with this process's credentials. `inode` is the expected inode; 0 = unknown.
pub fn open(cwd: &Path, inode: u64, (user, node): (&str, &str)) -> Result<File, Unavailable> {
    let directory = OFlags::DIRECTORY.bits() as i32;
    let opened = File::options().read(true).custom_flags(directory).open(cwd).or_else(|error| {
        // The directory may be enterable but not readable.
        let path = (OFlags::DIRECTORY | OFlags::PATH).bits() as i32;
        File::options().read(true).custom_flags(path).open(cwd).map_err(|_| error)
    });
    match opened.and_then(|dir| Ok((dir.metadata()?.ino(), dir))) {
        Ok((found, _)) if inode != 0 && found != inode => Err(Unavailable {
            why: format!("{} on {node} is not the directory that the job was submitted from", cwd.display()),
            error: io::ErrorKind::NotFound.into(),
        }),
        Ok((_, dir)) => Ok(dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(Unavailable { why: format!("there is no {} on {node}", cwd.display()), error })
        }
        Err(error) => Err(closed(cwd, (user, node), error)),
    }
}

/// For a directory that may exist, but that the job cannot enter.
pub fn closed(cwd: &Path, (user, node): (&str, &str), error: io::Error) -> Unavailable {
    Unavailable { why: format!("{user} can't enter {} on {node} ({error})", cwd.display()), error }
}
