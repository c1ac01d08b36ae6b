//! Finds the first resource that keeps a shape from fitting.

use statemachine::nodes::fit;
use statemachine::nodes::selector::Selector;
use statemachine::spec::{HostResources, Shape};
use statemachine::{GpuTypeId, NodeId, State};
use vocabulary::text::{memory_available, memory_needed};

use super::node_survey::{FittingNodes, Step, Survey, SurveyQuery, Tally, name_of};
use super::reason::{ClosestNode, Reason, Requirements, Shortfall, UnavailableNodes};
use super::requirements::{describe_selector, removed_nodes, type_names};
use crate::compact::CompactSort;
use crate::placement::free_resources::PlanNodes;
use crate::placement::node_filter::AllowedNodes;
use crate::placement::node_groups::{EquivalentNodes, Fleet};
use crate::plan::cache::{Cache, FeasibleShapes};
use crate::topology::gpu_selection_cache::GpuSelectionCache;

/// Maximum number of domains, or nodes, that a reason names.
const MAX_LISTED_NAMES: usize = 4;

/// The first thing that a shape lacks on these nodes; `Reason::Soon` if it lacks nothing.
///
/// A gang gets GPUs of one type. So each accepted type is examined by itself, and the one that comes closest to a start
/// gives the reason. Types that may be mixed are examined together.
pub(crate) fn bottleneck(nodes: &PlanNodes<'_>, cache: &mut Cache, shape: &Shape) -> Reason {
    let state = nodes.state;
    if state.nodes.is_empty() {
        return Reason::NoNodes;
    }
    cache.fleet.follow(nodes);
    let (chosen, allowed) = (cache.fleet.chosen_by(shape), cache.fleet.allowed(shape));
    let own =
        shape.node_selector.as_ref().filter(|selector| !selector.account.is_empty() || !selector.things.is_empty());
    let own = own.map(|selector| Selector {
        containers: selector.containers,
        image_pins: selector.image_pins,
        activity_reports: selector.activity_reports,
        stated_progress: selector.stated_progress,
        checkpoints: selector.checkpoints,
        inputs: selector.inputs,
        task_inputs: selector.task_inputs,
        readiness: selector.readiness,
        server_nodes: selector.server_nodes.clone(),
        uploads: selector.uploads,
        persist: selector.persist,
        gpu_share: selector.gpu_share,
        partitions: selector.partitions.clone(),
        ..selector.user_specified()
    });
    let own = own.filter(|own| !own.is_empty()).map(|own| cache.fleet.chosen(&own));
    let Cache { choices, fleet, able, .. } = cache;
    let fleet = &*fleet;
    let open = fleet.in_window(nodes, chosen.as_ref());
    let present: Vec<GpuTypeId> = fleet.present().collect();
    let question = BottleneckQuery {
        state,
        fleet,
        shape,
        idle: fleet.alike(chosen.as_ref()),
        open: open.as_ref().map(|open| fleet.alike(Some(open))),
        own: own.as_ref(),
        allowed,
        inside: nodes.window_name(),
    };
    if shape.gpus_per_node() == 0 {
        return question.answer(choices, able, &[]).1;
    }
    let types: Vec<GpuTypeId> = match shape.gpu_types.is_empty() {
        true => present.iter().copied().filter(|gpu_type| shape.accepts(*gpu_type)).collect(),
        false => shape.gpu_types.iter().copied().filter(|gpu_type| present.contains(gpu_type)).collect(),
    };
    if shape.mix_types && !types.is_empty() {
        return question.answer(choices, able, &types).1;
    }
    // max_by_key takes the last of equals: the most preferred type goes last.
    let answers = types.chunks(1).rev().map(|types| question.answer(choices, able, types));
    answers.max_by_key(|(progress, _)| *progress).map_or_else(
        || Reason::NoSuchGpuType { wanted: type_names(state, &shape.gpu_types), present: type_names(state, &present) },
        |(_, reason)| reason,
    )
}

/// How close a shape is to a start: idle machines would do; enough are in service; the step where they fall short, how
/// many pass it, and how much the best of the others has.
type Closeness = (bool, bool, Step, u32, u64);

struct BottleneckQuery<'a> {
    state: &'a State,
    fleet: &'a Fleet,
    shape: &'a Shape,
    /// The nodes that the job's own selection allows.
    idle: Vec<EquivalentNodes<'a>>,
    /// Those of them in the job's reservation, if it names one.
    open: Option<Vec<EquivalentNodes<'a>>>,
    /// If some node lacks the user's account or a thing, the nodes that the user selected; `None` = all.
    own: Option<&'a AllowedNodes>,
    /// How many nodes the job's selection allows, and how many there are.
    allowed: Option<(u32, u32)>,
    /// The job's reservation; empty = none.
    inside: &'a str,
}

