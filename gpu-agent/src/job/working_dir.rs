//! Enters the submission directory and reactivates the submitter's virtual environment. It runs in the rank's own
//! process, as the job's user, so a hung file system blocks nothing else. Preflight checks use the same code.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use proto::PATH_IN_HOME;
use rustix::fs::OFlags;
use rustix::process::fchdir;

use crate::ipc::record::Spec;

/// Directories to put before PATH: the client found them in the environment that was active at submission.
const PREPEND: &str = "ARES_PATH_PREPEND";
/// Variables that name an activated environment.
const ACTIVATED: [&str; 3] = ["VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV"];
/// How messages name the user of a job that runs under the agent's account.
pub const UNNAMED_USER: &str = "the job's user";

/// Directories of which an image has its own. A job that is submitted from one of them starts in the image's.
const IMAGE_DIRS: [&str; 12] =
    ["/", "/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/sbin", "/sys", "/usr", "/var"];

/// Whether a container uses the image's version of this directory rather than the host's.
pub fn is_image_dir(dir: &Path) -> bool {
    IMAGE_DIRS.iter().any(|known| dir == Path::new(known))
}

/// Enters the directory that the job was submitted from, if it exists here. Otherwise returns a line that says where
/// the job starts.
pub fn enter(spec: &Spec) -> Option<String> {
    let user = spec.user.as_ref().map_or(UNNAMED_USER, |user| &user.name);
    let entered = open(&spec.cwd, spec.cwd_inode, (user, &spec.node))
        .and_then(|dir| fchdir(&dir).map_err(|error| closed(&spec.cwd, (user, &spec.node), &error.into())));
    let why = entered.err()?;
    Some(format!("ares: started in {}, since {why}; use -D to choose the directory\n", spec.own_dir.display()))
}

/// Opens the job's directory with this process's credentials. `inode` is the expected inode; 0 = unknown. The error is
/// a clause without a full stop, which may name `user` and `node`.
pub fn open(cwd: &Path, inode: u64, (user, node): (&str, &str)) -> Result<File, String> {
    let directory = OFlags::DIRECTORY.bits() as i32;
    let opened = File::options().read(true).custom_flags(directory).open(cwd).or_else(|error| {
        // The directory may be enterable but not readable.
        let path = (OFlags::DIRECTORY | OFlags::PATH).bits() as i32;
        File::options().read(true).custom_flags(path).open(cwd).map_err(|_| error)
    });
    match opened.and_then(|dir| Ok((dir.metadata()?.ino(), dir))) {
        Ok((found, _)) if inode != 0 && found != inode => {
            Err(format!("{} on {node} is not the directory that the job was submitted from", cwd.display()))
        }
        Ok((_, dir)) => Ok(dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(format!("there is no {} on {node}", cwd.display()))
        }
        Err(error) => Err(closed(cwd, (user, node), &error)),
    }
}

/// The message for a directory that may exist, but that the job cannot enter.
pub fn closed(cwd: &Path, (user, node): (&str, &str), error: &io::Error) -> String {
    format!("{user} can't enter {} on {node} ({error})", cwd.display())
}

/// Puts the directories of the activated environment before PATH. If none of them exists here, removes the
/// environment's variables and returns a line that says so.
pub fn activate(env: &mut BTreeMap<String, String>, node: &str) -> Option<String> {
    let name = settle(env)?;
    Some(format!("ares: the environment {name} is not on {node}: the job runs without it\n"))
}

/// Like [`activate`], but returns only the name of the missing environment.
pub fn settle(env: &mut BTreeMap<String, String>) -> Option<String> {
    append_home_directories(env);
    let wanted = env.remove(PREPEND)?;
    let here: Vec<&str> = wanted.split(':').filter(|dir| dir.starts_with('/') && Path::new(dir).is_dir()).collect();
    if here.is_empty() {
        let named: Vec<String> = ACTIVATED.iter().filter_map(|name| env.remove(*name)).collect();
        return Some(named.into_iter().next().unwrap_or_else(|| wanted.clone()));
    }
    let path = env.entry("PATH".to_owned()).or_default();
    *path = here.into_iter().chain(Some(path.as_str()).filter(|path| !path.is_empty())).collect::<Vec<_>>().join(":");
    None
}

/// They come last, so that they shadow no program of the node.
fn append_home_directories(env: &mut BTreeMap<String, String>) {
    let Some((dirs, home)) = env.remove(PATH_IN_HOME).zip(env.get("HOME").cloned()) else { return };
    let path = env.entry("PATH".to_owned()).or_default();
    for dir in dirs.split(':').map(|dir| Path::new(&home).join(dir).display().to_string()) {
        if !path.split(':').any(|known| known == dir) {
            *path = if path.is_empty() { dir } else { format!("{path}:{dir}") };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_own_directories_follow_path_below_the_home_on_this_node() {
        let pairs = [("PATH", "/bin:/nfs/ann/bin"), ("HOME", "/nfs/ann"), (PATH_IN_HOME, ".local/bin:bin")];
        let mut env: BTreeMap<String, String> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        assert_eq!(activate(&mut env, "gpu1"), None);
        assert_eq!((env["PATH"].as_str(), env.get(PATH_IN_HOME)), ("/bin:/nfs/ann/bin:/nfs/ann/.local/bin", None));
    }

    #[test]
    fn a_virtual_environment_is_prepended_to_path_only_if_it_exists() {
        let env = |prepend: &str| {
            let pairs = [("PATH", "/bin"), ("VIRTUAL_ENV", "/home/ann/venv"), (PREPEND, prepend)];
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
        };
        let mut here: BTreeMap<String, String> = env("/usr:/no/such/venv/bin:/etc");
        assert_eq!(activate(&mut here, "gpu1"), None);
        assert_eq!((here["PATH"].as_str(), here["VIRTUAL_ENV"].as_str()), ("/usr:/etc:/bin", "/home/ann/venv"));
        let mut gone = env("/no/such/venv/bin");
        let line = activate(&mut gone, "gpu1").unwrap();
        assert_eq!(line, "ares: the environment /home/ann/venv is not on gpu1: the job runs without it\n");
        assert_eq!(gone.keys().collect::<Vec<_>>(), ["PATH"]);
        assert_eq!(activate(&mut gone, "gpu1"), None);
    }
}
