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
use statemachine::rules::caps::{QuotaHit, Resource};
use statemachine::{GpuTypeId, JobId, State, TaskKey, UserId};

use super::notes;
use crate::api::{causes, enum_names, spec};
use crate::auth::authenticate::Person;
use crate::files::{removals, versions};
use crate::leader::agents::desired_set::gpu_uuids;

pub fn user_name(state: &State, user: UserId) -> String {
    state.user_name(user).to_owned()
}

pub fn gpu_type_name(state: &State, id: GpuTypeId) -> String {
    state.gpu_type_name(id).to_owned()
}

/// A job in memory, as `reader` may see it. If it waits, the planner gives the reason.
pub fn live_job(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    live_job_with_body(state, reader, id, state.body(id), reasons, tables)
}

/// Like [`live_job`], but the caller chooses whether to include the body.
pub fn live_job_with_body(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    body: Option<&Body>,
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    job_in_memory(state, reader, id, body, reasons, tables).map(with_holds_in_reason)
}

fn with_holds_in_reason(mut job: v1::Job) -> v1::Job {
    notes::extend_reason(&mut job.reason, &job.reason_code, &job.notes);
    job
}

/// Like [`live_job_with_body`], without the notes of holds in its reason.
fn job_in_memory(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    body: Option<&Body>,
    reasons: &mut Explainer<'_>,
    tables: &BandwidthCache,
) -> Option<v1::Job> {
    let job = state.jobs.get(&id)?;
    let status = state.job_view(id)?.task;
    let task = state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
    let mut view = recorded_fields(state, reader, id, job, body, task);
    view.state = status.state.name().to_owned();
    view.ending = status.ending.map(|kind| kind.name().to_owned()).unwrap_or_default();
    view.attempt = status.attempt;
    let has_unstarted_tasks = job.value.array().is_some_and(|(array, progress)| progress.left(array) > 0);
    if has_unstarted_tasks || matches!(status.state, ShownState::Pending | ShownState::Retrying) {
        let front = state.front_task(id);
        if let Some(reason) = reasons.reason_for(front) {
            set_pending_reason(&mut view, &reason);
        }
        view.latest_start_unix_ms = start_unix_ms(state, reasons.start_of(front));
    }
    if let Some((token, lease)) = task.and_then(|task| live_lease(state, task)) {
        view.token = token;
        set_lease_fields(&mut view, state, lease, tables);
    } else if let Some(loan) = job.value.loan()
        && let Some(live) = &loan.live
    {
        view.token = loan.token(live.attempt).0;
        view.started_clock_ms = live.started_ms.unwrap_or_default();
        view.parts = remote_parts(id, &job.value, &loan.cluster, live);
    }
    Some(view)
}

fn set_pending_reason(view: &mut v1::Job, reason: &Reason) {
    view.reason = reason.to_string();
    view.reason_code = reason.code().to_owned();
    match reason {
        Reason::LostNodes { nodes, .. } => view.lost_nodes.clone_from(nodes),
        Reason::Quota { hit, .. } => view.set_quota_limit(quota_limit(hit)),
        Reason::RestoreUnconfirmed => view.set_restore_hold(v1::RestoreHold::Unconfirmed),
        _ if reason.awaits_reports_after_restore() => view.set_restore_hold(v1::RestoreHold::Unreported),
        _ => {}
    }
}

fn set_lease_fields(view: &mut v1::Job, state: &State, lease: &Lease, tables: &BandwidthCache) {
    let id = JobId(view.id);
    if lease.verdict.is_none() {
        view.stalled_since_unix_ms = lease.stalled_since_wall_ms;
    }
    view.started_clock_ms = lease.began_ms().unwrap_or_default();
    view.parts = lease.parts.iter().filter_map(|part| placed_part(state, part)).collect();
    view.placement_why = lease.parts.iter().filter_map(|part| describe_bandwidth(state, lease, part, tables)).collect();
    if !lease.amounts.blocked_milli.is_empty() {
        view.charged_gpu_milli = lease.amounts.charged_milli();
    }
    view.idle_warning = lease.idle_notice().unwrap_or_default();
    if let Some(server) = &lease.server {
        let url = state.available_server(id).map(|server| server.url()).unwrap_or_default();
        view.server = Some(v1::JobServer {
            ready: !url.is_empty(),
            url,
            port: server.port.into(),
            status: state.server_status(id),
        });
    }
    // The spec has the image only if the reader may know it.
    let image = view.spec.as_ref().map_or("", |spec| &spec.image);
    if let Some(status) = pull_status(state, lease, image) {
        view.reason = status;
        view.reason_code = PULLING.to_owned();
    }
}