impl BottleneckQuery<'_> {
    /// The reason if the GPUs are of these types.
    fn answer(
        &self,
        choices: &mut GpuSelectionCache,
        able: &mut FeasibleShapes,
        types: &[GpuTypeId],
    ) -> (Closeness, Reason) {
        let query = SurveyQuery { shape: self.shape, types };
        // Jobs in a reservation use a different set of nodes.
        let away = match able.away(self.shape, types).filter(|_| self.open.is_none()) {
            Some(away) => away,
            None => {
                let idle = query.survey_idle(self.state, choices, &self.idle);
                let open = self.open.as_ref().map(|open| query.survey_idle(self.state, choices, open));
                let usable = open.as_ref().unwrap_or(&idle);
                if let Some(bound) = self.bound_if_idle(choices, query, &idle, usable) {
                    return bound;
                }
                able.note(self.shape, types, idle.all.away());
                usable.all.away()
            }
        };
        let needed = u32::from(self.shape.nodes);
        let now = query.survey_now(self.state, choices, self.open.as_ref().unwrap_or(&self.idle));
        if let Some((step, tally)) = now.short_step(needed) {
            let progress = (true, true, step, tally.passed, tally.has());
            return (progress, self.busy(step, tally, now.unhealthy, away));
        }
        match now.short_domain(needed, |room| room.able) {
            Some((_, most)) => ((true, true, Step::Together, most, 0), self.apart(&now, away)),
            None => ((true, true, Step::Fits, 0, 0), Reason::Soon),
        }
    }

    /// What would keep the shape waiting even if all nodes were idle. `usable`: those in its reservation, or all.
    fn bound_if_idle(
        &self,
        choices: &mut GpuSelectionCache,
        query: SurveyQuery<'_>,
        idle: &Survey<'_>,
        usable: &Survey<'_>,
    ) -> Option<(Closeness, Reason)> {
        let needed = u32::from(self.shape.nodes);
        if let Some((able, reason)) = self.kept_out(choices, query, idle) {
            return Some(((false, false, Step::Allowed, able, 0), reason));
        }
        if let Some(short) = self.short_if_idle(usable, needed) {
            return Some(short);
        }
        let out = self.nodes_out(usable, needed)?;
        // Also consider in-service nodes that lack the user's account, which is quicker to fix.
        let is_out = |idle: &Survey<'_>| self.nodes_out(idle, needed).is_some();
        let reason = self.lacking(choices, query, is_out, usable.all.away()).unwrap_or(out);
        Some(((true, false, Step::Gpus, 0, 0), reason))
    }

    /// The reason why these nodes could not run the shape even if all were idle and in service.
    fn short_if_idle(&self, idle: &Survey<'_>, needed: u32) -> Option<(Closeness, Reason)> {
        if let Some((step, tally)) = idle.short_step(needed) {
            return Some(((false, false, step, tally.passed, tally.has()), self.never(step, tally)));
        }
        let (domain, able) = idle.short_domain(needed, |room| room.able)?;
        let lack = Shortfall::Domain { domain, able };
        Some(((false, false, Step::Together, able, 0), Reason::Never { needs: self.needs(None), lack }))
    }

    /// The job's own selection of nodes is the obstacle: it leaves too few, or too few that could run the job
    /// although the cluster has enough.
    fn kept_out(
        &self,
        choices: &mut GpuSelectionCache,
        query: SurveyQuery<'_>,
        idle: &Survey<'_>,
    ) -> Option<(u32, Reason)> {
        let ((allowed, nodes), needed) = (self.allowed?, u32::from(self.shape.nodes));
        let is_short = |idle: &Survey<'_>| {
            idle.short_step(needed).is_some() || idle.short_domain(needed, |room| room.able).is_some()
        };
        if allowed == nodes || !is_short(idle) {
            return None;
        }
        if let Some(reason) = self.no_device(needed) {
            return Some((idle.all.able, reason));
        }
        if let Some(reason) = self.lacking(choices, query, is_short, UnavailableNodes::default()) {
            return Some((idle.all.able, reason));
        }
        let all = query.survey_idle(self.state, choices, &self.fleet.alike(None));
        if allowed >= needed && is_short(&all) {
            return None;
        }
        let (able, others) = (idle.all.able, all.all.able.saturating_sub(idle.all.able));
        if self.shape.node_selector.as_ref().is_some_and(|selector| {
            selector.containers && selector.partitions.is_unrestricted() && selector.user_specified().is_empty()
        }) {
            return Some((able, Reason::Containers { needs: self.needs(None), able, others }));
        }
        let text = self.shape.node_selector.as_ref().map_or_else(String::new, |selector| describe_selector(selector));
        let gone =
            self.shape.node_selector.as_ref().map_or_else(Vec::new, |selector| removed_nodes(self.state, selector));
        Some((
            able,
            Reason::Constraint {
                needs: self.needs(None),
                text,
                has_labels: self
                    .shape
                    .node_selector
                    .as_ref()
                    .is_some_and(|selector| selector.constraint != Default::default()),
                able,
                others,
                gone,
                short: self.too_small(idle).into(),
            },
        ))
    }

    /// Describes what the best undersized node lacks.
    fn too_small(&self, idle: &Survey<'_>) -> String {
        let short = idle.short_step(self.shape.nodes.into()).filter(|(_, tally)| tally.nearest().is_some());
        let Some((step, tally)) = short else { return String::new() };
        let (ClosestNode { node, has }, needs) = (tally.best(self.state), self.needs(tally.nearest()));
        match step {
            Step::Gpus if needs.share.is_some() => format!("GPU memory: {node} has {}", memory_available(has)),
            Step::Gpus if needs.types.is_empty() => format!("GPUs: {node} has {has}, it needs {}", needs.gpus),
            Step::Gpus => format!("{} GPUs: {node} has {has}, it needs {}", needs.types.join(" or "), needs.gpus),
            Step::Cores => format!("cores: {node} has {has}, it needs {}", needs.cores),
            Step::Memory => {
                format!("memory: {node} has {}, it needs {}", memory_available(has), memory_needed(needs.mem_mib))
            }
            Step::CpuJobCores => format!("cpu-job-share: {node} allows {has} cores, it needs {}", needs.cores),
            Step::CpuJobMemory => {
                format!(
                    "cpu-job-share: {node} allows {}, it needs {}",
                    memory_available(has),
                    memory_needed(needs.mem_mib)
                )
            }
            Step::Links => format!("the links between the GPUs of {node} are too slow"),
            Step::Devices | Step::Leases | Step::Together | Step::Allowed | Step::Fits => String::new(),
        }
    }

    /// Too few nodes have enough of a device.
    fn no_device(&self, needed: u32) -> Option<Reason> {
        let able = |of: &str, count: u32| {
            let nodes = self.state.nodes.iter().filter(|(_, node)| node.value.devices.count(of) >= count);
            u32::try_from(nodes.count()).unwrap_or(u32::MAX)
        };
        let mut devices = self.shape.devices()?.iter().map(|(of, count)| (of, *count, able(of, *count)));
        let (of, count, able) = devices.find(|(.., able)| *able < needed)?;
        let lack = Shortfall::Devices { of: of.clone(), count, able };
        Some(Reason::Never { needs: Requirements { allowed: None, ..self.needs(None) }, lack })
    }

    /// Applies if enough nodes would qualify but for a missing account or prerequisite. `away` counts the nodes that
    /// have it but are unavailable.
    fn lacking(
        &self,
        choices: &mut GpuSelectionCache,
        query: SurveyQuery<'_>,
        is_short: impl Fn(&Survey<'_>) -> bool,
        away: UnavailableNodes,
    ) -> Option<Reason> {
        let selector = self.shape.node_selector.as_ref()?;
        let wanted = [&selector.account].into_iter().filter(|account| !account.is_empty()).chain(&selector.things);
        let mut lacked = wanted.map(|what| (what, self.without(what)));
        let (what, mut names) = lacked.find(|(_, names)| !names.is_empty())?;
        let idle = query.survey_idle(self.state, choices, &self.fleet.alike(self.own));
        let has_enough = self.allowed.is_some_and(|(allowed, _)| allowed >= u32::from(self.shape.nodes));
        if is_short(&idle) && (has_enough || self.own.is_some()) {
            return None;
        }
        let more = names.len().saturating_sub(MAX_LISTED_NAMES);
        names.truncate(MAX_LISTED_NAMES);
        let needs = self.needs(None);
        Some(match *what == selector.account {
            true => Reason::Account { needs, user: what.clone(), nodes: names, more, away },
            false => {
                let kind = what.split(' ').next().unwrap_or_default().to_owned();
                Reason::Lacking { needs, kind, nodes: names, more, away }
            }
        })
    }

    /// The selected nodes that lack an account or a prerequisite.
    fn without(&self, what: &str) -> Vec<String> {
        let lacks = self.state.index.lacks.range((what.to_owned(), NodeId(0))..);
        let lacks = lacks.take_while(|(lacked, _)| lacked == what).map(|(_, id)| id);
        let lacking = lacks.filter(|id| self.own.is_none_or(|own| own.allows(**id)));
        lacking.filter_map(|id| Some(self.state.nodes.get(id)?.value.name.clone())).collect()
    }

    /// Too few of the nodes that could run it are in service, in all or in each domain.
    fn nodes_out(&self, idle: &Survey<'_>, needed: u32) -> Option<Reason> {
        let reason_for = |room: FittingNodes, domain: String| {
            let FittingNodes { able, out, silent, sick } = room;
            Reason::NodesOut { needs: self.needs(None), able, out, silent, sick, domain }
        };
        if idle.all.in_service() < needed {
            return Some(reason_for(idle.all, String::new()));
        }
        idle.short_domain(needed, FittingNodes::in_service)?;
        let fullest = idle.rooms.iter().max_by_key(|(_, room)| (room.able >= needed, room.in_service()));
        fullest.map(|(domain, room)| reason_for(*room, name_of(domain)))
    }

    /// Names the domains where the most nodes have room.
    fn apart(&self, now: &Survey<'_>, away: UnavailableNodes) -> Reason {
        let mut rooms: Vec<(String, u32)> =
            now.rooms.iter().map(|(domain, room)| (name_of(domain), room.able)).collect();
        rooms.sort_compact(|(name, room)| (std::cmp::Reverse(*room), name.clone()));
        let more = rooms.len().saturating_sub(MAX_LISTED_NAMES);
        rooms.truncate(MAX_LISTED_NAMES);
        Reason::Topology { needs: self.needs(None), rooms, more: u32::try_from(more).unwrap_or(u32::MAX), away }
    }

    fn never(&self, step: Step, tally: &Tally) -> Reason {
        let lack = match step {
            // None is nearest if the job's selection leaves no node of its reservation.
            _ if tally.passed > 0 || tally.nearest().is_none() => Shortfall::Machines { able: tally.passed },
            Step::Gpus => Shortfall::Gpus(tally.best(self.state)),
            Step::Cores | Step::CpuJobCores => Shortfall::Cores(tally.best(self.state)),
            Step::Memory | Step::CpuJobMemory => Shortfall::Memory(tally.best(self.state)),
            Step::Devices | Step::Links | Step::Leases | Step::Together | Step::Allowed | Step::Fits => {
                Shortfall::Bandwidth(tally.best(self.state))
            }
        };
        Reason::Never { needs: self.needs_at(step, tally), lack }
    }

    fn busy(&self, step: Step, tally: &Tally, unhealthy: u32, away: UnavailableNodes) -> Reason {
        let needs = self.needs_at(step, tally);
        let ready = tally.passed;
        let best = tally.best(self.state);
        match step {
            Step::Gpus => Reason::GpusBusy { needs, ready, best, unhealthy, away },
            Step::Devices => {
                let group =
                    tally.nearest().and_then(|id| self.fleet.group_of(id)).map(|number| self.fleet.group(number));
                let (of, _) = group.and_then(|group| group.signature.short_device(self.shape)).unwrap_or_default();
                let count = self.shape.devices().and_then(|devices| devices.get(of)).copied().unwrap_or(0);
                Reason::DevicesBusy { needs, of: of.to_owned(), count, ready, best, away }
            }
            Step::Cores | Step::CpuJobCores => Reason::CoresBusy { needs, ready, best, away },
            Step::Memory | Step::CpuJobMemory => Reason::MemBusy { needs, ready, best, away },
            Step::Links => Reason::Bandwidth { needs, ready, best, wanted_mbps: self.shape.min_bandwidth_mbps },
            Step::Leases | Step::Together | Step::Allowed | Step::Fits => {
                Reason::LeasesFull { needs, limit: self.state.meta.settings.leases_per_node }
            }
        }
    }

    /// The requirements of a shape for which too few nodes pass this step.
    fn needs_at(&self, step: Step, tally: &Tally) -> Requirements {
        let mut needs = self.needs(tally.nearest());
        if matches!(step, Step::CpuJobCores | Step::CpuJobMemory) {
            needs.cpu_job_share_ppm = self.state.cpu_job_share_ppm();
        }
        needs
    }

    /// Cores and memory are reported for the `nearest` node, since their defaults depend on the node.
    fn needs(&self, nearest: Option<NodeId>) -> Requirements {
        let nearest = nearest.and_then(|id| self.state.nodes.get(&id));
        let (cores, mem_mib) = nearest.map_or((0, 0), |node| fit::request_on(&node.value, self.shape));
        Requirements {
            machines: self.shape.nodes.into(),
            gpus: self.shape.gpus_per_node(),
            share: self.shape.share_request(),
            types: type_names(self.state, &self.shape.gpu_types),
            cores,
            mem_mib,
            whole_nodes: self.shape.host == HostResources::Whole,
            within: self.shape.required_level(),
            allowed: self.allowed,
            inside: self.inside.to_owned(),
            cpu_job_share_ppm: None,
        }
    }
}
