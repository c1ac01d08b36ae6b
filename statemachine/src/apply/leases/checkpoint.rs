//! Checkpoint: an attempt records where a later one can resume. It counts until the lease closes, which includes the
//! time in which the attempt drains. From level 3 on, an agent may still relay one for a lost attempt until the next is
//! granted.
//!
//! Refuses TOKEN_STALE; INVALID_SPEC (the path). Supersedes the job's managed checkpoints, unless they
//! have its persistent directory.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::{NodeId, TaskKey, Token};
use crate::record::{Checkpoint, VerdictKind};
use crate::state::State;

/// The actor of a checkpoint that an agent relays.
pub const RELAY_ACTOR: &str = "checkpoint relay";

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    token: Token,
    path: &str,
    step: u64,
) -> Result<Reply, Rejection> {
    let (task, attempt, _) = state.checkpointing_attempt(token, ctx.actor == RELAY_ACTOR)?;
    check_checkpoint_path(path)?;
    let checkpoint =
        Checkpoint { path: path.to_owned(), attempt, clock_ms: state.meta.real_ms(), step, is_managed: false };
    state.tasks.update(&task, |task| task.value.checkpoint = Some(checkpoint.into()));
    if !state.persists(task.job) {
        state.discard_versions(ctx, task.job, "");
    }
    DONE
}

pub fn check_checkpoint_path(path: &str) -> Result<(), Rejection> {
    vocabulary::checkpoint::check_path(path).map_err(|detail| Rejection::new(Code::InvalidSpec, detail))
}

impl State {
    /// The task, number and nodes of the attempt with this token, if it may record a checkpoint.
    pub fn checkpointing_attempt(
        &self,
        token: Token,
        is_relayed: bool,
    ) -> Result<(TaskKey, u32, Vec<NodeId>), Rejection> {
        if let Some(lease) = self.leases.get(&token).map(|lease| &lease.value) {
            return Ok((lease.task, lease.attempt, lease.parts.iter().map(|part| part.node).collect()));
        }
        let find_lost = || {
            self.tasks.iter().find_map(|(key, task)| {
                let row =
                    task.value.attempts.back().filter(|row| row.token == token && row.verdict == VerdictKind::Lost)?;
                let is_latest = row.attempt == task.value.attempt && task.value.result.is_none();
                is_latest.then(|| (*key, row.attempt, row.nodes.to_vec()))
            })
        };
        let stale =
            || Rejection::new(Code::TokenStale, format!("token {token} names no live lease: the attempt is over"));
        (is_relayed && self.meta.level >= 3).then(find_lost).flatten().ok_or_else(stale)
    }
}
