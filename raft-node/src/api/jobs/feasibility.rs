//! Refuses a job that could never start, before it is proposed. `apply` must not decide this, since the planner changes
//! between releases. The check costs more than a submission, so answers are cached until the nodes or the policy change.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use proto::{error, reason, v1};
use scheduling::explain::{blocked_gpus_warning, feasibility_view, infeasibility};
use scheduling::{Cache, Reason};
use statemachine::apply::{admitted_job, request_digest, updated_job};
use statemachine::collections::table::Table;
use statemachine::command::{Command, SubmitJob, UpdateJob};
use statemachine::record::{Body, Node, Versioned};
use statemachine::rules::JobKind;
use statemachine::spec::JobSpec;
use statemachine::{Cmd, JobId, NodeId, State};
use tokio::sync::Mutex;
use tonic::Status;

use crate::api::Api;

/// The cache is cleared when it reaches this size.
const MAX_CACHE_ENTRIES: usize = 4_096;

#[derive(Clone, Default)]
pub struct FeasibilityCache {
    answers: Arc<RwLock<Answers>>,
    /// Locked while a job is checked against the nodes.
    planner: Arc<Mutex<Cache>>,
}

/// What a job's user must be told.
#[derive(Clone, Default)]
struct Findings {
    refusal: Option<String>,
    warning: Option<String>,
}

/// The findings on submissions, for one set of nodes and one policy.
#[derive(Default)]
struct Answers {
    nodes: Table<NodeId, Versioned<Node>>,
    /// `Meta::policy`.
    policy: u64,
    /// By the user, the kind of job, and the digest of the submission's [`deciding_part`].
    findings: BTreeMap<(String, JobKind, u128), Findings>,
}

impl Answers {
    fn hold_for(&self, state: &State) -> bool {
        self.nodes.is_same(&state.nodes) && self.policy == state.meta.policy
    }
}

impl Api {
    /// Refuses a submission, a deployment or an update after which the job could never start. Returns a warning about
    /// what a new job will be charged.
    pub(super) async fn check_feasible(&self, cmd: &Cmd) -> Result<Option<String>, Status> {
        let mut findings = self.findings_on(cmd).await;
        if findings.refusal.is_some() {
            // A replica that is behind may lack a new node, or the first answer to this request.
            Box::pin(self.read(v1::ReadMode::Linearizable as i32)).await?;
            findings = self.findings_on(cmd).await;
        }
        match findings.refusal {
            Some(message) => {
                let sentences: Vec<String> = findings.warning.into_iter().chain([message]).collect();
                Err(error::refusal(reason::NEVER_FITS, sentences.join("; ")))
            }
            None => Ok(findings.warning),
        }
    }

    /// There are none on a command that `apply` will refuse, since that has the better reason.
    async fn findings_on(&self, cmd: &Cmd) -> Findings {
        let is_repeated = |state: &State| cmd.request.is_some_and(|id| state.requests.get(&id).is_some());
        if self.replica.with_state(|state| !state.is_at_latest_level() || is_repeated(state)) {
            return Findings::default();
        }
        match &cmd.body {
            Command::SubmitJob(submit) => {
                self.findings_on_submission(&cmd.actor, submit, JobKind::of_body(&submit.body)).await
            }
            Command::DeployService(deploy) => {
                self.findings_on_submission(&cmd.actor, &deploy.template, JobKind::Service).await
            }
            Command::UpdateJob(update) => {
                Findings { refusal: Box::pin(self.infeasibility_of_update(&cmd.actor, update)).await, warning: None }
            }
            _ => Findings::default(),
        }
    }

