//! Explains how a tenant's guarantee affects a pending job. A job within a guarantee always gets one line: that it is
//! within, why nothing is preempted for it, and what an operator can do. Eligibility comes from `PreemptionRights`, as
//! in the planner and `apply`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use statemachine::jobs::preemption::{PreemptionRights, Protection, Reach};
use statemachine::nodes::fit;
use statemachine::record::{Job, Node, NodeAdmin, Tenant, to_milli};
use statemachine::spec::Shape;
use statemachine::tenants::borrowing::Borrowed;
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, TenantId, Token, text};

use crate::backfill::guaranteed_demand::fits_guarantee;
use crate::compact::CompactSort;
use crate::explain::protected_victims::{ProtectionExpiry, without_timed_protection};
use crate::explain::reason::{Reason, id_of, span};
use crate::explain::start_estimate::TaskForecast;
use crate::placement::allocations;
use crate::preemption::victims;

/// Maximum number of nodes that are named.
const MAX_LISTED_NODES: usize = 3;

/// A job that the planner has left waiting.
pub(crate) struct PendingJob<'a> {
    pub state: &'a State,
    pub silent_nodes: &'a BTreeSet<NodeId>,
    pub task: TaskKey,
    pub job: &'a Job,
    pub shape: &'a Shape,
    pub forecast: &'a TaskForecast,
}

/// What preemption would achieve on one node.
enum PreemptionEffect {
    /// The node has room once its stopping jobs have exited.
    Free,
    /// Preemption can free enough.
    Possible,
    /// This protected lease would have to end as well.
    Stays(Token, Protection),
    /// The node goes to a job ahead of this one.
    Taken(JobId),
    SetAside,
}

impl<'a> PendingJob<'a> {
    /// The note on the guarantee; `None` if the job has none, starts now, or is already preempting.
    pub fn guarantee_note(&self, reason: &Reason, expiry: Option<&ProtectionExpiry>) -> Option<String> {
        if self.forecast.placed.is_some() || matches!(reason, Reason::Preempting { .. }) {
            return None;
        }
        let Some((tenant, gpu_type, most)) = self.guarantees().find(|guarantee| self.is_within(*guarantee)) else {
            return self.exceeds().filter(|_| reason.ends_with_time());
        };
        let (uses, gpu_type) = (text::gpus(tenant.used.milli_of(gpu_type).into()), self.state.gpu_type_name(gpu_type));
        let why = self.obstacle(reason, expiry);
        Some(format!("{} is within its guarantee (it uses {uses} of {most} {gpu_type}), but {why}", tenant.name))
    }

    /// The guarantees of the job's tenant and of those above it, for types that it accepts.
    fn guarantees(&self) -> impl Iterator<Item = (&'a Tenant, GpuTypeId, u32)> {
        let shape = self.shape;
        let of = |(_, tenant): (TenantId, &'a Tenant)| {
            tenant.policy.guaranteed.iter().map(move |(gpu_type, most)| (tenant, *gpu_type, *most))
        };
        let all = self.state.tenant_chain(self.job.tenant).flat_map(of);
        all.filter(move |(_, gpu_type, _)| shape.gpus() > 0 && shape.accepts(*gpu_type))
    }

    /// The GPU thousandths that the tenant would use with this job.
    fn milli_with_job(&self, tenant: &Tenant, gpu_type: GpuTypeId) -> u32 {
        let asks = victims::asks(self.state, self.shape, Some(gpu_type));
        let milli = self.state.milli_to_guarantee(self.shape, gpu_type, asks.milli_of(gpu_type));
        tenant.used.milli_of(gpu_type).saturating_add(milli)
    }

    fn is_within(&self, (tenant, gpu_type, most): (&Tenant, GpuTypeId, u32)) -> bool {
        self.milli_with_job(tenant, gpu_type) <= to_milli(most)
    }

