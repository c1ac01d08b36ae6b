//! Finds an attempt's work directory, also while the agent moves it.
//!
//! Its *home* is `attempts/TOKEN/work`. While a persistent directory is elsewhere, that is a link to its *place*. A directory
//! cannot replace a link in one step, so during a move the link is named `work.moving`.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use job_runtime::work_mount;

use crate::sys::dir_tree;

/// In `attempts`: the places of the runs that cannot be in [`work_mount::RUNS`].
pub const OWN_RUNS: &str = "runs";
/// In `attempts`: the places of jobs without a run, by job ID.
pub const JOBS: &str = "persist";

pub fn moving_link(home: &Path) -> PathBuf {
    home.with_extension("moving")
}

/// Where the directory is, unless it is at home.
pub fn current(home: &Path) -> Option<PathBuf> {
    match fs::read_link(home) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => read_place(&moving_link(home)),
        target => place_of(home, target.ok()?),
    }
}

pub fn read_place(link: &Path) -> Option<PathBuf> {
    place_of(link, fs::read_link(link).ok()?)
}

/// `None` for a link to anything but a place. A job with the agent's own account can make one.
fn place_of(link: &Path, target: PathBuf) -> Option<PathBuf> {
    let attempts = link.parent()?.parent()?;
    let place = target.strip_prefix("..").map_or_else(|_| target.clone(), |rest| attempts.join(rest));
    let name = place.parent()?.file_name()?;
    let parents = [work_mount::RUNS.into(), attempts.join(OWN_RUNS), attempts.join(JOBS)];
    parents.iter().any(|parent| place == parent.join(name).join("work")).then_some(place)
}

/// Like [`dir_tree::open_dir`], which it equals for any other directory than a home.
pub fn open(home: &Path) -> io::Result<OwnedFd> {
    let mut place = current(home);
    loop {
        let opened = dir_tree::open_dir(place.as_deref().unwrap_or(home));
        // Otherwise it has moved meanwhile, and the run's next attempt may have its place.
        let now = current(home);
        if now == place {
            return opened;
        }
        place = now;
    }
}
