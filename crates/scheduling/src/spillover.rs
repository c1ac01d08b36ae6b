//! Spillover: when a job moves to a partner cluster, to which one, and whether that one admits it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use statemachine::federation::Federate;
use statemachine::federation::loans::{Intake, LATE_START_TIMEOUT_MS, MAX_MOVES, MAX_OFFERS};
use statemachine::record::{FederationPolicy, Job};
use statemachine::{Cmd, Entry, JobId, NodeId, State, TaskKey};

use crate::compact::CompactSort;
use crate::explain::infeasibility;
use crate::{Cache, Forecast, Start};

/// A job moves only if it starts sooner by this much, and by a quarter of its wait.
pub const MIN_GAIN_MS: u64 = 10 * 60_000;
/// Starts within this time of the earliest count as equal.
const START_TOLERANCE_MS: u64 = 5 * 60_000;
/// Assumes about 1 Gbit/s.
const TRANSFER_MS_PER_MIB: u64 = 8;
/// Partners are drawn from this many with the most free GPUs, so that home clusters don't all pick the same one.
const SHORTLIST_SIZE: usize = 5;
const PARTNERS_TO_QUERY: usize = 2;
const MAX_JOBS_PER_ROUND: usize = 4_096;
/// The number of jobs offered at once if the count of free GPUs does not show how many fit.
const DEFAULT_OFFER_BATCH: usize = 8;
/// The step budget of one forecast.
const MAX_ESTIMATE_STEPS: u64 = 400_000;

/// A reachable partner that accepts guests, as of its last summary.
#[derive(Clone, Debug, Default)]
pub struct CandidatePartner {
    pub name: String,
    pub region: String,
    pub gpus: Vec<GpuSupply>,
    pub data: BTreeSet<String>,
    pub round_trip_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub struct GpuSupply {
    pub gpu_type: String,
    pub free: u64,
    /// The price of a GPU hour, in hundredths.
    pub price: u32,
}

/// A partner's estimate for a job that it would accept.
#[derive(Clone, Copy, Debug, Default)]
pub struct Estimate {
    /// The time until the start; `None` = unknown.
    pub start_ms: Option<u64>,
    /// Free GPUs of the types that the job accepts.
    pub free_gpus: u64,
}

/// Pending jobs with equal requests that would gain by moving.
#[derive(Clone, Debug)]
pub struct SpilloverGroup {
    /// An array appears once per task.
    pub jobs: Vec<JobId>,
    pub policy: FederationPolicy,
    gpus: u64,
    gpu_types: Vec<String>,
    /// The longest wait elsewhere that is a gain; `None` = the jobs may not run here.
    gains_within_ms: Option<u64>,
}

/// Where the first jobs of a group go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpilloverChoice {
    pub partner: String,
    pub jobs: usize,
    pub within_ms: Option<u64>,
}

/// Whether [`spillover_groups`] needs the starts of jobs here.
pub fn needs_forecast(state: &State) -> bool {
    state.leavers().take(MAX_JOBS_PER_ROUND).any(|(_, job)| !job.holds.elsewhere)
}

pub fn outlook(state: &State, cache: &mut Cache, silent_nodes: &BTreeSet<NodeId>) -> Forecast {
    Forecast::new(state, cache, silent_nodes, MAX_ESTIMATE_STEPS)
}

/// Groups the jobs that should move. Without a forecast, these are only the jobs that may not run here.
pub fn spillover_groups(
    state: &State,
    forecast: Option<&Forecast>,
    is_resting: impl Fn(JobId) -> bool,
) -> Vec<SpilloverGroup> {
    let (mut groups, mut places) = (Vec::<SpilloverGroup>::new(), BTreeMap::new());
    for (id, job) in state.leavers().take(MAX_JOBS_PER_ROUND).filter(|(id, _)| !is_resting(*id)) {
        let Some((policy, (tasks, gains_within_ms))) =
            job.spec.federation_policy().zip(leaving(state, forecast, id, job))
        else {
            continue;
        };
        let spec = &job.spec;
        let alike = (&spec.shape, spec.limit_ms, spec.licenses(), policy, job.holds.elsewhere);
        // Once the first job has moved, the next inherits its start, so the first job's gain applies to all.
        let place = *places.entry(alike).or_insert_with(|| {
            let gpu_types = spec.shape.gpu_types.iter().map(|id| state.gpu_type_name(*id).to_owned()).collect();
            let gpus = spec.shape.gpus().into();
            groups.push(SpilloverGroup { jobs: Vec::new(), policy: policy.clone(), gpus, gpu_types, gains_within_ms });
            groups.len() - 1
        });
        let jobs = &mut groups[place].jobs;
        jobs.extend(std::iter::repeat_n(id, tasks.min(MAX_OFFERS - jobs.len())));
    }
    groups
}

