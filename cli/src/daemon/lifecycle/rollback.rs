//! Rolls an agent back to its previous configuration. Some errors appear only on restart, such as a port in use or a
//! node name that the cluster refuses.

use std::path::{Path, PathBuf};
use std::time::Duration;

use client::exit::Failure;

use super::startup::start_again;

/// Passes the previous settings' path to a restarting agent.
const FORMER: &str = "ARES_FORMER_SETTINGS";
/// Names the copy that an agent reads in place of its file.
const KEPT: &str = "ARES_KEPT_SETTINGS";
/// Later failures are not blamed on the new settings.
const TRIAL_PERIOD: Duration = Duration::from_secs(300);

/// The copy that this process reads in place of its file.
pub fn fallback_copy() -> Option<PathBuf> {
    std::env::var_os(KEPT).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The environment for a restart: with `former` as the rollback copy, or else with unchanged settings.
pub fn restart_variables(former: Option<&Path>) -> Vec<(&'static str, &Path)> {
    let none = Path::new("");
    former.map_or_else(|| vec![(FORMER, none)], |former| vec![(FORMER, former), (KEPT, none)])
}

/// Restarts with the previous settings, if any, after a failure within the trial period. Otherwise returns the failure.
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
