//! What agents ask and report about their disks: which files must stay, and which job has filled one.

use proto::v1;
use statemachine::command::{Command, ControlJob, JobAction, LEADER_NAME};
use statemachine::{NodeId, State, Token};
use tonic::Status;

use crate::api::Api;
use crate::files::retention;

impl Api {
    pub(in crate::api) async fn list_kept_jobs(&self, request: v1::PinnedJobs) -> Result<v1::PinnedJobs, Status> {
        let context = self.context()?;
        if let Some(command) = self.replica.with_state(|state| retention::inherit_if_longer(state, request.keep_ms)) {
            self.commit(None, String::new(), command).await?;
        }
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        Ok(retention::kept_jobs(&state, request.job_ids, self.replica.wall_ms(&context.leadership)))
    }

    /// A failure is not returned, since the agent repeats its report for as long as the attempt runs.
    pub(super) async fn stop_disk_filler(&self, report: &v1::ReportHealthRequest) {
        let controls = self.replica.with_state(|state| controls_for_filler(state, report)).unwrap_or_default();
        for control in controls {
            let command = Command::ControlJob(Box::new(control.clone()));
            if let Err(error) = self.commit(None, String::new(), command).await {
                tracing::warn!(job = control.job.0, %error, "failed to stop a job that has filled a disk");
                return;
            }
            if let Some(mailer) = &self.board.mailer
                && control.action == JobAction::Hold
            {
                mailer.report_control(&self.replica.state(), LEADER_NAME, &control);
            }
        }
    }
}

/// `None` unless the report names an attempt that runs on the reporting node, and is not ending already.
fn controls_for_filler(state: &State, report: &v1::ReportHealthRequest) -> Option<Vec<ControlJob>> {
    let lease = &state.leases.get(&Token(report.disk_filler))?.value;
    let node = NodeId(report.node_id);
    let is_there = lease.parts.iter().any(|part| part.node == node);
    let is_current = state.nodes.get(&node)?.value.epoch == report.epoch;
    if !is_there || !is_current || lease.verdict.is_some() || !state.is_at_latest_level() {
        return None;
    }
    let id = lease.task.job;
    let job = &state.jobs.get(&id)?.value;
    let control = |action, reason| ControlJob { job: id, ranges: Vec::new(), action, reason };
    let cause = format!("it filled the disk of {}", state.node_name(node));
    let requeue = control(JobAction::Requeue, cause.clone());
    // No user here would release a service's instance or a partner's job.
    if job.service().is_some() || job.origin().is_some() {
        return Some(vec![requeue]);
    }
    // A stored version cannot change, so it keeps the bytes of a removed path.
    let advice = format!(
        "{cause}. ares rm {id} frees the space; ares rm {id} PATH only leaves PATH out of its next attempt. Then run \
         ares release {id}"
    );
    // The hold comes first, or the job could start again between the two.
    Some(vec![control(JobAction::Hold, advice), requeue])
}
