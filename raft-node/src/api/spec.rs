//! The fields of a job between the wire and the domain: `submit` reads them, `shown` writes them.

use api_model::job_name;
use std::collections::{BTreeMap, HashMap};

use job_runtime::output_pattern::{PATTERN_LETTERS, expand_pattern};
use job_runtime::stall_pattern::LineMatcher;
use proto::{umask, v1};
use statemachine::apply::{MAX_GANG_NODES, MAX_GPU_TYPES, MAX_RANKS_PER_NODE, MAX_RETRIES, MAX_SIGNAL};
use statemachine::command::{SubmitJob, default_retry};
use statemachine::nodes::network_domain::Topology;
use statemachine::nodes::selector::{GpuMemory, Selector};
use statemachine::record::{Array, Counts, FederationPolicy, Job, ShareRequest, ShareSize};
use statemachine::spec::{
    After, AfterKind, Body, Container, HostResources, JobOptions, JobSpec, MAX_NICE, Mount, Retry, Shape, SignalScope,
    StallLimits, StatedProgress, Warning,
};
use statemachine::{JobId, LEVEL, State};
use tonic::Status;

use super::jobs::{attachments, own_directory};
use super::requests::FieldErrors;
use super::{inputs, uploads};

/// Time from SIGTERM to SIGKILL for a job that sets none, in ms.
const DEFAULT_KILL_GRACE_MS: u64 = 5_000;

/// Maximum GPUs per rank, unless the scheduler spreads them over nodes.
pub(super) const MAX_RANK_GPUS: u32 = 112;
pub(super) const MAX_RANK_CORES: u32 = 4_096;