fn quota_limit(hit: &QuotaHit) -> v1::QuotaLimit {
    match hit.what {
        Resource::Gpus | Resource::GpusOf(_) if hit.account.is_shared() => v1::QuotaLimit::Gpus,
        Resource::Gpus | Resource::GpusOf(_) => v1::QuotaLimit::GpusPerUser,
        Resource::Cores => v1::QuotaLimit::Cores,
        Resource::MemMib => v1::QuotaLimit::Memory,
        Resource::Jobs => v1::QuotaLimit::JobsPerUser,
    }
}

fn remote_parts(id: JobId, job: &Job, cluster: &str, live: &RemoteAttempt) -> Vec<v1::PlacedPart> {
    let ranks = u32::from(job.spec.shape.ranks_per_node);
    let state = if live.started_ms.is_some() { PartState::Started } else { PartState::Held };
    let gpu_share_milli = if job.spec.shape.gpu_share().is_some() { live.granted_milli(&job.spec) } else { 0 };
    let mut parts = Vec::new();
    for (nth, (name, slots)) in live.nodes.iter().enumerate() {
        parts.push(v1::PlacedPart {
            node: remote_node_name(cluster, name),
            address: proto::abroad::address(id.0, nth),
            gpu_slots: slots.iter().map(|slot| u32::from(*slot)).collect(),
            gpu_share_milli,
            first_rank: nth as u32 * ranks,
            ranks,
            state: enum_names::part_state(state).to_owned(),
            ..Default::default()
        });
    }
    parts
}

/// A guest's name at its home, such as `munich/4711`.
pub fn name_at_home(origin: &Origin) -> String {
    format!("{}/{}", origin.cluster, origin.job)
}

/// "pulling debian:12 on n1", while nodes fetch the image of the attempt's job. `image`: empty if the reader may not know it.
pub fn pull_status(state: &State, lease: &Lease, image: &str) -> Option<String> {
    let nodes = abbreviate_names(lease.fetch.nodes.iter().map(|node| state.node_name(*node)));
    if nodes.is_empty() {
        return None;
    }
    let body = state.body(lease.task.job);
    let mut pulled = Vec::new();
    if body.is_some_and(|body| body.upload.is_some()) {
        pulled.push("its upload");
    }
    if body.is_some_and(|body| !body.inputs.is_empty()) {
        pulled.push("its inputs");
    }
    if state.checkpoints.get(&lease.task.job).is_some_and(|set| set.restore.is_some()) {
        pulled.push("its checkpoint");
    }
    if !image.is_empty() {
        pulled.push(image);
    }
    if pulled.is_empty() {
        // Agents report a long wait for their checks like a pull.
        if body.is_none_or(|body| body.container.image.is_empty()) {
            return Some(format!("waiting for the health checks on {nodes}"));
        }
        pulled.push("its image");
    }
    Some(format!("pulling {} on {nodes}", pulled.join(" and ")))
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
    let record = &state.jobs.get(&array)?.value;
    let number = record.array().and_then(|(tasks, _)| tasks.nth_of(index));
    let result = number.and_then(|number| unstarted_result(state, record, number));
    let array_view = job_in_memory(state, reader, array, state.body(array), reasons, tables)?;
    let mut task = task_of_array(array_view, id, index, result);
    task.notes = notes::of(state, reader, id);
    if state.is_held_unstarted(id) {
        task.set_restore_hold(v1::RestoreHold::Unspecified);
        set_pending_reason(&mut task, &Reason::held_by_user());
        task.latest_start_unix_ms = 0;
        if let Some(spec) = &mut task.spec {
            spec.hold = true;
        }
    }
    Some(with_holds_in_reason(task))
}

/// Like [`unstarted_task`], for an array that is only in history.
pub fn archived_unstarted_task(state: &State, reader: Option<&Person>, id: JobId, row: &HistoryRow) -> Option<v1::Job> {
    let (array, _) = row.job.value.array()?;
    let number = u32::try_from(id.0.checked_sub(row.id.nth_task(0).0)?).ok()?;
    let index = array.index_of(number)?;
    let result = unstarted_result(state, &row.job.value, number)?;
    let task = task_of_array(archived_job(state, reader, row, &row.body), id, index, Some(result));
    let notes = notes::shown(&row.job.value, row.job.value.notes_of_unstarted(number), !task.details_for.is_empty());
    Some(v1::Job { notes, ..task })
}