    /// Says that the job is beyond its guarantee, if jobs of other tenants run.
    fn exceeds(&self) -> Option<String> {
        let state = self.state;
        let (tenant, gpu_type, most) = self.guarantees().next()?;
        let is_others = |job: JobId| state.jobs.get(&job).is_some_and(|other| other.value.tenant != self.job.tenant);
        let others_run = state.leases.iter().any(|(_, lease)| is_others(lease.value.task.job));
        let asks = self.milli_with_job(tenant, gpu_type);
        let later = self.later_in_guarantee(gpu_type, asks.saturating_sub(to_milli(most)));
        let asks = text::gpus(asks.into());
        let later = later.map_or_else(String::new, |jobs| {
            format!("; it would be within the guarantee without {jobs}, submitted later")
        });
        let (name, gpu_type) = (&tenant.name, state.gpu_type_name(gpu_type));
        let yet = if self.forecast.start.as_ref().is_some_and(|start| !start.victims.is_empty()) { " yet" } else { "" };
        others_run.then(|| {
            format!("no job is preempted for it{yet}: {name} would use {asks} of {most} guaranteed {gpu_type}{later}")
        })
    }

    /// Names the tenant's running jobs, newest first, that were submitted later and together hold `gpus` thousandths.
    fn later_in_guarantee(&self, gpu_type: GpuTypeId, gpus: u32) -> Option<String> {
        let is_later = |other: &Job| other.tenant == self.job.tenant && other.seq > self.job.seq;
        let (mut found, mut lacking) = (Vec::new(), gpus);
        for (token, lease) in self.state.leases.range(..).rev() {
            let has = lease.value.amounts.milli_of(gpu_type);
            if has > 0 && self.state.jobs.get(&lease.value.task.job).is_some_and(|other| is_later(&other.value)) {
                found.push(*token);
                lacking = lacking.saturating_sub(has);
                if lacking == 0 {
                    return self.jobs_of(found.into_iter());
                }
            }
        }
        None
    }

    /// Why a job within its guarantee waits.
    fn obstacle(&self, reason: &Reason, expiry: Option<&ProtectionExpiry>) -> String {
        let state = self.state;
        if let Some(expiry) = expiry {
            return format!(
                "the jobs that it would preempt are protected for another {}; an operator can shorten that: ares \
                 policy set --preemptions, --min-run",
                span(expiry.in_ms(state))
            );
        }
        let mut coming = state.kept_for_others(self.task);
        self.forecast.coming.iter().for_each(|(id, more)| coming.entry(*id).or_default().add(more));
        match reason {
            Reason::Quota { .. } => {
                "a tenant limit still applies; an operator can raise it: ares tenant set".to_owned()
            }
            Reason::LicensesBusy { .. } => "jobs are not preempted for licenses".to_owned(),
            Reason::Budget(_) => "the budget also applies to guaranteed GPUs".to_owned(),
            Reason::FilesQuota { .. } => "the quota for files also applies to guaranteed GPUs".to_owned(),
            Reason::ReservationAhead { .. } => "it waits for its reservation".to_owned(),
            Reason::SetAside { name, .. } => format!("reservation {name} takes precedence over guarantees"),
            _ if self.forecast.reason.is_none() => "too many jobs are ahead of it in the queue".to_owned(),
            _ if !reason.ends_with_time() => "preempting other jobs would not let it start".to_owned(),
            _ if !fits_guarantee(state, (self.job.tenant, self.shape), &coming) => {
                "its jobs ahead in the queue take the rest of the guarantee".to_owned()
            }
            Reason::Reserved { job, in_guarantee: false, .. } => {
                format!("the free capacity is reserved for job {job}, which goes first")
            }
            _ if let Some(first) = self.forecast.behind => {
                format!("those resources are reserved for job {first}, which goes first")
            }
            _ if state.meta.settings.planning.preemptions == 0 => {
                "preemption is off; an operator can turn it on: ares policy set --preemptions 3".to_owned()
            }
            _ => self.by_nodes(Reach::Any),
        }
    }