/// The command for a submission.
pub(super) fn submit(job: v1::JobSpec, is_at_latest_level: bool) -> Result<SubmitJob, Status> {
    let v1::JobSpec {
        name,
        priority,
        shape,
        limit_ms,
        lease_ttl_ms,
        kill_grace_ms,
        retry,
        labels,
        tenant,
        queue,
        body,
        image,
        hold,
        begin_unix_ms,
        deadline_unix_ms,
        after,
        priority_class,
        checkpoint_signal,
        reservation,
        array,
        nice,
        no_requeue,
        partitions,
        wait_for_nodes,
        stall_timeout_ms,
        stall_startup_ms,
        devices,
        abroad: policy,
        explicit_options: _,
    } = job;
    let mut fields = FieldErrors::default();
    let body = body.unwrap_or_default();
    let container = container(image, &body, &mut fields);
    let v1::Body {
        argv,
        env,
        cwd,
        cwd_inode,
        input,
        gpu_indexes,
        no_rank_variables,
        signal_scope,
        batch_signal,
        stall_pattern,
        stall_file,
        ready,
        persist,
        auto_rank_variables,
        terminal,
        warning,
        attached,
        upload,
        inputs,
        parent,
        // Read by `container`.
        mounts: _,
        workdir: _,
        container_env: _,
    } = body;
    if argv.first().is_none_or(String::is_empty) {
        fields.refuse("body.argv", "empty; name the command to run");
    }
    check_environment("body.env", &env, &mut fields);
    let shape = shape.unwrap_or_default();
    let kill_grace_ms = kill_grace(kill_grace_ms, lease_ttl_ms, &mut fields);
    let terms = JobOptions {
        begin_wall_ms: begin_unix_ms,
        deadline_wall_ms: deadline_unix_ms,
        after: after.iter().filter_map(|parent| self::after(parent, &mut fields)).collect(),
        class: String::new(),
        checkpoint_signal: fields.narrow("checkpoint_signal", checkpoint_signal, MAX_SIGNAL.into()),
        reservation,
        array: array.map(|array| Array {
            ranges: array.ranges.iter().map(|range| (range.first, range.last)).collect(),
            throttle: array.throttle,
        }),
        doublings: doublings(&shape, &mut fields),
        nice: self::nice(nice, &mut fields),
        no_requeue,
        stall: StallLimits { timeout_ms: stall_timeout_ms, startup_ms: stall_startup_ms },
        // Licenses are listed among the devices until the job is stored.
        licenses: Counts::new(),
        // Set only by a resubmission.
        again_of: JobId(0),
        abroad: policy.map(read_federation_policy),
        partitions,
        // Below the latest level, no job is refused for a lack of nodes.
        wait_for_nodes: wait_for_nodes && is_at_latest_level,
        // Set for a new job, from its explicit options.
        wants_no_limit: false,
        lone_task: None,
    };
    let name = name_or_default(name, &argv, attached.as_ref().is_some_and(|it| !it.script.is_empty()));
    let mut spec = JobSpec {
        name: name.into(),
        priority,
        shape: read_shape(&shape, &devices, !container.image.is_empty(), &mut fields),
        limit_ms,
        lease_ttl_ms,
        kill_grace_ms,
        retry: read_retry(&retry.unwrap_or_default(), &mut fields),
        labels: labels.into_iter().collect(),
        terms: (terms != JobOptions::default()).then(|| Box::new(terms)),
    };
    let warning = warning.unwrap_or_default();
    let signal = fields.narrow("warning.signal", warning.signal, MAX_SIGNAL.into());
    if let Some(size) = gpu_share(&shape, &mut fields) {
        spec.shape.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(size));
    }
    let gpu_types = shape.gpu_types;
    if gpu_types.len() > MAX_GPU_TYPES {
        fields.refuse("shape.gpu_types", format!("{} types; at most {MAX_GPU_TYPES}", gpu_types.len()));
    }
    if spec.shape.gpus_per_rank == 0 && !gpu_types.is_empty() {
        fields.refuse("shape.gpu_types", "set without GPUs; ask for at least one GPU");
    }
    if shape.min_gpu_mem_mib > 0 && spec.shape.gpus_per_rank == 0 {
        fields.refuse("shape.min_gpu_mem_mib", "set without GPUs; ask for at least one GPU");
    }
    let signal_scope = read_signal_scope(&signal_scope, &mut fields);
    if auto_rank_variables && no_rank_variables {
        fields.refuse("body.auto_rank_variables", "cannot be combined with no_rank_variables");
    }
    let attached = attachments::from_proto(attached, &mut fields);
    let upload = upload.map(|upload| uploads::from_proto(upload, &cwd, &mut fields));
    let parent = parent.map(|parent| inputs::read_parent(parent, &cwd, &mut fields));
    let mut inputs = inputs::from_proto(inputs, &cwd, spec.array(), &mut fields);
    for input in &mut inputs {
        input.replaces |= parent.as_ref().is_some_and(|parent| parent.job == input.job) && !input.read_only;
    }
    if parent.is_some() || inputs.iter().any(|input| input.pin.is_some() || input.read_only) {
        spec.shape.node_selector.get_or_insert_default().file_versions = true;
    }
    if !inputs.is_empty() {
        spec.await_inputs(&inputs, LEVEL);
        let nodes = spec.shape.node_selector.get_or_insert_default();
        nodes.inputs = true;
        nodes.task_inputs = inputs.iter().any(|input| input.task.is_some());
    }
    if is_at_latest_level && !container.image.is_empty() && !container.image.contains('@') {
        spec.shape.node_selector.get_or_insert_default().image_pins = true;
    }
    let persist = read_persist(&persist, &cwd, &mut fields);
    if !persist.is_empty() {
        spec.shape.node_selector.get_or_insert_default().persist = true;
    }
    if upload.is_some() {
        spec.shape.node_selector.get_or_insert_default().uploads = true;
    }
    if spec.stall().has_timeout() {
        spec.shape.node_selector.get_or_insert_default().activity_reports = true;
    }
    let progress = read_progress(stall_pattern, stall_file, &mut fields);
    if progress.is_some() {
        spec.shape.node_selector.get_or_insert_default().stated_progress = true;
    }
    fields.done(SubmitJob {
        tenant: non_empty(tenant, "default"),
        queue: non_empty(queue, "default"),
        gpu_types: gpu_types.iter().map(|slug| slug.to_ascii_lowercase()).collect(),
        spec,
        body: Body {
            argv,
            env: env.into_iter().collect(),
            cwd,
            cwd_inode,
            input,
            gpu_indexes,
            no_rank_variables,
            signal_scope,
            batch_signal,
            progress,
            auto_rank_variables,
            container,
            terminal,
            warning: Warning { signal, before_ms: warning.before_ms },
            attached,
            upload,
            inputs,
            ready,
            mounts_work: !persist.is_empty(),
            image_pin: None,
            persist,
            // `own_directory::begin_run` sets these two.
            run: None,
            persists_by_default: false,
            parent,
        },
        hold,
        priority_class,
        request_digest: None,
        job_defaults: Vec::new(),
    })
}

