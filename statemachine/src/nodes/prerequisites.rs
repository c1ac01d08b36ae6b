//! Job prerequisites that only some nodes have: the user's account, the working directory, the environment or the
//! program. If one is missing, the job moves to another node at once, with no penalty for the job or the node. It
//! avoids nodes that lack the prerequisite until their agents register again, which they do on finding it.
//!
//! In a secure cluster an agent runs each job as its user, and refuses a job whose user has no account there that may
//! run jobs. The user's later jobs keep away, too, and so do later jobs that start in a directory that is missing.

use std::collections::BTreeSet;

use crate::id::*;
use crate::record::{Job, Verdict, VerdictCause};
use crate::spec::{Body, Shape};
use crate::state::State;

/// Maximum missing prerequisites recorded per node. Jobs that need others are retried there with increasing backoff.
const MAX_MISSING_PER_NODE: usize = 1_000;
/// Maximum missing prerequisites recorded per job.
const MAX_MISSING_PER_JOB: usize = 32;

/// Keeps a job of this user off nodes that lack its account.
pub(crate) fn require_account(shape: &mut Shape, user: &str) {
    user.clone_into(&mut shape.node_selector.get_or_insert_default().account);
}

fn require(shape: &mut Shape, prerequisite: &str) {
    let things = &mut shape.node_selector.get_or_insert_default().things;
    if things.len() < MAX_MISSING_PER_JOB {
        things.insert(prerequisite.to_owned());
    }
}

/// The prerequisite name that agents use for a job's working directory.
fn directory(body: &Body) -> String {
    match body.cwd_inode {
        0 => format!("directory {}", body.cwd),
        inode => format!("directory {} (inode {inode})", body.cwd),
    }
}

impl State {
    /// Whether a launch failed because of the user's account.
    pub(crate) fn is_of_account(&self, cause: VerdictCause) -> bool {
        self.meta.level >= 2 && cause == VerdictCause::NoAccount
    }

    /// Whether any node lacks this account or prerequisite.
    pub(crate) fn is_lacked(&self, what: &str) -> bool {
        let lacks = &self.index.lacks;
        !lacks.is_empty() && lacks.get_next(&(what.to_owned(), NodeId(0))).is_some_and(|(lacked, _)| lacked == what)
    }

    /// Whether the attempt ended because of a prerequisite that its node is recorded as lacking.
    pub(crate) fn is_refused(&self, job: &Job, verdict: &Verdict) -> bool {
        let Some(node) = verdict.node.and_then(|node| self.nodes.get(&node)) else { return false };
        let lacks = &node.value.lacks;
        if self.is_of_account(verdict.cause()) {
            return lacks.contains(self.user_name(job.user));
        }
        let selector = job.spec.shape.node_selector.as_ref();
        selector.is_some_and(|selector| selector.things.iter().any(|prerequisite| lacks.contains(prerequisite)))
    }

    /// The node refused the lease's job for its user's account.
    pub(crate) fn note_no_account(&mut self, token: Token, node: NodeId) {
        let job = self.leases.get(&token).and_then(|lease| self.jobs.get(&lease.value.task.job));
        let Some(user) = job.map(|job| self.user_name(job.value.user).to_owned()) else { return };
        self.note_lack(token, node, user);
    }

    /// Records that the node refused the job for a missing prerequisite. If the node has registered since the grant,
    /// the prerequisite may have appeared meanwhile.
    pub(crate) fn note_lack(&mut self, token: Token, node: NodeId, what: String) {
        let Some(granted_ms) = self.leases.get(&token).map(|lease| lease.value.granted_ms) else { return };
        let is_new = self.nodes.update(&node, |node| {
            let is_recent = node.value.registered_clock_ms <= granted_ms;
            let lacks = &mut node.value.lacks;
            is_recent && lacks.len() < MAX_MISSING_PER_NODE && lacks.insert(what.clone())
        });
        if is_new == Some(true) {
            self.index.lacks.insert((what, node));
        }
    }

    /// Forgets what the node lacks, before its record is replaced or removed.
    pub(crate) fn forget_lacks(&mut self, node: NodeId) {
        let lacks = self.nodes.get(&node).map(|node| node.value.lacks.clone()).unwrap_or_default();
        for what in lacks {
            self.index.lacks.remove(&(what, node));
        }
    }

    /// Keeps the job, and the tasks of its array that are to come, off nodes that lack its user's account.
    pub(crate) fn keep_to_account(&mut self, job: JobId) {
        let Some(user) = self.jobs.get(&job).map(|job| self.user_name(job.value.user).to_owned()) else { return };
        self.restrict(job, |shape| require_account(shape, &user));
    }

    /// Keeps the job and its array's future tasks off nodes that lack this prerequisite.
    pub(crate) fn keep_to(&mut self, job: JobId, prerequisite: &str) {
        self.restrict(job, |shape| require(shape, prerequisite));
    }

    fn restrict(&mut self, job: JobId, change: impl Fn(&mut Shape)) {
        for id in BTreeSet::from([job, self.body_id(job)]) {
            self.jobs.update(&id, |job| change(&mut job.value.spec.shape));
        }
    }

    /// Keeps a new job off nodes that lack the directory that it starts in.
    pub(crate) fn keep_to_directory(&self, shape: &mut Shape, body: &Body) {
        if body.cwd.is_empty() || self.index.lacks.is_empty() {
            return;
        }
        let directory = directory(body);
        if self.is_lacked(&directory) {
            require(shape, &directory);
        }
    }
}
