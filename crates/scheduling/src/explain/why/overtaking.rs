//! Finds the running jobs that were submitted after a pending one and delayed its estimated start.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use statemachine::nodes::fit;
use statemachine::nodes::ownership::Tenure;
use statemachine::record::{Job, Lease, NodeAdmin};
use statemachine::settings::OrderBy;
use statemachine::tenants::borrowing::Borrowed;
use statemachine::{JobId, NodeId, Token};

use super::guarantee::PendingJob;
use crate::compact::CompactSort;
use crate::explain::reason::id_of;
use crate::placement::allocations::{ENDLESS_MS, reported_end_ms};
use crate::queue::fair_share::uses_less_now;
use crate::queue::tenant_queue::has_lower_user_load;

/// Maximum number of jobs that are named.
const MAX_LISTED_JOBS: usize = 3;

impl PendingJob<'_> {
    /// Names these jobs, the last to end first, and why each could go first. `last`: the holder that ends last.
    pub fn overtaken_by(&self, last: Option<JobId>) -> Vec<String> {
        let (state, job) = (self.state, self.job);
        // A job is not overtaken while it runs, or while it waits for a begin time or a dependency.
        let last_attempt = state.tasks.get(&self.task).and_then(|task| task.value.attempts.back());
        let waits_since_ms = last_attempt.map_or(0, |attempt| attempt.ended_ms);
        let began_late = job.spec.begin_wall_ms() != 0 || !job.spec.after().is_empty();
        if began_late || job.array().is_some() {
            return Vec::new();
        }
        let later = |(token, lease): (Token, &Lease)| {
            let first = &state.jobs.get(&lease.task.job).filter(|first| first.value.seq > job.seq)?.value;
            let holds =
                || last == Some(lease.task.job) || lease.parts.iter().any(|part| self.blocks_node(token, part.node));
            let blocks_node = lease.taken_ms() >= waits_since_ms && holds();
            let end_ms = reported_end_ms(state, self.silent_nodes, lease).unwrap_or(u64::MAX);
            blocks_node.then_some((Reverse(end_ms), lease.task.job, token, first))
        };
        let leases = state.leases.iter().map(|(token, lease)| (*token, &lease.value));
        let mut found: Vec<_> = leases.filter_map(later).collect();
        if found.is_empty() {
            return Vec::new();
        }
        found.sort_compact(|(end_ms, id, ..)| (*end_ms, *id));
        let borrowed = Borrowed::without(state, &BTreeSet::new());
        let named = found.iter().take(MAX_LISTED_JOBS).map(|(_, id, token, first)| {
            format!(
                "job {}, submitted later, went first{}",
                id_of(state, *id),
                self.overtaking_cause(*token, first, &borrowed)
            )
        });
        let more =
            (found.len() > MAX_LISTED_JOBS).then(|| format!("{} more also went first", found.len() - MAX_LISTED_JOBS));
        named.chain(more).collect()
    }

    /// Whether the lease lasts until the job's start, and only later-submitted jobs block the node until then.
    fn blocks_node(&self, token: Token, id: NodeId) -> bool {
        let state = self.state;
        let start_ms = self.forecast.start.as_ref().map_or(ENDLESS_MS, |start| start.start_ms.min(ENDLESS_MS));
        let lease = |token: &Token| state.leases.get(token).map(|lease| &lease.value);
        let ends_sooner = |token: &Token| {
            lease(token)
                .and_then(|lease| reported_end_ms(state, self.silent_nodes, lease))
                .is_some_and(|end| end < start_ms)
        };
        let is_later = |token: &Token| {
            let other = lease(token).and_then(|lease| state.jobs.get(&lease.task.job));
            other.is_some_and(|other| other.value.seq > self.job.seq)
        };
        let Some((node, alloc)) = state.nodes.get(&id).zip(state.allocs.get(&id)) else { return false };
        let fits = |leaves: &dyn Fn(&Token) -> bool| {
            let leaving: Vec<Token> = alloc.leases.iter().copied().filter(leaves).collect();
            let free = state.free_after(id, &leaving, self.task);
            free.is_some_and(|free| fit::room_for(&node.value, &free, self.shape).is_ok())
        };
        let is_usable = node.value.admin == NodeAdmin::Ready && self.shape.allows(&node.value);
        is_usable && !ends_sooner(&token) && !fits(&ends_sooner) && fits(&|token| ends_sooner(token) || is_later(token))
    }

    /// Why this lease's job could go first, as the end of a sentence. The planner does not record that, so it is
    /// inferred from the jobs' requests and the current state.
    fn overtaking_cause(&self, token: Token, first: &Job, borrowed: &Borrowed) -> String {
        let (state, job) = (self.state, self.job);
        let is_fair = state.meta.settings.planning.order == OrderBy::Fair;
        if let Some(kept_for) = self.forecast.behind.filter(|_| first.tenant != job.tenant) {
            return format!(": only this tenant's jobs wait behind job {kept_for}");
        }
        let is_its_own = |node: &NodeId| {
            state.tenure(first.tenant, *node) == Tenure::Owner && state.tenure(job.tenant, *node) == Tenure::Guest
        };
        let parts = state.leases.get(&token).into_iter().flat_map(|lease| &lease.value.parts);
        if let Some(node) = parts.map(|part| part.node).find(is_its_own) {
            return format!(", probably since its tenant owns {}", state.node_name(node));
        }
        let guarantor = borrowed.guarantor(state, token, job.tenant).filter(|_| is_fair);
        if let Some(tenant) = guarantor {
            return format!(", probably since it started within the guarantee of {tenant}");
        }
        let tenants = state.tenants.get(&first.tenant).zip(state.tenants.get(&job.tenant));
        let is_smaller = first.spec.shape.gpu_milli() < self.shape.gpu_milli();
        let why = match tenants.filter(|_| is_fair && first.tenant != job.tenant) {
            Some(_) if state.tier(first) > state.tier(job) => {
                return ": it has a higher priority across tenants".to_owned();
            }
            Some((theirs, own)) if uses_less_now(state, theirs, own) => "fair share favoured its tenant",
            None if first.spec.priority > job.spec.priority => return ": its priority is higher".to_owned(),
            None if first.spec.nice() < job.spec.nice() => return ": its --nice is lower".to_owned(),
            _ if is_smaller => "it is smaller, and used resources that were not reserved for this job",
            Some(_) => "fair share favoured its tenant then, or it fitted when this job could not start",
            None if is_fair && has_lower_user_load(state, first, job) => "its user holds fewer GPUs",
            None if is_fair => "shorter jobs move up faster, or its user held fewer GPUs then",
            None => "it used resources that were not reserved for this job",
        };
        format!(", probably since {why}")
    }
}