/// `apply` checks that the rest of the job suits a share.
fn gpu_share(shape: &v1::Shape, fields: &mut FieldErrors) -> Option<ShareSize> {
    let field = if shape.gpu_share_mib > 0 { "shape.gpu_share_mib" } else { "shape.gpu_share_milli" };
    let size = match (shape.gpu_share_milli, shape.gpu_share_mib) {
        (0, 0) => return None,
        (milli, 0) => milli.try_into().map(ShareSize::Milli).or(Err("more than one GPU")),
        (0, mib) => mib.try_into().map(ShareSize::MemMib).or(Err("larger than any GPU")),
        _ => Err("a share is either a fraction or a memory size, not both"),
    };
    size.map_err(|error| fields.refuse(field, error)).ok()
}

fn read_federation_policy(policy: v1::Abroad) -> Box<FederationPolicy> {
    let v1::Abroad { clusters, region, max_price, data, return_after_ms } = policy;
    let (clusters, data) = (clusters.into_iter().collect(), data.into_iter().collect());
    Box::new(FederationPolicy { clusters, region, max_price, data, return_after_ms })
}

/// The time from SIGTERM to SIGKILL, which must be a small part of the lease.
fn kill_grace(requested_ms: u64, ttl_ms: u64, fields: &mut FieldErrors) -> u64 {
    let limit_ms = if ttl_ms == 0 { u64::MAX } else { ttl_ms / 4 };
    let grace_ms = or_default(requested_ms, DEFAULT_KILL_GRACE_MS.min(limit_ms));
    if grace_ms > limit_ms {
        let what = format!("{grace_ms} is above {limit_ms}, a quarter of lease_ttl_ms ({ttl_ms})");
        fields.refuse("kill_grace_ms", what);
    }
    grace_ms
}

/// The container that the job's processes run in.
fn container(image: String, body: &v1::Body, fields: &mut FieldErrors) -> Container {
    if image.is_empty() {
        let others = [
            ("body.mounts", body.mounts.is_empty()),
            ("body.workdir", body.workdir.is_empty()),
            ("body.container_env", body.container_env.is_empty()),
        ];
        others
            .iter()
            .filter(|(_, is_empty)| !is_empty)
            .for_each(|(field, _)| fields.refuse(field, "set without a container"));
        return Container::default();
    }
    if let Some(what) = proto::image::fault(&image) {
        fields.refuse("image", what);
    }
    check_environment("body.container_env", &body.container_env, fields);
    let paths = body.mounts.iter().flat_map(|mount| [("body.mounts", &mount.source), ("body.mounts", &mount.target)]);
    let workdir = Some(("body.workdir", &body.workdir)).filter(|(_, workdir)| !workdir.is_empty());
    for (field, path) in paths.chain(workdir) {
        if !path.starts_with('/') || path.contains('\0') || path.split('/').any(|part| part == "..") {
            fields.refuse(field, format!("{path:?} is not an absolute path"));
        }
    }
    if let Some(mount) = body.mounts.iter().find(|mount| mount.target.trim_matches('/').is_empty()) {
        fields.refuse("body.mounts", format!("{:?} cannot replace the image's root directory", mount.source));
    }
    let mount = |mount: &v1::Mount| Mount {
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
    };
    Container {
        image,
        mounts: body.mounts.iter().map(mount).collect(),
        workdir: body.workdir.clone(),
        env: body.container_env.clone().into_iter().collect(),
    }
}

/// The mounts on the wire.
pub(super) fn mounts(container: &Container) -> Vec<v1::Mount> {
    let mount = |mount: &Mount| v1::Mount {
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
    };
    container.mounts.iter().map(mount).collect()
}

