//! A job as the API shows it, from records in memory or from a row of history.

use std::collections::HashMap;

use proto::devices::numbers;
use proto::v1;
use scheduling::Start;
use scheduling::explain::Explainer;
use scheduling::explain::reason::{PULLING, Reason};
use scheduling::topology::bandwidth::BandwidthCache;
use scheduling::topology::describe::{gbps, network_mbps, predict};
use statemachine::auth::rbac::abbreviate_names;
use statemachine::jobs::view::{ShownState, remote_node_name};
use statemachine::record::*;
use statemachine::tenants::quota::Resource;
use statemachine::{GpuTypeId, JobId, State, TaskKey, UserId};

use super::notes;
use crate::api::{enum_names, spec};
use crate::auth::authenticate::Person;
use crate::leader::agents::desired_set::gpu_uuids;
use crate::leader::checkpoints;

pub fn user_name(state: &State, user: UserId) -> String {
    state.user_name(user).to_owned()
}

pub fn gpu_type(state: &State, id: GpuTypeId) -> String {
    state.gpu_type_name(id).to_owned()
}

/// A job in memory, as `reader` may see it. If it waits, the planner gives the reason.
pub fn live(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    live_with(state, reader, (id, state.body(id)), reasons, tables)
}

/// Like [`live`], but the caller chooses whether to include the body.
pub fn live_with(
    state: &State,
    reader: Option<&Person>,
    job: (JobId, Option<&Body>),
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    in_memory(state, reader, job, reasons, tables).map(with_holds_in_reason)
}

fn with_holds_in_reason(mut job: v1::Job) -> v1::Job {
    notes::extend_reason(&mut job.reason, &job.reason_code, &job.notes);
    job
}

fn in_memory(
    state: &State,
    reader: Option<&Person>,
    (id, body): (JobId, Option<&Body>),
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    let job = state.jobs.get(&id)?;
    let view = state.job_view(id)?;
    let task = state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
    let mut shown = shown(state, reader, id, job, body, task);
    shown.state = view.task.state.name().to_owned();
    shown.ending = view.task.ending.map(|kind| kind.name().to_owned()).unwrap_or_default();
    shown.attempt = view.task.attempt;
    let goes_on = job.value.array().is_some_and(|(array, progress)| progress.left(array) > 0);
    if goes_on || matches!(view.task.state, ShownState::Pending | ShownState::Retrying) {
        let front = state.front_task(id);
        let reason = reasons.reason_for(front);
        shown.reason = reason.as_ref().map(|reason| reason.to_string()).unwrap_or_default();
        shown.reason_code = reason.as_ref().map(|reason| reason.code().to_owned()).unwrap_or_default();
        match reason.as_deref() {
            Some(Reason::LostNodes { nodes, .. }) => shown.lost_nodes.clone_from(nodes),
            Some(Reason::Quota { hit, .. }) => shown.set_quota_limit(quota_limit(hit.what)),
            _ => {}
        }
        shown.latest_start_unix_ms = start_unix_ms(state, reasons.start_of(front));
    }
    if let Some((token, lease)) = task.and_then(|task| live_lease(state, task)) {
        shown.token = token;
        shown.stalled_since_unix_ms = if lease.verdict.is_none() { lease.stalled_since_wall_ms } else { 0 };
        shown.started_clock_ms = lease.began_ms().unwrap_or_default();
        shown.parts = lease.parts.iter().filter_map(|part| placed(state, part)).collect();
        shown.placement_why = why(state, lease, tables);
        shown.idle_warning = lease.idle_notice().unwrap_or_default();
        shown.server = lease.server.as_ref().map(|server| {
            let url = state.available_server(id).map(|server| server.url()).unwrap_or_default();
            v1::JobServer { ready: !url.is_empty(), url, port: server.port.into(), status: state.server_status(id) }
        });
        if let Some(pull_status) = pulling(state, lease, shown.spec.as_ref().map_or("", |spec| &spec.image)) {
            (shown.reason, shown.reason_code) = (pull_status, PULLING.to_owned());
        }
    } else if let Some((loan, live)) = job.value.loan().and_then(|loan| Some((loan, loan.live.as_ref()?))) {
        shown.token = loan.token(live.attempt).0;
        shown.started_clock_ms = live.started_ms.unwrap_or_default();
        shown.parts = remote_parts((id, &job.value), &loan.cluster, live);
    }
    Some(shown)
}

