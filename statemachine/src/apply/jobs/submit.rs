//! SubmitJob: creates the job and puts it in its queue.
//!
//! Refuses TENANT_UNKNOWN, TENANT_DENIED, QUEUE_UNKNOWN, DEPENDENCY_UNKNOWN, DEADLINE_TOO_SOON, QUOTA_PENDING, RULE_REFUSED,
//! PRIORITY_UNKNOWN, PRIORITY_DENIED, RESERVATION_UNKNOWN and RESERVATION_DENIED; NOT_FOUND (a node, partition, device or
//! license); INVALID_SPEC with all wrong fields at once; NEVER_FITS if no node within the limits could hold the job
//! (whether or not a present one can); STATE_FULL. Emits JobSubmitted and the job's first state.

use std::collections::{BTreeMap, BTreeSet};

use vocabulary::Cause;

use super::{dependencies, ready_dependencies};
use crate::apply::cluster::{license, tenant};
use crate::apply::federation::job_policy;
use crate::apply::nodes::reservation;
use crate::apply::{calendar, interning};
use crate::command::context::Ctx;
use crate::command::{Code, Rejection, Reply, SubmitJob};
use crate::event::Change;
use crate::id::*;
use crate::jobs::servers::probe_path_error;
use crate::jobs::transition::Trigger;
use crate::nodes::fit::MAX_GPUS;
use crate::nodes::prerequisites::require_account;
use crate::record::*;
use crate::rules::JobKind;
use crate::rules::admission::Applicant;
use crate::rules::caps::CapKey;
use crate::settings::Settings;
use crate::spec::{After, HostResources, MAX_LIMIT_MS, MAX_NICE, Retry, Shape};
use crate::state::State;