/// The shape without its types of GPUs, which get their ids when the job is stored.
fn read_shape(shape: &v1::Shape, devices: &HashMap<String, u32>, has_image: bool, fields: &mut FieldErrors) -> Shape {
    let is_open = shape.nodes == 0 && shape.gpus_per_rank > 0;
    // A request that is spread over nodes may exceed one node's GPU limit.
    let most_gpus = if is_open { 65_535 } else { MAX_RANK_GPUS };
    Shape {
        nodes: fields.narrow("shape.nodes", if is_open { 0 } else { shape.nodes.max(1) }, MAX_GANG_NODES),
        ranks_per_node: fields.narrow("shape.ranks_per_node", shape.ranks_per_node.max(1), MAX_RANKS_PER_NODE.into()),
        gpus_per_rank: fields.narrow("shape.gpus_per_rank", shape.gpus_per_rank, most_gpus),
        gpu_types: [].into(),
        mix_types: shape.mix_types,
        cores_per_rank: fields.narrow("shape.cores_per_rank", shape.cores_per_rank, MAX_RANK_CORES),
        mem_mib_per_rank: shape.mem_mib_per_rank,
        min_bandwidth_mbps: shape.min_bandwidth_mbps,
        topology: topology(&shape.topology, fields),
        node_selector: machines(shape, devices, has_image, fields),
        host: if shape.whole_nodes { HostResources::Whole } else { HostResources::Exact },
    }
}

fn read_retry(retry: &v1::Retry, fields: &mut FieldErrors) -> Retry {
    let default = default_retry();
    Retry {
        max: fields.narrow("retry.max", retry.max, MAX_RETRIES.into()),
        initial_ms: or_default(retry.initial_ms, default.initial_ms),
        mult_milli: if retry.mult_milli == 0 { default.mult_milli } else { retry.mult_milli },
        max_ms: or_default(retry.max_ms, default.max_ms),
        on_exit: retry.on_exit.iter().map(|code| fields.narrow("retry.on_exit", *code, 255)).collect(),
    }
}

pub(super) fn after(parent: &v1::After, fields: &mut FieldErrors) -> Option<After> {
    let started = AfterKind::Started { delay_ms: parent.delay_ms };
    let kinds = [AfterKind::Ok, AfterKind::Any, AfterKind::NotOk, AfterKind::Corr, started, AfterKind::Ready];
    let kind = kinds.into_iter().find(|kind| kind.name() == parent.kind);
    if kind.is_none() {
        fields.refuse("after", format!("{:?}; afterok, afterany, afternotok, aftercorr, after or ready", parent.kind));
    } else if parent.delay_ms > 0 && kind != Some(started) {
        fields.refuse("after", format!("{} with a delay; only the type after supports one", parent.kind));
    }
    kind.map(|kind| After { kind, job: JobId(parent.job_id) })
}

/// How often `gpus_per_rank` doubles to reach `most_gpus_per_rank`.
fn doublings(shape: &v1::Shape, fields: &mut FieldErrors) -> u8 {
    let (least, most) = (shape.gpus_per_rank, shape.most_gpus_per_rank);
    if most == 0 {
        return 0;
    }
    let reached = (0u8..16).find(|times| u64::from(least) << times == u64::from(most));
    let what = match reached {
        Some(_) if shape.nodes != 0 => {
            format!("{most} cannot be combined with shape.nodes {}; omit one of them", shape.nodes)
        }
        Some(times) if least > 0 => return times,
        _ => format!("{most} is not shape.gpus_per_rank ({least}) times a power of two"),
    };
    fields.refuse("shape.most_gpus_per_rank", what);
    0
}

/// Validates the new `nice` value of a job update.
pub(super) fn new_nice(requested: Option<i32>) -> Result<Option<i16>, Status> {
    let mut fields = FieldErrors::default();
    let narrow = requested.map(|requested| nice(requested, &mut fields));
    fields.done(narrow)
}

