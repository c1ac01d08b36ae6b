//! `preemption_helps`: a job for which others were preempted starts. `no_starvation`: a sweep overtakes a larger job only
//! a bounded number of times.
//!
//! A finite load ends even under an unfair planner, so starvation needs its own scenario. It follows the other jobs, and
//! runs under whatever policy they left.

use statemachine::command::{Preempt, SetTenant, SubmitJob, default_retry};
use statemachine::nodes::selector::Selector;
use statemachine::record::{Array, GpuHealth, GpuSharing, NodeAdmin, ShareRequest, ShareSize};
use statemachine::settings::OrderBy;
use statemachine::spec::{Body, JobOptions, JobSpec, Shape};
use statemachine::{Command, JobId, State, TaskKey, TenantId};

use crate::sim::coverage::CONTEST_WON;
use crate::sim::model::agent::DEVICE;
use crate::sim::model::node::Script;
use crate::sim::model::site::LICENSE;
use crate::sim::model::users::UserAction;
use crate::sim::world::World;

const SWEEP: &str = "sweep";
/// The name of the larger job, and of its tenant.
const RIVAL: &str = "rival";
const MAX_TASK_MS: u64 = 6_000;
const MAX_WAIT_MS: u64 = 6 * MAX_TASK_MS;

impl World {
    pub(super) fn note_preemption(&mut self, state: &State, preempt: &Preempt, is_reclaim: bool) {
        let job = preempt.task.job;
        let mut victims = preempt.victims.iter().filter_map(|token| Some(state.leases.get(token)?.value.task.job));
        if let Some(victim) = victims.find(|victim| is_reclaim && state.body_id(*victim) == state.body_id(job)) {
            self.violate("preemption_helps", format!("job {victim} was reclaimed for job {job} of the same array"));
        }
        if let Some(token) = preempt.victims.iter().find(|token| state.is_server_of(**token, preempt.task)) {
            self.violate("preemption_helps", format!("job {job} preempted its own server, token {token}"));
        }
        if let Some(claim) = state.claims.get(&preempt.task) {
            self.audit_limits(state, job, claim.amounts.charged_milli());
        }
        if self.is_calm_at(self.now) && state.claims.contains(&preempt.task) {
            self.audit.log.preemptors.insert(preempt.task, (self.now, state.meta.token));
        }
    }

    pub(super) fn audit_claims(&mut self, state: &State) {
        self.audit.log.claimants = state.claims.iter().map(|(task, _)| state.body_id(task.job)).collect();
        let ended = self.audit.log.preemptors.extract_if(.., |task: &TaskKey, _| !state.claims.contains(task));
        for (task, (since_us, token)) in ended.collect::<Vec<_>>() {
            let is_own = |id: JobId| id == task.job || state.body_id(id) == task.job;
            let has_started = state.leases.range(token..).any(|(_, lease)| is_own(lease.value.task.job));
            let is_live =
                state.jobs.get(&task.job).is_some_and(|job| job.value.ended.is_none() && job.value.stop().is_none());
            if is_live && !has_started && self.audit.changed_us < since_us {
                let reason = scheduling::reason_for(state, task, &Default::default());
                self.violate("preemption_helps", format!("job {} preempted others, and waits: {reason:?}", task.job));
            }
        }
    }

