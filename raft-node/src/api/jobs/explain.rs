//! Explains why a job is pending and estimates its start. The replica plans on its own state, one plan at a time, so
//! these requests use at most one core.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1;
use scheduling::explain::reason::{PULLING, Reason, advice_on};
use scheduling::explain::why::{HeldResource, Holder, Suggestion, Why, why_after};
use scheduling::plan::Cache;
use scheduling::{Forecast, Start};
use statemachine::auth::rbac::abbreviate_names;
use statemachine::command::{Command, PlacementPart, SubmitJob};
use statemachine::record::{AttemptRow, Job, Phase, StoredReply, VerdictCause, VerdictKind};
use statemachine::{Cmd, Entry, JobId, NodeId, Outcome, Reply, State, TaskKey};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::Status;

use super::view::{self, start_unix_ms, unix_ms};
use crate::api::{Api, errors};
use crate::auth::authenticate::Person;
use crate::leader::fencing;

/// Step budget for a forecast's estimates, on top of its planning cycle. In a long queue only the front gets estimates.
const MAX_ESTIMATE_STEPS: u64 = 400_000;
/// A forecast that took at least this long is cached for `CACHE_TTL_FACTOR` times its duration.
const SLOW_PLAN_THRESHOLD: Duration = Duration::from_millis(50);
const CACHE_TTL_FACTOR: u32 = 10;
/// How long a forecast is reused for the same log index.
const SAME_INDEX_TTL: Duration = Duration::from_secs(1);

/// This replica's newest forecast, computed on demand.
#[derive(Clone, Default)]
pub struct EstimateCache(Arc<Mutex<CacheState>>);

#[derive(Default)]
struct CacheState {
    cache: Cache,
    newest: Option<CachedEstimate>,
}

struct CachedEstimate {
    outlook: Arc<Forecast>,
    /// Applied log index of its state.
    index: u64,
    at: Instant,
    took: Duration,
}

impl Api {
    /// Why a job waits, as `reader` may see it. `state` is this replica's, with its clocks at the present time.
    pub(crate) async fn why(&self, state: State, reader: Option<Person>, job: JobId) -> Result<v1::Why, Status> {
        self.ask_for_silence().await;
        let cached = self.outlooks.0.clone().lock_owned().await;
        let (silent_nodes, last) = (self.silent_nodes(&state), self.planner_carryover(&state));
        let suspended = self.fencing_suspensions();
        let present = self.planning_state(&state, &silent_nodes).into_owned();
        blocking(cached, move |cached| {
            let why = why_after(&present, &mut cached.cache, state.front_task(job), &silent_nodes, last);
            let mut why = answer(&state, reader.as_ref(), why, job);
            why.assumes.extend(fencing::advice::for_job(&state, job, &silent_nodes, &suspended));
            why
        })
        .await
    }

    /// What would happen to a job if it were submitted.
    pub(crate) async fn preview(&self, state: State, user: String, submit: SubmitJob) -> Result<v1::Why, Status> {
        let (state, job) = submitted(state, user, submit)?;
        // No redaction is needed for the caller's own job.
        Ok(v1::Why { job_id: 0, ..self.why(state, None, job).await? })
    }

    /// The forecast for this state, or one that is at most `age` old; an expensive one may be older.
    pub(crate) async fn outlook(&self, state: &State, age: Duration) -> Result<Arc<Forecast>, Status> {
        self.ask_for_silence().await;
        let cached = self.outlooks.0.clone().lock_owned().await;
        let index = state.meta.applied.index;
        let rested = |made: &CachedEstimate| {
            if made.took < SLOW_PLAN_THRESHOLD { age } else { age.max(made.took * CACHE_TTL_FACTOR) }
        };
        let fresh = |made: &&CachedEstimate| {
            made.at.elapsed() <= rested(made) || made.index == index && made.at.elapsed() <= SAME_INDEX_TTL
        };
        if let Some(made) = cached.newest.as_ref().filter(fresh) {
            return Ok(made.outlook.clone());
        }
        let (silent_nodes, last) = (self.silent_nodes(state), self.planner_carryover(state));
        let state = self.planning_state(state, &silent_nodes).into_owned();
        blocking(cached, move |cached| {
            // The first forecast also builds the tables that later ones use, so its time does not count.
            let (first, began) = (cached.newest.is_none(), Instant::now());
            let outlook = Arc::new(Forecast::after(&state, &mut cached.cache, &silent_nodes, MAX_ESTIMATE_STEPS, last));
            let took = if first { Duration::ZERO } else { began.elapsed() };
            cached.newest = Some(CachedEstimate { outlook: outlook.clone(), index, at: Instant::now(), took });
            outlook
        })
        .await
    }
}

