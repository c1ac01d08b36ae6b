//! Compares the accounts with the GPU time that was held (`accounts_exact`), and that time with the site's limits
//! (`limits_hold`).

use statemachine::record::{AttemptRow, History, Tenant};
use statemachine::{JobId, NodeId, State, TenantId};

use super::attempts::OpenAttempt;
use crate::sim::world::World;

/// This much of a grace period counts against no limit.
const FREE_GRACE_MS: u64 = 300_000;
/// For a slow SIGKILL, clock drift and reports in flight.
const SLACK_MS: u64 = 3_000;

/// From level 7, a part counts as at least the whole GPUs whose share of the cores or memory it takes. One without GPUs
/// does so only if it takes all cores, and a single core blocks nothing.
pub(super) fn counted_milli(state: &State, node: NodeId, held_milli: u64, cores_by_numa: &[u16], mem_mib: u64) -> u64 {
    let Some(node) = state.nodes.get(&node).map(|node| &node.value) else { return held_milli };
    let sum = |by_numa: &[u16]| by_numa.iter().copied().map(u64::from).sum::<u64>();
    let cores = sum(cores_by_numa);
    let all_cores = sum(&node.cores_by_numa);
    if state.meta.level < 7 || held_milli == 0 && cores < all_cores {
        return held_milli;
    }
    let gpus = node.gpus.len() as u64;
    let by_cores = if cores > 1 { gpus * cores / all_cores } else { 0 };
    held_milli.max(1_000 * by_cores.max(gpus * mem_mib / node.mem_mib))
}

impl World {
    /// Each part is charged from the grant to its release, or to the end of the attempt's last rank.
    pub(super) fn audit_charge(&mut self, state: &State, attempt: &OpenAttempt, row: &AttemptRow) {
        let OpenAttempt { lease, released_ms, counted_milli, .. } = attempt;
        let mut counted = 0;
        let mut own = 0;
        for ((part, milli), released_ms) in lease.parts.iter().zip(counted_milli).zip(released_ms) {
            let until_ms = released_ms.map_or(row.ended_ms, |ms| ms.min(row.ended_ms));
            let span_ms = until_ms.saturating_sub(lease.taken_ms());
            counted += span_ms * milli;
            own += span_ms * u64::from(part.gpu_milli());
        }
        let held_ms = counted / 1_000;
        let token = row.token;
        self.audit.blocked_ms += held_ms - own / 1_000;
        self.audit.log.closed.insert(token);
        let charged_ms = state.tasks.get(&lease.task).map_or(0, |task| task.value.held_gpu_ms) - attempt.charged_ms;
        // The auditor did not see the whole of an adopted attempt, and a wrong clock adds time that is refunded.
        if charged_ms != held_ms && !state.is_before_restore(token) && row.granted_ms == lease.taken_ms() {
            self.violate("accounts_exact", format!("token {token} held {held_ms} GPU-ms, and paid {charged_ms}"));
        }
        if !self.is_calm_at(attempt.granted_us) {
            return;
        }
        let ran_ms = self.truth(token.0).ran_us.values().max().map_or(0, |us| us / 1_000);
        if row.ended_ms - row.granted_ms + SLACK_MS < ran_ms {
            self.violate("accounts_exact", format!("token {token} ran for {ran_ms} ms, but has {row:?}"));
        }
        let cap_ms = state.meta.settings.planning.preempt_grace_ms;
        if let Some(grace_ms) = attempt.preempted_us.map(|us| (self.now - us) / 1_000)
            && (1..grace_ms.saturating_sub(SLACK_MS)).contains(&cap_ms)
        {
            self.violate("limits_hold", format!("token {token} had {grace_ms} ms of grace, the cap is {cap_ms}"));
        }
    }

