//! The cluster overview. One cached response serves all callers, so its cost does not depend on the number of open
//! dashboards.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::{self, GpuState};
use scheduling::Forecast;
use scheduling::explain::Explainer;
use scheduling::plan::Cache;
use statemachine::nodes::status::NodeStatus;
use statemachine::record::{GpuHealth, MILLI_PER_GPU, Node, PartState, Role};
use statemachine::state::TimerKind;
use statemachine::{NodeId, State, UserId};
use tokio::sync::Mutex;
use tokio::time::MissedTickBehavior;
use tonic::{Request, Response, Status};

use super::Api;
use super::admin::cluster::hidden_nodes;
use super::jobs::filter::ListQuery;
use super::jobs::view;
use super::nodes::idle_gpus;
use super::nodes::status::{describe_missing_gpus, out_reason};
use crate::auth::authenticate::{AuthMethod, Person};

/// An overview is reused for `CACHE_TTL_FACTOR` times as long as it took, within these bounds.
const CACHE_TTL_FACTOR: u32 = 50;
const MIN_CACHE_TTL: Duration = Duration::from_secs(1);
const MAX_CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum length of each of the overview's two job lists.
const MAX_LISTED_JOBS: usize = 100;
/// The trend covers one day, with one point per minute.
const MAX_TREND_POINTS: usize = 24 * 60;
const TREND_INTERVAL: Duration = Duration::from_secs(60);

/// The newest overview of this replica, and its trend. Clones share them.
#[derive(Clone, Default)]
pub(super) struct OverviewCache {
    /// Locked while an overview is built, so that concurrent callers share it.
    newest: Arc<Mutex<Option<CachedOverview>>>,
    trend: Arc<std::sync::Mutex<VecDeque<v1::TrendPoint>>>,
}

struct CachedOverview {
    overview: v1::Overview,
    until: Instant,
}

impl OverviewCache {
    fn trend(&self) -> MutexGuard<'_, VecDeque<v1::TrendPoint>> {
        self.trend.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl v1::overviews_server::Overviews for Api {
    async fn get_overview(&self, request: Request<v1::GetOverviewRequest>) -> Result<Response<v1::Overview>, Status> {
        // Spawn a task, so that a cancelled request does not waste the work.
        let (api, known) = (self.clone(), request.into_inner().known);
        let answer = tokio::spawn(async move {
            let mut newest = api.overviews.newest.lock().await;
            let made = match newest.take().filter(|made| Instant::now() < made.until) {
                Some(made) => made,
                None => api.make_overview().await?,
            };
            let overview = &newest.insert(made).overview;
            Ok(if overview.stamp == known {
                v1::Overview { stamp: known, ..Default::default() }
            } else {
                overview.clone()
            })
        });
        answer.await.map_err(not_made)?.map(Response::new)
    }
}

fn not_made(error: tokio::task::JoinError) -> Status {
    Status::internal(format!("failed to build the overview: {error}"))
}

impl Api {
    /// Records a trend point every minute. Never returns.
    pub(super) async fn note_trend(self) {
        let mut minutes = tokio::time::interval_at(tokio::time::Instant::now() + TREND_INTERVAL, TREND_INTERVAL);
        minutes.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            minutes.tick().await;
            let point = point(&self.state_now());
            let mut trend = self.overviews.trend();
            if trend.len() == MAX_TREND_POINTS {
                trend.pop_front();
            }
            trend.push_back(point);
        }
    }

    async fn make_overview(&self) -> Result<CachedOverview, Status> {
        self.ask_for_silence().await;
        let (state, began, api) = (self.state_now(), Instant::now(), self.clone());
        let outlook = match state.index.queue.is_empty() {
            true => Arc::default(),
            false => self.outlook(&state, Duration::ZERO).await?,
        };
        // Use a blocking thread, since there may be 10,000 nodes.
        let overview = tokio::task::spawn_blocking(move || api.overview(&state, &outlook)).await.map_err(not_made)?;
        Ok(CachedOverview {
            overview,
            until: Instant::now() + (began.elapsed() * CACHE_TTL_FACTOR).clamp(MIN_CACHE_TTL, MAX_CACHE_TTL),
        })
    }

    fn stalled(&self, state: &State, reader: &Person) -> v1::JobsGlance {
        let leases = state.leases.iter().map(|(_, lease)| &lease.value);
        let stalled: Vec<_> = leases.filter(|it| it.stalled_since_wall_ms != 0 && it.verdict.is_none()).collect();
        let (silent_nodes, mut cache) = (BTreeSet::new(), Cache::with(&self.tables));
        let mut reasons = Explainer::new(state, &mut cache, &silent_nodes);
        let first = stalled.iter().take(MAX_LISTED_JOBS).filter_map(|lease| {
            view::live_job_with_body(state, Some(reader), lease.task.job, None, &mut reasons, &self.tables)
        });
        glance(stalled.len() as u64, (first.collect(), String::new()))
    }

