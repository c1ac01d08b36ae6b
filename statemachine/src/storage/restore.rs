//! Turns a backup into the first snapshot of a restored cluster. `apply::restore` changes the state; the consensus
//! layer chooses the members of the new group.

use std::fs;
use std::path::Path;

use super::error::{ErrorContext, StorageError};
use super::recovery::{install, snapshots_dir};
use super::snapshot::{self, Snapshot};
use crate::command::{Cmd, Command, Entry, Outcome, Rejection};
use crate::encoding::LEVEL;
use crate::record::LogPosition;
use crate::state::State;

/// How the restored cluster begins.
pub struct RestoreOptions {
    /// Must be above the backup's generation.
    pub generation: u32,
    /// The position of the restore's entry: after the backup's last one, in a later term.
    pub position: LogPosition,
    /// The new Raft membership, encoded for [`State::set_membership`].
    pub membership: Vec<u8>,
    /// Unix time in ms.
    pub wall_ms: i64,
    pub salt: u64,
    /// Whether to restore a secure cluster as an open one.
    pub opens: bool,
}

/// The audit log text for a restore that opens a secure cluster.
const OPENED: &str = "is open from now on: it believes each user's name, and has forgotten roles, tokens and keys";

/// Milliseconds into the minute, from 1 to 60,000.
pub fn within_minute(wall_ms: i64) -> u16 {
    u16::try_from(wall_ms.rem_euclid(60_000) + 1).unwrap_or(u16::MAX)
}

/// Writes the restored state as the newest snapshot in `dir`, which must not hold a replica, and returns the state. The
/// backup is unchanged. After a crash or an error, `dir` has no log or identity, so it can't be mistaken for a replica.
pub fn restore_backup(
    dir: &Path,
    backup: &Snapshot,
    options: &RestoreOptions,
) -> Result<Result<State, Rejection>, StorageError> {
    let snapshots = snapshots_dir(dir);
    let copied = snapshot::copy(backup, &snapshots)?;
    let (mut state, image) = install(dir, &copied)?;
    let body = Command::Restore { generation: options.generation, within_ms: within_minute(options.wall_ms) };
    let opened = Command::Note { subject: "cluster".into(), change: OPENED.into() };
    let opened = Some(opened).filter(|_| options.opens && state.is_secure());
    let cmds = [body, Command::HoldRestore].into_iter().chain(opened).map(|body| Cmd {
        request: None,
        actor: "operator".into(),
        body,
    });
    // Set the position first, so that applying the entry accounts for the time since the backup.
    state.set_applied(options.position);
    let clock_ms = state.meta.clock_ms;
    // The lost cluster may have reached any level since the backup, and its nodes' records need that level. The new
    // group has no other replica whose binary could be too old.
    let entry = Entry { level: LEVEL, clock_ms, wall_ms: options.wall_ms, salt: options.salt, cmds: cmds.collect() };
    let outcomes = state.apply(&entry).unwrap_or_else(|_| unreachable!("this binary knows the level"));
    if let Some(Outcome::Rejected(rejection)) = outcomes.into_iter().next() {
        return Ok(Err(rejection));
    }
    if options.opens {
        state.open();
    }
    state.set_membership(options.membership.clone());
    snapshot::write(&snapshots, state.clone(), &image)?;
    // This image holds the state before the restore. The replica writes a new one from the snapshot when it starts.
    let image_dir = image.dir().to_owned();
    drop(image);
    fs::remove_dir_all(&image_dir).at(&image_dir, "remove")?;
    snapshot::remove(copied.dir())?;
    Ok(Ok(state))
}