/// Plans on a blocking thread, off those that serve calls. The lock makes the next plan wait.
async fn blocking<T: Send + 'static>(
    mut cached: OwnedMutexGuard<CacheState>,
    work: impl FnOnce(&mut CacheState) -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(move || work(&mut cached)).await;
    done.map_err(|_| Status::internal("the planner panicked; see this replica's log"))
}

/// A copy of the state with the submission applied, and the job's id there.
pub fn submitted(mut state: State, actor: String, submit: SubmitJob) -> Result<(State, JobId), Status> {
    let cmds = vec![Cmd { request: None, actor, body: Command::SubmitJob(Box::new(submit)) }];
    let (level, clock_ms, wall_ms) = (state.meta.level, state.meta.clock_ms, state.meta.wall_ms);
    let outcomes = state.apply(&Entry { level, clock_ms, wall_ms, salt: 0, cmds });
    match outcomes.ok().and_then(|mut outcomes| outcomes.pop()) {
        Some(Outcome::Done(Reply::Stored(StoredReply::Job(job)))) => Ok((state, job)),
        Some(Outcome::Rejected(rejection)) => Err(errors::rejected(&rejection)),
        other => Err(Status::internal(format!("unexpected response to a submission: {other:?}"))),
    }
}

fn answer(state: &State, reader: Option<&Person>, why: Option<Why>, job: JobId) -> v1::Why {
    let shown = state.job_view(job).map(|view| view.task.state.name().to_owned());
    let about = v1::Why {
        job_id: job.0,
        state: shown.unwrap_or_default(),
        revision: state.meta.rev.0,
        now_unix_ms: state.meta.wall_ms,
        has_partners: !state.partners.is_empty() || !state.index.leavers.is_empty(),
        assumes: exclusions(state, reader, job, why.is_some())
            .into_iter()
            .chain(push_note(state, job).filter(|_| why.is_some()))
            .chain(idle_warning(state, job))
            .chain(server_notes(state, job))
            .collect(),
        ..Default::default()
    };
    match why {
        Some(why) => to_proto(state, reader, why, about),
        None => match pulls(state, reader, job) {
            Some(reason) => v1::Why { code: PULLING.into(), reason, advice: advice_on(PULLING).into(), ..about },
            None => about,
        },
    }
}

/// The state of the job's own server, and of those that confine it to their node.
fn server_notes(state: &State, id: JobId) -> Vec<String> {
    let is_server = state.body(id).is_some_and(|body| !body.ready.is_empty());
    let is_leased =
        state.tasks.get(&TaskKey::only(id)).is_some_and(|it| matches!(it.value.phase, Phase::Leased { .. }));
    let own = (is_server && is_leased).then(|| format!("its server is {}", state.server_status(id)));
    let servers = state.jobs.get(&id).into_iter().flat_map(|job| job.value.spec.servers());
    let confining = servers.filter_map(|server| {
        let node = state.available_server(server)?.loopback_node.as_ref()?;
        Some(format!("it can run only on {node}, because job {server} listens on loopback instead of 0.0.0.0"))
    });
    own.into_iter().chain(confining).collect()
}

fn push_note(state: &State, id: JobId) -> Option<String> {
    let push = state.jobs.get(&id)?.value.push()?;
    Some(format!("{} put it at the top of the queue, which preempts no job and lifts no limit", push.by))
}

fn idle_warning(state: &State, id: JobId) -> Option<String> {
    let Phase::Leased { token } = state.tasks.get(&TaskKey::only(id))?.value.phase else { return None };
    Some(state.leases.get(&token)?.value.active_idle_warning()?.message())
}

/// The nodes that the job avoids because it or its array failed there, if the reader may know how attempts ended.
fn exclusions(state: &State, reader: Option<&Person>, id: JobId, waits: bool) -> Vec<String> {
    let is_visible = |job: &&Job| !state.redacted(reader.map(Person::reader), (id, job), None, None).is_partial;
    let job = state.jobs.get(&id).map(|job| &job.value).filter(is_visible);
    let Some(job) = job.filter(|job| waits || job.array().is_some()) else { return Vec::new() };
    let of_array = state.excluded_by_array(job).map(|(node, suspect)| {
        let (name, failures) = (state.node_name(node), suspect.failures);
        format!(
            "{failures} attempts in a row failed on {name}: the array excludes it if another machine can run its tasks"
        )
    });
    let excluded = state.exclusions(id, job);
    let names = |nodes: &[NodeId]| abbreviate_names(nodes.iter().map(|node| state.node_name(*node)));
    let of_losses = (!excluded.of_losses.is_empty() && !state.is_barred(job)).then(|| {
        let beside = match excluded.of_suspects.as_slice() {
            [] => String::new(),
            nodes => format!(", and {}, where another such job runs", names(nodes)),
        };
        format!(
            "it has lost more than one attempt to a node failure within a day: if other nodes can run it, it avoids \
             those that failed ({}){beside}",
            names(&excluded.of_losses)
        )
    });
    let of_retry = excluded.of_retry.map(|node| {
        let name = state.node_name(node);
        format!(
            "its last attempt failed on {name}: it waits for another node if one can run it. After the backoff, \
             ares requeue {id} allows that node again"
        )
    });
    of_array.chain(of_losses).chain(of_retry).collect()
}

