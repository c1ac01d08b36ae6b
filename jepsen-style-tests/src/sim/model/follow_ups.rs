//! Submissions that build on an earlier job's files: children, `@now` readers and resubmissions. Also the default that
//! makes a directory persist.
//!
//! The API completes such a submission from the state. Here its user does that once, with the leader's state and the API's
//! functions, so that every repetition has the same command.

use raft_node::api::{begin_run, inherit_files};
use raft_node::files::captures::{self, Origin, Results};
use raft_node::files::versions::persist::may_have_written;
use statemachine::command::{CapturePurpose, SubmitJob};
use statemachine::record::{Parent, Run, StoredReply};
use statemachine::spec::JobInput;
use statemachine::{Command, JobId, Outcome, Reply, State, TaskKey};
use vocabulary::checkpoint::BRIEF_JOB_MS;
use vocabulary::removal::EVERYTHING;

use super::node::Script;
use super::users::{Submission, UserAction};
use crate::sim::event::RpcResponse;
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::world::World;

/// After this long, a user submits the job without the earlier job's files.
const MAX_WAIT_US: u64 = 25_000_000;
/// So many of the first submissions are not brief, in one seed of eight. They make the run five minutes longer.
const LONG_JOBS: usize = 4;

#[derive(Clone, Copy)]
pub struct FollowUp {
    /// The number of the earlier submission.
    source: usize,
    is_resubmission: bool,
    due_us: u64,
    capture: Capture,
}

#[derive(Clone, Copy)]
enum Capture {
    NotOrdered,
    Ordered,
    /// With the key of its set.
    Accepted(JobId),
    Failed,
}

/// What a user does next about a follow-up.
enum Step {
    Wait,
    Order(Command),
    Submit,
    GiveUp,
}

impl World {
    /// Adds the options of the latest feature level to the newest submission.
    pub(super) fn draw_files(&mut self, n: usize, at_ms: u64) {
        let setup = &self.setup;
        let Some((job, earlier)) = self.users.jobs.split_last_mut() else { return };
        let Some(mut script) = Script::parse(&job.command.body.argv) else { return };
        if !setup.has_files() || at_ms < setup.upgrade.at_ms {
            return;
        }
        let rng = &mut Rng::new(setup.seed, 2_000 + n as u64);
        let is_array = job.command.spec.array().is_some();
        let has_default = setup.has(Feature::DefaultPersist);
        let is_long = has_default && n < LONG_JOBS && setup.seed % 8 == 3 && !is_array;
        if is_long && !script.is_endless() {
            script.run_ms = BRIEF_JOB_MS + 5_000;
            job.command.spec.limit_ms = 0;
        }
        let is_resubmission = rng.chance(if setup.has(Feature::Resubmissions) { 200 } else { 0 }) && !is_array;
        let is_reader = rng.chance(if setup.has(Feature::Pins) { 200 } else { 0 });
        let permille = if has_default { 500 } else { 0 } + if setup.has(Feature::Resubmissions) { 250 } else { 0 };
        let names_persist = !(rng.chance(permille) || is_long || is_resubmission);
        begin_run(&mut job.command, names_persist);
        script.persists = !job.command.body.persist.is_empty();
        job.command.body.argv = script.argv();
        for input in job.command.body.inputs.iter_mut().filter(|_| n.is_multiple_of(3)) {
            input.path.push_str("/%a");
            input.by_index = true;
        }
        let mut sources = (0..n).rev().filter(|nth| earlier[*nth].suits_follow_up(is_resubmission));
        if (is_resubmission || is_reader)
            && let Some(source) = sources.nth(rng.below(3) as usize)
        {
            let due_us = (at_ms + rng.range(0, if is_resubmission { 20_000 } else { 8_000 })) * 1_000;
            job.user = earlier[source].user;
            job.follow_up = Some(FollowUp { source, is_resubmission, due_us, capture: Capture::NotOrdered });
            draft_follow_up(rng, &mut job.command, is_resubmission);
        }
    }

    /// Takes the follow-up one step further. Returns whether it can be submitted.
    pub(super) fn prepare_follow_up(&mut self, n: usize) -> bool {
        let Some(follow_up) = self.users.jobs[n].follow_up else { return true };
        let source = self.users.jobs[follow_up.source].job;
        let state = self.raft.leader.map(|leader| &self.replicas[leader].state);
        let job = &mut self.users.jobs[n];
        let step = match (state.zip(source), follow_up.capture) {
            _ if self.now > follow_up.due_us + MAX_WAIT_US => Step::GiveUp,
            _ if self.now < follow_up.due_us => Step::Wait,
            (None, _) | (_, Capture::Ordered) => Step::Wait,
            (_, Capture::Failed) => Step::GiveUp,
            (Some((state, source)), _) if follow_up.is_resubmission => continue_run(state, source, &mut job.command),
            (Some((state, source)), Capture::NotOrdered) => order_pin(state, source, &job.command.body.inputs[0].path),
            (Some((state, source)), Capture::Accepted(pin)) => read_pin(state, source, pin, job),
        };
        match step {
            Step::Wait => return false,
            Step::Order(command) => {
                job.follow_up = Some(FollowUp { capture: Capture::Ordered, ..follow_up });
                self.wish_after(1, UserAction::Capture(n, Box::new(command)));
                return false;
            }
            Step::Submit => {}
            Step::GiveUp => {
                job.command.body.inputs.clear();
                job.command.body.parent = None;
            }
        }
        job.follow_up = None;
        true
    }