fn nice(nice: i32, fields: &mut FieldErrors) -> i16 {
    match i16::try_from(nice) {
        Ok(nice) if nice.unsigned_abs() <= MAX_NICE.unsigned_abs() => nice,
        _ => {
            fields.refuse("nice", format!("{nice}; from -{MAX_NICE} to {MAX_NICE}"));
            0
        }
    }
}

fn topology(text: &str, fields: &mut FieldErrors) -> Option<Topology> {
    if text.is_empty() {
        return None;
    }
    text.parse().map_err(|what: String| fields.refuse("shape.topology", what)).ok()
}

/// The job's node selector; `None` if any node will do.
fn machines(
    shape: &v1::Shape,
    devices: &HashMap<String, u32>,
    has_image: bool,
    fields: &mut FieldErrors,
) -> Option<Box<Selector>> {
    let constraint = shape.constraint.parse().map_err(|what: String| fields.refuse("shape.constraint", what));
    let selector = Selector {
        constraint: constraint.unwrap_or_default(),
        only: shape.nodelist.iter().cloned().collect(),
        without: shape.exclude.iter().cloned().collect(),
        devices: devices.iter().map(|(of, count)| (of.to_ascii_lowercase(), *count)).collect(),
        containers: has_image,
        gpu_memory: GpuMemory { min_mib: shape.min_gpu_mem_mib, ..GpuMemory::default() },
        ..Selector::default()
    };
    (!selector.is_empty()).then(|| Box::new(selector))
}

fn check_environment(field: &str, env: &HashMap<String, String>, fields: &mut FieldErrors) {
    for (key, value) in env {
        if key.is_empty() || key.contains(['=', '\0']) || value.contains('\0') {
            fields.refuse(field, format!("{key:?} is not a valid variable name, or its value contains a NUL byte"));
        } else if key == umask::VARIABLE && umask::parse(value).is_none() {
            fields.refuse(field, format!("{key} must be an octal number from 0 to 0777"));
        }
    }
}

/// A job without a name gets the file name of its script or program.
fn name_or_default(name: String, argv: &[String], has_script: bool) -> String {
    if !name.is_empty() {
        return name;
    }
    let program = argv.first().map(String::as_str).unwrap_or_default();
    if has_script { job_name::of_file(program) } else { job_name::of_program(program) }
}

fn or_default(value: u64, default: u64) -> u64 {
    if value == 0 { default } else { value }
}

fn non_empty(text: String, default: &str) -> String {
    if text.is_empty() { default.to_owned() } else { text }
}

/// The job's fields on the wire.
pub(crate) fn shown(state: &State, job: &Job, body: Option<&Body>) -> v1::JobSpec {
    let gpu_types = state.requested_gpu_types(&job.spec.shape);
    v1::JobSpec {
        tenant: state.tenants.get(&job.tenant).map(|tenant| tenant.name.clone()).unwrap_or_default(),
        queue: state.queues.get(&job.queue).map(|queue| queue.name.clone()).unwrap_or_default(),
        hold: job.holds.user,
        partitions: state.partitions_to_submit(&job.spec),
        ..fields(&job.spec, gpu_types, body)
    }
}

/// A job's spec for a partner cluster, including the values of its environment variables.
pub(super) fn whole(submit: SubmitJob) -> v1::JobSpec {
    let mut job = fields(&submit.spec, submit.gpu_types, Some(&submit.body));
    let body = job.body.get_or_insert_default();
    body.env = submit.body.env.into_iter().collect();
    body.container_env = submit.body.container.env.into_iter().collect();
    // The partner would look up the tag again.
    if let Some(pin) = submit.body.image_pin.filter(|pin| !pin.digest.is_empty()) {
        job.image = format!("{}@{}", job.image, pin.digest);
    }
    job
}