    /// Why preemption does not free the nodes that could run the job.
    fn by_nodes(&self, reach: Reach) -> String {
        let nodes = self.machines(reach);
        let needed = usize::from(self.shape.nodes);
        let free = nodes.iter().filter(|(_, effect)| matches!(effect, PreemptionEffect::Free)).count();
        let cleared = free + nodes.iter().filter(|(_, effect)| matches!(effect, PreemptionEffect::Possible)).count();
        if cleared >= needed {
            return match self.shape.required_level() {
                Some(level) => format!("no {} has enough nodes that preemption can free", level.name()),
                None if free >= needed => {
                    "no more preemption is needed: it waits for jobs that are stopping or ahead in the queue".to_owned()
                }
                // Jobs that borrow can always end together, so one that does not is in the way.
                None if reach == Reach::Any => self.by_nodes(Reach::Borrowed),
                None => "its nodes cannot all be freed at once: other tenants would lose more than they borrow, or \
                     other jobs preempt first"
                    .to_owned(),
            };
        }
        let borrowed = Borrowed::without(self.state, &BTreeSet::new());
        let node_obstacle = || nodes.iter().filter_map(|(node, effect)| self.node_obstacle(node, effect, &borrowed));
        let mut obstacles: Vec<String> = node_obstacle().take(MAX_LISTED_NODES).collect();
        match (nodes.len() - cleared).saturating_sub(MAX_LISTED_NODES) {
            _ if obstacles.is_empty() => {
                obstacles.push("too few nodes in service have the guaranteed GPU type".to_owned())
            }
            0 => {}
            more => obstacles.push(format!("{more} more cannot be freed either")),
        }
        let stays = nodes.iter().any(|(_, effect)| matches!(effect, PreemptionEffect::Stays(..)));
        obstacles.extend(stays.then(|| "an operator can preempt such a job with ares requeue".to_owned()));
        match cleared {
            0 => format!("no node can be freed for it: {}", obstacles.join("; ")),
            _ => format!("only {cleared} of its {needed} nodes can be freed: {}", obstacles.join("; ")),
        }
    }

    /// Why this node can't be cleared; `None` if it can.
    fn node_obstacle(&self, node: &Node, effect: &PreemptionEffect, borrowed: &Borrowed) -> Option<String> {
        let (state, name) = (self.state, &node.name);
        let (token, protection) = match effect {
            PreemptionEffect::Free | PreemptionEffect::Possible => return None,
            PreemptionEffect::Taken(job) => return Some(format!("{name} goes to job {job} first")),
            PreemptionEffect::SetAside => return Some(format!("a reservation blocks {name}")),
            PreemptionEffect::Stays(token, protection) => (*token, *protection),
        };
        let id = state.leases.get(&token)?.value.task.job;
        let tenant = &state.tenants.get(&state.jobs.get(&id)?.value.tenant)?.name;
        let why = match protection {
            Protection::Guarantee => match borrowed.guarantor(state, token, self.job.tenant) {
                Some(tenant) => format!("is within the guarantee of {tenant}"),
                None => format!("is borrowing, but preempting it would take {tenant} below its guarantee"),
            },
            Protection::NoGround => format!("belongs to {tenant}, which shares the same guarantee"),
            Protection::OwnedNode => "stays, since only the node's owners preempt there".to_owned(),
            Protection::MadeRoomForIt => "preempted this job earlier".to_owned(),
            Protection::Budget(made) => format!("has reached the limit of {made} preemptions"),
            Protection::LeastRun { until_ms } => {
                format!("is protected for another {}", span(until_ms.saturating_sub(state.meta.clock_ms)))
            }
            Protection::Decided(_) | Protection::Gone => "should have ended, but has not exited yet".to_owned(),
        };
        Some(format!("job {} on {name} {why}", id_of(state, id)))
    }