/// The result of an array task that never became a job; `None` while it may still start.
fn unstarted_result(state: &State, array: &Job, number: u32) -> Option<v1::Result> {
    let (_, progress) = array.array()?;
    let (outcome, cause) = progress.end_of(number)?;
    let users = if outcome == TaskOutcome::Cancelled && cause.is_none() {
        array.task_cancelled_by(progress.is_cancelled(number))
    } else {
        Vec::new()
    };
    Some(v1::Result {
        outcome: enum_names::outcome(outcome).to_owned(),
        cause: cause.map(|cause| cause.name().to_owned()).unwrap_or_default(),
        parent_id: cause.and_then(EndCause::parent).unwrap_or_default().0,
        cancelled_by: join_user_names(state, &users),
        ..Default::default()
    })
}

/// `ann`, `ann or bob`.
fn join_user_names(state: &State, users: &[UserId]) -> String {
    let names = users.iter().map(|user| state.user_name(*user)).filter(|name| !name.is_empty());
    names.collect::<Vec<_>>().join(" or ")
}

/// Turns the view of an array into that of one of its unstarted tasks.
fn task_of_array(array: v1::Job, id: JobId, index: u32, result: Option<v1::Result>) -> v1::Job {
    // An array's start estimate is for its next task.
    let is_next = array.array.is_some_and(|progress| progress.next_index == index);
    let mut task = v1::Job { id: id.0, array_job_id: array.id, array_index: index, array: None, ..array };
    task.cancelled_indexes.clear();
    task.held_indexes.clear();
    task.unstarted_indexes.clear();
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
        task.reason.clear();
        task.reason_code.clear();
        task.set_restore_hold(v1::RestoreHold::Unspecified);
        task.latest_start_unix_ms = 0;
        task.lost_nodes.clear();
    }
    task
}

/// A job that is only in history, with its command.
pub fn archived_job(state: &State, reader: Option<&Person>, row: &HistoryRow, body: &Body) -> v1::Job {
    let mut view =
        recorded_fields(state, reader, row.id, &row.job, Some(body), row.task.as_ref().map(|task| &task.value));
    let outcome = row.job.value.ended.as_ref().map(|end| enum_names::outcome(end.outcome)).unwrap_or("PENDING");
    view.state = outcome.to_owned();
    view.attempt = row.task.as_ref().map(|task| task.value.attempt).unwrap_or_default();
    view
}

/// The fields that do not depend on a live lease.
fn recorded_fields(
    state: &State,
    reader: Option<&Person>,
    id: JobId,
    job: &Versioned<Job>,
    body: Option<&Body>,
    task: Option<&Task>,
) -> v1::Job {
    let seen = state.redacted(reader.map(|person| person.reader_of(id)), (id, &job.value), body, task);
    let record = &*seen.job;
    let task = seen.task.as_deref();
    let mod_revision =
        state.tasks.get(&TaskKey::only(id)).map(|task| task.mod_rev).unwrap_or_default().max(job.mod_rev);
    let item = record.element().and_then(|element| seen.body.as_deref()?.attached.as_ref()?.item(element.index));
    let image_pin = seen.body.as_deref().and_then(|body| body.image_pin.as_deref());
    let mut view = v1::Job {
        id: id.0,
        item: item.unwrap_or_default().to_owned(),
        spec: Some(spec::shown(state, record, seen.body.as_deref())),
        user: user_name(state, record.user),
        result: result_view(state, record, task),
        attempts: task
            .map(|task| task.attempts.iter().map(|row| attempt_view(state, row)).collect())
            .unwrap_or_default(),
        submitted_unix_ms: record.submitted_wall_ms,
        ended_unix_ms: record.ended.as_ref().map(|end| end.wall_ms).unwrap_or_default(),
        ended_clock_ms: record.ended.as_ref().map(|end| end.real_ms()).unwrap_or_default(),
        retries_used: task.map(|task| u32::from(task.used.retries)).unwrap_or_default(),
        held_gpu_ms: Some(task.map_or(0, |task| state.job_gpu_ms(record, task))),
        create_revision: job.create_rev.0,
        mod_revision: mod_revision.0,
        checkpoint: task.and_then(|task| task.checkpoint.as_deref()).map(checkpoint_view),
        made_room: task.map(|task| u32::from(task.displaced) + u32::from(task.had.given)).unwrap_or_default(),
        request_id: record.request.map(|id| id.to_string()).unwrap_or_default(),
        service: record.service().unwrap_or_default().to_owned(),
        notes: notes::shown(record, state.notes_of(record), seen.is_partial),
        rules: state.rules_of(record).map(|rule| rule.name.clone()).collect(),
        defaults: crate::api::admin::rules::given_defaults(record),
        top_by: record.push().map(|push| push.by.clone()).unwrap_or_default(),
        image_digest: image_pin.map(|pin| pin.digest_or_id().to_owned()).unwrap_or_default(),
        again_of: record.spec.again_of().0,
        partitions_in_use: state.partitions_in_use(id, record).to_vec(),
        lent: record.loan().map(|loan| v1::Lent {
            cluster: loan.cluster.clone(),
            job_id: loan.guest.0,
            since_unix_ms: loan.lent_wall_ms,
            is_unsure: state.partners.get(&loan.cluster).is_some_and(|partner| partner.generation > loan.to_generation),
        }),
        loan_remark: record.lending().map(|lending| lending.remark.clone()).unwrap_or_default(),
        home: record.origin().map(name_at_home).unwrap_or_default(),
        array_job_id: record.element().map_or(0, |element| element.array.0),
        array_index: record.element().map_or(0, |element| element.index),
        is_shared: seen.is_shared,
        ..Default::default()
    };
    if let Some((array, progress)) = record.array() {
        set_array_fields(&mut view, array, progress);
    }
    if seen.is_partial {
        view.details_for = abbreviate_names(state.owners_of_job(record.user, record.tenant));
    } else {
        set_file_fields(&mut view, state, record, task);
    }
    view
}

