//! `--after ready:JOB`: a client starts only while all its servers are ready.
//!
//! Readiness comes and goes, so a client's bits in `Job::unmet` are derived from its servers. A client whose record
//! disagrees with them is *stale*: it gets no lease until background work has updated it. If a server ends,
//! `dependencies` skips the clients that wait for it. Running clients are left alone.

use std::collections::BTreeSet;

use crate::command::context::Ctx;
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::spec::{AfterKind, JobSpec};
use crate::state::State;

/// What brings a stale client up to date.
enum Update {
    Record {
        unmet: u64,
        server_nodes: BTreeSet<String>,
    },
    /// Its attempt has not started yet, and would get an outdated URL.
    Requeue(Token),
}

/// Refuses dependencies on jobs that can never be ready.
pub(super) fn check(state: &State, spec: &JobSpec) -> Result<(), Rejection> {
    for id in spec.servers() {
        let body = state.body(state.unstarted_task(id).map_or(id, |(array, _)| array));
        let detail = if spec.federation_policy().is_some() {
            "a job that waits for a server runs in its own cluster alone".to_owned()
        } else if body.is_some_and(|body| body.ready.is_empty()) {
            format!("job {id} is not a server: it was submitted without --ready")
        } else if state.jobs.get(&id).is_some_and(|job| job.value.array().is_some()) {
            format!("job {id} is an array, whose tasks are separate servers: name them, as in ready:{id}_INDEX")
        } else {
            continue;
        };
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    Ok(())
}

/// Keeps servers and clients off agents that would start them without their variables.
pub(super) fn reset_selector(spec: &mut JobSpec, is_server: bool) {
    let is_needed = is_server || spec.is_client();
    if is_needed || spec.shape.node_selector.as_ref().is_some_and(|selector| selector.readiness) {
        let selector = spec.shape.node_selector.get_or_insert_default();
        (selector.readiness, selector.server_nodes) = (is_needed, BTreeSet::new());
        spec.shape.node_selector.take_if(|selector| selector.is_empty());
    }
}

/// Updates up to `steps` stale clients. Returns the remaining steps.
pub(crate) fn update_clients(state: &mut State, salt: u64, steps: u32) -> u32 {
    let mut left = steps;
    if state.index.stale_clients.is_empty() {
        return left;
    }
    let mut ctx = Ctx::new(state, salt, "", None);
    while let (true, Some(id)) = (left > 0, state.index.stale_clients.get_min().copied()) {
        left -= 1;
        state.change_job(&mut ctx, id, |state, ctx| match pending_update(state, id) {
            Some(Update::Record { unmet, server_nodes }) => {
                state.drop_claims_of(id);
                if unmet == 0 && state.jobs.get(&id).is_some_and(|job| !job.value.holds.any()) {
                    // The job stays in the queue, so no event shows the planner its new nodes.
                    state.meta.policy = state.meta.policy.saturating_add(1);
                }
                state.jobs.update(&id, |job| {
                    (job.value.unmet, job.value.holds.after) = (unmet, unmet != 0);
                    job.value.spec.shape.node_selector.get_or_insert_default().server_nodes = server_nodes;
                });
            }
            Some(Update::Requeue(token)) => {
                let ruling = Ruling::new(VerdictKind::Preempted, "its server stopped being ready before it started");
                state.preempt_lease(ctx, token, ruling);
            }
            None => {}
        });
    }
    state.finish(ctx);
    left
}

fn pending_update(state: &State, id: JobId) -> Option<Update> {
    let job = state.jobs.get(&id).map(|job| &job.value).filter(|job| job.ended.is_none() && job.spec.is_client())?;
    // After a restore the job may turn out to have run, so the end of its server must not skip it yet.
    let is_in_doubt = job.holds.restore || job.holds.is_unsettled();
    if let Some(lease) = state.current_lease(id) {
        let is_starting = lease.phase < LeasePhase::Running && lease.verdict.is_none();
        // The start may only be unreported, so a job that must not run twice is spared.
        let may_requeue = is_starting && !is_in_doubt && !job.spec.no_requeue();
        let is_outdated = may_requeue && lease.ready_urls != state.ready_urls(&job.spec);
        return state.lease_of(id).filter(|_| is_outdated).map(Update::Requeue);
    }
    let is_waiting = !is_in_doubt && job.array().is_none_or(|(array, progress)| progress.left(array) > 0);
    let (mut unmet, mut server_nodes) = (job.unmet, BTreeSet::new());
    for (bit, after) in job.spec.after().iter().enumerate().filter(|(_, after)| after.kind == AfterKind::Ready) {
        unmet &= !(1 << bit);
        match state.available_server(after.job) {
            _ if !is_waiting => {}
            Some(server) => server_nodes.extend(server.loopback_node.clone()),
            None => unmet |= 1 << bit,
        }
    }
    let has_nodes = job.spec.shape.node_selector.as_ref().is_some_and(|selector| selector.server_nodes == server_nodes);
    (unmet != job.unmet || !has_nodes).then_some(Update::Record { unmet, server_nodes })
}

impl Job {
    /// Its servers, until it has ended.
    pub(crate) fn needed_servers(&self) -> impl Iterator<Item = JobId> + '_ {
        self.spec.servers().filter(|_| self.ended.is_none())
    }
}

impl State {
    pub(crate) fn ready_urls(&self, spec: &JobSpec) -> Vec<String> {
        spec.servers().filter_map(|server| self.available_server(server)).map(Server::url).collect()
    }

    pub fn clients_of(&self, server: JobId) -> impl Iterator<Item = JobId> {
        self.index.clients.range((server, JobId(0))..=(server, JobId(u64::MAX))).map(|(_, client)| *client)
    }

    pub(crate) fn is_stale_client(&self, id: JobId) -> bool {
        pending_update(self, id).is_some()
    }

    /// Updates the indexes after a change of a job, whose servers were `old` and are `new`.
    pub(crate) fn reindex_clients(&mut self, id: JobId, old: &[JobId], new: &[JobId]) {
        if old != new {
            for server in old {
                self.index.clients.remove(&(*server, id));
            }
            self.index.clients.extend(new.iter().map(|server| (*server, id)));
        }
        if !old.is_empty() || !new.is_empty() {
            self.recheck_client(id);
        }
        self.recheck_clients_of(id);
    }

    /// Call it when the node's reachability has changed.
    pub(crate) fn recheck_clients_of_node(&mut self, node: NodeId) {
        let tokens = self.allocs.get(&node).into_iter().flat_map(|alloc| &alloc.leases);
        let servers = tokens.filter_map(|token| self.leases.get(token)).filter(|lease| lease.value.server.is_some());
        for server in servers.map(|lease| lease.value.task.job).collect::<Vec<_>>() {
            self.recheck_clients_of(server);
        }
    }

    fn recheck_clients_of(&mut self, server: JobId) {
        if self.index.clients.is_empty() {
            return;
        }
        for client in self.clients_of(server).collect::<Vec<_>>() {
            self.recheck_client(client);
        }
    }

    fn recheck_client(&mut self, id: JobId) {
        if self.is_stale_client(id) {
            self.index.stale_clients.insert(id);
        } else {
            self.index.stale_clients.remove(&id);
        }
    }
}