    /// The effect of preemption on each node in service that could run the job within a guarantee.
    fn machines(&self, reach: Reach) -> Vec<(&'a Node, PreemptionEffect)> {
        let (state, open) = (self.state, without_timed_protection(self.state));
        let victims: Vec<Token> = self.forecast.preempts.iter().flat_map(|made| &made.victims).copied().collect();
        let of_type = |(_, gpu_type, _): (&Tenant, GpuTypeId, u32)| {
            let asks = victims::asks(state, self.shape, Some(gpu_type));
            let mut rights = PreemptionRights::new(&open, self.task, &asks, &self.forecast.coming)?;
            rights.set_reach(reach);
            victims.iter().for_each(|token| rights.count(*token));
            Some((gpu_type, rights))
        };
        let within = self.guarantees().filter(|guarantee| self.is_within(*guarantee));
        let rights: Vec<(GpuTypeId, PreemptionRights<'_>)> = within.filter_map(of_type).collect();
        let effect = |(id, node): (NodeId, &'a Node)| {
            let is_usable =
                node.admin == NodeAdmin::Ready && !self.silent_nodes.contains(&id) && self.shape.allows(node);
            let has = |of: GpuTypeId| fit::healthy_gpus(node, &[of]).count_ones() >= self.shape.gpus_per_node();
            let (_, rights) = rights.iter().find(|(gpu_type, _)| is_usable && has(*gpu_type))?;
            Some((node, self.effect((id, node), rights, &victims)?))
        };
        state.nodes.iter().map(|(id, node)| (*id, &node.value)).filter_map(effect).collect()
    }

    /// `None` if the node is too small. `rights` ignores temporary protection; `victims` are preempted for other tasks.
    fn effect(
        &self,
        (id, node): (NodeId, &Node),
        rights: &PreemptionRights<'_>,
        victims: &[Token],
    ) -> Option<PreemptionEffect> {
        let state = self.state;
        let placed = self.forecast.before.iter().map(|place| (place.task, &place.parts));
        let firsts = placed.chain(self.forecast.preempts.iter().map(|made| (made.task, &made.parts)));
        let firsts = firsts.filter_map(|(task, parts)| Some((task.job, parts.iter().find(|part| part.node == id)?)));
        let firsts: Vec<_> = firsts.collect();
        let fits = |leaving: &[Token]| {
            state.free_after(id, leaving, self.task).is_some_and(|mut alloc| {
                firsts.iter().for_each(|(_, part)| allocations::take(&mut alloc, part));
                fit::room_for(node, &alloc, self.shape).is_ok()
            })
        };
        let here = &state.allocs.get(&id)?.leases;
        if !fits(here) {
            let mut claims = state.claims.iter().filter(|(_, claim)| claim.parts.iter().any(|part| part.node == id));
            let first = firsts.first().map(|(job, _)| *job).or_else(|| claims.next().map(|(task, _)| task.job));
            return first.map(PreemptionEffect::Taken);
        }
        if state.may_use(&self.job.spec, id).is_err() {
            return Some(PreemptionEffect::SetAside);
        }
        let (mut leaving, mut others): (Vec<Token>, Vec<Token>) =
            here.iter().partition(|token| victims.contains(token));
        if fits(&leaving) {
            return Some(PreemptionEffect::Free);
        }
        // Borrowing leases first, as the planner counts them, and then the youngest.
        others.sort_compact(|token| (!rights.needs_no_surplus(*token), Reverse(*token)));
        let mut stay: Vec<(Token, Protection)> = Vec::new();
        // Query before cloning, so that the clone inherits the cached set of borrowing leases.
        let alone: Vec<_> = others.iter().map(|token| rights.against(*token)).collect();
        let mut together: Option<PreemptionRights<'_>> = None;
        for (token, alone) in others.into_iter().zip(alone) {
            let right = alone.and_then(|_| together.get_or_insert_with(|| rights.clone()).against(token));
            match right.and_then(|_| state.may_be_reclaimed(&state.leases.get(&token).ok_or(Protection::Gone)?.value)) {
                Ok(()) => {
                    together.iter_mut().for_each(|rights| rights.count(token));
                    leaving.push(token);
                }
                Err(protection) => stay.push((token, protection)),
            }
        }
        if fits(&leaving) {
            return Some(PreemptionEffect::Possible);
        }
        // Find the first lease that must end even if all later ones do. A temporarily protected lease is named only if
        // no other must end.
        stay.sort_compact(|(_, protection)| matches!(protection, Protection::LeastRun { .. }));
        let mut gone = here.clone();
        let needed = stay.into_iter().find(|(token, _)| {
            gone.retain(|other| other != token);
            !fits(&gone)
        });
        needed.map(|(token, protection)| PreemptionEffect::Stays(token, protection))
    }
}
