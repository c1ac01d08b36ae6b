//! Turns requests into commands; a job's fields are in `spec`. Every field is checked here or in apply, and all field
//! errors of a request are reported at once.

use std::collections::BTreeMap;

use proto::error::invalid_fields;
use proto::v1;
use statemachine::apply::{MAX_NODE_NAME_BYTES, MAX_NUMA_DOMAINS};
use statemachine::command::*;
use statemachine::nodes::fit::MAX_GPUS;
use statemachine::record::PastPart;
use statemachine::record::{Class, Consumption, Evidence, Exit, Finding, GpuLoad, GpuUse, Nic, PartUse};
use statemachine::{JobId, MachineKey, NodeId, RequestId, State, Token, is_slice_name};
use tonic::{Request, Status};

use super::enum_names;
use crate::auth::authenticate::Person;
use crate::leader::liveness::HEARTBEAT_INTERVAL_MS;

/// Longest display name of a user, in bytes.
const MAX_USER_BYTES: usize = 64;
/// Maximum length of a missing prerequisite's name. It allows for a directory path with its inode.
const MAX_MISSING_NAME_CHARS: usize = 4_200;

/// Collects the field errors of a request.
#[derive(Default)]
pub(crate) struct FieldErrors(Vec<(String, String)>);

impl FieldErrors {
    pub(super) fn refuse(&mut self, field: &str, what: impl Into<String>) {
        self.0.push((field.to_owned(), what.into()));
    }

    /// The value in the narrower type, or a field error and zero.
    pub(super) fn narrow<T: TryFrom<u32> + Default>(&mut self, field: &str, value: u32, limit: u32) -> T {
        match T::try_from(value) {
            Ok(narrow) if value <= limit => narrow,
            _ => {
                self.refuse(field, format!("{value} is above the limit of {limit}"));
                T::default()
            }
        }
    }

    pub(super) fn done<T>(self, value: T) -> Result<T, Status> {
        if self.0.is_empty() { Ok(value) } else { Err(invalid_fields(&self.0)) }
    }
}

/// The 16 bytes of a change's request id.
pub fn request_id(bytes: &[u8]) -> Result<RequestId, Status> {
    bytes.try_into().map(RequestId).map_err(|_| {
        invalid_fields(&[(
            "request_id".to_owned(),
            format!("{} bytes; a request id has 16 (a UUIDv7 that a retry repeats)", bytes.len()),
        )])
    })
}

/// Splits a request into its authenticated user, if any, and its message.
pub(super) fn split_caller<T>(request: Request<T>) -> (Option<Person>, T) {
    (request.extensions().get::<Person>().cloned(), request.into_inner())
}

/// The caller's name: the authenticated one in a secure cluster, or else the one that the client claims.
pub(super) fn user(person: Option<&Person>, name: &str) -> Result<String, Status> {
    if let Some(person) = person {
        return Ok(person.name.clone());
    }
    if name.len() > MAX_USER_BYTES || name.chars().any(char::is_control) {
        let what = format!("{} bytes; at most {MAX_USER_BYTES} without control characters", name.len());
        return Err(invalid_fields(&[("user".to_owned(), what)]));
    }
    Ok(if name.is_empty() { "anonymous".to_owned() } else { name.to_owned() })
}

/// The cluster's time when a request arrived.
#[derive(Clone, Copy, Debug)]
pub struct ArrivalContext {
    /// Real time; see [`Meta::real_ms`](statemachine::record::Meta::real_ms).
    pub real_ms: u64,
    /// Whether the cluster can store what each node and GPU used.
    pub is_at_latest_level: bool,
}

/// An exit that is reported within this time is dated at its report.
const END_REPORT_TOLERANCE_MS: u64 = 1_000;
/// The tolerance for starts is tight: agents may delay a start report until the exit, which must not shorten the run
/// time.
const START_REPORT_TOLERANCE_MS: u64 = 1;

impl ArrivalContext {
    /// The real time of an event that an agent reports late; 0 means now.
    fn late_ms(self, ago_ms: u64, tolerance_ms: u64) -> u64 {
        if ago_ms > tolerance_ms { self.real_ms.saturating_sub(ago_ms).max(1) } else { 0 }
    }
}

/// Whether a node may have this name.
pub fn is_node_name(name: &str) -> bool {
    let is_wrong = |letter: char| matches!(letter, '/' | ' ') || letter.is_control();
    (1..=MAX_NODE_NAME_BYTES).contains(&name.len()) && !name.contains(is_wrong)
}