/// GPU types that a job may name, in order of preference.
pub const MAX_GPU_TYPES: usize = 4;
/// Arguments, and environment variables, of one body; bounds the cost of empty strings.
const MAX_BODY_STRINGS: usize = 4_096;
/// Mounts of a job's container.
const MAX_MOUNTS: usize = 64;
/// Ids from 2^48 on are reserved for jobs of other clusters.
const MAX_JOB: u64 = 1 << 48;
/// Processes of a job on one node.
pub const MAX_RANKS_PER_NODE: u16 = 1_024;
/// Retries of a job after failures of its own.
pub const MAX_RETRIES: u16 = 1_000;
/// Longest backoff of a retry: a week.
const MAX_BACKOFF_MS: u64 = 7 * 24 * 3_600_000;
/// The classic signals. A process can't catch SIGKILL and SIGSTOP.
pub const MAX_SIGNAL: u8 = 31;
const UNCATCHABLE: [u8; 2] = [9, 19];
/// A gang's placement must fit in one command: the log's limit for it, and the bytes of a part without GPUs.
const MAX_PLACEMENT_BYTES: u32 = 300_000;
const PART_BYTES: u32 = 32;
/// The most bytes of one type of device in a part.
const MAX_DEVICE_BYTES: u32 = 90;
const MULTIPLIER_RANGE: std::ops::RangeInclusive<u32> = 1_000..=100_000;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, submit: Box<SubmitJob>) -> Result<Reply, Rejection> {
    let tenant = tenant::find(state, &submit.tenant)?;
    // Joining a team is no revocation, so it must not end a service that its user deployed while unlisted.
    if !(ctx.starts_instance && state.takes_unlisted_users(tenant)) {
        tenant::check_member(state, ctx.actor, tenant)?;
    }
    let queue = find_queue(state, &submit.queue)?;
    check_submission_fields(state, &submit)?;
    check_room(state, &submit)?;
    let kind = ctx.job_kind.unwrap_or_else(|| JobKind::of_body(&submit.body));
    let applicant = admit(state, ctx.actor, kind, tenant, &submit)?;
    let applied = applicant.applied_rules();
    let Applicant { mut spec, gpu_types, .. } = applicant;
    state.gpu_types_left(gpu_types.iter().map(String::as_str), interning::GPU_TYPES_RESERVED_FOR_NODES)?;
    // A user who is new has no ID yet, and no jobs.
    let user = state.index.user_by_name.get(ctx.actor).copied().unwrap_or(UserId(state.meta.next_user));
    state.check_pending(ctx.actor, CapKey { tenant, user, rules: applied.capped }, None)?;
    license::split_licenses_from_devices(state, &mut spec)?;
    spec.lease_ttl_ms = lease_ttl_ms(state, &spec);
    state.cap_nice(state.is_at_least(Role::Operator, ctx.actor), &mut spec);
    spec.shape.host = host_resources(state, &spec.shape);
    reservation::check_submission(state, ctx.actor, tenant, &spec)?;
    calendar::check_deadline(state, &spec)?;
    let parents = dependencies::check_parents(state, &spec)?;
    state.check_run(&spec, &submit.body)?;
    ready_dependencies::reset_selector(&mut spec, !submit.body.ready.is_empty());

    let id = JobId(state.meta.next_job);
    // An array's tasks get the ids after its own.
    let tasks = spec.array().map_or(0, |array| u64::from(array.tasks()));
    state.meta.next_job = id.0.saturating_add(1).saturating_add(tasks);
    state.resolve_gpu_types(&mut spec.shape, &gpu_types);
    if state.meta.level >= 7 || state.has_restricted_partitions() {
        state.record_partition_access(tenant, &mut spec);
    }
    spec.shape.nodes = state.nodes_for_good(&spec);
    if state.is_lacked(ctx.actor) {
        require_account(&mut spec.shape, ctx.actor);
    }
    state.keep_to_directory(&mut spec.shape, &submit.body);
    let paced = (parents.paced != 0).then_some(DependencyProgress { parents: parents.paced, freed: 0, due: true });
    let progress = Progress { paced, ..Progress::default() };
    let own = &state.meta.federation;
    let is_elsewhere = spec.federation_policy().is_some_and(|policy| !policy.allows(&own.name, &own.region));
    let is_early = spec.begin_wall_ms() > state.meta.wall_ms;
    let mut job = Job {
        spec,
        tenant,
        user: state.intern_user(ctx.actor),
        queue,
        request: ctx.request,
        submitted_clock_ms: state.meta.clock_ms,
        submitted_wall_ms: state.meta.wall_ms,
        seq: ctx.rev.0,
        // After a restore from a backup, nodes may still run an attempt with this job id.
        holds: Holds {
            launch: false,
            orphan: state.has_orphan(id),
            user: submit.hold,
            begin: is_early,
            after: parents.unmet != 0,
            elsewhere: is_elsewhere,
            ..Holds::default()
        },
        rare: (tasks > 0)
            .then(|| Box::new(JobExtras { role: Some(ArrayRole::Whole(progress)), ..JobExtras::default() })),
        ended: None,
        unmet: parents.unmet,
    };
    job.set_applied_rules(applied);
    job.delay(parents.delayed_wall_ms);
    job.set_gpu_sharing(state.meta.settings.planning.gpu_sharing);
    state.count_submitted(tenant);
    ctx.emit(Change::JobSubmitted { job: id });
    let mut body = submit.body;
    if let Some(upload) = &mut body.upload {
        upload.limits = state.meta.settings.planning.uploads;
    }
    let bytes = u64::try_from(body.size()).unwrap_or(u64::MAX);
    state.change_job(ctx, id, |state, ctx| {
        state.jobs.insert(id, Versioned::new(ctx.rev, job));
        state.index.inputs.extend(body.inputs.iter().map(|input| (input.job, id)));
        state.index.runs.extend(body.continued_run().map(|first| (first, id)));
        state.bodies.insert(id, body);
        state.index.body_bytes = state.index.body_bytes.saturating_add(bytes);
        state.tenants.update(&tenant, |tenant| {
            tenant.live_jobs = tenant.live_jobs.saturating_add(1);
            tenant.body_bytes = tenant.body_bytes.saturating_add(bytes);
        });
        if let Some(parent) = parents.failed {
            state.end_unstarted(ctx, TaskKey::only(id), Trigger::Skip, Some(EndCause::Parent(parent)));
        }
    });
    Ok(Reply::Stored(StoredReply::Job(id)))
}

