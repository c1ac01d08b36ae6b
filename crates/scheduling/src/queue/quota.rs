//! Finds the limit of a tenant that keeps a gang from starting, before and after its nodes are chosen. `apply`
//! checks the limits again.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::PlacementPart;
use statemachine::nodes::fit;
use statemachine::record::Node;
use statemachine::spec::Shape;
use statemachine::tenants::quota::{Amounts, QuotaHit, Resource, Tenant};
use statemachine::{GpuTypeId, State, TenantId};

use crate::explain::reason::{Reason, is_permanent_limit};

/// The usage that one cycle's placements add, by tenant. It is not in the state yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlannedUsage(BTreeMap<TenantId, Amounts>);

impl PlannedUsage {
    pub fn by_tenant(&self) -> &BTreeMap<TenantId, Amounts> {
        &self.0
    }

    /// Counts a placement for its tenant and those above, and returns what it takes.
    pub fn add(&mut self, state: &State, tenant: TenantId, parts: &[PlacementPart]) -> Amounts {
        let amounts = state.amounts_of(parts.iter().map(PlacementPart::takes));
        for (id, _) in state.tenant_chain(tenant) {
            self.0.entry(id).or_default().add(&amounts);
        }
        amounts
    }

    /// The limit that these parts would exceed.
    pub fn hit_by(&self, state: &State, tenant: TenantId, parts: &[PlacementPart]) -> Option<Reason> {
        if !is_bounded(state, tenant) {
            return None;
        }
        let asks = state.amounts_of(parts.iter().map(PlacementPart::takes));
        state.quota_hit(tenant, &asks, &self.0).map(|hit| reason(state, hit))
    }

    /// The limit that the gang would exceed on any nodes; `None` while one accepted type is left.
    pub fn hit_by_shape(&self, state: &State, tenant: TenantId, shape: &Shape) -> Option<Reason> {
        if !is_bounded(state, tenant) {
            return None;
        }
        let gpus = shape.gpu_milli();
        let cores = shape.ranks() * u32::from(shape.cores_per_rank);
        let mem_mib = u64::from(shape.ranks()).saturating_mul(shape.mem_mib_per_rank);
        let hit = |of_type: Option<GpuTypeId>| {
            let gpu_milli = of_type.map(|gpu_type| (gpu_type, gpus)).into_iter().collect();
            let asks = Amounts { gpu_milli, cores, mem_mib };
            never_within(state, tenant, &asks).or_else(|| state.quota_hit(tenant, &asks, &self.0))
        };
        let hit = match (gpus, &*shape.gpu_types) {
            (0, _) => hit(None),
            // The gang accepts any type, so per-type limits can't be checked yet.
            (_, []) => hit(Some(GpuTypeId(u16::MAX))).filter(|hit| !of_unknown_type(hit)),
            (_, types) => {
                let hits: Option<Vec<QuotaHit>> = types.iter().map(|gpu_type| hit(Some(*gpu_type))).collect();
                // Prefer a type whose limit blocks the job only temporarily.
                hits?.into_iter().min_by_key(is_permanent_limit)
            }
        };
        hit.map(|hit| reason(state, hit))
    }

    /// For a gang that accepts any GPU type, the limit that it exceeds with every type in `capacity`.
    pub fn hit_by_types(&self, state: &State, tenant: TenantId, shape: &Shape, capacity: &Amounts) -> Option<Reason> {
        if shape.gpus() == 0 || !shape.gpu_types.is_empty() || shape.mix_types || !is_bounded(state, tenant) {
            return None;
        }
        let types = capacity.gpu_milli.keys().filter(|gpu_type| shape.accepts(**gpu_type));
        self.hit_by_all(state, tenant, types.map(|gpu_type| (Some(*gpu_type), shape.gpu_milli(), 0, 0)))
    }

    /// The limit that the gang exceeds on each of the nodes that have its GPUs, with the cores and memory that it
    /// gets there.
    pub fn hit_on_all_nodes(&self, state: &State, tenant: TenantId, shape: &Shape) -> Option<Reason> {
        if shape.mix_types || !is_bounded(state, tenant) {
            return None;
        }
        let mut seen = BTreeSet::new();
        let nodes = state.nodes.iter().map(|(_, node)| &node.value).filter(|node| shape.allows(node));
        let ways = nodes.flat_map(|node| demands_on(node, shape));
        self.hit_by_all(state, tenant, ways.filter(|way| seen.insert(*way)))
    }

    /// The exceeded limit, preferring a temporary one. `None` if any of these demands is within all limits.
    pub fn hit_by_all(
        &self,
        state: &State,
        tenant: TenantId,
        ways: impl Iterator<Item = GangDemand>,
    ) -> Option<Reason> {
        let hit = |(gpu_type, gpus, cores, mem_mib): GangDemand| {
            let asks = Amounts { gpu_milli: gpu_type.map(|of| (of, gpus)).into_iter().collect(), cores, mem_mib };
            never_within(state, tenant, &asks).or_else(|| state.quota_hit(tenant, &asks, &self.0))
        };
        let hits: Option<Vec<QuotaHit>> = ways.map(hit).collect();
        hits?.into_iter().min_by_key(is_permanent_limit).map(|hit| reason(state, hit))
    }
}

/// A gang's total demand: GPU type, GPU thousandths, cores and MiB.
pub(crate) type GangDemand = (Option<GpuTypeId>, u32, u32, u64);