pub fn register(request: v1::RegisterRequest, present: ArrivalContext) -> Result<RegisterNode, Status> {
    let mut fields = FieldErrors::default();
    let machine = request.machine.unwrap_or_default();
    if !is_node_name(&machine.name) {
        fields.refuse(
            "machine.name",
            format!("{:?}; 1 to {MAX_NODE_NAME_BYTES} bytes without slash or space", machine.name),
        );
    }
    let id = |bytes: &[u8], field: &str, fields: &mut FieldErrors| {
        <[u8; 16]>::try_from(bytes).unwrap_or_else(|_| {
            fields.refuse(field, format!("{} bytes; it has 16", bytes.len()));
            [0; 16]
        })
    };
    let machine_id = id(&machine.machine_id, "machine.machine_id", &mut fields);
    let boot_id = id(&machine.boot_id, "machine.boot_id", &mut fields);
    let gpus: Vec<GpuFacts> = machine.gpus.iter().map(|gpu| gpu_facts(gpu, &mut fields)).collect();
    let class = class(machine.links.unwrap_or_default(), gpus.len(), &mut fields);
    let cores_by_numa: Vec<u16> =
        machine.cores_by_numa.iter().map(|cores| fields.narrow("machine.cores_by_numa", *cores, 65_535)).collect();
    if cores_by_numa.is_empty() || cores_by_numa.len() > MAX_NUMA_DOMAINS {
        fields.refuse("machine.cores_by_numa", format!("{} NUMA nodes; 1 to {MAX_NUMA_DOMAINS}", cores_by_numa.len()));
    }
    let kill = enum_names::parse_kill(&machine.kill).unwrap_or_else(|| {
        fields.refuse("machine.kill", format!("{:?}; pidns, cgroup or weak", machine.kill));
        statemachine::record::KillStrength::Weak
    });
    let began_ms = began_ms(&request.running, &request.finished, present);
    let running = request.running.iter().map(|part| running(part, &mut fields)).collect();
    let finished = request
        .finished
        .iter()
        .map(|part| FinishedPart {
            token: Token(part.token),
            exits: part.exits.iter().map(|exit| rank_exit(exit, present, &mut fields)).collect(),
            consumed: consumed(part.consumed.as_ref(), present),
        })
        .collect();
    fields.done(RegisterNode {
        name: machine.name,
        address: machine.address,
        host: machine.host,
        machine_id,
        boot_id,
        version: machine.version,
        class,
        cores_by_numa,
        mem_mib: machine.mem_mib,
        gpus,
        simulated: machine.simulated,
        kill,
        labels: machine.labels.into_iter().collect(),
        max_token: Token(request.max_token),
        fence_new: request.fence_new,
        running,
        finished,
        dead: request.dead.into_iter().map(Token).collect(),
        after_epoch: request.after_epoch,
        // These come from the request's credentials, so the caller fills them in.
        key: MachineKey::NONE,
        has_join_token: false,
        enforced: machine.enforced.into_iter().collect(),
        devices: machine.devices.into_iter().collect(),
        linked: machine.linked_devices.into_iter().map(|group| (group.device_type, group.devices)).collect(),
        began_ms,
        driver: machine.driver,
        has_unified_memory: machine.has_unified_memory,
    })
}

/// The response to a registration that a newer one has superseded; `None` if it may be proposed.
pub fn superseded_reply(state: &State, register: &RegisterNode) -> Option<v1::RegisterReply> {
    let epoch = state.node_epoch(&register.name);
    (epoch != register.after_epoch).then(|| register_reply(state, NodeId(0), epoch))
}

/// The response to a registration. Node 0 means that it was superseded.
pub fn register_reply(state: &State, node: NodeId, epoch: u64) -> v1::RegisterReply {
    v1::RegisterReply {
        node_id: node.0,
        epoch,
        cluster_id: hex::encode(state.meta.cluster),
        heartbeat_ms: HEARTBEAT_INTERVAL_MS,
        incarnation: state.meta.generation,
        unlisted: Vec::new(),
        wants_history: state.wants_history(),
    }
}