    /// The longest that a new attempt can hold its GPUs fits each budget and maximum time limit above it.
    pub(super) fn audit_limits(&mut self, state: &State, job_id: JobId, gpu_milli: u64) {
        // The same entry may have changed the budget or the limit after the grant.
        let Some(job) = state.jobs.get(&job_id).filter(|_| self.audit.changed_us < self.now) else { return };
        let longest_ms = job.value.spec.limit_ms + job.value.spec.kill_grace_ms.saturating_sub(FREE_GRACE_MS);
        let cost_ms = longest_ms * gpu_milli / 1_000;
        for (id, Tenant { policy, .. }) in state.tenant_chain(job.value.tenant) {
            let is_this_month = cost_ms > 0 && !self.took.contains_key("wall_leap");
            let spent_ms = if is_this_month { self.charged_within(state, id) } else { 0 };
            if policy.budget_gpu_ms.is_some_and(|ms| ms < spent_ms + cost_ms)
                || (1..longest_ms).contains(&policy.max_limit_ms)
            {
                self.violate("limits_hold", format!("job {job_id} may run for {longest_ms} ms under {policy:?}"));
            }
        }
    }

    fn charged_within(&self, state: &State, top: TenantId) -> u64 {
        let charged = self.audit.log.charged_ms.iter();
        charged.filter(|(id, _)| state.tenant_chain(**id).any(|(id, _)| id == top)).map(|(_, ms)| ms).sum()
    }

    pub(super) fn note_charges(&mut self, state: &State, id: JobId) {
        if let Some((job, task)) = state.jobs.get(&id).zip(state.tasks.get(&statemachine::TaskKey::only(id))) {
            *self.audit.log.charged_ms.entry(job.value.tenant).or_default() +=
                state.job_gpu_ms(&job.value, &task.value);
            for row in &task.value.attempts {
                self.note_unseen_attempt(row);
            }
        }
    }

    pub(super) fn note_history(&mut self, state: &State, history: &History) {
        for part in &history.parts {
            let milli_per_gpu = if part.share_milli > 0 { u64::from(part.share_milli) } else { 1_000 };
            let held_milli = milli_per_gpu * part.gpus.len() as u64;
            let counted = counted_milli(state, history.node, held_milli, &part.cores_by_numa, part.mem_mib);
            self.audit.log.reported_blocked_milli.insert((part.token, history.node), counted - held_milli);
        }
    }

    /// If an attempt ended before a restored cluster learnt of it, its lease opens and closes within one entry. Only the
    /// reports of its nodes then show what it blocked.
    fn note_unseen_attempt(&mut self, row: &AttemptRow) {
        if self.audit.log.closed.contains(&row.token) {
            return;
        }
        let reported = &self.audit.log.reported_blocked_milli;
        let blocked_milli: u64 = row.nodes.iter().filter_map(|node| reported.get(&(row.token, *node))).sum();
        self.audit.blocked_ms += (row.ended_ms.saturating_sub(row.granted_ms) * blocked_milli).div_ceil(1_000);
    }

    /// Once all jobs have ended, every account equals the sum over their histories.
    pub(super) fn audit_accounts(&mut self, state: &State) {
        // Runs begin with a month, and a wrong clock moves time out of it.
        if self.took.contains_key("wall_leap") {
            return;
        }
        let charged = &self.audit.log.charged_ms;
        let within = |top| self.charged_within(state, top);
        let usage: u64 = state.spent.iter().map(|(_, spent)| spent.held_ms).sum();
        let efficiency = state.gpu_time.iter().map(|(_, time)| time.busy_ms + time.idle_ms + time.lost_ms).sum();
        let all: u64 = charged.values().sum();
        // Efficiency is about the GPUs that jobs had, without those that they blocked.
        let had = u64::clamp(efficiency, all.saturating_sub(self.audit.blocked_ms), all);
        let mut accounts = vec![("the usage report", usage, all), ("the efficiency report", efficiency, had)];
        accounts.extend(state.balances().iter().map(|(id, balance)| ("a budget", balance.used_ms, within(*id))));
        for (name, totals) in state.totals.iter() {
            let held_ms: u64 = totals.gpus.values().map(|time| time.held_ms).sum();
            let net_ms = held_ms - totals.refunded_ms.values().sum::<u64>();
            accounts.extend(state.index.tenant_by_name.get(name).map(|id| ("a metric", net_ms, within(*id))));
        }
        for (account, shown, held) in accounts.into_iter().filter(|(_, shown, held)| shown != held) {
            self.violate("accounts_exact", format!("{account} has {shown} GPU-ms, the jobs' history has {held}"));
        }
    }
}