/// What the gang takes on nodes like this one, for each GPU type that it could use there.
pub(crate) fn demands_on(node: &Node, shape: &Shape) -> impl Iterator<Item = GangDemand> {
    let (cores, mem_mib) = fit::request_on(node, shape);
    let (cores, mem_mib) = (cores.saturating_mul(shape.nodes.into()), mem_mib.saturating_mul(shape.nodes.into()));
    let has = move |of: &GpuTypeId| fit::present_gpus(node, &[*of]).count_ones() >= shape.gpus_per_node();
    let types: Vec<Option<GpuTypeId>> = match shape.gpus() {
        0 => vec![None],
        _ => fit::acceptable_types(node, shape).into_iter().filter(has).map(Some).collect(),
    };
    types
        .into_iter()
        .map(move |gpu_type| (gpu_type, gpu_type.map_or(0, |of| shape.gpu_milli_on(node, of)), cores, mem_mib))
}

/// For a gang that accepts any GPU type, a limit that blocks it permanently, if every type in the cluster has one.
pub(crate) fn never_with_any_type(state: &State, tenant: TenantId, shape: &Shape) -> Option<Reason> {
    if shape.gpus() == 0 || !shape.gpu_types.is_empty() || shape.mix_types || !is_bounded(state, tenant) {
        return None;
    }
    let gpus = state.nodes.iter().flat_map(|(_, node)| &node.value.gpus);
    let (mut seen, mut first) = (BTreeSet::new(), None);
    for gpu_type in gpus.map(|gpu| gpu.gpu_type).filter(|gpu_type| !gpu_type.is_slice() && seen.insert(*gpu_type)) {
        let asks = Amounts { gpu_milli: [(gpu_type, shape.gpu_milli())].into_iter().collect(), cores: 0, mem_mib: 0 };
        first.get_or_insert(never_within(state, tenant, &asks)?);
    }
    first.map(|hit| reason(state, hit))
}

/// A tenant's usage, including the plan's placements.
pub(crate) fn used(planned: &BTreeMap<TenantId, Amounts>, id: TenantId, tenant: &Tenant) -> Amounts {
    let mut used = tenant.used.clone();
    planned.get(&id).into_iter().for_each(|more| used.add(more));
    used
}

pub(crate) fn has_guarantees(state: &State) -> bool {
    state.tenants.iter().any(|(_, tenant)| !tenant.policy.guaranteed.is_empty())
}

/// The tenant, or one above it, has a limit.
pub(crate) fn is_bounded(state: &State, tenant: TenantId) -> bool {
    state.tenant_chain(tenant).any(|(_, tenant)| tenant.policy.is_bounded())
}

/// A limit of the tenant, or of one above it, that is lower than what the gang asks for.
fn never_within(state: &State, tenant: TenantId, asks: &Amounts) -> Option<QuotaHit> {
    // Also check at zero usage, because a temporarily reached limit would hide a permanent one.
    let hits = state.tenant_chain(tenant).filter_map(|(id, tenant)| {
        let now = tenant.hit(id, &tenant.used, asks)?;
        if is_permanent_limit(&now) { Some(now) } else { tenant.hit(id, &Amounts::default(), asks) }
    });
    hits.filter(|hit| hit.what != Resource::GpusOf(GpuTypeId(u16::MAX))).find(is_permanent_limit)
}

fn of_unknown_type(hit: &QuotaHit) -> bool {
    matches!(hit.what, Resource::GpusOf(_))
}

pub(crate) fn reason(state: &State, hit: QuotaHit) -> Reason {
    let uses = |tenant: &Tenant| match hit.what {
        Resource::Gpus => tenant.used.all_milli(),
        Resource::GpusOf(gpu_type) => tenant.used.milli_of(gpu_type).into(),
        Resource::Cores => tenant.used.cores.into(),
        Resource::MemMib => tenant.used.mem_mib,
        Resource::UserGpus(_) | Resource::UserJobs(_) => hit.used,
    };
    let running = state.tenants.get(&hit.tenant).map_or(hit.used, uses);
    reason_with_usage(state, hit, running)
}

/// The message for a temporarily reached limit shows what is `running`, though jobs ahead may count too.
pub(crate) fn reason_with_usage(state: &State, hit: QuotaHit, running: u64) -> Reason {
    if is_permanent_limit(&hit) {
        return Reason::Quota { text: infeasible_message(state, &hit), hit };
    }
    let mut text = state.quota_text(&QuotaHit { used: running, ..hit.clone() });
    if running != hit.used {
        text.push_str(" on top of the jobs ahead of it");
    }
    Reason::Quota { text, hit }
}

/// `tenant "a" may never use more than 4 GPUs, and this job needs 6: it can't start`.
fn infeasible_message(state: &State, hit: &QuotaHit) -> String {
    let [_, asks, limit] = hit.numbers();
    let name = state.tenants.get(&hit.tenant).map_or("", |tenant| tenant.name.as_str());
    let plural = if hit.limit == hit.what.unit() { "" } else { "s" };
    let unit = match &hit.what {
        Resource::Gpus | Resource::UserGpus(_) => format!("GPU{plural}"),
        Resource::UserJobs(_) => return format!("tenant {name:?} lets its users run no jobs: it cannot start"),
        Resource::GpusOf(gpu_type) => format!("{} GPU{plural}", state.gpu_type_name(*gpu_type)),
        Resource::Cores => format!("core{plural}"),
        Resource::MemMib => "MiB".to_owned(),
    };
    let may =
        if hit.limit == 0 { format!("may use no {unit}") } else { format!("may never use more than {limit} {unit}") };
    let whom = if hit.what.user().is_some() { "a user of " } else { "" };
    format!("{whom}tenant {name:?} {may}, and this job needs {asks}: it cannot start")
}