/// Takes a submission through the site's rules, and gives it its priority.
pub(in crate::apply) fn admit<'a>(
    state: &'a State,
    user: &'a str,
    kind: JobKind,
    tenant: TenantId,
    submit: &SubmitJob,
) -> Result<Applicant<'a>, Rejection> {
    let mut job = Applicant {
        state,
        user,
        tenant,
        kind,
        tasks: submit.spec.array().map_or(1, |array| array.tasks().into()),
        spec: submit.spec.clone(),
        gpu_types: submit.gpu_types.clone(),
        defaults: Vec::new(),
    };
    job.spec.set_class(&submit.priority_class);
    job.fill(&Field::ALL, &submit.job_defaults)?;
    set_priority(&mut job, state.is_at_least(Role::Operator, user), !submit.priority_class.is_empty())?;
    job.check()?;
    // A default may not suit the rest of the request, such as a slice for a process with two GPUs.
    if job.gpu_types != submit.gpu_types || job.spec.shape.cores_per_rank != submit.spec.shape.cores_per_rank {
        check_needs(state, &job.spec, &job.gpu_types)?;
    }
    Ok(job)
}

/// The checks of a submission that the site's job defaults can affect.
pub fn check_submission(state: &State, user: &str, submit: &SubmitJob) -> Result<(), Rejection> {
    let tenant = tenant::find(state, &submit.tenant)?;
    check_submission_fields(state, submit)?;
    let job = admit(state, user, JobKind::of_body(&submit.body), tenant, submit)?;
    reservation::check_submission(state, user, tenant, &job.spec)?;
    calendar::check_deadline(state, &job.spec)
}

/// The checks of a submission that depend on neither its user nor its tenant.
pub fn check_submission_fields(state: &State, submit: &SubmitJob) -> Result<(), Rejection> {
    check_fields(state, submit)?;
    check_shape(&submit.spec.shape, &state.meta.settings)?;
    check_machines(state, &submit.spec.shape)?;
    job_policy::check(state, submit)
}

/// Whether the job's user could submit it with this tenant, shape and time limit. For the suggestions of `ares why`.
pub fn would_accept(state: &State, id: JobId, job: &Job) -> bool {
    let mut applicant = Applicant::of_job(state, id, job);
    let user = applicant.user;
    applicant.fill(&[Field::TimeLimit], &[]).is_ok()
        && applicant.spec.limit_ms == job.spec.limit_ms
        && applicant.check().is_ok()
        && (job.spec.class().is_empty() || applicant.class_value().is_ok())
        && tenant::check_member(state, user, job.tenant).is_ok()
        && check_shape(&job.spec.shape, &state.meta.settings).is_ok()
        && reservation::check_submission(state, user, job.tenant, &job.spec).is_ok()
        && calendar::check_deadline(state, &job.spec).is_ok()
}

/// The nodes that the job names must be known.
fn check_machines(state: &State, shape: &Shape) -> Result<(), Rejection> {
    let Some(selector) = &shape.node_selector else { return Ok(()) };
    let names = selector.only.iter().map(|name| ("nodelist", name));
    let mut names = names.chain(selector.without.iter().map(|name| ("exclude", name)));
    names.find(|(_, name)| !state.index.node_by_name.contains_key(*name)).map_or(Ok(()), |(field, name)| {
        let detail = format!("shape.{field} names {:?}, there is no such node", crate::text::clip(name));
        Err(Rejection::new(Code::NotFound, detail))
    })
}

/// There is only one queue, `default`.
fn find_queue(state: &State, name: &str) -> Result<QueueId, Rejection> {
    const DEFAULT: QueueId = QueueId(0);
    state.queues.get(&DEFAULT).filter(|queue| queue.name == name).map(|_| DEFAULT).ok_or_else(|| {
        Rejection::new(Code::QueueUnknown, format!("queue {name:?} does not exist in this tenant, known: default"))
    })
}

/// From level 6, a GPU job can start with less than its share of the cores or memory that it did not request.
pub(super) fn host_resources(state: &State, shape: &Shape) -> HostResources {
    let takes_a_share = shape.gpus_per_rank > 0 && (shape.cores_per_rank == 0 || shape.mem_mib_per_rank == 0);
    match shape.host {
        HostResources::Whole => HostResources::Whole,
        _ if takes_a_share && state.meta.level >= 6 => HostResources::UpTo,
        _ => HostResources::Exact,
    }
}