    async fn findings_on_submission(&self, user: &str, submit: &SubmitJob, kind: JobKind) -> Findings {
        if self.replica.with_state(|state| may_run_at_partner(state, &submit.spec)) {
            return Findings::default();
        }
        let part = deciding_part(submit);
        let key = (user.to_owned(), kind, self.replica.with_state(|state| request_digest(state, &part)));
        let known = || {
            let answers = self.feasibility.answers.read().unwrap_or_else(PoisonError::into_inner);
            let findings = answers.findings.get(&key)?;
            self.replica.with_state(|state| answers.hold_for(state)).then(|| findings.clone())
        };
        if let Some(findings) = known() {
            return findings;
        }
        let mut planner = self.feasibility.planner.lock().await;
        // An equal submission may have held the lock.
        if let Some(findings) = known() {
            return findings;
        }
        let state = self.state_now();
        let Ok((trial, id)) = admitted_job(&state, user, kind, submit) else { return Findings::default() };
        let findings = Findings {
            refusal: refusal_of(&trial, &mut planner, id),
            warning: trial.jobs.get(&id).and_then(|job| blocked_gpus_warning(&trial, &job.value)),
        };
        let mut answers = self.feasibility.answers.write().unwrap_or_else(PoisonError::into_inner);
        if !answers.hold_for(&state) || answers.findings.len() >= MAX_CACHE_ENTRIES {
            *answers = Answers { nodes: state.nodes.clone(), policy: state.meta.policy, findings: BTreeMap::new() };
        }
        answers.findings.insert(key, findings.clone());
        findings
    }

    /// A job that has lost its nodes while it waited can still be changed in other ways.
    async fn infeasibility_of_update(&self, user: &str, update: &UpdateJob) -> Option<String> {
        let mut planner = self.feasibility.planner.lock().await;
        let state = self.state_now();
        let job = &state.jobs.get(&update.job)?.value;
        if state.lease_of(update.job).is_some() || may_run_at_partner(&state, &job.spec) {
            return None;
        }
        let refusal = refusal_of(&updated_job(&state, user, update).ok()?, &mut planner, update.job)?;
        if refusal_of(&state, &mut planner, update.job).is_some_and(|before| before == refusal) {
            return None;
        }
        Some(refusal)
    }
}

fn may_run_at_partner(state: &State, spec: &JobSpec) -> bool {
    spec.federation_policy().is_some_and(|policy| state.partners.iter().any(|(name, _)| policy.names(name)))
}

/// A submission without what differs between the jobs of a sweep, and cannot affect their admission or their nodes.
fn deciding_part(submit: &SubmitJob) -> Command {
    let mut spec = submit.spec.clone();
    spec.name = Box::default();
    spec.labels.values_mut().for_each(|value| value.truncate(value.ceil_char_boundary(1)));
    if let Some(terms) = &mut spec.terms {
        terms.after.clear();
        terms.again_of = JobId(0);
        terms.lone_task = None;
    }
    Command::SubmitJob(Box::new(SubmitJob {
        tenant: submit.tenant.clone(),
        queue: String::new(),
        gpu_types: submit.gpu_types.clone(),
        spec,
        body: Body::default(),
        hold: false,
        priority_class: submit.priority_class.clone(),
        request_digest: None,
        job_defaults: submit.job_defaults.clone(),
    }))
}

/// The message that refuses this job of the state, if it can never start.
fn refusal_of(state: &State, planner: &mut Cache, id: JobId) -> Option<String> {
    let mut job = state.jobs.get(&id)?.value.clone();
    // Only a new attempt shows that an account or a directory has been created since a node last lacked it.
    if let Some(selector) = &mut job.spec.shape.node_selector {
        selector.account.clear();
        selector.things.clear();
    }
    job.spec.shape.node_selector.take_if(|selector| selector.is_empty());
    let cause = infeasibility(&feasibility_view(state), planner, &job)?;
    if !is_lifted_by_nodes(&cause) {
        return Some(format!("the job can never start: {cause}"));
    }
    if job.spec.waits_for_nodes() {
        return None;
    }
    let own = job.spec.partitions();
    let others = if !own.is_empty() && state.meta.partitions.len() > own.len() {
        format!(" It may use only the nodes of {}; --partition names another.", own.join(", "))
    } else {
        String::new()
    };
    Some(format!("the job can never start: {cause}.{others} If the cluster is about to grow, add --wait-for-nodes"))
}

/// Whether the cluster lacks something, as opposed to a limit that forbids the job.
fn is_lifted_by_nodes(cause: &Reason) -> bool {
    matches!(
        cause,
        Reason::NoSuchGpuType { .. }
            | Reason::Never { .. }
            | Reason::Constraint { .. }
            | Reason::Containers { .. }
            | Reason::LicensesBusy { .. }
    )
}