/// How many tasks of the job would gain by leaving, and within which wait.
fn leaving(state: &State, forecast: Option<&Forecast>, id: JobId, job: &Job) -> Option<(usize, Option<u64>)> {
    let tasks = job.array().map_or(1, |(array, progress)| progress.room(array, &state.meta.settings)) as usize;
    if job.holds.elsewhere {
        return Some((tasks, None));
    }
    if job.lending().is_some_and(|lending| lending.moves >= MAX_MOVES) {
        return None;
    }
    let wait_ms = match forecast?.start(state.front_task(id)) {
        Start::Now => return None,
        Start::Unknown => return Some((tasks, Some(0))),
        Start::At(at_ms) => at_ms.saturating_sub(state.meta.clock_ms),
    };
    let wait_ms = wait_ms.saturating_add(copy_ms(job.spec.federation_policy()?, &state.meta.federation.data));
    if let Some(left_ms) = wait_ms.checked_sub(MIN_GAIN_MS) {
        return Some((tasks, Some(left_ms.min(wait_ms / 4 * 3))));
    }
    // The tasks of an array start in waves of as many as are open, and those of later waves gain.
    let (_, progress) = job.array().filter(|_| job.spec.limit_ms > 0)?;
    let stay = (MIN_GAIN_MS - wait_ms).div_ceil(job.spec.limit_ms).saturating_mul(progress.open.max(1).into());
    let go = tasks.checked_sub(usize::try_from(stay).ok()?).filter(|go| *go > 0)?;
    Some((go, Some(0)))
}

fn copy_ms(policy: &FederationPolicy, there: &BTreeSet<String>) -> u64 {
    let lacking = policy.data.iter().filter(|(name, _)| !there.contains(*name));
    lacking.fold(0, |sum, (_, mib)| sum.saturating_add(mib.saturating_mul(TRANSFER_MS_PER_MIB)))
}

impl CandidatePartner {
    /// The supply of these types, or of all if none is given.
    fn supply<'a>(&'a self, gpu_types: &'a [String]) -> impl Iterator<Item = &'a GpuSupply> {
        self.gpus.iter().filter(move |supply| gpu_types.is_empty() || gpu_types.contains(&supply.gpu_type))
    }

    pub fn free_gpus(&self, gpu_types: &[String]) -> u64 {
        self.supply(gpu_types).fold(0, |sum, supply| sum.saturating_add(supply.free))
    }

    /// The price of the most expensive GPU that the job may get. `gpu_types` is `None` if it needs no GPU.
    fn price(&self, gpu_types: Option<&[String]>) -> u32 {
        gpu_types.and_then(|types| self.supply(types).map(|supply| supply.price).max()).unwrap_or(0)
    }

    /// The job's own condition that keeps it from this partner. `gpu_types` as for the price.
    pub fn unmet_condition(&self, policy: &FederationPolicy, gpu_types: Option<&[String]>) -> Option<String> {
        let price = self.price(gpu_types);
        match policy.max_price {
            _ if !policy.names(&self.name) => Some("the job's --cluster does not include it".to_owned()),
            _ if !policy.allows(&self.name, &self.region) => Some(format!("it is not in region {}", policy.region)),
            Some(most) if price > most => {
                Some(format!("its price of {}.{:02} is above the job's --max-price", price / 100, price % 100))
            }
            _ => None,
        }
    }
}

impl SpilloverGroup {
    fn types(&self) -> Option<&[String]> {
        (self.gpus > 0).then_some(&self.gpu_types)
    }

