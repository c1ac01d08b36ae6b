//! Explains why a pending job cannot use GPUs that look available: free ones on a node that lacks another resource, and
//! those of jobs that it might preempt.

use std::collections::BTreeSet;

use statemachine::auth::rbac::abbreviate_names;
use statemachine::jobs::preemption::{PreemptionRights, Protection};
use statemachine::nodes::fit::{self, NoFit};
use statemachine::nodes::ownership::Tenure;
use statemachine::record::{Alloc, Job, Node};
use statemachine::{NodeId, Token};
use vocabulary::text::{memory_available, memory_needed};

use super::guarantee::PendingJob;
use crate::explain::reason::{Reason, id_of};
use crate::preemption::victims::asks;

/// Maximum number of nodes that are named.
const MAX_LISTED_NODES: usize = 3;

impl PendingJob<'_> {
    /// Names the nodes that have the GPUs free for a job that lacks GPUs, and too few cores or too little memory.
    pub fn short_of_more(&self, reason: &Reason) -> Vec<String> {
        let state = self.state;
        if !matches!(reason, Reason::GpusBusy { ready: 1.., .. }) {
            return Vec::new();
        }
        let short = |(id, node, alloc): (NodeId, &Node, &Alloc)| {
            let free = fit::usable_gpus(node, alloc, &self.shape.gpu_types).count_ones();
            if free < self.shape.gpus_per_node() || self.silent_nodes.contains(&id) {
                return None;
            }
            let lack = match fit::room_beside_gpus(node, alloc, self.shape).err()? {
                NoFit::Cores { needs, free } => format!("{free} of the {needs} cores"),
                NoFit::Memory { needs, free } => {
                    format!("{} of the {} of memory", memory_available(free), memory_needed(needs))
                }
                _ => return None,
            };
            let holders = self.jobs_of(alloc.leases.iter().copied())?;
            Some(format!(
                "{} has enough free GPUs, but only {lack} that the job needs, because of {holders}",
                node.name
            ))
        };
        let nodes = state.nodes.iter().filter_map(|(id, node)| Some((*id, &node.value, state.allocs.get(id)?)));
        nodes.filter_map(short).take(MAX_LISTED_NODES).collect()
    }

    /// Names the jobs that the planned start will preempt.
    pub fn ends_then(&self) -> Option<String> {
        let victims = self.jobs_of(self.forecast.start.as_ref()?.victims.iter().copied())?;
        Some(format!(
            "{victims} will be preempted once the other blocking jobs have ended, unless preempting others then \
             loses less work"
        ))
    }

    /// What ownership means for the job on the nodes that it may use.
    pub fn ownership_notes(&self) -> Vec<String> {
        let state = self.state;
        let nodes_as = |tenure: Tenure| {
            let owned = state.nodes.iter().filter(|(id, _)| state.tenure(self.job.tenant, **id) == tenure);
            let usable = owned.map(|(_, node)| &node.value).filter(|node| self.shape.allows(node));
            let names: Vec<&str> = usable.map(|node| node.name.as_str()).collect();
            (!names.is_empty()).then(|| abbreviate_names(names.into_iter()))
        };
        let as_owner = nodes_as(Tenure::Owner).map(|nodes| {
            format!("its tenant owns {nodes}: other tenants' jobs there are preempted once that makes enough room")
        });
        let as_guest = nodes_as(Tenure::Guest).map(|nodes| {
            format!(
                "other tenants own {nodes}: it preempts nothing there, and nothing there is reserved for it while \
                 they have pending jobs"
            )
        });
        as_owner.into_iter().chain(as_guest).collect()
    }

    /// Explains why an urgent job preempts nothing despite its priority.
    pub fn ends_none(&self) -> Option<String> {
        let (state, job) = (self.state, self.job);
        if !state.may_preempt(job) || !state.preempts_by_class(job) || state.owns_any_partition(job.tenant) {
            return None;
        }
        let running = state.leases.iter().filter_map(|(token, lease)| {
            Some((*token, &state.jobs.get(&lease.value.task.job)?.value)).filter(|(_, job)| state.is_preemptible(job))
        });
        let running: Vec<(Token, &Job)> = running.collect();
        if running.is_empty() {
            return Some("it cannot preempt: no running job has a --preemptible priority class".to_owned());
        }
        let rights = PreemptionRights::new(state, self.task, &asks(state, self.shape, None), &self.forecast.coming)?;
        let mut tenants = BTreeSet::new();
        let is_lower = |other: &Job| state.preemption_priority(other) < state.preemption_priority(job);
        for (token, other) in running.into_iter().filter(|(_, other)| is_lower(other)) {
            if rights.against(token) != Err(Protection::Guarantee) {
                return None;
            }
            tenants.insert(state.tenants.get(&other.tenant)?.name.as_str());
        }
        Some(match tenants.is_empty() {
            true => "it cannot preempt: no running preemptible job has a lower priority".to_owned(),
            false => format!(
                "it cannot preempt: that would take {} below the guarantee",
                abbreviate_names(tenants.into_iter())
            ),
        })
    }

    /// "job 7", "jobs 7, 9 (3_1)"; `None` if there is none.
    pub fn jobs_of(&self, leases: impl Iterator<Item = Token>) -> Option<String> {
        let ids: Vec<String> =
            leases.filter_map(|token| Some(id_of(self.state, self.state.leases.get(&token)?.value.task.job))).collect();
        let word = if ids.len() == 1 { "job" } else { "jobs" };
        (!ids.is_empty()).then(|| format!("{word} {}", abbreviate_names(ids.iter().map(String::as_str))))
    }
}