/// Explains an individually held array task that is not a job yet.
pub(super) fn of_held_task(state: &State, id: JobId) -> v1::Why {
    let reason = Reason::held_by_user();
    v1::Why {
        job_id: id.0,
        state: proto::filter::PENDING.to_owned(),
        code: reason.code().to_owned(),
        reason: reason.to_string(),
        advice: reason.advice().to_owned(),
        revision: state.meta.rev.0,
        now_unix_ms: state.meta.wall_ms,
        ..Default::default()
    }
}

/// A note about an array's held tasks, since the explanation covers only those that may start.
fn beside_held(state: &State, id: JobId) -> Option<String> {
    let (array, progress) = state.jobs.get(&id)?.value.array()?;
    let held = progress.left(array).saturating_sub(progress.unheld(array));
    (held > 0 && !progress.has_only_held(array)).then(|| {
        format!("this applies to the tasks that are not held; the array has {held} on hold: ares show {id} lists them")
    })
}

/// Describes what the nodes of a placed job are still downloading.
fn pulls(state: &State, reader: Option<&Person>, id: JobId) -> Option<String> {
    let job = &state.jobs.get(&id)?.value;
    let Phase::Leased { token } = state.tasks.get(&TaskKey::only(id))?.value.phase else { return None };
    let body = state.redacted(reader.map(Person::reader), (id, job), state.body(id), None).body;
    view::pull_status(state, &state.leases.get(&token)?.value, body.as_deref().map_or("", |body| &body.container.image))
}

fn to_proto(state: &State, reader: Option<&Person>, why: Why, about: v1::Why) -> v1::Why {
    let parts = why.placed.iter().flat_map(|place| {
        let ranks = state.jobs.get(&place.task.job).map_or(0, |job| u32::from(job.value.spec.shape.ranks_per_node));
        place.parts.iter().enumerate().map(move |(nth, part)| planned(state, part, nth as u32 * ranks, ranks))
    });
    let tries_again = matches!(*why.reason, Reason::Backoff { .. });
    let last = last_attempt(state, reader, JobId(about.job_id));
    let launch = last.as_ref().filter(|_| tries_again);
    let launch = launch.and_then(|last| Some((failed_launch(state, last)?, advice_after(last))));
    let reclaimed =
        last.as_ref().filter(|last| last.verdict_cause() == VerdictCause::IdleReclaim).and_then(|last| last.preemptor);
    // Explain why the job was requeued.
    let sent_back = last.filter(|last| last.verdict == VerdictKind::Preempted || last.verdict.is_of_machine());
    let sent_back = sent_back.map(|last| {
        let has_guarantees = state.tenants.iter().any(|(_, tenant)| !tenant.policy.guaranteed.is_empty());
        let chosen = match last.preemptor {
            Some(_) if reclaimed.is_some() => "",
            // An owner goes by where its guests run.
            Some(_) if state.has_owned_partitions() => "",
            Some(_) if has_guarantees => {
                "; Ares first preempts jobs that run above their tenant's guarantee, starting with those that \
                 lose the least work"
            }
            Some(_) => "; Ares preempts the jobs that lose the least work",
            None => "",
        };
        format!("attempt {} was ended: {}{chosen}", last.attempt, last.text)
    });
    let (reason, advice) = match launch {
        Some((text, advice)) => (format!("{text}; {}", why.reason), advice.to_owned()),
        None => match reclaimed.filter(|_| *why.reason == Reason::held_by_user()) {
            Some(other) => (
                format!(
                    "preempted for job {other} because its GPUs were idle, and held so that it does not idle again"
                ),
                format!("ares release {0} queues it again; ares cancel {0} ends it", about.job_id),
            ),
            None => (why.reason.to_string(), advice_for(&why.reason)),
        },
    };
    v1::Why {
        code: why.reason.code().to_owned(),
        reason,
        advice,
        holders: why.holders.iter().map(|found| holder(state, found)).collect(),
        soonest_unix_ms: start_unix_ms(state, why.soonest),
        latest_unix_ms: start_unix_ms(state, why.latest),
        changes: why.changes.iter().map(|found| change(state, found)).collect(),
        parts: parts.collect(),
        assumes: sent_back
            .into_iter()
            .chain(beside_held(state, JobId(about.job_id)))
            .chain(about.assumes)
            .chain(why.assumes)
            .collect(),
        ..about
    }
}