fn quota_limit(resource: Resource) -> v1::QuotaLimit {
    match resource {
        Resource::Gpus | Resource::GpusOf(_) => v1::QuotaLimit::Gpus,
        Resource::Cores => v1::QuotaLimit::Cores,
        Resource::MemMib => v1::QuotaLimit::Memory,
        Resource::UserGpus(_) => v1::QuotaLimit::GpusPerUser,
        Resource::UserJobs(_) => v1::QuotaLimit::JobsPerUser,
    }
}

fn remote_parts((id, job): (JobId, &Job), cluster: &str, live: &RemoteAttempt) -> Vec<v1::PlacedPart> {
    let ranks = u32::from(job.spec.shape.ranks_per_node);
    let state = if live.started_ms.is_some() { PartState::Started } else { PartState::Held };
    let part = |(nth, (name, slots)): (usize, &(String, Vec<u8>))| v1::PlacedPart {
        node: remote_node_name(cluster, name),
        address: proto::abroad::address(id.0, nth),
        gpu_slots: slots.iter().map(|slot| u32::from(*slot)).collect(),
        gpu_share_milli: job.spec.shape.gpu_share().map_or(0, |_| live.granted_milli(&job.spec)),
        first_rank: nth as u32 * ranks,
        ranks,
        state: enum_names::part_state(state).to_owned(),
        ..Default::default()
    };
    live.nodes.iter().enumerate().map(part).collect()
}

/// A guest's name at its home, such as `munich/4711`.
pub fn home(origin: &Origin) -> String {
    format!("{}/{}", origin.cluster, origin.job)
}

/// "pulling debian:12 on n1", while nodes fetch the image of the attempt's job. `image`: empty if the reader may not know it.
pub fn pulling(state: &State, lease: &Lease, image: &str) -> Option<String> {
    let nodes = abbreviate_names(lease.fetch.nodes.iter().map(|node| state.node_name(*node)));
    let body = state.body(lease.task.job);
    let parts = [
        body.and_then(|body| body.upload.as_ref()).map(|_| "its upload"),
        body.and_then(|body| body.inputs.first()).map(|_| "its inputs"),
        state.checkpoints.get(&lease.task.job).and_then(|set| set.restore.as_ref()).map(|_| "its checkpoint"),
        Some(image).filter(|image| !image.is_empty()),
    ];
    let parts: Vec<&str> = parts.into_iter().flatten().collect();
    let image = if parts.is_empty() { "its image".to_owned() } else { parts.join(" and ") };
    (!nodes.is_empty()).then(|| format!("pulling {image} on {nodes}"))
}

/// A task of an array that is not a job of its own: the array's data under the id that is set aside for the task.
pub fn unstarted_task(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    let (array, index) = state.unstarted_task(id)?;
    let of = &state.jobs.get(&array)?.value;
    let number = of.array().and_then(|(tasks, _)| tasks.nth_of(index));
    let result = number.and_then(|number| unstarted_result(state, of, number));
    let mut task = set_aside(in_memory(state, reader, (array, state.body(array)), reasons, tables)?, id, index, result);
    task.notes = notes::of(state, reader, id);
    if state.is_held_unstarted(id) {
        let reason = Reason::held_by_user();
        (task.reason, task.reason_code, task.latest_start_unix_ms) = (reason.to_string(), reason.code().to_owned(), 0);
        task.spec.iter_mut().for_each(|spec| spec.hold = true);
    }
    Some(with_holds_in_reason(task))
}

/// Like [`unstarted_task`], for an array that is only in history.
pub fn archived_unstarted_task(state: &State, reader: Option<&Person>, id: JobId, row: &HistoryRow) -> Option<v1::Job> {
    let (array, _) = row.job.value.array()?;
    let number = u32::try_from(id.0.checked_sub(row.id.nth_task(0).0)?).ok()?;
    let (index, result) = (array.index_of(number)?, unstarted_result(state, &row.job.value, number)?);
    let task = set_aside(archived(state, reader, row, &row.body), id, index, Some(result));
    let notes = notes::shown(&row.job.value, row.job.value.notes_of_unstarted(number), !task.details_for.is_empty());
    Some(v1::Job { notes, ..task })
}

/// The result of an array task that never became a job; `None` while it may still start.
fn unstarted_result(state: &State, array: &Job, number: u32) -> Option<v1::Result> {
    let (_, progress) = array.array()?;
    let (outcome, cause) = progress.end_of(number)?;
    let users = match (outcome, cause) {
        (TaskOutcome::Cancelled, None) => array.task_cancelled_by(progress.is_cancelled(number)),
        _ => Vec::new(),
    };
    Some(v1::Result {
        outcome: enum_names::outcome(outcome).to_owned(),
        cause: cause.map(|cause| cause.name().to_owned()).unwrap_or_default(),
        parent_id: cause.and_then(EndCause::parent).unwrap_or_default().0,
        cancelled_by: one_of(state, &users),
        ..Default::default()
    })
}