    /// Returns false if the cluster or its policy allows no contest.
    pub(crate) fn begin_contest(&mut self, state: &State) -> bool {
        let mut healthy = state.nodes.iter().filter(|(id, node)| {
            let is_up = self.machine_of(state, **id).is_some_and(|agent| self.nodes[agent].up);
            is_up
                && node.value.admin == NodeAdmin::Ready
                && state.partition_access(TenantId(0)).allows(&node.value)
                && node.value.gpus.iter().all(|gpu| gpu.health == GpuHealth::Ok)
        });
        let policy = &state.meta.settings.planning;
        let is_fair = policy.order == OrderBy::Fair && policy.reservations > 0 && state.reservations.is_empty();
        let Some((_, node)) = healthy.next_back().filter(|_| is_fair) else { return false };

        let [mut sweep, mut rival] = [SWEEP, RIVAL].map(|name| contestant(name, &node.value.name));
        let array = Some(Array { ranges: vec![(0, 9_999)], throttle: 0 });
        sweep.spec.terms = Some(Box::new(JobOptions { array, ..JobOptions::default() }));
        sweep.spec.limit_ms = self.rng.pick(&[0, 0, 2 * MAX_TASK_MS]);
        rival.spec.limit_ms = self.rng.pick(&[0, 2 * MAX_TASK_MS]);
        RIVAL.clone_into(&mut rival.tenant);
        let (small, large) = (&mut sweep.spec.shape, &mut rival.spec.shape);
        let licenses = state.meta.licenses.get(LICENSE).map_or(0, |license| license.count);
        match self.rng.below(7) {
            0 | 1 if policy.gpu_sharing != GpuSharing::Off => {
                small.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(ShareSize::Milli(500)));
            }
            2 => (small.gpus_per_rank, small.cores_per_rank, large.cores_per_rank) = (0, 16, 48),
            3 => (small.mem_mib_per_rank, large.mem_mib_per_rank) = (200 << 10, 400 << 10),
            nth @ (4 | 5) if licenses > 0 => {
                let (name, all) = if nth == 4 { (DEVICE, 2) } else { (LICENSE, licenses) };
                small.node_selector.get_or_insert_default().devices = [(name.to_owned(), 1)].into();
                large.node_selector.get_or_insert_default().devices = [(name.to_owned(), all)].into();
            }
            _ => large.gpus_per_rank = self.setup.gpus as u16,
        }
        self.operate(Command::SetTenant(Box::new(SetTenant {
            name: RIVAL.into(),
            create: true,
            ..Default::default()
        })));
        for (wait_us, user, job) in [(1, SWEEP, sweep), (MAX_TASK_MS * 1_000, RIVAL, rival)] {
            self.wish_after(wait_us, UserAction::As(user, Box::new(Command::SubmitJob(Box::new(job)))));
        }
        true
    }

    /// Cancels the sweep once its rival has started.
    pub(crate) fn judge_contest(&mut self, state: &State) {
        let named = |name: &str| state.jobs.iter().find(|(_, job)| *job.value.spec.name == *name);
        let Some(((sweep_id, sweep), (rival_id, rival))) = named(SWEEP).zip(named(RIVAL)) else { return };
        if rival.value.stop().is_some()
            || state.tasks.get(&TaskKey::only(*rival_id)).is_some_and(|task| task.value.attempt > 0)
        {
            self.sometimes.hit(CONTEST_WON);
            self.operate(Command::Cancel { job: *sweep_id });
        } else if state.meta.clock_ms > rival.value.submitted_clock_ms + MAX_WAIT_MS {
            self.violate("no_starvation", format!("{:?} keeps {:?} waiting", sweep.value.spec, rival.value.spec));
        }
    }
}

/// A job of one GPU on this node.
pub(super) fn contestant(name: &str, node: &str) -> SubmitJob {
    let shape = Shape {
        nodes: 1,
        ranks_per_node: 1,
        gpus_per_rank: 1,
        gpu_types: [].into(),
        mix_types: false,
        cores_per_rank: 0,
        mem_mib_per_rank: 0,
        min_bandwidth_mbps: 0,
        host: Default::default(),
        topology: None,
        node_selector: Some(Box::new(Selector { only: [node.to_owned()].into(), ..Selector::default() })),
    };
    let script = Script { run_ms: MAX_TASK_MS / 2, spread_ms: MAX_TASK_MS / 2, ..Script::default() };
    SubmitJob {
        tenant: "default".into(),
        queue: "default".into(),
        gpu_types: Vec::new(),
        spec: JobSpec {
            name: name.into(),
            priority: 0,
            shape,
            limit_ms: 0,
            lease_ttl_ms: 0,
            kill_grace_ms: 100,
            retry: default_retry(),
            labels: Default::default(),
            terms: None,
        },
        body: Body { argv: script.argv(), ..Body::default() },
        hold: false,
        priority_class: String::new(),
        request_digest: None,
        job_defaults: Vec::new(),
    }
}