/// The advice for a dependency ends with a command, which needs the ID of the awaited job.
fn advice_for(reason: &Reason) -> String {
    match reason {
        Reason::Dependency { first: (_, job), .. } | Reason::Server { job, .. } => format!("{} {job}", reason.advice()),
        _ => reason.advice().to_owned(),
    }
}

/// The last attempt of a job that waits again, if the reader may know how it ended.
fn last_attempt(state: &State, reader: Option<&Person>, id: JobId) -> Option<AttemptRow> {
    let (job, task) = (state.jobs.get(&id)?, state.tasks.get(&state.front_task(id))?);
    let seen = state.redacted(reader.map(Person::reader), (id, &job.value), None, Some(&task.value));
    seen.task.as_ref()?.attempts.back().filter(|_| !seen.is_partial).cloned()
}

/// "attempt 10 could not start on gpu1: ...", if it failed to launch.
fn failed_launch(state: &State, last: &AttemptRow) -> Option<String> {
    let failed = matches!(last.verdict, VerdictKind::LaunchJob | VerdictKind::LaunchNode);
    let nodes: Vec<&str> = last.nodes.iter().map(|node| state.node_name(*node)).collect();
    failed.then(|| format!("attempt {} could not start on {}: {}", last.attempt, nodes.join(", "), last.text))
}

/// Advice after a failed launch. If one of a gang's nodes was at fault, the next attempt avoids it.
fn advice_after(last: &AttemptRow) -> &'static str {
    if last.verdict == VerdictKind::LaunchNode && last.nodes.len() > 1 {
        "wait: the next attempt avoids one of these nodes if it can"
    } else {
        "waiting won't help until that is fixed"
    }
}

fn holder(state: &State, holder: &Holder) -> v1::Holder {
    let job = state.jobs.get(&holder.job).map(|job| &job.value);
    let ends = job.is_some_and(|job| job.spec.length_ms().is_some()) || is_ending(state, holder.job);
    let element = job.and_then(Job::element);
    let resource = match holder.through {
        None => v1::HeldResource::Unspecified,
        Some(HeldResource::Cores) => v1::HeldResource::Cores,
        Some(HeldResource::Memory) => v1::HeldResource::Memory,
        Some(HeldResource::Devices) => v1::HeldResource::Devices,
    };
    v1::Holder {
        job_id: holder.job.0,
        array_job_id: element.map_or(0, |element| element.array.0),
        array_index: element.map_or(0, |element| element.index),
        name: job.map(|job| job.spec.name.to_string()).unwrap_or_default(),
        user: job.map(|job| state.user_name(job.user).to_owned()).unwrap_or_default(),
        node: state.node_name(holder.node).to_owned(),
        gpus: holder.gpus,
        gpu_share_milli: holder.share_milli.into(),
        cores: holder.cores,
        mem_mib: holder.mem_mib,
        ends_unix_ms: holder.ends_ms.map(|at_ms| unix_ms(state, at_ms)).unwrap_or_default(),
        waits: holder.waits,
        overdue: ends && holder.ends_ms.is_none() && !holder.waits,
        devices: holder.devices.clone().into_iter().collect(),
        resource: resource.into(),
    }
}

/// Whether the job's attempt has its verdict, but may still have processes.
fn is_ending(state: &State, job: JobId) -> bool {
    let task = state.tasks.get(&state.front_task(job)).map(|task| &task.value);
    let Some(Phase::Leased { token }) = task.map(|task| &task.phase) else { return false };
    state.leases.get(token).is_some_and(|lease| lease.value.verdict.is_some())
}

fn change(state: &State, change: &Suggestion) -> v1::Change {
    let now = change.start == Start::Now;
    v1::Change { ask: change.ask.clone(), now, latest_unix_ms: start_unix_ms(state, change.start) }
}

fn planned(state: &State, part: &PlacementPart, first_rank: u32, ranks: u32) -> v1::PlacedPart {
    v1::PlacedPart {
        node_id: part.node.0,
        node: state.node_name(part.node).to_owned(),
        gpu_slots: part.gpu_order.iter().map(|slot| u32::from(*slot)).collect(),
        gpu_share_milli: part.share.map_or(0, |share| share.milli.into()),
        first_rank,
        ranks,
        cores: part.cores_by_numa.iter().map(|cores| u32::from(*cores)).sum(),
        mem_mib: part.mem_mib,
        devices: view::device_numbers(&part.devices),
        ..Default::default()
    }
}