    fn allowed<'a>(&self, partners: &'a [CandidatePartner]) -> impl Iterator<Item = &'a CandidatePartner> {
        partners.iter().filter(|partner| partner.unmet_condition(&self.policy, self.types()).is_none())
    }

    /// The partners to query for an estimate. `seed` is any number that differs between home clusters and rounds.
    pub fn partners_to_query<'a>(&self, partners: &'a [CandidatePartner], seed: u64) -> Vec<&'a CandidatePartner> {
        let has_gain = |partner: &&CandidatePartner| {
            self.gains_within_ms.is_none_or(|within_ms| copy_ms(&self.policy, &partner.data) <= within_ms)
        };
        let has_room = |partner: &CandidatePartner| partner.free_gpus(&self.gpu_types) >= self.gpus;
        let mut best: Vec<&CandidatePartner> = self.allowed(partners).filter(has_gain).collect();
        // The seed also breaks ties.
        let turn = seed.checked_rem(best.len() as u64).unwrap_or(0);
        best.rotate_left(turn as usize);
        best.sort_compact(|partner| Reverse(partner.free_gpus(&self.gpu_types)));
        best.truncate(SHORTLIST_SIZE);
        let with_room = best.iter().filter(|partner| has_room(partner)).count();
        // If only one partner has room, it is always queried; the seed picks the other.
        let (sure, drawn) = if with_room >= PARTNERS_TO_QUERY { (0, with_room) } else { (with_room, best.len()) };
        let turn = (seed / SHORTLIST_SIZE as u64).checked_rem((drawn - sure) as u64).unwrap_or(0);
        best[sure..drawn].rotate_left(turn as usize);
        best.truncate(PARTNERS_TO_QUERY);
        best
    }

    /// Picks the cheapest of the earliest starts, then the nearest. `partners` are all that accept guests.
    pub fn choose(
        &self,
        partners: &[CandidatePartner],
        answers: &[(&CandidatePartner, Estimate)],
    ) -> Option<SpilloverChoice> {
        if let (None, 1, [(only, _)]) = (self.gains_within_ms, self.allowed(partners).count(), answers) {
            return Some(SpilloverChoice { partner: only.name.clone(), jobs: self.jobs.len(), within_ms: None });
        }
        let most_ms = self.gains_within_ms.unwrap_or(u64::MAX);
        let starts = answers.iter().filter_map(|(partner, estimate)| {
            let ready_ms = estimate.start_ms?.saturating_add(copy_ms(&self.policy, &partner.data));
            (ready_ms <= most_ms).then_some((ready_ms, *partner, estimate))
        });
        let soonest_ms = starts.clone().map(|(ready_ms, ..)| ready_ms).min()?;
        let equal = starts.filter(|(ready_ms, ..)| *ready_ms <= soonest_ms.saturating_add(START_TOLERANCE_MS));
        let (ready_ms, partner, estimate) =
            equal.min_by_key(|(_, partner, _)| (partner.price(self.types()), partner.round_trip_ms))?;
        let start_ms = estimate.start_ms?;
        let fit = estimate.free_gpus.checked_div(self.gpus).filter(|_| start_ms == 0);
        let jobs =
            fit.map_or(DEFAULT_OFFER_BATCH, |fit| usize::try_from(fit).unwrap_or(usize::MAX)).clamp(1, self.jobs.len());
        let within_ms = Some(start_ms.saturating_add((most_ms - ready_ms).min(START_TOLERANCE_MS)));
        Some(SpilloverChoice { partner: partner.name.clone(), jobs, within_ms })
    }
}

/// Declines the offers that could never run here, would not start as promised, or would make an earlier guest late.
pub fn admit(state: &State, cache: &mut Cache, silent_nodes: &BTreeSet<NodeId>, name: &str, intake: &mut Intake) {
    let Some(home) = state.partners.get(&name.to_owned()).map(|home| home.cluster) else { return };
    let mut with = state.clone();
    let body = Federate::TakeIn { name: name.to_owned(), intake: intake.clone() }.into();
    let (level, clock_ms, wall_ms) = (state.meta.level, state.meta.clock_ms, state.meta.wall_ms);
    let cmds = vec![Cmd { request: None, actor: String::new(), body }];
    if intake.offers.is_empty() || with.apply(&Entry { level, clock_ms, wall_ms, salt: 0, cmds }).is_err() {
        return;
    }
    let has_promises = intake.offers.iter().any(|offer| offer.within_ms.is_some());
    let after = if has_promises { outlook(&with, cache, silent_nodes) } else { Forecast::default() };
    let is_in_the_way = has_promises && delays_guests(state, &after, || outlook(state, cache, silent_nodes));
    for offer in &mut intake.offers {
        // An offer that was already declined has no job.
        let id = with.guest(home, offer.origin.loan).map(|(_, guest)| guest.job).unwrap_or_default();
        let Some(job) = with.jobs.get(&id).map(|job| &job.value) else { continue };
        let is_late = |ms: u64| is_in_the_way || !starts_by(&after, id, clock_ms.saturating_add(ms));
        offer.declined = match infeasibility(&with, cache, job) {
            Some(reason) => Some(reason.to_string()),
            None => offer.within_ms.is_some_and(is_late).then(|| "it cannot start the job in time".to_owned()),
        };
    }
}

fn starts_by(forecast: &Forecast, id: JobId, by_ms: u64) -> bool {
    match forecast.start(TaskKey::only(id)) {
        Start::Now => true,
        Start::At(at_ms) => at_ms <= by_ms,
        Start::Unknown => false,
    }
}

/// Whether the new guests would cause the recall of one that still waits for its first start.
fn delays_guests(state: &State, after: &Forecast, before: impl FnOnce() -> Forecast) -> bool {
    let guests = state.partners.iter().flat_map(|(_, home)| state.guests_of(home.cluster, false));
    let promised = guests.filter_map(|(_, guest)| {
        let is_waiting = guest.last.is_none()
            && state.tasks.get(&TaskKey::only(guest.job)).is_none_or(|task| task.value.attempt == 0);
        let promised_ms = state.jobs.get(&guest.job)?.value.origin()?.promised_ms.filter(|_| is_waiting)?;
        Some((guest.job, promised_ms.saturating_add(LATE_START_TIMEOUT_MS / 2)))
    });
    let late: Vec<(JobId, u64)> = promised.filter(|(id, by_ms)| !starts_by(after, *id, *by_ms)).collect();
    let before = (!late.is_empty()).then(before);
    before.is_some_and(|before| late.iter().any(|(id, by_ms)| starts_by(&before, *id, *by_ms)))
}