fn set_array_fields(view: &mut v1::Job, array: &Array, progress: &Progress) {
    view.array = Some(array_progress(array, progress));
    view.cancelled_indexes = spec::ranges(&array.indexes_of(&progress.cancelled));
    if progress.rest.is_none() {
        view.held_indexes = spec::ranges(&array.indexes_of(&progress.held));
    }
    // Otherwise tasks start in order, and the progress tells which have not.
    if !progress.held.is_empty() || !progress.released.is_empty() {
        view.unstarted_indexes = spec::ranges(&array.indexes_of(&progress.unstarted(array)));
    }
}

/// Managed checkpoints, copies and removals. These name files, so not every reader gets them.
fn set_file_fields(view: &mut v1::Job, state: &State, job: &Job, task: Option<&Task>) {
    let id = JobId(view.id);
    if let Some(set) = state.checkpoints.get(&id) {
        view.checkpoint_snapshots = versions::view::versions(state, set);
        view.checkpoint_warnings = versions::view::warnings(state, id, set);
        view.has_unsaved_files = set.is_unsaved;
    }
    if let Some((set, task)) = versions::persist::set_to_fetch(state, id).zip(task) {
        let attempts: Vec<&AttemptRow> = task.attempts.iter().collect();
        let copies = versions::persist::copies_to_fetch(state, id, set, &attempts);
        view.persisted_copies = copies.current;
        view.stale_copies = copies.stale;
    }
    if let Some(task) = task
        && task.attempt > 1
    {
        view.checkpoint_warnings.extend(versions::persist::left_files_notice(state, id, task.attempt));
    }
    view.keep_files_ms = crate::files::retention::cluster_keep_ms(state).unwrap_or(0);
    view.has_reader = job.ended.is_some() && state.is_pinned_input(id);
    view.removals = state.removals_of(id, job).map(removals::shown).collect();
}

fn array_progress(array: &Array, progress: &Progress) -> v1::ArrayProgress {
    let [failed, timed_out, cancelled, skipped, succeeded] = progress.ended;
    let tasks = array.tasks();
    let left = progress.left(array);
    let open = progress.open;
    let next_index = if left > 0 { next_index(array, progress).unwrap_or_default() } else { 0 };
    let never_started = if progress.rest.is_some() { tasks.saturating_sub(progress.begun) } else { 0 };
    v1::ArrayProgress { tasks, left, next_index, open, succeeded, failed, timed_out, cancelled, skipped, never_started }
}

/// The index of the task that starts next. Once only held tasks are left, it is the first of these.
fn next_index(array: &Array, progress: &Progress) -> Option<u32> {
    array.index_of(progress.next_number()).or_else(|| array.index_of(progress.held.first()?.0))
}

fn checkpoint_view(checkpoint: &Checkpoint) -> v1::Checkpoint {
    v1::Checkpoint {
        path: checkpoint.path.clone(),
        attempt: checkpoint.attempt,
        step: checkpoint.step,
        clock_ms: checkpoint.clock_ms,
    }
}

