//! Checks that the packaged replica of this machine is backed up.

use std::path::Path;

use client::output::humanize::span;
use raft_node::backup::LAST_BACKUP_FILE;

use super::{Finding, Host};

/// As in the alert AresBackupOld: one night, and half a day to spare.
const MAX_AGE_MS: i64 = 36 * 3_600_000;
const TAKE_ONE: &str = "run sudo systemctl start ares-backup; if that fails, see journalctl -u ares-backup";
const SCHEDULE: &str = "run sudo ares setup again, and take one now with sudo systemctl start ares-backup";

/// `replica_dir`: as in `server.toml`, if that can be read.
pub(super) fn check_age(host: &Host, replica_dir: Option<&Path>, now_ms: i64) -> Finding {
    let Some(dir) = replica_dir else { return Finding::skipped("cannot read dir from server.toml") };
    let Some(created_ms) = creation_ms(&host.root.join(dir)) else {
        return Finding::skipped("no replica is set up on this machine");
    };
    let timer = host.systemd("systemctl show --value --property=ActiveState ares-backup.timer");
    let is_scheduled = timer.is_some_and(|state| state.trim() == "active");
    let fix = if is_scheduled { TAKE_ONE } else { SCHEDULE };
    let Ok(saved_s) = host.read(dir.join(LAST_BACKUP_FILE)).parse::<i64>() else {
        if is_scheduled && now_ms - created_ms <= MAX_AGE_MS {
            return Finding::ok("the replica is new, and its first backup is scheduled");
        }
        return Finding::warning("this replica has no backup", fix);
    };
    let age_ms = now_ms.saturating_sub(saved_s.saturating_mul(1_000)).max(0);
    let detail = format!("the last one was saved {} ago", span(age_ms));
    if age_ms > MAX_AGE_MS { Finding::warning(detail, fix) } else { Finding::ok(detail) }
}

/// When the replica in `dir` got its identity, in Unix ms.
fn creation_ms(dir: &Path) -> Option<i64> {
    let written = dir.join("IDENTITY").metadata().ok()?.modified().ok()?;
    Some(jiff::Timestamp::try_from(written).ok()?.as_millisecond())
}
