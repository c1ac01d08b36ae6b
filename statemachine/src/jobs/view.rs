//! What users see of the records: a task's state, a lease, a whole job. Typed, without texts or JSON.

use crate::id::*;
pub use crate::record::jobs::view::{LeaseView, PartView, ShownState, TaskView};
use crate::record::*;
use crate::state::State;

/// A job as `show` and `queue` list it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobView {
    pub job: JobId,
    pub name: String,
    pub user: String,
    pub tenant: String,
    pub queue: String,
    pub priority: i32,
    pub submitted_wall_ms: i64,
    pub task: TaskView,
    /// A cancel was accepted, and the job has not ended.
    pub stopping: bool,
    /// Names of the nodes of the live or last attempt, by rank.
    pub nodes: Vec<String>,
    pub started_ms: Option<u64>,
    pub retries_used: u16,
    pub retries_max: u16,
    pub excused: u16,
    pub ended: Option<JobEnd>,
    /// The text of the live lease's verdict.
    pub verdict_text: String,
}

/// A partner's node. No name of this cluster's own has a slash.
pub fn remote_node_name(cluster: &str, name: &str) -> String {
    format!("{cluster}/{name}")
}

/// The shown state of `job`.
pub(crate) fn task_view(state: &State, job: &Job, task: Option<&Task>) -> TaskView {
    let mut view = TaskView {
        state: ShownState::Pending,
        attempt: task.map_or(0, |task| task.attempt),
        token: None,
        ending: None,
        not_before_ms: None,
        holds: Holds::default(),
        exit: None,
    };
    match task.map_or(&Phase::Pending, |task| &task.phase) {
        // An array has no task of its own: it is shown as running while one of its tasks is open.
        Phase::Pending if job.array().is_some_and(|(_, progress)| progress.open > 0) => {
            view.state = ShownState::Running
        }
        Phase::Pending => match job.loan().and_then(|loan| Some((loan, loan.live.as_ref()?))) {
            Some((loan, live)) => {
                view.state = if live.started_ms.is_some() { ShownState::Running } else { ShownState::Starting };
                view.token = Some(loan.token(live.attempt));
                view.ending = state.is_stopped(job).then_some(VerdictKind::Cancelled);
            }
            None => view.holds = job.holds,
        },
        Phase::Retrying { not_before_ms } => {
            view.state = ShownState::Retrying;
            view.not_before_ms = Some(*not_before_ms);
        }
        Phase::Leased { token } => {
            view.token = Some(*token);
            if let Some(lease) = state.leases.get(token) {
                let verdict = lease.value.verdict.as_ref();
                view.state = match (verdict.map(|verdict| verdict.kind), lease.value.phase) {
                    (Some(VerdictKind::Lost), _) => ShownState::Lost,
                    (Some(VerdictKind::Preempted), _) => ShownState::Preempted,
                    (_, LeasePhase::Running) => ShownState::Running,
                    (_, LeasePhase::Prepare | LeasePhase::Go) => ShownState::Starting,
                };
                view.ending = verdict.map(|verdict| verdict.kind);
                view.exit = verdict.and_then(|verdict| verdict.exit);
            }
        }
        Phase::Ended { outcome } => {
            view.state = (*outcome).into();
            let result = task.and_then(|task| task.result.as_ref());
            view.token = result.and_then(|result| result.token);
            view.exit = result.and_then(|result| result.exit);
        }
    }
    view
}

impl State {
    /// A job in memory, or one that no image holds yet; `None` for a job that only the image has.
    pub fn job_view(&self, id: JobId) -> Option<JobView> {
        if let Some(job) = self.jobs.get(&id) {
            return Some(self.view_of(id, &job.value, self.tasks.get(&TaskKey::only(id)).map(|task| &task.value)));
        }
        self.archived.get(&id).map(|row| self.history_view(row))
    }

    /// A job that left memory.
    pub fn history_view(&self, row: &HistoryRow) -> JobView {
        self.view_of(row.id, &row.job.value, row.task.as_ref().map(|task| &task.value))
    }