/// A job that ended before its first attempt has an outcome, and perhaps no task.
fn result_view(state: &State, job: &Job, task: Option<&Task>) -> Option<v1::Result> {
    if let Some(result) = task.and_then(|task| task.result.as_ref()) {
        return Some(v1::Result {
            outcome: enum_names::outcome(result.outcome).to_owned(),
            token: result.token.unwrap_or_default().0,
            attempt: result.attempt,
            exit: result.exit.map(exit_view),
            has_exit: result.exit.is_some(),
            revision: result.rev.0,
            unix_ms: result.wall_ms,
            cause: result.cause.map(|cause| cause.name().to_owned()).unwrap_or_default(),
            parent_id: result.cause.and_then(EndCause::parent).unwrap_or_default().0,
            cancelled_by: cancelled_by(state, job, result.outcome, result.cause),
        });
    }
    let end = job.ended.as_ref()?;
    let outcome = enum_names::outcome(end.outcome).to_owned();
    let cancelled_by = cancelled_by(state, job, end.outcome, None);
    Some(v1::Result { outcome, unix_ms: end.wall_ms, cancelled_by, ..Default::default() })
}

/// Who cancelled the job; empty if no user did.
fn cancelled_by(state: &State, job: &Job, outcome: TaskOutcome, cause: Option<EndCause>) -> String {
    if outcome != TaskOutcome::Cancelled || cause.is_some() {
        return String::new();
    }
    if let Some(stop) = job.stop() {
        return user_name(state, stop.by);
    }
    // A cancel of the array had not reached the task yet.
    let users = state.array_of(job).map(|array| array.task_cancelled_by(false));
    join_user_names(state, &users.unwrap_or_default())
}

pub fn attempt_view(state: &State, row: &AttemptRow) -> v1::Attempt {
    let mut attempt = v1::Attempt {
        attempt: row.attempt,
        token: row.token.0,
        verdict: row.verdict.name().to_owned(),
        exit: row.exit.map(exit_view),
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
        ..Default::default()
    };
    causes::set_verdict_cause(&mut attempt, row.verdict_cause());
    attempt.used = node_uses(&row.consumed.parts, &attempt.nodes);
    attempt
}

fn node_uses(parts: &[PartUse], nodes: &[String]) -> Vec<v1::NodeUse> {
    let gpu_use = |gpu: &GpuLoad| v1::GpuUse {
        slot: gpu.slot.into(),
        samples: gpu.samples,
        mean_busy_pct: gpu.mean_pct.into(),
        peak_busy_pct: gpu.peak_pct.into(),
        peak_mem_mib: gpu.peak_mib.into(),
    };
    let mut parts = Vec::from_iter(parts);
    parts.sort_by_key(|part| part.position);
    let node_use = |part: &PartUse| v1::NodeUse {
        node: nodes.get(part.position as usize).cloned().unwrap_or_default(),
        cores: part.cores,
        mem_mib: part.mem_mib,
        cpu_ms: part.cpu_ms,
        peak_mem_mib: part.peak_mib,
        gpus: part.gpus.iter().map(gpu_use).collect(),
    };
    parts.into_iter().map(node_use).collect()
}

pub fn exit_view(exit: Exit) -> v1::Exit {
    v1::Exit { code: exit.code, signal: u32::from(exit.signal) }
}

fn live_lease<'a>(state: &'a State, task: &Task) -> Option<(u64, &'a Lease)> {
    let Phase::Leased { token } = task.phase else { return None };
    Some((token.0, &state.leases.get(&token)?.value))
}

fn placed_part(state: &State, part: &Part) -> Option<v1::PlacedPart> {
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
    devices
        .iter()
        .map(|(kind, bits)| (kind.to_owned(), v1::DeviceNumbers { numbers: numbers(bits).collect() }))
        .collect()
}

/// How fast the part's GPUs are connected, by the model that chose them.
fn describe_bandwidth(state: &State, lease: &Lease, part: &Part, tables: &BandwidthCache) -> Option<String> {
    if part.gpus == 0 || part.share.is_some() {
        return None;
    }
    let node = &state.nodes.get(&part.node)?.value;
    let table = tables.for_class(state.classes.get(&node.class)?);
    let within_node = format!("{}: {}", node.name, predict(&table, part.gpus).text);
    let mbps = network_mbps(&table, part.gpus);
    if lease.parts.len() == 1 || mbps == 0 {
        return Some(within_node);
    }
    Some(format!("{within_node}; {} to the other machines", gbps(mbps)))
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
