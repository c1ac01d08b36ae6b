//! Checks the cross-cluster guarantees against the processes that actually run.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::record::{Job, TaskOutcome};
use statemachine::{JobId, State, TaskKey};

use super::Story;
use super::cluster::id_of;
use super::world::World;
use crate::sim::world::Failure;

/// Without faults, a guest starts within this time of its promise: one heartbeat, plus the ledger that clears it.
const PUNCTUAL_MS: u64 = 5_000;

/// A job by its home and its id there.
pub type Key = (usize, JobId);

#[derive(Default)]
pub struct Audit {
    pub now_ms: u64,
    pub failure: Option<Failure>,
    pub counts: BTreeMap<&'static str, u64>,
    /// The highest token that a process of each job has had.
    top: BTreeMap<Key, u64>,
    /// Processes that exited with 0, by their tokens.
    pub done: BTreeSet<(Key, u64)>,
    /// Jobs that a partner has recorded as SUCCEEDED, with that partner.
    pub succeeded: BTreeMap<Key, usize>,
    /// Jobs that an operator took back from a cluster that was still alive.
    pub doubtful: BTreeSet<Key>,
    pub restored: BTreeSet<usize>,
    /// The results in each home's current generation.
    pub results: BTreeMap<Key, TaskOutcome>,
}

impl Audit {
    pub fn violate(&mut self, invariant: &str, detail: String) {
        self.failure.get_or_insert(Failure { invariant: invariant.to_owned(), detail, at_ms: self.now_ms });
    }

    pub fn count(&mut self, what: &'static str, times: usize) {
        if times > 0 {
            *self.counts.entry(what).or_default() += times as u64;
        }
    }
}

fn has_bound(job: &Job) -> bool {
    job.spec.federation_policy().is_some_and(|policy| policy.return_after_ms > 0)
}

fn job_in(state: &State, id: JobId) -> Option<&Job> {
    state.jobs.get(&id).map(|job| &job.value)
}

impl World {
    pub fn key_of(&self, at: usize, id: JobId) -> Key {
        let origin = job_in(&self.sites[at].state, id).and_then(Job::origin);
        let home = |home| (0..self.sites.len()).find(|site| id_of(*site) == home).unwrap_or(at);
        origin.map_or((at, id), |origin| (home(origin.home), origin.job))
    }

    /// Checks a process that is about to start.
    pub fn judge_start(&mut self, at: usize, id: JobId, fence: u64) {
        let key = self.key_of(at, id);
        self.say(format_args!("c{at} starts {key:?} with token {fence}"));
        let (site, audit) = (&self.sites[at], &mut self.audit);
        audit.count("a guest started", usize::from(key.0 != at));
        let promised_ms = job_in(&site.state, id).and_then(|job| job.origin()?.promised_ms);
        let late_ms = promised_ms.map_or(0, |ms| site.leader.cluster_ms(self.now_ms).saturating_sub(ms));
        if self.setup.story == Story::Herd && late_ms > PUNCTUAL_MS {
            audit.violate("promise_kept", format!("{key:?} starts in c{at} {late_ms} ms after its promise"));
        }
        let nodes = self.sites.iter().flat_map(|site| &site.nodes);
        let other = nodes.flat_map(|node| node.processes.values()).find(|process| process.key == key);
        let top = audit.top.get(&key).copied().unwrap_or(0);
        audit.top.insert(key, top.max(fence));
        if audit.doubtful.contains(&key) {
            audit.count("two attempts ran at once after a wrong word", usize::from(other.is_some()));
            if other.is_some_and(|other| other.fence == fence) {
                audit.violate("token_grows", format!("two processes of {key:?} have token {fence}"));
            }
            return;
        }
        let starts = format!("{key:?} starts in c{at} with token {fence}");
        let at_home = job_in(&self.sites[key.0].state, key.1);
        if let Some(other) = other {
            audit.violate("one_attempt_alive", format!("{starts} beside token {}", other.fence));
        } else if at_home.is_some_and(|job| job.ended.is_some()) {
            audit.violate("nothing_after_result", starts);
        } else if fence <= top {
            audit.violate("token_grows", format!("{starts} after token {top}"));
        } else if let Some(there) = audit.succeeded.get(&key).filter(|_| !at_home.is_some_and(has_bound)) {
            audit.violate("success_is_kept", format!("{starts}, and had succeeded in c{there}"));
        }
    }

    /// Checks the jobs of this cluster that a command has changed.
    pub fn judge_results(&mut self, at: usize, before: &State) {
        let state = self.sites[at].state.clone();
        let newest = |state: &State, id: JobId| job_in(state, id)?.lending().map(|lending| lending.newest);
        if let Some(id) = state.jobs.changed_since(&before.jobs).find(|id| newest(&state, **id) < newest(before, **id))
        {
            self.audit.violate("token_grows", format!("job {id} of c{at} goes on with the tokens of an older loan"));
        }
        for id in state.tasks.changed_since(&before.tasks).map(|key| key.job) {
            let result = state.tasks.get(&TaskKey::only(id)).and_then(|task| task.value.result.as_ref());
            let (Some(result), Some(job), key) = (result, job_in(&state, id), self.key_of(at, id)) else { continue };
            let audit = &mut self.audit;
            if key.0 != at {
                audit.succeeded.extend((result.outcome == TaskOutcome::Succeeded).then_some((key, at)));
                continue;
            }
            if let Some(first) = audit.results.insert(key, result.outcome) {
                audit.violate("result_once", format!("{key:?} had ended as {first:?}, and has {result:?}"));
            }
            audit.count("a result came home", usize::from(job_in(before, id).is_some_and(|job| job.holds.away)));
            let partners = self.sites.iter().enumerate().filter(|(site, _)| *site != at);
            let mut guests = partners.flat_map(|(_, site)| &site.nodes).flat_map(|it| it.processes.values());
            if guests.any(|process| process.key == key) && !audit.doubtful.contains(&key) {
                audit.violate("nothing_after_result", format!("{key:?} has {result:?}, and runs in a partner"));
            }
            let Some(token) = result.token.map(|token| token.0) else { continue };
            // A restore forgets that the job was taken back, and a cancel may meet the attempt of home's or a partner's copy.
            let is_taken_back = has_bound(job) || audit.doubtful.contains(&key);
            let is_forgotten = audit.restored.contains(&at) && is_taken_back
                || !audit.restored.is_empty() && result.outcome == TaskOutcome::Cancelled;
            let top = audit.top.get(&key).copied().unwrap_or(0);
            if token < top && !is_forgotten {
                audit.violate("result_once", format!("{key:?} has the result of token {token}, and had token {top}"));
            }
            if result.outcome == TaskOutcome::Succeeded && !audit.done.contains(&(key, token)) {
                audit.violate("result_once", format!("{key:?} has succeeded by token {token}, which did not"));
            }
        }
    }
}