fn gpu_facts(gpu: &v1::GpuFacts, fields: &mut FieldErrors) -> GpuFacts {
    let uuid = enum_names::parse_gpu_uuid(&gpu.uuid).unwrap_or_else(|| {
        fields.refuse("machine.gpus.uuid", format!("{:?}; expected GPU- or MIG- and 32 hex digits", gpu.uuid));
        Default::default()
    });
    if gpu.uuid.starts_with("MIG-") != is_slice_name(&gpu.r#type.to_ascii_lowercase()) {
        let wanted = "the type must end with a profile, such as a100-1g.5gb, if and only if the GPU is a MIG slice";
        fields.refuse("machine.gpus.type", format!("{:?} of {}; {wanted}", gpu.r#type, gpu.uuid));
    }
    GpuFacts {
        uuid,
        gpu_type: gpu.r#type.to_ascii_lowercase(),
        mem_mib: gpu.mem_mib,
        numa: fields.narrow("machine.gpus.numa", gpu.numa, MAX_NUMA_DOMAINS as u32 - 1),
        health: health(&gpu.health, fields),
        reason: gpu.reason.clone(),
    }
}

pub(super) fn health(word: &str, fields: &mut FieldErrors) -> statemachine::record::GpuHealth {
    statemachine::record::GpuHealth::parse(if word.is_empty() { "OK" } else { word }).unwrap_or_else(|| {
        fields.refuse("health", format!("{word:?} is no health"));
        statemachine::record::GpuHealth::Ok
    })
}

fn class(links: v1::MachineLinks, gpus: usize, fields: &mut FieldErrors) -> Class {
    let pairs = gpus * gpus;
    if gpus > MAX_GPUS || links.gpus as usize != gpus || links.nvlinks.len() != pairs || links.pci.len() != pairs {
        fields.refuse(
            "machine.links",
            format!(
                "for {gpus} GPUs: gpus {}, {} NVLink counts, {} PCIe classes; it takes {gpus}, {pairs} and {pairs}",
                links.gpus,
                links.nvlinks.len(),
                links.pci.len()
            ),
        );
    }
    let mut pci = |numbers: &[i32]| -> Vec<_> {
        numbers
            .iter()
            .map(|number| {
                enum_names::parse_pci_class(*number).unwrap_or_else(|| {
                    fields.refuse("machine.links.pci", format!("{number} is no PCIe class"));
                    Default::default()
                })
            })
            .collect()
    };
    let matrix = pci(&links.pci);
    let nics = links
        .nics
        .iter()
        .map(|nic| Nic { name: nic.name.clone(), mbps: nic.mbps, class_to_gpu: pci(&nic.class_to_gpu) })
        .collect();
    Class {
        gpus: gpus.min(MAX_GPUS) as u8,
        nvlinks: links.nvlinks.iter().map(|count| fields.narrow("machine.links.nvlinks", *count, 255)).collect(),
        pci: matrix,
        nvlink_mbps_per_link: links.nvlink_mbps_per_link,
        nvswitch: links.nvswitch,
        pcie_mbps: links.pcie_mbps,
        inter_socket_mbps: links.inter_socket_mbps,
        intel_cpu: links.intel_cpu,
        p2p: links.p2p,
        numa: links.numa.iter().map(|domain| fields.narrow("machine.links.numa", *domain, 255)).collect(),
        nics,
    }
}

fn running(part: &v1::RunningPart, fields: &mut FieldErrors) -> RunningPart {
    let gpus = part.gpu_uuids.iter().filter_map(|text| {
        let uuid = enum_names::parse_gpu_uuid(text);
        if uuid.is_none() {
            fields.refuse("running.gpu_uuids", format!("{text:?}; expected GPU- or MIG- and 32 hex digits"));
        }
        uuid
    });
    RunningPart {
        token: Token(part.token),
        job: JobId(part.job_id),
        gpus: gpus.collect(),
        started: part.started,
        devices: part.devices.clone().into_iter().collect(),
    }
}

fn began_ms(
    running: &[v1::RunningPart],
    finished: &[v1::FinishedPart],
    present: ArrivalContext,
) -> BTreeMap<Token, u64> {
    let running = running.iter().map(|part| (part.token, part.started_ago_ms));
    let ages = running.chain(finished.iter().map(|part| (part.token, part.started_ago_ms)));
    let starts = ages.map(|(token, ago_ms)| (Token(token), present.late_ms(ago_ms, START_REPORT_TOLERANCE_MS)));
    starts.filter(|(_, began_ms)| *began_ms > 0).collect()
}

fn rank_exit(exit: &v1::RankExit, present: ArrivalContext, fields: &mut FieldErrors) -> RankExit {
    let cause = enum_names::parse_cause(&exit.cause).unwrap_or_else(|| {
        fields.refuse("exits.cause", format!("{:?} is no cause", exit.cause));
        statemachine::record::ExitCause::Own
    });
    let how = exit.exit.unwrap_or_default();
    let signal = fields.narrow("exits.exit.signal", how.signal, 127);
    let ended_ms = present.late_ms(exit.ended_ago_ms, END_REPORT_TOLERANCE_MS);
    RankExit { rank: exit.rank, exit: Exit { code: how.code, signal }, cause, ended_ms }
}

fn consumed(reported: Option<&v1::Consumption>, present: ArrivalContext) -> Consumption {
    let Some(reported) = reported else { return Consumption::default() };
    let is_detailed = present.is_at_latest_level && reported.total_peak_mem_mib > 0;
    let gpus =
        GpuUse { looks: reported.gpu_looks, busy_sum: reported.gpu_busy_sum, peak_mib: reported.peak_gpu_mem_mib };
    Consumption {
        peak_mib: reported.peak_mem_mib,
        cpu_ms: reported.cpu_ms,
        starved: reported.starved_rank,
        stalled: false,
        gpus,
        oom_killed: reported.oom_killed_rank,
        gpu_overrun_mib: reported.gpu_overrun_mib,
        run_ms: reported.run_ms,
        evidence: evidence(reported),
        left_files: reported.left_files,
        system_cpu_ms: reported.system_cpu_ms,
        parts: if is_detailed { vec![part_use(reported)] } else { Vec::new() },
    }
}

fn part_use(reported: &v1::Consumption) -> PartUse {
    let percent = |value: u64| value.min(100) as u8;
    let load = |gpu: &v1::GpuConsumption| GpuLoad {
        slot: 0,
        samples: u32::try_from(gpu.looks).unwrap_or(u32::MAX),
        mean_pct: percent(gpu.busy_sum.checked_div(gpu.looks).unwrap_or(0)),
        peak_pct: percent(gpu.peak_busy_pct.into()),
        peak_mib: u32::try_from(gpu.peak_mem_mib).unwrap_or(u32::MAX),
    };
    let gpus = reported.gpus.iter().take(usize::from(u8::MAX)).map(load).collect();
    PartUse { cpu_ms: reported.cpu_ms, peak_mib: reported.total_peak_mem_mib, gpus, ..PartUse::default() }
}

fn evidence(consumption: &v1::Consumption) -> Option<Evidence> {
    let finding = match consumption.finding() {
        v1::Finding::Unspecified => return None,
        v1::Finding::Gpu => Finding::Gpu,
        v1::Finding::Node => Finding::Node,
        v1::Finding::Network => Finding::Network,
        v1::Finding::Storage => Finding::Storage,
        v1::Finding::DiskFull => Finding::DiskFull,
    };
    Some(Evidence { finding, rank: consumption.finding_rank })
}

/// `None` if it is malformed: one damaged record must not keep the node from reporting the others.
pub fn past_part(part: v1::PastPart, present: ArrivalContext) -> Option<PastPart> {
    let (lease, progress, mut fields) = (part.lease?, part.progress.unwrap_or_default(), FieldErrors::default());
    let past = PastPart {
        token: Token(lease.token),
        job: JobId(lease.job_id),
        attempt: lease.attempt,
        nodes: lease.nodes,
        first_rank: lease.first_rank,
        ranks: lease.ranks.try_into().ok()?,
        gpus: lease.gpu_uuids.iter().map(|uuid| enum_names::parse_gpu_uuid(uuid)).collect::<Option<_>>()?,
        cores_by_numa: lease.cores_by_numa.iter().map(|cores| (*cores).try_into().ok()).collect::<Option<_>>()?,
        mem_mib: lease.mem_mib,
        devices: lease.devices.into_iter().collect(),
        ttl_ms: lease.ttl_ms,
        is_running: part.is_running,
        began_ms: present.late_ms(progress.started_ago_ms, START_REPORT_TOLERANCE_MS),
        exits: progress.exits.iter().map(|exit| rank_exit(exit, present, &mut fields)).collect(),
        consumed: consumed(progress.consumed.as_ref(), present),
        checkpoint: statemachine::apply::check_checkpoint_path(&part.checkpoint)
            .is_ok()
            .then_some((part.checkpoint, part.checkpoint_step)),
        share_milli: lease.gpu_share_milli.try_into().ok()?,
    };
    fields.done(past).ok()
}

pub fn report(request: v1::ReportRequest, present: ArrivalContext) -> Result<Report, Status> {
    let mut fields = FieldErrors::default();
    let items = request.items.into_iter().filter_map(|item| report_item(item, present, &mut fields)).collect();
    fields.done(Report { node: NodeId(request.node_id), epoch: request.epoch, items })
}

fn report_item(item: v1::ReportItem, present: ArrivalContext, fields: &mut FieldErrors) -> Option<ReportItem> {
    use v1::report_item::What;
    let Some(what) = item.what else {
        fields.refuse("items.what", "empty; say what happened");
        return None;
    };
    let began_ms = match &what {
        What::Started(started) => present.late_ms(started.started_ago_ms, START_REPORT_TOLERANCE_MS),
        _ => 0,
    };
    let consumed = match &what {
        What::Exited(exited) if exited.released => consumed(exited.consumed.as_ref(), present),
        What::Released(released) => consumed(released.consumed.as_ref(), present),
        _ => Consumption::default(),
    };
    let what = match what {
        What::Prepared(prepared) => {
            PartReport::Prepared { port: fields.narrow("prepared.port", prepared.port, 65_535) }
        }
        What::Started(started) => PartReport::Started { port: fields.narrow("started.port", started.port, 65_535) },
        What::Exited(exited) => PartReport::Exited {
            exits: exited.exits.iter().map(|exit| rank_exit(exit, present, fields)).collect(),
            released: exited.released,
        },
        What::Released(_) => PartReport::Released,
        What::LaunchFailed(failed) => launch_failed(failed),
        What::Fetching(_) => PartReport::Fetching,
        What::Server(server) => server_report(server, fields),
    };
    Some(ReportItem { token: Token(item.token), what, began_ms, consumed })
}

fn server_report(report: v1::ServerReport, fields: &mut FieldErrors) -> PartReport {
    use statemachine::record::Readiness;
    let readiness = match report.status() {
        v1::ServerStatus::Closed => Readiness::Closed,
        v1::ServerStatus::Foreign => Readiness::Foreign,
        v1::ServerStatus::Unresponsive | v1::ServerStatus::Unspecified => Readiness::Unresponsive,
        v1::ServerStatus::Rejected => Readiness::Rejected(fields.narrow("server.http_status", report.http_status, 999)),
        v1::ServerStatus::Ready => Readiness::Ready,
    };
    if !report.ip.is_empty() && report.ip.parse::<std::net::IpAddr>().is_err() {
        fields.refuse("server.ip", "not an IP address");
    }
    let port = fields.narrow("server.port", report.port, 65_535);
    PartReport::Server(statemachine::command::ServerReport { port, serial: report.serial, readiness, ip: report.ip })
}

fn launch_failed(failed: v1::LaunchFailed) -> PartReport {
    let why = failed.why.chars().take(512).collect();
    match failed.lacks {
        Some(what) => PartReport::Lacks { what: what.chars().take(MAX_MISSING_NAME_CHARS).collect(), why },
        None if failed.unreached => PartReport::Unreached { why },
        None => PartReport::LaunchFailed {
            fault: if failed.node_fault { LaunchFault::Node } else { LaunchFault::Job },
            why,
            in_vain: failed.in_vain,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESENT: ArrivalContext = ArrivalContext { real_ms: 100_000, is_at_latest_level: true };

    #[test]
    fn a_late_report_keeps_the_time_of_its_event() {
        let ended_ms = |ended_ago_ms| {
            let exit = v1::RankExit { cause: "OWN".into(), ended_ago_ms, ..Default::default() };
            rank_exit(&exit, PRESENT, &mut FieldErrors::default()).ended_ms
        };
        assert_eq!([60_000, 900_000, 300, 0].map(ended_ms), [40_000, 1, 0, 0]);
        let began_ms = |started_ago_ms| {
            let started = v1::report_item::What::Started(v1::Started { port: 1, started_ago_ms });
            let item = v1::ReportItem { token: 7, what: Some(started) };
            report_item(item, PRESENT, &mut FieldErrors::default()).unwrap().began_ms
        };
        assert_eq!([60_000, 10, 1, 0].map(began_ms), [40_000, 99_990, 0, 0]);
    }

    #[test]
    fn a_registration_backdates_the_start_times_of_its_attempts() {
        let running = [(1, 500), (2, 0)].map(|(token, started_ago_ms)| v1::RunningPart {
            token,
            started_ago_ms,
            ..Default::default()
        });
        let finished = [v1::FinishedPart { token: 3, started_ago_ms: 9_000, ..Default::default() }];
        let began = began_ms(&running, &finished, PRESENT);
        assert_eq!(began, [(Token(1), 99_500), (Token(3), 91_000)].into());
    }
}