/// Converts the spec fields that need no lookup in the state.
pub(super) fn fields(spec: &JobSpec, gpu_types: Vec<String>, body: Option<&Body>) -> v1::JobSpec {
    let shape = &spec.shape;
    v1::JobSpec {
        name: spec.name.to_string(),
        priority: spec.priority,
        shape: Some(v1::Shape {
            nodes: u32::from(shape.nodes),
            ranks_per_node: u32::from(shape.ranks_per_node),
            gpus_per_rank: u32::from(shape.gpus_per_rank),
            gpu_types,
            cores_per_rank: u32::from(shape.cores_per_rank),
            mem_mib_per_rank: shape.mem_mib_per_rank,
            min_bandwidth_mbps: shape.min_bandwidth_mbps,
            mix_types: shape.mix_types,
            whole_nodes: shape.host == HostResources::Whole,
            topology: shape.topology.map(|topology| topology.to_string()).unwrap_or_default(),
            constraint: shape.node_selector.as_ref().map(|it| it.constraint.to_string()).unwrap_or_default(),
            nodelist: shape.node_selector.iter().flat_map(|it| it.only.iter().cloned()).collect(),
            most_gpus_per_rank: most_gpus_per_rank(spec),
            min_gpu_mem_mib: shape.min_gpu_mem_mib(),
            gpu_share_milli: if let Some(ShareSize::Milli(milli)) = shape.gpu_share() { milli.into() } else { 0 },
            gpu_share_mib: if let Some(ShareSize::MemMib(mib)) = shape.gpu_share() { mib.into() } else { 0 },
            exclude: shape.node_selector.iter().flat_map(|it| it.without.iter().cloned()).collect(),
        }),
        limit_ms: spec.limit_ms,
        lease_ttl_ms: spec.lease_ttl_ms,
        kill_grace_ms: spec.kill_grace_ms,
        retry: Some(v1::Retry {
            max: u32::from(spec.retry.max),
            initial_ms: spec.retry.initial_ms,
            mult_milli: spec.retry.mult_milli,
            max_ms: spec.retry.max_ms,
            on_exit: spec.retry.on_exit.iter().map(|code| u32::from(*code)).collect(),
        }),
        labels: spec.labels.clone().into_iter().collect(),
        tenant: String::new(),
        queue: String::new(),
        abroad: spec.federation_policy().cloned().map(
            |FederationPolicy { clusters, region, max_price, data, return_after_ms }| {
                let (clusters, data) = (clusters.into_iter().collect(), data.into_iter().collect());
                v1::Abroad { clusters, region, max_price, data, return_after_ms }
            },
        ),
        body: body.map(|body| v1::Body {
            argv: body.argv.clone(),
            // Names only, since values may be secrets: agents fetch them by a call of their own.
            env: names(&body.env),
            cwd: body.cwd.clone(),
            cwd_inode: body.cwd_inode,
            input: body.input,
            gpu_indexes: body.gpu_indexes,
            no_rank_variables: body.no_rank_variables,
            signal_scope: signal_scope(body),
            batch_signal: body.batch_signal,
            stall_pattern: body.stall_pattern().to_owned(),
            stall_file: body.stall_file().to_owned(),
            ready: body.ready.clone(),
            persist: if body.persists_by_default { String::new() } else { body.persist.clone() },
            parent: inputs::parent_to_proto(body),
            auto_rank_variables: body.auto_rank_variables,
            mounts: mounts(&body.container),
            workdir: body.container.workdir.clone(),
            container_env: names(&body.container.env),
            terminal: body.terminal,
            warning: warning(body),
            attached: body.attached.as_deref().map(attachments::to_proto),
            inputs: inputs::to_proto(&body.inputs),
            upload: body.upload.as_deref().map(uploads::to_proto),
        }),
        hold: false,
        priority_class: spec.terms.as_ref().map(|terms| terms.class.clone()).unwrap_or_default(),
        begin_unix_ms: spec.begin_wall_ms(),
        deadline_unix_ms: spec.deadline_wall_ms(),
        after: spec
            .after()
            .iter()
            .map(|after| v1::After {
                kind: after.kind.name().to_owned(),
                job_id: after.job.0,
                delay_ms: after.kind.delay_ms().unwrap_or(0),
            })
            .collect(),
        image: body.map(|body| body.container.image.clone()).unwrap_or_default(),
        checkpoint_signal: u32::from(spec.checkpoint_signal()),
        nice: i32::from(spec.nice()),
        no_requeue: spec.no_requeue(),
        partitions: spec.partitions().to_vec(),
        wait_for_nodes: spec.waits_for_nodes(),
        stall_timeout_ms: spec.stall().timeout_ms,
        stall_startup_ms: spec.stall().startup_ms,
        reservation: spec.reservation().to_owned(),
        array: spec.array().map(|array| v1::Array { ranges: ranges(&array.ranges), throttle: array.throttle }),
        devices: shape
            .devices()
            .into_iter()
            .chain(spec.licenses())
            .flatten()
            .map(|(of, count)| (of.clone(), *count))
            .collect(),
        explicit_options: shown_explicit_options(spec, body),
    }
}