    fn overview(&self, state: &State, outlook: &Arc<Forecast>) -> v1::Overview {
        let stranger = Person { name: String::new(), role: Role::None, by: AuthMethod::Account, in_job: false };
        let list = ListQuery { state, reader: Some(&stranger), filter: Default::default(), ended: false, brief: true };
        let [running, waiting] = self.heads(&list, MAX_LISTED_JOBS, outlook);
        let now = point(state);
        let (mut nodes, users) = machines(state, &self.silent_nodes(state));
        let idle = self.idle_parts(state);
        idle_gpus::mark(&mut nodes, &idle);
        let idle = idle_gpus::jobs(state, &idle);
        let cut_off_since_unix_ms = self.touch.cut_off_since_unix_ms();
        let retries = state.index.timers.iter().filter(|timer| matches!(timer.what, TimerKind::Retry(_))).count();
        // An array has one row for all its waiting tasks.
        let waiting_rows = (state.index.queue.len() + state.index.waiting.len() + retries) as u64;
        v1::Overview {
            stamp: proto::request_id(),
            now_unix_ms: now.unix_ms,
            cluster_clock_ms: state.meta.real_ms(),
            idle_count: idle.len() as u64,
            idle: idle.into_iter().take(MAX_LISTED_JOBS).collect(),
            cut_off: cut_off_since_unix_ms.is_some(),
            cut_off_since_unix_ms: cut_off_since_unix_ms.unwrap_or(0),
            failing_services: self.failing_services(state).take(MAX_LISTED_JOBS).collect(),
            machines: nodes,
            users,
            running: Some(glance(state.leases.len() as u64, running)),
            stalled: Some(self.stalled(state, &stranger)),
            waiting: Some(v1::JobsGlance { count: now.waiting_jobs, ..glance(waiting_rows, waiting) }),
            hopeless: outlook.reasons().filter(|reason| reason.is_infeasible()).count() as u64,
            trend: self.overviews.trend().iter().copied().chain([now]).collect(),
        }
    }
}

fn glance(count: u64, (mut first, next_page): (Vec<v1::Job>, String)) -> v1::JobsGlance {
    for job in &mut first {
        job.placement_why.clear();
        job.parts.iter_mut().for_each(|part| part.gpu_uuids.clear());
    }
    let next_page = if count > first.len() as u64 { next_page } else { String::new() };
    v1::JobsGlance { count, first, next_page }
}

pub(super) fn point(state: &State) -> v1::TrendPoint {
    let top = state.tenants.iter().filter(|(_, tenant)| tenant.parent.is_none());
    v1::TrendPoint {
        unix_ms: state.meta.wall_ms,
        held_gpus: top.map(|(_, tenant)| tenant.used.all_gpus()).sum(),
        waiting_jobs: super::jobs::summary::count_waiting(state),
    }
}

/// The state of each slot of a node.
pub(super) fn gpu_states(state: &State, id: NodeId, node: &Node, is_silent: bool) -> impl Iterator<Item = GpuState> {
    let free = state.allocs.get(&id).map_or(u128::MAX, |alloc| alloc.free_gpus);
    let is_set_aside = state.reserved_on(id).any(|(_, window)| window.begun.is_some());
    let status = node.status(is_silent);
    node.gpus.iter().enumerate().map(move |(slot, gpu)| match gpu.health {
        GpuHealth::Gone => GpuState::Gone,
        _ if free >> slot & 1 == 0 => GpuState::Held,
        _ if status == NodeStatus::Silent => GpuState::Silent,
        _ if status == NodeStatus::Out => GpuState::Out,
        GpuHealth::Ok if is_set_aside => GpuState::SetAside,
        GpuHealth::Ok => GpuState::Free,
        _ => GpuState::Sick,
    })
}

fn machines(state: &State, silent_nodes: &BTreeSet<NodeId>) -> (Vec<v1::MachineGlance>, Vec<v1::UserGlance>) {
    let hidden = hidden_nodes(state, silent_nodes);
    let shown = state.nodes.iter().filter(|(id, _)| !hidden.contains(id));
    let mut nodes: Vec<_> =
        shown.map(|(id, node)| machine(state, *id, &node.value, silent_nodes.contains(id))).collect();
    let users = note_holders(state, &mut nodes);
    nodes.sort_by(|one, other| natural(&one.rack, &other.rack).then_with(|| natural(&one.name, &other.name)));
    (nodes, users)
}

