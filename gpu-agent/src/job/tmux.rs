//! Gives each attempt its own tmux server. By default an account has one per node, so a session would run in whichever
//! job started that server, with that job's GPUs.

use std::collections::BTreeMap;
use std::path::Path;

/// A socket's path has at most 107 bytes, and tmux appends `/tmux-UID/default`.
const MAX_DIR_BYTES: usize = 83;

/// Inherited values are overridden: they belong to the submitter's session, or to another node.
pub fn isolate(env: &mut BTreeMap<String, String>, work_dir: &Path) {
    env.remove("TMUX");
    env.remove("TMUX_PANE");
    if let Some(dir) = work_dir.to_str().filter(|dir| dir.len() <= MAX_DIR_BYTES) {
        env.insert("TMUX_TMPDIR".to_owned(), dir.to_owned());
    }
}
