//! Turns a backup into the first snapshot of a restored cluster. `apply::restore` changes the state; the consensus
//! layer chooses the members of the new group.

use std::fs;
use std::path::Path;

use super::error::{ErrorContext, StorageError};
use super::recovery::{install, snapshots_dir};
use super::snapshot::{self, Snapshot};
use crate::command::{Cmd, Command, Entry, Outcome, Rejection};
use crate::record::LogPosition;
use crate::state::State;

/// How the restored cluster begins.
pub struct RestoreOptions {
    /// Must be above the backup's generation.
    pub generation: u32,
    /// The position of the restore's entry: after the backup's last one, in a later term.
    pub position: LogPosition,
    /// As [`State::set_membership`] takes it.
    pub membership: Vec<u8>,
    /// Unix time in ms.
    pub wall_ms: i64,
    pub salt: u64,
    /// A secure cluster goes on as an open one.
    pub opens: bool,
}

/// What the audit log tells of that.
const OPENED: &str = "is open from now on: it believes each user's name, and has forgotten roles, tokens and keys";

/// Milliseconds into the minute, from 1 to 60,000.
pub fn within_minute(wall_ms: i64) -> u16 {
    u16::try_from(wall_ms.rem_euclid(60_000) + 1).unwrap_or(u16::MAX)
}

/// Makes `dir`, which holds no replica, a replica's directory whose newest snapshot is the restored state, and returns
/// that state. The backup stays as it is. After a crash or an error, `dir` has neither log nor identity, so it is not
/// taken for a replica's.
pub fn restore_backup(
    dir: &Path,
    backup: &Snapshot,
    life: &RestoreOptions,
) -> Result<Result<State, Rejection>, StorageError> {
    let snapshots = snapshots_dir(dir);
    let copied = snapshot::copy(backup, &snapshots)?;
    let (mut state, image) = install(dir, &copied)?;
    let body = Command::Restore { generation: life.generation, within_ms: within_minute(life.wall_ms) };
    let opened = Command::Note { subject: "cluster".into(), change: OPENED.into() };
    let opened = Some(opened).filter(|_| life.opens && state.is_secure());
    let cmds = [body].into_iter().chain(opened).map(|body| Cmd { request: None, actor: "operator".into(), body });
    // Before the entry, which then counts the time since the backup.
    state.set_applied(life.position);
    let (level, clock_ms) = (state.meta.level, state.meta.clock_ms);
    let entry = Entry { level, clock_ms, wall_ms: life.wall_ms, salt: life.salt, cmds: cmds.collect() };
    let outcomes = state.apply(&entry).unwrap_or_else(|_| unreachable!("the level is the state's own"));
    if let Some(Outcome::Rejected(rejection)) = outcomes.into_iter().next() {
        return Ok(Err(rejection));
    }
    if life.opens {
        state.open();
    }
    state.set_membership(life.membership.clone());
    snapshot::write(&snapshots, state.clone(), &image)?;
    // This image holds the state before the restore. The replica writes a new one from the snapshot when it starts.
    let image_dir = image.dir().to_owned();
    drop(image);
    fs::remove_dir_all(&image_dir).at(&image_dir, "remove")?;
    snapshot::remove(copied.dir())?;
    Ok(Ok(state))
}