fn machine(state: &State, id: NodeId, node: &Node, silent: bool) -> v1::MachineGlance {
    let status = node.status(silent);
    let of_node = out_reason(node, silent).into_iter().chain(describe_missing_gpus(state, node));
    let unsound = node.gpus.iter().enumerate().filter(|(_, gpu)| gpu.health != GpuHealth::Ok).map(|(slot, gpu)| {
        let why = if gpu.reason.is_empty() { String::new() } else { format!(": {}", gpu.reason) };
        format!("GPU {slot} is {}{why}", gpu.health.name())
    });
    let unsound: Vec<String> = unsound.collect();
    let more = (unsound.len() > 1).then(|| format!("{} of its GPUs are unhealthy", unsound.len()));
    let last_change = node.gpus.windows(2).rposition(|pair| pair[0].gpu_type != pair[1].gpu_type);
    let typed = node.gpus.iter().take(last_change.map_or(1, |slot| slot + 2));
    v1::MachineGlance {
        id: id.0,
        gpu_types: typed.map(|gpu| state.gpu_type_name(gpu.gpu_type).to_owned()).collect(),
        name: node.name.clone(),
        rack: node.labels.get("rack").cloned().unwrap_or_default(),
        silent: status == NodeStatus::Silent,
        out: status == NodeStatus::Out,
        trouble: of_node.chain(unsound.into_iter().take(1)).chain(more).collect::<Vec<_>>().join("; "),
        gpus: gpu_states(state, id, node, silent).map(i32::from).collect(),
        leases: state.allocs.get(&id).map_or(0, |alloc| alloc.leases.len() as u32),
        ..Default::default()
    }
}

/// What one user holds.
#[derive(Default)]
struct Holdings {
    milli: u64,
    /// Indexes of the node and of the slot.
    slots: Vec<(usize, usize)>,
    /// Indexes of the node and of the share.
    shares: Vec<(usize, usize)>,
}

/// Writes the job and the user of each held GPU into the nodes, which are in the order of their ids. Returns the users.
fn note_holders(state: &State, nodes: &mut [v1::MachineGlance]) -> Vec<v1::UserGlance> {
    let mut held: BTreeMap<UserId, Holdings> = BTreeMap::new();
    for (_, lease) in state.leases.iter() {
        let id = lease.value.task.job;
        let Some(user) = state.jobs.get(&id).map(|job| job.value.user) else { continue };
        for part in lease.value.parts.iter().filter(|part| part.state != PartState::Released) {
            let Ok(at) = nodes.binary_search_by_key(&part.node.0, |node| node.id) else { continue };
            let (node, slots) = (&mut nodes[at], part.gpu_order.iter().map(|slot| usize::from(*slot)));
            for slot in slots.filter(|slot| node.gpus.get(*slot) == Some(&GpuState::Held.into())) {
                node.jobs.resize(node.gpus.len(), 0);
                node.users.resize(node.gpus.len(), 0);
                let own = held.entry(user).or_default();
                own.milli += part.share.map_or(u64::from(MILLI_PER_GPU), |share| share.milli.into());
                if node.jobs[slot] == 0 {
                    node.jobs[slot] = id.0;
                    own.slots.push((at, slot));
                }
                if let Some(share) = part.share {
                    own.shares.push((at, node.shares.len()));
                    node.shares.push(v1::ShareGlance {
                        slot: slot as u32,
                        job_id: id.0,
                        user: 0,
                        milli: share.milli.into(),
                    });
                }
            }
        }
    }
    let mut held: Vec<_> = held.into_iter().collect();
    held.sort_by_key(|(_, own)| Reverse(own.milli));
    let glance = |(index, (user, own)): (u32, (UserId, Holdings))| {
        own.shares.iter().for_each(|(at, share)| nodes[*at].shares[*share].user = index);
        own.slots.iter().for_each(|(at, slot)| nodes[*at].users[*slot] = index);
        v1::UserGlance {
            name: state.user_name(user).to_owned(),
            gpus: own.milli.div_ceil(MILLI_PER_GPU.into()),
            gpus_milli: own.milli,
        }
    };
    (0..).zip(held).map(glance).collect()
}

/// Natural sort order, in which `n9` precedes `n10`.
fn natural(one: &str, other: &str) -> Ordering {
    fn parts(name: &str) -> impl Iterator<Item = (usize, &[u8])> {
        let parts = name.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
        parts.map(|part| (if part[0].is_ascii_digit() { part.len() } else { 0 }, part))
    }
    if one == other { Ordering::Equal } else { parts(one).cmp(parts(other)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_in_natural_numeric_order() {
        let mut names = ["n10", "m2-10", "n9", "", "m2-9", "n", "m10-1"];
        names.sort_by(|one, other| natural(one, other));
        assert_eq!(names, ["", "m2-9", "m2-10", "m10-1", "n", "n9", "n10"]);
    }
}