/// Tells a job whose directory does not persist from one that has the default.
fn shown_explicit_options(spec: &JobSpec, body: Option<&Body>) -> Vec<String> {
    let is_turned_off = body.is_some_and(|body| body.persist.is_empty() && own_directory::suits_default(spec, body));
    if is_turned_off { vec![own_directory::PERSIST_OPTION.to_owned()] } else { Vec::new() }
}

fn names(env: &BTreeMap<String, String>) -> HashMap<String, String> {
    env.keys().filter(|name| *name != umask::VARIABLE).map(|name| (name.clone(), String::new())).collect()
}

/// `None`: the job asks for no signal before its time limit.
pub(super) fn warning(body: &Body) -> Option<v1::Warning> {
    let Warning { signal, before_ms } = body.warning;
    (signal > 0).then(|| v1::Warning { signal: u32::from(signal), before_ms })
}

fn read_progress(pattern: String, file: String, fields: &mut FieldErrors) -> Option<Box<StatedProgress>> {
    const MAX_PATH_BYTES: usize = 1_024;
    if pattern.is_empty() && file.is_empty() {
        return None;
    }
    if let Err(error) = LineMatcher::new(&pattern) {
        fields.refuse("body.stall_pattern", error.to_string());
    }
    if file.len() > MAX_PATH_BYTES || file.contains('\0') {
        fields.refuse("body.stall_file", format!("must be a path of at most {MAX_PATH_BYTES} bytes"));
    } else if let Err(unknown) = expand_pattern(&file, |letter| PATTERN_LETTERS.contains(letter).then(String::new)) {
        fields.refuse("body.stall_file", format!("unknown placeholder {unknown:?}; write %% for a percent sign"));
    }
    Some(Box::new(StatedProgress { pattern, file }))
}

/// Accepts a directory as users type it, such as `./out/`.
fn read_persist(given: &str, cwd: &str, fields: &mut FieldErrors) -> String {
    if given.is_empty() {
        return String::new();
    }
    let parts: Vec<&str> = given.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let path = if parts.is_empty() { ".".to_owned() } else { parts.join("/") };
    if given.starts_with(['/', '~']) || !vocabulary::checkpoint::is_checkpoint_path(&path) {
        fields.refuse(
            "body.persist",
            "must be a relative path without .., since it names a part of the job's own directory",
        );
    } else if !cwd.is_empty() {
        fields.refuse(
            "body.persist",
            "needs the job's own directory: add --upload, or leave it out, since files in a shared directory persist anyway",
        );
    }
    path
}

fn read_signal_scope(name: &str, fields: &mut FieldErrors) -> SignalScope {
    match name {
        "" | "auto" => SignalScope::Auto,
        "first" => SignalScope::First,
        "all" => SignalScope::All,
        _ => {
            fields.refuse("body.signal_scope", format!("{name:?}; expected auto, first or all"));
            SignalScope::Auto
        }
    }
}

pub(super) fn signal_scope(body: &Body) -> String {
    match body.signal_scope {
        SignalScope::Auto => String::new(),
        SignalScope::First => "first".to_owned(),
        SignalScope::All => "all".to_owned(),
    }
}

/// 0: the job takes a fixed number of GPUs.
fn most_gpus_per_rank(spec: &JobSpec) -> u32 {
    let least = u32::from(spec.shape.gpus_per_rank);
    if spec.doublings() == 0 { 0 } else { least.checked_shl(spec.doublings().into()).unwrap_or(least) }
}

pub(super) fn ranges(indexes: &[(u32, u32)]) -> Vec<v1::IndexRange> {
    indexes.iter().map(|(first, last)| v1::IndexRange { first: *first, last: *last }).collect()
}

