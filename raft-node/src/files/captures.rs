//! Orders versions on demand: for a reader, a resubmission or a drain.
//!
//! A brief job leaves its results in its work directories alone, as does one without a persistent directory. Nothing
//! changes them there, so a version can be taken whenever something needs it.

use statemachine::command::{CaptureFiles, CapturePurpose};
use statemachine::record::{AttemptRow, Job, VerdictKind, VersionId};
use statemachine::storage::StateImage;
use statemachine::{Command, JobId, NodeId, State, TaskKey, Token};
use vocabulary::removal::{EVERYTHING, is_removed};

use super::versions::persist::last_run;

/// The attempt whose work directories have a job's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    pub token: Token,
    pub attempt: u32,
    pub nodes: Vec<NodeId>,
}

impl From<&AttemptRow> for Origin {
    fn from(row: &AttemptRow) -> Self {
        Self { token: row.token, attempt: row.attempt, nodes: row.nodes.to_vec() }
    }
}

/// An ended job that ran in this cluster.
pub struct Results {
    pub id: JobId,
    pub job: Job,
    pub origin: Origin,
    /// Its last attempt reported files, which it does only if it did not succeed, or was lost without a report.
    pub left_files: bool,
    persists_everything: bool,
}

impl Results {
    /// Reads the history if the job is no longer in memory. `None` if that fails, or the job has not ended. `Some(None)` if
    /// it has no results in this cluster.
    pub fn find(state: &State, image: Option<&StateImage>, id: JobId) -> Option<Option<Self>> {
        if state.may_still_run(id) {
            return None;
        }
        let (job, task, persist) = if let Some(job) = state.jobs.get(&id) {
            let task = state.tasks.get(&TaskKey::only(id)).map(|task| task.value.clone());
            (job.value.clone(), task, state.body(id)?.persistent_path())
        } else {
            let image = image?;
            let Some(row) = image.history(state, id).ok()? else { return Some(None) };
            let persist = image.body_of(state, &row).ok()?.persistent_path();
            (row.job.value.clone(), row.task.as_ref().map(|task| task.value.clone()), persist)
        };
        let Some(last) = task.as_ref().and_then(|task| last_run(&job, task)) else { return Some(None) };
        if last.nodes.is_empty() {
            return Some(None);
        }
        let origin = Origin::from(last);
        let left_files = last.consumed.left_files || last.verdict == VerdictKind::Lost;
        Some(Some(Self { id, job, origin, left_files, persists_everything: persist == EVERYTHING }))
    }

    /// Whether it was too brief to get the version after its exit, and can still get it.
    pub fn lacks_exit_version(&self, state: &State) -> bool {
        let exit = VersionId::after_exit(self.origin.token);
        self.persists_everything
            && state.checkpoints.get(&self.id).is_none_or(|set| set.versions.is_empty() && set.watermark < exit)
    }

    /// The command that gives this path of the results a version, if it [needs one](can_order).
    pub fn order(&self, state: &State, path: &str) -> Option<Command> {
        let removed = Vec::from_iter(state.removed_paths(self.id, &self.job, self.origin.token));
        if !can_order(state, self.id, &self.origin, path) || is_removed(&removed, path) {
            return None;
        }
        let purpose = if self.lacks_exit_version(state) {
            CapturePurpose::Exit
        } else {
            CapturePurpose::Results(path.to_owned())
        };
        Some(command(state, self.id, &self.job, self.origin.clone(), purpose))
    }
}

/// Whether this path of an ended job has no version, and its nodes can make one. A pin that has failed is not tried again
/// until it expires.
pub fn can_order(state: &State, job: JobId, origin: &Origin, path: &str) -> bool {
    let has_failed =
        state.final_sets(job).any(|(_, set)| set.pin.is_some() && set.versions.is_empty() && set.covers(path));
    state.captures_on_demand(&origin.nodes)
        && state.may_all_have_files(&origin.nodes)
        && state.final_version(job, origin.token, path).is_none()
        && !has_failed
}

pub fn command(state: &State, id: JobId, job: &Job, origin: Origin, purpose: CapturePurpose) -> Command {
    let Origin { token, attempt, nodes } = origin;
    Command::CaptureFiles(Box::new(CaptureFiles {
        job: id,
        purpose,
        user: state.user_name(job.user).to_owned(),
        task: job.element().map_or((id, 0), |element| (element.array, element.index)),
        allowed_nodes: job.node_filter(),
        token,
        attempt,
        nodes,
        removed: state.removed_paths(id, job, token),
    }))
}