    /// What `/leases/TOKEN` shows. GPUs are named by the present UUIDs of their slots.
    pub fn lease_view(&self, lease: &Lease) -> LeaseView {
        LeaseView {
            task: lease.task,
            attempt: lease.attempt,
            phase: lease.phase,
            verdict: lease.verdict.as_ref().map(|verdict| verdict.kind),
            master: lease.master,
            granted_ms: lease.taken_ms(),
            started_ms: lease.began_ms(),
            ttl_ms: lease.ttl_ms,
            parts: lease
                .parts
                .iter()
                .map(|part| PartView {
                    node: part.node,
                    first_rank: part.first_rank,
                    ranks: part.ranks,
                    gpus: part.gpu_order.iter().filter_map(|slot| self.gpu_uuid(part.node, *slot)).collect(),
                    share_milli: part.share_milli(),
                })
                .collect(),
        }
    }

    pub fn user_name(&self, user: UserId) -> &str {
        self.names.get(&NameKey::User(user)).map_or("", String::as_str)
    }

    pub fn gpu_type_name(&self, gpu_type: GpuTypeId) -> &str {
        self.names.get(&NameKey::GpuType(gpu_type)).map_or("", String::as_str)
    }

    /// The epoch of the newest registration under this name; 0 = none.
    pub fn node_epoch(&self, name: &str) -> u64 {
        let id = self.index.node_by_name.get(name);
        id.and_then(|id| self.nodes.get(id)).map_or(0, |node| node.value.epoch)
    }

    pub fn node_name(&self, node: NodeId) -> &str {
        let removed = || self.names.get(&NameKey::Node(node)).map_or("", String::as_str);
        self.nodes.get(&node).map_or_else(removed, |node| &node.value.name)
    }

    /// The nodes that have this machine id, in the order of their own ids.
    pub fn nodes_of_machine(&self, node: [u8; 16]) -> impl Iterator<Item = (NodeId, &Node)> {
        let ids = self.index.nodes_of_machine.range((node, NodeId(0))..=(node, NodeId(u32::MAX)));
        ids.filter_map(|(_, id)| Some((*id, &self.nodes.get(id)?.value)))
    }

    /// The names of an attempt's nodes, by rank.
    pub fn machines_of(&self, row: &AttemptRow) -> Vec<String> {
        match &row.stay {
            Some(stay) => stay.nodes.iter().map(|name| remote_node_name(&stay.cluster, name)).collect(),
            None => row.nodes.iter().map(|node| self.node_name(*node).to_owned()).collect(),
        }
    }

    pub(crate) fn gpu_uuid(&self, node: NodeId, slot: u8) -> Option<GpuUuid> {
        self.nodes.get(&node)?.value.gpus.get(usize::from(slot)).map(|gpu| gpu.uuid)
    }

    fn view_of(&self, id: JobId, job: &Job, task: Option<&Task>) -> JobView {
        let view = task_view(self, job, task);
        let lease = task.and_then(|task| match task.phase {
            Phase::Leased { token } => self.leases.get(&token).map(|lease| &lease.value),
            _ => None,
        });
        let last = task.and_then(|task| task.attempts.back());
        let policy = job.loan().and_then(|loan| Some((&loan.cluster, loan.live.as_ref()?)));
        let (nodes, started_ms) = match (lease, policy, last) {
            (Some(lease), ..) => {
                (lease.parts.iter().map(|part| self.node_name(part.node).to_owned()).collect(), lease.began_ms())
            }
            (None, Some((cluster, live)), _) => {
                (live.nodes.iter().map(|(name, _)| remote_node_name(cluster, name)).collect(), live.started_ms)
            }
            (None, None, Some(row)) => (self.machines_of(row), row.started_ms),
            (None, None, None) => (Vec::new(), None),
        };
        JobView {
            job: id,
            name: job.spec.name.clone().into(),
            user: self.user_name(job.user).to_owned(),
            tenant: self.tenants.get(&job.tenant).map_or_else(String::new, |tenant| tenant.name.clone()),
            queue: self.queues.get(&job.queue).map_or_else(String::new, |queue| queue.name.clone()),
            priority: job.spec.priority,
            submitted_wall_ms: job.submitted_wall_ms,
            task: view,
            stopping: job.stop().is_some() && job.ended.is_none(),
            nodes,
            started_ms,
            retries_used: task.map_or(0, |task| task.used.retries),
            retries_max: job.spec.retry.max,
            excused: task.map_or(0, |task| task.used.excused()),
            ended: job.ended.as_deref().cloned(),
            verdict_text: lease
                .and_then(|lease| lease.verdict.as_ref())
                .map_or_else(String::new, |verdict| verdict.text.clone()),
        }
    }
}