/// `ann`, `ann or bob`.
fn one_of(state: &State, users: &[UserId]) -> String {
    let names = users.iter().map(|user| state.user_name(*user)).filter(|name| !name.is_empty());
    names.collect::<Vec<_>>().join(" or ")
}

fn set_aside(array: v1::Job, id: JobId, index: u32, result: Option<v1::Result>) -> v1::Job {
    // An array's start estimate is for its next task.
    let is_next = array.array.is_some_and(|progress| progress.next_index == index);
    let mut task = v1::Job { id: id.0, array_job_id: array.id, array_index: index, array: None, ..array };
    (task.cancelled_indexes, task.held_indexes, task.unstarted_indexes) = Default::default();
    if let Some(spec) = &mut task.spec {
        spec.array = None;
        let attached = spec.body.as_ref().and_then(|body| body.attached.as_ref());
        let item = attached.and_then(|attached| attached.items.split('\n').nth(index as usize));
        task.item = item.unwrap_or_default().to_owned();
    }
    if !is_next {
        task.latest_start_unix_ms = 0;
    }
    task.result = result;
    task.state = task.result.as_ref().map_or("PENDING", |result| &result.outcome).to_owned();
    if task.result.is_some() {
        // The array's reason and start are about the tasks that still wait.
        (task.reason, task.reason_code, task.latest_start_unix_ms) = Default::default();
        task.lost_nodes.clear();
    }
    task
}

/// A job that is only in history, with its command.
pub fn archived(state: &State, reader: Option<&Person>, row: &HistoryRow, body: &Body) -> v1::Job {
    let mut shown = shown(state, reader, row.id, &row.job, Some(body), row.task.as_ref().map(|task| &task.value));
    let outcome = row.job.value.ended.as_ref().map(|end| enum_names::outcome(end.outcome)).unwrap_or("PENDING");
    shown.state = outcome.to_owned();
    shown.attempt = row.task.as_ref().map(|task| task.value.attempt).unwrap_or_default();
    shown
}

/// The fields that do not depend on a live lease.
fn shown(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    job: &Versioned<Job>,
    body: Option<&Body>,
    task: Option<&Task>,
) -> v1::Job {
    let seen = state.redacted(reader.map(|person| person.reader_of(id)), (id, &job.value), body, task);
    let (record, task) = (&*seen.job, seen.task.as_deref());
    let mod_revision =
        state.tasks.get(&TaskKey::only(id)).map(|task| task.mod_rev).unwrap_or_default().max(job.mod_rev);
    let indexes = |numbers: fn(&Array, &Progress) -> Vec<(u32, u32)>| {
        let of = |(array, progress): (&Array, &Progress)| spec::ranges(&array.indexes_of(&numbers(array, progress)));
        record.array().map(of).unwrap_or_default()
    };
    let item = record.element().and_then(|element| seen.body.as_deref()?.attached.as_ref()?.item(element.index));
    let image_pin = seen.body.as_deref().and_then(|body| body.image_pin.as_deref());
    let managed = state.checkpoints.get(&id).filter(|_| !seen.is_partial);
    let mut warnings = managed.map(|set| checkpoints::view::warnings(state, id, set)).unwrap_or_default();
    let restarted = task.filter(|task| task.attempt > 1 && !seen.is_partial);
    warnings.extend(restarted.and_then(|task| checkpoints::persist::left_files_notice(state, id, task.attempt)));
    let copies = managed.zip(task).map_or_else(Default::default, |(set, task)| {
        checkpoints::persist::copies_to_fetch(state, id, set, &task.attempts.iter().collect::<Vec<_>>())
    });
    v1::Job {
        id: id.0,
        item: item.unwrap_or_default().to_owned(),
        spec: Some(spec::shown(state, record, seen.body.as_deref())),
        user: user_name(state, record.user),
        result: result(state, record, task),
        attempts: task.map(|task| task.attempts.iter().map(|row| attempt(state, row)).collect()).unwrap_or_default(),
        submitted_unix_ms: record.submitted_wall_ms,
        ended_unix_ms: record.ended.as_ref().map(|end| end.wall_ms).unwrap_or_default(),
        ended_clock_ms: record.ended.as_ref().map(|end| end.real_ms()).unwrap_or_default(),
        retries_used: task.map(|task| u32::from(task.used.retries)).unwrap_or_default(),
        held_gpu_ms: (state.meta.level >= 4).then(|| task.map_or(0, |task| state.job_gpu_ms(record, task))),
        create_revision: job.create_rev.0,
        mod_revision: mod_revision.0,
        checkpoint: task.and_then(|task| task.checkpoint.as_deref()).map(checkpoint),
        checkpoint_snapshots: managed.map(|set| checkpoints::view::versions(state, set)).unwrap_or_default(),
        checkpoint_warnings: warnings,
        persisted_copies: copies.current,
        stale_copies: copies.stale,
        removals: state
            .removals_of(id, record)
            .filter(|_| !seen.is_partial)
            .map(checkpoints::removals::shown)
            .collect(),
        made_room: task.map(|task| u32::from(task.displaced) + u32::from(task.had.given)).unwrap_or_default(),
        request_id: record.request.map(|id| id.to_string()).unwrap_or_default(),
        service: record.service().unwrap_or_default().to_owned(),
        notes: notes::shown(record, state.notes_of(record), seen.is_partial),
        top_by: record.push().map(|push| push.by.clone()).unwrap_or_default(),
        image_digest: image_pin.map(|pin| pin.digest_or_id().to_owned()).unwrap_or_default(),
        again_of: record.spec.again_of().0,
        lent: record.loan().map(|loan| v1::Lent {
            cluster: loan.cluster.clone(),
            job_id: loan.guest.0,
            since_unix_ms: loan.lent_wall_ms,
            is_unsure: state.partners.get(&loan.cluster).is_some_and(|partner| partner.generation > loan.to_generation),
        }),
        loan_remark: record.lending().map(|lending| lending.remark.clone()).unwrap_or_default(),
        home: record.origin().map(home).unwrap_or_default(),
        array_job_id: record.element().map_or(0, |element| element.array.0),
        array_index: record.element().map_or(0, |element| element.index),
        array: record.array().map(|(array, progress)| array_progress(array, progress)),
        cancelled_indexes: indexes(|_, progress| progress.cancelled.clone()),
        held_indexes: indexes(|_, progress| if progress.rest.is_none() { progress.held.clone() } else { Vec::new() }),
        unstarted_indexes: indexes(|array, progress| match progress.held.is_empty() && progress.released.is_empty() {
            true => Vec::new(),
            false => progress.unstarted(array),
        }),
        is_shared: seen.is_shared,
        details_for: if seen.is_partial {
            abbreviate_names(state.owners_of_job(record.user, record.tenant))
        } else {
            String::new()
        },
        ..Default::default()
    }
}