    pub(super) fn capture_answered(&mut self, n: usize, answer: Option<RpcResponse>) {
        let Some(follow_up) = &mut self.users.jobs[n].follow_up else { return };
        follow_up.capture = match answer {
            Some(RpcResponse::Outcome(
                Outcome::Done(Reply::Stored(StoredReply::Job(key))) | Outcome::Replayed(StoredReply::Job(key)),
                _,
            )) => Capture::Accepted(key),
            _ => Capture::Failed,
        };
    }
}

impl Submission {
    fn suits_follow_up(&self, is_resubmission: bool) -> bool {
        let Some(script) = Script::parse(&self.command.body.argv) else { return false };
        // The model numbers a plain checkpoint by its step, which could be a pin's number too.
        let may_be_pinned = script.save_interval_ms == 0 && !is_resubmission;
        self.command.spec.array().is_none() && (script.persists || may_be_pinned)
    }
}

/// Leaves the IDs to be filled in.
fn draft_follow_up(rng: &mut Rng, job: &mut SubmitJob, is_resubmission: bool) {
    job.spec.terms.iter_mut().for_each(|terms| terms.after.clear());
    job.body.inputs.clear();
    if is_resubmission {
        let skips_successes = job.body.persists_by_default && rng.chance(500);
        job.body.run = Some(Run { skips_successes, ..Run::default() });
        return;
    }
    let is_child = rng.chance(500);
    if is_child {
        job.body.parent = Some(Box::new(Parent { job: JobId(0), root: String::new(), directory: String::new() }));
        job.body.upload = None;
    }
    let path = if is_child { EVERYTHING } else { "out" }.to_owned();
    job.body.inputs.push(JobInput { path, pin: Some(JobId(0)), replaces: is_child, ..JobInput::default() });
    job.spec.shape.node_selector.get_or_insert_default().file_versions = true;
}

/// Mirrors `Api::order_pin`.
fn order_pin(state: &State, id: JobId, path: &str) -> Step {
    let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { return Step::GiveUp };
    let origin = match state.lease_of(id).and_then(|token| Some((token, &state.leases.get(&token)?.value))) {
        Some((_, lease)) if lease.started_ms.is_none() => None,
        Some((token, lease)) => {
            Some(Origin { token, attempt: lease.attempt, nodes: lease.parts.iter().map(|part| part.node).collect() })
        }
        None => {
            let task = state.tasks.get(&TaskKey::only(id));
            task.and_then(|task| task.value.attempts.iter().rfind(|row| may_have_written(row))).map(Origin::from)
        }
    };
    let Some(origin) = origin else { return Step::Wait };
    Step::Order(captures::command(state, id, job, origin, CapturePurpose::Present(path.to_owned())))
}

fn read_pin(state: &State, source: JobId, pin: JobId, job: &mut Submission) -> Step {
    let Some(version) = state.checkpoints.get(&pin).and_then(|set| set.versions.last()) else { return Step::GiveUp };
    if version.is_in_progress() {
        return Step::Wait;
    }
    if version.nonempty_shards().next().is_none() {
        return Step::GiveUp;
    }
    let body = &mut job.command.body;
    body.inputs[0].job = source;
    body.inputs[0].pin = Some(pin);
    body.parent.iter_mut().for_each(|parent| parent.job = source);
    if inherit_files(state, job.user, &mut job.command).is_ok() { Step::Submit } else { Step::GiveUp }
}

/// Mirrors `Api::resubmission`. If the original has no version, the job begins a run of its own.
fn continue_run(state: &State, original: JobId, job: &mut SubmitJob) -> Step {
    let Some((record, body)) = state.jobs.get(&original).zip(state.body(original)) else { return Step::GiveUp };
    let skips_successes = job.body.run.is_some_and(|run| run.skips_successes);
    if let Some(Some(results)) = Results::find(state, None, original)
        && (results.left_files || !skips_successes)
        && results.lacks_exit_version(state)
        && let Some(order) = results.order(state, EVERYTHING)
    {
        return Step::Order(order);
    }
    job.spec.terms.get_or_insert_default().again_of = original;
    if state.resumable_checkpoints(original, skips_successes).next().is_some()
        && let Some(run) = body.run_of(original, &record.value)
    {
        job.body.run = Some(Run { skips_successes, ..run });
        job.spec.shape.node_selector.get_or_insert_default().checkpoints = true;
    }
    Step::Submit
}