#[cfg(test)]
#[path = "../../../crates/api-model/src/view/sample.rs"]
mod sample;

#[cfg(test)]
mod tests {
    use statemachine::record::{Holds, NameKey, Queue, Tenant};
    use statemachine::{GpuTypeId, QueueId, TenantId, UserId};

    use super::*;

    #[test]
    fn a_default_name_holds_no_value() {
        let name = |given: &str, program: &str, script: &str| {
            let attached = Some(v1::Attached { script: script.into(), ..Default::default() });
            let body = v1::Body { argv: vec![program.into()], attached, ..Default::default() };
            let job = v1::JobSpec { name: given.into(), body: Some(body), ..Default::default() };
            submit(job, true).expect("valid fields").spec.name.to_string()
        };
        for program in ["A=x", "A=x/y", "train --key x"] {
            assert_eq!(name("", program, ""), "job", "{program}");
        }
        assert_eq!(name("", "/bin/train", ""), "train");
        assert_eq!(name("lr=0.1", "train", ""), "lr=0.1");
        assert_eq!(name("", "jobs/my run.sh", "#!/bin/sh"), "my run.sh");
    }

    /// The job as the cluster shows it once it is stored. Names get ids here, as `apply` gives them.
    fn stored(requested: v1::JobSpec) -> v1::JobSpec {
        let SubmitJob {
            tenant,
            queue,
            gpu_types,
            mut spec,
            body,
            hold,
            priority_class,
            request_digest: _,
            job_defaults: _,
        } = submit(requested, true).expect("valid fields");
        let mut state = State::default();
        state.tenants.insert(TenantId(1), Tenant { name: tenant, ..Tenant::default() });
        state.queues.insert(QueueId(1), Queue { name: queue, tenant: TenantId(1) });
        spec.shape.gpu_types = (1..).map(GpuTypeId).take(gpu_types.len()).collect();
        for (id, name) in spec.shape.gpu_types.iter().zip(gpu_types) {
            state.names.insert(NameKey::GpuType(*id), name);
        }
        spec.terms.get_or_insert_default().class = priority_class;
        let job = Job {
            spec,
            tenant: TenantId(1),
            user: UserId(1),
            queue: QueueId(1),
            request: None,
            submitted_clock_ms: 0,
            submitted_wall_ms: 0,
            seq: 0,
            holds: Holds { user: hold, ..Holds::default() },
            rare: None,
            ended: None,
            unmet: 0,
        };
        shown(&state, &job, Some(&body))
    }

    #[test]
    fn every_job_spec_field_round_trips_through_storage() {
        let kinds =
            [("afterok", 0), ("afterany", 0), ("afternotok", 0), ("aftercorr", 0), ("after", 600_000), ("ready", 0)];
        let after = (5..)
            .zip(kinds)
            .map(|(job_id, (kind, delay_ms))| v1::After { kind: kind.into(), job_id, delay_ms })
            .collect();
        let requested = v1::JobSpec { queue: "night".into(), after, ..sample::spec() };
        let (mut open, mut fixed) = (requested.clone(), requested);
        // Only a job whose number of nodes is open may take more GPUs or fewer.
        if let (Some(open), Some(fixed)) = (&mut open.shape, &mut fixed.shape) {
            (open.nodes, fixed.most_gpus_per_rank) = (0, 0);
            fixed.whole_nodes = true;
        }
        // An upload, inputs and a persistent directory exclude a working directory.
        open.body.get_or_insert_default().persist.clear();
        open.body.get_or_insert_default().upload = None;
        open.body.get_or_insert_default().parent = None;
        open.body.get_or_insert_default().inputs.clear();
        fixed.body.get_or_insert_default().cwd.clear();
        for requested in [open, fixed] {
            let mut wanted = requested.clone();
            // Values of the environment are for agents alone.
            let values = |body: &mut v1::Body| {
                body.env.values_mut().chain(body.container_env.values_mut()).for_each(String::clear);
            };
            wanted.body.iter_mut().for_each(values);
            assert_eq!(stored(requested), wanted);
        }
    }
}