fn array_progress(array: &Array, progress: &Progress) -> v1::ArrayProgress {
    let [failed, timed_out, cancelled, skipped, succeeded] = progress.ended;
    let (tasks, left, open) = (array.tasks(), progress.left(array), progress.open);
    let first_held = || array.index_of(progress.held.first()?.0);
    let next_index =
        array.index_of(progress.next_number()).or_else(first_held).filter(|_| left > 0).unwrap_or_default();
    let never_started = if progress.rest.is_some() { tasks.saturating_sub(progress.begun) } else { 0 };
    v1::ArrayProgress { tasks, left, next_index, open, succeeded, failed, timed_out, cancelled, skipped, never_started }
}

fn checkpoint(it: &Checkpoint) -> v1::Checkpoint {
    v1::Checkpoint { path: it.path.clone(), attempt: it.attempt, step: it.step, clock_ms: it.clock_ms }
}

/// A job that ended before its first attempt has an outcome, and perhaps no task.
fn result(state: &State, job: &Job, task: Option<&Task>) -> Option<v1::Result> {
    let cancelled_by = |outcome: TaskOutcome, cause: Option<EndCause>| match (outcome, cause, job.stop()) {
        (TaskOutcome::Cancelled, None, Some(stop)) => user_name(state, stop.by),
        // A cancel of the array had not reached the task yet.
        (TaskOutcome::Cancelled, None, None) => {
            let users = state.array_of(job).map(|array| array.task_cancelled_by(false));
            one_of(state, &users.unwrap_or_default())
        }
        _ => String::new(),
    };
    if let Some(result) = task.and_then(|task| task.result.as_ref()) {
        return Some(v1::Result {
            outcome: enum_names::outcome(result.outcome).to_owned(),
            token: result.token.unwrap_or_default().0,
            attempt: result.attempt,
            exit: result.exit.map(exit),
            has_exit: result.exit.is_some(),
            revision: result.rev.0,
            unix_ms: result.wall_ms,
            cause: result.cause.map(|cause| cause.name().to_owned()).unwrap_or_default(),
            parent_id: result.cause.and_then(EndCause::parent).unwrap_or_default().0,
            cancelled_by: cancelled_by(result.outcome, result.cause),
        });
    }
    let end = job.ended.as_ref()?;
    let outcome = enum_names::outcome(end.outcome).to_owned();
    let cancelled_by = cancelled_by(end.outcome, None);
    Some(v1::Result { outcome, unix_ms: end.wall_ms, cancelled_by, ..Default::default() })
}