/// Gives the job the value of its class, unless it has a number of its own. `names_class`: the class is no default.
pub(super) fn set_priority(job: &mut Applicant<'_>, is_operator: bool, names_class: bool) -> Result<(), Rejection> {
    let own = job.spec.priority;
    if names_class && own != 0 {
        let detail = format!("priority is {own}, must be 0 beside priority_class");
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    if !names_class {
        job.state.check_own_priority(is_operator, own)?;
    }
    if !job.spec.class().is_empty() {
        let value = job.class_value()?;
        if !names_class {
            job.state.check_above_default_class(is_operator, own, value)?;
        }
        // The job's own number orders the queue; `State::preemption_priority` caps it at the class's value.
        job.spec.priority = if own == 0 { value } else { own };
    }
    Ok(())
}

/// The job's own lease, or the site's.
fn lease_ttl_ms(state: &State, spec: &JobSpec) -> u64 {
    if spec.lease_ttl_ms == 0 && state.meta.level >= 2 { state.meta.lease_ms() } else { spec.lease_ttl_ms }
}

fn check_room(state: &State, submit: &SubmitJob) -> Result<(), Rejection> {
    let body = submit.body.size();
    let settings = &state.meta.settings;
    let full = |detail: String| Err(Rejection::new(Code::StateFull, detail));
    let jobs = u64::try_from(state.jobs.len()).unwrap_or(u64::MAX);
    if jobs >= settings.live_jobs {
        return full(format!("{jobs} jobs are in memory, the limit is {}", settings.live_jobs));
    }
    let held = state.index.body_bytes;
    if held.saturating_add(u64::try_from(body).unwrap_or(u64::MAX)) > settings.bodies_bytes {
        let limit = settings.bodies_bytes;
        return full(format!("the bodies in memory hold {held} bytes, {body} more would pass the limit of {limit}"));
    }
    let tasks = submit.spec.array().map_or(0, |array| u64::from(array.tasks()));
    if state.meta.next_job.saturating_add(tasks) >= MAX_JOB {
        return full(format!("job ids are used up at {MAX_JOB}"));
    }
    Ok(())
}

/// Refuses all wrong fields at once.
fn check_fields(state: &State, submit: &SubmitJob) -> Result<(), Rejection> {
    let mut wrong = FieldErrors::default();
    let (settings, spec) = (&state.meta.settings, &submit.spec);
    let lease_ttl_ms = lease_ttl_ms(state, spec);
    wrong.text("name", &spec.name, settings.name_bytes);
    check_gpu_types(&mut wrong, spec, &submit.gpu_types);
    check_slices(&mut wrong, spec, &submit.gpu_types);
    wrong.messages.extend(state.gpu_share_error(spec, &submit.gpu_types));
    check_counts(&mut wrong, &spec.shape);
    if state.meta.level >= 2 {
        check_numbers(&mut wrong, spec);
    }
    if spec.licenses().is_some() {
        wrong.push("licenses is filled by the state machine, must be empty: devices names both".into());
    }
    if let Some(nodes) =
        spec.shape.node_selector.as_ref().and_then(|selector| selector.validation_error(spec.shape.nodes))
    {
        wrong.push(nodes);
    }
    let (least, most) = (settings.lease_ttl_min_ms, settings.lease_ttl_max_ms);
    if !state.meta.allows_lease(lease_ttl_ms) {
        wrong.push(format!("lease_ttl_ms is {lease_ttl_ms}, must be {least} to {most}"));
    }
    let limit = state.meta.finite_lease_ms(lease_ttl_ms) / 4;
    if spec.kill_grace_ms > limit {
        wrong.push(format!("kill_grace_ms is {}, the limit is {limit}, a quarter of the lease", spec.kill_grace_ms));
    }
    let signal = spec.checkpoint_signal();
    if signal > MAX_SIGNAL || UNCATCHABLE.contains(&signal) {
        wrong.push(format!("checkpoint_signal is {signal}, must be 1 to {MAX_SIGNAL} and none of {UNCATCHABLE:?}"));
    }
    wrong.messages.extend(time_limit_error(spec.limit_ms));
    check_retry(&mut wrong, &spec.retry);
    check_labels(&mut wrong, &spec.labels, settings);
    check_parents(&mut wrong, spec.after());
    check_sizes(&mut wrong, spec);
    if let Some(array) = spec.array().and_then(Array::validation_error) {
        wrong.push(array);
    }
    check_body(&mut wrong, &submit.body, settings);
    wrong.messages.extend(submit.body.attached.as_ref().and_then(|attached| attached.validation_error(spec.array())));
    wrong.done()
}

/// Repeats a submission's shape checks for an updated job.
pub(super) fn check_needs(state: &State, spec: &JobSpec, gpu_types: &[String]) -> Result<(), Rejection> {
    let mut wrong = FieldErrors::default();
    check_gpu_types(&mut wrong, spec, gpu_types);
    check_slices(&mut wrong, spec, gpu_types);
    wrong.messages.extend(state.gpu_share_error(spec, gpu_types));
    check_counts(&mut wrong, &spec.shape);
    check_numbers(&mut wrong, spec);
    check_sizes(&mut wrong, spec);
    wrong
        .messages
        .extend(spec.shape.node_selector.as_ref().and_then(|selector| selector.validation_error(spec.shape.nodes)));
    wrong.done()?;
    check_shape(&spec.shape, &state.meta.settings)?;
    state.gpu_types_left(gpu_types.iter().map(String::as_str), interning::GPU_TYPES_RESERVED_FOR_NODES)
}

/// Repeats a submission's label and dependency checks for an updated job.
pub(super) fn check_options(state: &State, spec: &JobSpec) -> Result<(), Rejection> {
    let mut wrong = FieldErrors::default();
    check_labels(&mut wrong, &spec.labels, &state.meta.settings);
    check_parents(&mut wrong, spec.after());
    wrong.done()
}

pub(super) fn check_name(state: &State, name: &str) -> Result<(), Rejection> {
    let mut wrong = FieldErrors::default();
    wrong.text("name", name, state.meta.settings.name_bytes);
    wrong.done()
}

pub(super) fn time_limit_error(limit_ms: u64) -> Option<String> {
    (limit_ms > MAX_LIMIT_MS).then(|| format!("limit_ms is {limit_ms}, the limit is {MAX_LIMIT_MS}; 0 is no limit"))
}

fn check_gpu_types(wrong: &mut FieldErrors, spec: &JobSpec, gpu_types: &[String]) {
    if !spec.shape.gpu_types.is_empty() {
        wrong.push("shape.gpu_types is filled by the state machine, must be empty".into());
    }
    if gpu_types.len() > MAX_GPU_TYPES {
        wrong.push(format!("gpu_types names {} types, the limit is {MAX_GPU_TYPES}", gpu_types.len()));
    }
    for (place, name) in gpu_types.iter().enumerate().take(MAX_GPU_TYPES) {
        if !interning::is_slug(name) {
            wrong.push(format!(
                "gpu_types[{place}] is {:?}, must be 1 to {} of a-z 0-9 . _ -",
                crate::text::clip(name),
                interning::MAX_GPU_TYPE_BYTES
            ));
        }
        if gpu_types[..place].contains(name) {
            wrong.push(format!("gpu_types names {:?} twice", crate::text::clip(name)));
        }
    }
}

/// A process sees only one slice of a GPU, however many it is given.
fn check_slices(wrong: &mut FieldErrors, spec: &JobSpec, gpu_types: &[String]) {
    let (shape, doublings) = (&spec.shape, spec.doublings());
    let Some(slice) = gpu_types.iter().find(|name| is_slice_name(name)) else { return };
    if shape.gpus_per_rank > 1 || doublings > 0 {
        let most = u64::from(shape.gpus_per_rank) << doublings.min(16);
        wrong.push(format!(
            "shape.gpus_per_rank is {most}, must be 1 with gpu_types {slice}: a process sees one slice of a GPU; ask for more ranks"
        ));
    }
}

fn check_counts(wrong: &mut FieldErrors, shape: &Shape) {
    if shape.is_open() && shape.gpus_per_rank == 0 {
        wrong.push("shape.nodes is 0, must be at least 1 without GPUs".into());
    }
    if shape.ranks_per_node == 0 {
        wrong.push("shape.ranks_per_node is 0, must be at least 1".into());
    }
}

/// At level 1 only the API had these limits, so a log of that level may hold higher numbers.
fn check_numbers(wrong: &mut FieldErrors, spec: &JobSpec) {
    let (ranks, retries, nice) = (spec.shape.ranks_per_node, spec.retry.max, spec.nice());
    if ranks > MAX_RANKS_PER_NODE {
        wrong.push(format!("shape.ranks_per_node is {ranks}, the limit is {MAX_RANKS_PER_NODE}"));
    }
    if retries > MAX_RETRIES {
        wrong.push(format!("retry.max is {retries}, the limit is {MAX_RETRIES}"));
    }
    if let Some(error) = spec.stall().validation_error() {
        wrong.push(error);
    }
    if nice.unsigned_abs() > MAX_NICE.unsigned_abs() {
        wrong.push(format!("nice is {nice}, must be -{MAX_NICE} to {MAX_NICE}"));
    }
}

/// Only an open shape may have a range of GPU counts, and the highest must fit into a u16.
fn check_sizes(wrong: &mut FieldErrors, spec: &JobSpec) {
    let doublings = spec.terms.as_ref().map_or(0, |terms| terms.doublings);
    if doublings == 0 {
        return;
    }
    if spec.shape.host == HostResources::Whole {
        wrong.push("a job that takes whole nodes cannot have a range of GPUs".into());
    } else if !spec.shape.is_open() {
        let nodes = spec.shape.nodes;
        wrong.push(format!("doublings is {doublings}, must be 0 where shape.nodes is not 0, it is {nodes}"));
    } else if spec.sizes().count() <= usize::from(doublings) {
        let (each, most) = (spec.shape.gpus_per_rank, u16::MAX);
        wrong.push(format!("doublings is {doublings}: {each} GPUs of a rank doubled as often are more than {most}"));
    }
}

fn check_retry(wrong: &mut FieldErrors, retry: &Retry) {
    if retry.max_ms > MAX_BACKOFF_MS {
        wrong.push(format!("retry.max_ms is {}, the limit is {MAX_BACKOFF_MS}", retry.max_ms));
    }
    if retry.initial_ms > retry.max_ms {
        wrong.push(format!("retry.initial_ms is {}, the limit is retry.max_ms = {}", retry.initial_ms, retry.max_ms));
    }
    if !MULTIPLIER_RANGE.contains(&retry.mult_milli) {
        let (least, most) = (MULTIPLIER_RANGE.start(), MULTIPLIER_RANGE.end());
        wrong.push(format!("retry.mult_milli is {}, must be {least} to {most}", retry.mult_milli));
    }
    if retry.on_exit.len() > 255 {
        wrong.push(format!("retry.on_exit names {} codes, the limit is 255", retry.on_exit.len()));
    }
    if retry.on_exit.contains(&0) {
        wrong.push("retry.on_exit names 0, success is never retried".into());
    }
}

fn check_labels(wrong: &mut FieldErrors, labels: &BTreeMap<String, String>, settings: &Settings) {
    if labels.len() > settings.labels as usize {
        wrong.push(format!("labels has {} entries, the limit is {}", labels.len(), settings.labels));
        return;
    }
    for (key, value) in labels {
        wrong.text("a label's key", key, settings.label_bytes);
        if value.len() > settings.label_bytes as usize {
            let (key, limit) = (crate::text::clip(key), settings.label_bytes);
            wrong.push(format!("label {key:?} has a value of {} bytes, the limit is {limit}", value.len()));
        }
    }
}

fn check_parents(wrong: &mut FieldErrors, after: &[After]) {
    if after.len() > dependencies::MAX_PARENTS {
        wrong.push(format!("after names {} jobs, the limit is {}", after.len(), dependencies::MAX_PARENTS));
        return;
    }
    if let Some(delay_ms) = after.iter().filter_map(|after| after.kind.delay_ms()).find(|ms| *ms > MAX_LIMIT_MS) {
        wrong.push(format!("after has a delay of {delay_ms} ms, the limit is {MAX_LIMIT_MS}"));
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = after.iter().find(|after| !seen.insert(**after)) {
        wrong.push(format!("after names {}:{} twice", twice.kind.name(), twice.job));
    }
}

fn check_body(wrong: &mut FieldErrors, body: &Body, settings: &Settings) {
    if body.argv.first().is_none_or(String::is_empty) {
        wrong.push("argv is empty, must name a program".into());
    }
    for (field, len) in [("argv", body.argv.len()), ("env", body.env.len())] {
        if len > MAX_BODY_STRINGS {
            wrong.push(format!("{field} has {len} entries, the limit is {MAX_BODY_STRINGS}"));
            if field == "argv" {
                wrong.cause.get_or_insert(Cause::TooManyArguments { count: len, limit: MAX_BODY_STRINGS });
            }
        }
    }
    wrong.messages.extend(probe_path_error(&body.ready));
    if !body.persist.is_empty() && !vocabulary::checkpoint::is_checkpoint_path(&body.persistent_path()) {
        wrong.push("persist must be a relative path within the job's directory".to_owned());
    }
    let mounts = body.container.mounts.len();
    if mounts > MAX_MOUNTS {
        wrong.push(format!("mounts has {mounts} entries, the limit is {MAX_MOUNTS}"));
    }
    let signal = body.warning.signal;
    if signal > MAX_SIGNAL || UNCATCHABLE.contains(&signal) {
        wrong.push(format!("warning.signal is {signal}, must be 1 to {MAX_SIGNAL} and none of {UNCATCHABLE:?}"));
    }
    let size = u64::try_from(body.size()).unwrap_or(u64::MAX);
    if size > settings.body_bytes {
        wrong.push(format!("argv, env and cwd hold {size} bytes, the limit is {}", settings.body_bytes));
        wrong.cause.get_or_insert(Cause::BodyTooLarge { bytes: size, limit: settings.body_bytes });
        return;
    }
    let nul = |text: &String| text.contains('\0');
    if body.argv.iter().any(nul) || body.env.iter().any(|(key, value)| nul(key) || nul(value)) || nul(&body.cwd) {
        wrong.push("argv, env or cwd has a NUL byte, no process can take one".into());
    }
    if let Some(key) = body.env.keys().find(|key| key.is_empty() || key.contains('=')) {
        let key = crate::text::clip(key);
        wrong.push(format!("env has the name {key:?}, must be non-empty and without '='"));
    }
}

fn check_shape(shape: &Shape, settings: &Settings) -> Result<(), Rejection> {
    let never = |detail: String| Err(Rejection::new(Code::NeverFits, detail));
    if let Some(detail) = shape.layout_error(settings) {
        return never(detail);
    }
    if u32::from(shape.nodes) > settings.parts_per_lease {
        return never(format!("shape.nodes is {}, the limit is {}", shape.nodes, settings.parts_per_lease));
    }
    if shape.ranks() > settings.ranks_per_lease {
        return never(format!("the gang has {} ranks, the limit is {}", shape.ranks(), settings.ranks_per_lease));
    }
    if !shape.is_open() && shape.gpus_per_node() as usize > MAX_GPUS {
        return never(format!("a machine would need {} GPUs, the limit is {MAX_GPUS}", shape.gpus_per_node()));
    }
    let devices = shape.devices().into_iter().flatten().fold(0, |sum, _| sum + MAX_DEVICE_BYTES);
    if u32::from(shape.nodes) * (PART_BYTES + shape.gpus_per_node() + devices) > MAX_PLACEMENT_BYTES {
        let (nodes, each) = (shape.nodes, shape.gpus_per_node());
        return never(format!("{nodes} machines with {each} GPUs each are more than one placement can name"));
    }
    let cores = u32::from(shape.cores_per_rank) * u32::from(shape.ranks_per_node);
    if cores > u32::from(u16::MAX) {
        return never(format!("a machine would need {cores} cores, the limit is {}", u16::MAX));
    }
    Ok(())
}

/// Collects validation errors.
#[derive(Default)]
struct FieldErrors {
    messages: Vec<String>,
    /// The cause of the first error that has one.
    cause: Option<Cause>,
}

impl FieldErrors {
    fn push(&mut self, what: String) {
        self.messages.push(what);
    }

    fn text(&mut self, field: &str, text: &str, limit: u32) {
        if text.is_empty() || text.len() > limit as usize {
            self.push(format!("{field} has {} bytes, must have 1 to {limit}", text.len()));
        }
        if text.chars().any(char::is_control) {
            self.push(format!("{field} has a control character"));
        }
    }

    fn done(self) -> Result<(), Rejection> {
        if self.messages.is_empty() {
            return Ok(());
        }
        let rejection = Rejection::new(Code::InvalidSpec, self.messages.join("; "));
        Err(match self.cause {
            Some(cause) => rejection.with_cause(cause),
            None => rejection,
        })
    }
}
