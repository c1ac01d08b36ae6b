//! What a service's file said before, for an agent that does not run with what it says now. Some reasons show only in a new start, as when
//! another program has the port, or the cluster refuses the machine's new name.

use std::path::{Path, PathBuf};
use std::time::Duration;

use client::exit::Failure;

use crate::daemon::lifecycle::start_again;

/// Names a copy of the former settings to an agent that starts again with new ones.
const FORMER: &str = "ARES_FORMER_SETTINGS";
/// Names the copy that an agent reads in place of its file.
const KEPT: &str = "ARES_KEPT_SETTINGS";
/// An agent that ends later than this after its start does so for another reason than its settings.
const TRIAL_PERIOD: Duration = Duration::from_secs(300);

/// The copy that this process reads in place of its file.
pub fn fallback_copy() -> Option<PathBuf> {
    std::env::var_os(KEPT).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The variables for a new start: with the changed file, and a way back to this copy; or with the same settings as before.
pub fn restart_variables(former: Option<&Path>) -> Vec<(&'static str, &Path)> {
    let none = Path::new("");
    former.map_or_else(|| vec![(FORMER, none)], |former| vec![(FORMER, former), (KEPT, none)])
}

/// An agent that ended with this failure so long after its start begins again with its former settings, if it had others. Returns only if
/// that is not so.
pub fn go_back(failure: Failure, after: Duration) -> Failure {
    let former = std::env::var_os(FORMER).filter(|former| !former.is_empty() && after < TRIAL_PERIOD);
    let Some(former) = former else { return failure };
    failure.report();
    eprintln!(
        "The agent failed to start with the new configuration and is using the previous one. Correct the file \
         and reload."
    );
    start_again(std::env::args_os().skip(1), &[(FORMER, Path::new("")), (KEPT, Path::new(&former))])
}