fn attempt(state: &State, row: &AttemptRow) -> v1::Attempt {
    v1::Attempt {
        attempt: row.attempt,
        token: row.token.0,
        verdict: row.verdict.name().to_owned(),
        exit: row.exit.map(exit),
        has_exit: row.exit.is_some(),
        nodes: state.machines_of(row),
        granted_clock_ms: row.granted_ms,
        started_clock_ms: row.started_ms.unwrap_or_default(),
        ended_clock_ms: row.ended_ms,
        text: row.text.clone(),
        preemptor_id: row.preemptor.unwrap_or_default().0,
        lost_gpu_ms: row.lost_gpu_ms,
        gpu_milli: row.gpu_milli,
        cores: row.cores_and_mem_mib.0,
        mem_mib: row.cores_and_mem_mib.1,
        peak_mem_mib: row.consumed.peak_mib,
        cpu_ms: row.consumed.cpu_ms,
        system_cpu_ms: row.consumed.system_cpu_ms,
        cause: row.cause().map(|cause| cause.name().to_owned()).unwrap_or_default(),
        gpu_busy_pct: row.consumed.gpus.busy_pct(),
        peak_gpu_mem_mib: row.consumed.gpus.peak_mib,
        oom_killed_rank: row.consumed.oom_killed,
    }
}

pub fn exit(exit: Exit) -> v1::Exit {
    v1::Exit { code: exit.code, signal: u32::from(exit.signal) }
}

fn live_lease<'a>(state: &'a State, task: &Task) -> Option<(u64, &'a Lease)> {
    let Phase::Leased { token } = task.phase else { return None };
    Some((token.0, &state.leases.get(&token)?.value))
}

fn placed(state: &State, part: &Part) -> Option<v1::PlacedPart> {
    let node = &state.nodes.get(&part.node)?.value;
    Some(v1::PlacedPart {
        node_id: part.node.0,
        node: node.name.clone(),
        address: node.address.clone(),
        gpu_uuids: gpu_uuids(node, part),
        gpu_share_milli: part.share_milli().into(),
        gpu_mem_limit_mib: part.gpu_mem_limit_mib(node),
        gpu_slots: part.gpu_order.iter().map(|slot| u32::from(*slot)).collect(),
        first_rank: part.first_rank,
        ranks: u32::from(part.ranks),
        cores: part.cores_by_numa.iter().map(|cores| u32::from(*cores)).sum(),
        mem_mib: part.mem_mib,
        state: enum_names::part_state(part.state).to_owned(),
        devices: device_numbers(&part.devices),
    })
}

pub fn device_numbers(devices: &Devices) -> HashMap<String, v1::DeviceNumbers> {
    let shown = |(of, bits): (&str, u64)| (of.to_owned(), v1::DeviceNumbers { numbers: numbers(bits).collect() });
    devices.iter().map(shown).collect()
}

/// One line for each part with GPUs: how fast they are connected, by the model that chose them.
fn why(state: &State, lease: &Lease, tables: &BandwidthCache) -> Vec<String> {
    let line = |part: &Part| {
        let node = &state.nodes.get(&part.node)?.value;
        if part.gpus == 0 || part.share.is_some() {
            return None;
        }
        let table = tables.for_class(state.classes.get(&node.class)?);
        let text = predict(&table, part.gpus).text;
        let network = match (lease.parts.len(), network_mbps(&table, part.gpus)) {
            (1, _) | (_, 0) => String::new(),
            (_, mbps) => format!("; {} to the other machines", gbps(mbps)),
        };
        Some(format!("{}: {text}{network}", node.name))
    };
    lease.parts.iter().filter_map(line).collect()
}

/// Wall time of a start; 0 if unknown.
pub(super) fn start_unix_ms(state: &State, start: Start) -> i64 {
    match start {
        Start::Now => state.meta.wall_ms,
        Start::At(at_ms) => unix_ms(state, at_ms),
        Start::Unknown => 0,
    }
}

/// Wall time of a cluster time, by the present difference of the two clocks.
pub fn unix_ms(state: &State, at_ms: u64) -> i64 {
    let ahead = i128::from(at_ms) - i128::from(state.meta.clock_ms);
    i64::try_from(i128::from(state.meta.wall_ms) + ahead).unwrap_or(i64::MAX)
}
