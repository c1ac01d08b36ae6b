//! Nodes, their devices and their interconnect.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use proto::gpu_share::{MILLI_PER_GPU, fraction};
use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{Timestamp, format_gpus, non_empty, non_zero, time, token};

/// A node, as in `ares nodes -o json`.
#[derive(Serialize, JsonSchema)]
pub struct Node {
    pub id: u32,
    pub name: String,
    pub state: String,
    pub reason: Option<String>,
    /// When it got its state.
    pub since: Option<Timestamp>,
    /// Who gave it that state: a user, `agent` for its agent, or `ares` for the cluster itself.
    pub changed_by: Option<String>,
    /// The version of its GPU driver.
    pub driver: Option<String>,
    /// GPUs that it no longer has, until they return, are replaced, or an operator accepts their loss.
    pub missing_gpus: Vec<MissingGpu>,
    pub address: String,
    pub epoch: u64,
    pub version: String,
    pub simulated: bool,
    pub kill: String,
    pub enforced: HashMap<String, String>,
    pub cores: u32,
    pub cores_free: u32,
    pub cores_by_numa: Vec<u32>,
    pub mem_mib: u64,
    /// Memory that no job has reserved.
    pub mem_free_mib: u64,
    pub heard_ms_ago: Option<u64>,
    pub evict_in_ms: Option<u64>,
    pub leases: u32,
    pub windows: Vec<Window>,
    pub labels: HashMap<String, String>,
    pub gpus: Vec<Gpu>,
    pub devices: HashMap<String, Devices>,
    /// What a node that is not READY is still needed for. It can be stopped once this is empty.
    pub needs: Vec<NodeNeed>,
    /// Jobs that have left results on a node that is not READY. `ares fetch` cannot read them once it is removed.
    pub jobs_with_results: u32,
    /// The jobs that hold resources here.
    pub jobs: Vec<NodeJob>,
    /// Null if the node is silent, or a follower answered a stale read.
    pub measured: Option<HostLoad>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct NodeJob {
    pub job: u64,
    pub user: String,
    /// Its GPUs on this node.
    pub gpus: f64,
}

/// What the kernel reports for the whole machine, including processes outside jobs.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct HostLoad {
    /// The 5-minute load average.
    pub load: f64,
    pub mem_total_mib: u64,
    pub mem_available_mib: u64,
}

impl HostLoad {
    pub fn new(load: v1::HostLoad) -> Self {
        let v1::HostLoad { load_centi, mem_total_mib, mem_available_mib } = load;
        Self { load: f64::from(load_centi) / 100.0, mem_total_mib, mem_available_mib }
    }
}

/// The users of a node's jobs, by name, with the thousandths of GPUs that each holds there.
pub fn node_users(node: &v1::Node) -> BTreeMap<&str, u64> {
    let mut users = BTreeMap::new();
    for job in &node.jobs {
        *users.entry(job.user.as_str()).or_default() += u64::from(job.gpu_milli);
    }
    users
}

/// The cells of `ares nodes --usage` and of the dashboard's table of nodes. Measurements that are missing are `-`.
pub struct NodeLoadCells {
    pub gpus_held: String,
    pub cores_held: String,
    pub load: String,
    pub mem_held: String,
    pub mem_used: String,
}

impl NodeLoadCells {
    pub fn new(node: &v1::Node) -> Self {
        let held_milli = |gpu: &v1::Gpu| match gpu.shares.as_slice() {
            [] if gpu.token != 0 => u64::from(MILLI_PER_GPU),
            shares => shares.iter().map(|share| u64::from(share.milli)).sum(),
        };
        let in_gib = |part_mib: u64, all_mib: u64| {
            let decimals = usize::from(all_mib < 100 * 1_024);
            format!("{:.decimals$}/{:.decimals$} GiB", part_mib as f64 / 1_024.0, all_mib as f64 / 1_024.0)
        };
        let (load, mem_used) = match node.host_load.map(HostLoad::new) {
            Some(HostLoad { load, mem_total_mib, mem_available_mib }) => {
                (format!("{load:.2}"), in_gib(mem_total_mib.saturating_sub(mem_available_mib), mem_total_mib))
            }
            None => ("-".to_owned(), "-".to_owned()),
        };
        Self {
            gpus_held: format!("{}/{}", format_gpus(node.gpus.iter().map(held_milli).sum()), node.gpus.len()),
            cores_held: format!("{}/{}", node.cores.saturating_sub(node.cores_free), node.cores),
            load,
            mem_held: in_gib(node.mem_mib.saturating_sub(node.mem_free_mib), node.mem_mib),
            mem_used,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct NodeNeed {
    /// LEASE, SAVING_PEER, CAPTURE, UNSYNCED_RESULTS, CHECKPOINT, INPUT, FINAL_FILES or RESULTS.
    pub kind: String,
    pub job: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct MissingGpu {
    pub uuid: String,
    pub r#type: String,
    pub since: Timestamp,
}

impl MissingGpu {
    fn new(gpu: &v1::MissingGpu) -> Self {
        Self { uuid: gpu.uuid.clone(), r#type: gpu.r#type.clone(), since: Timestamp::new(gpu.since_unix_ms) }
    }
}

/// What a node is needed for, apart from its own leases: "the only copy of the checkpoint of jobs 7, 9".
pub fn describe_needs(node: &v1::Node) -> Option<String> {
    const MAX_LISTED_JOBS: usize = 5;
    let kinds = [
        ("CHECKPOINT", "the only copy of the checkpoint of"),
        ("INPUT", "the only copy of an input of"),
        ("FINAL_FILES", "the only final files of"),
        ("CAPTURE", "a checkpoint in progress of"),
        ("SAVING_PEER", "files that other nodes may still save for"),
    ];
    let mut parts = Vec::new();
    for (kind, what) in kinds {
        let needs = node.needs.iter().filter(|need| need.kind == kind);
        let ids: BTreeSet<u64> = needs.map(|need| need.job_id).collect();
        let jobs: Vec<String> = ids.iter().map(u64::to_string).collect();
        match jobs.as_slice() {
            [] => {}
            [job] => parts.push(format!("{what} job {job}")),
            _ if jobs.len() > MAX_LISTED_JOBS => {
                parts.push(format!("{what} jobs {} and others", jobs[..MAX_LISTED_JOBS].join(", ")));
            }
            _ => parts.push(format!("{what} jobs {}", jobs.join(", "))),
        }
    }
    if node.needs.iter().any(|need| need.kind == "UNSYNCED_RESULTS") {
        parts.push("results that are not on its disk yet".to_owned());
    }
    if node.needs.iter().any(|need| need.kind == "RESULTS") {
        parts.push("results that have yet to move".to_owned());
    }
    match node.jobs_with_results {
        0 => {}
        1 => parts.push("the directory of 1 job".to_owned()),
        jobs => parts.push(format!("the directories of {jobs} jobs")),
    }
    (!parts.is_empty()).then(|| parts.join(", and "))
}

impl Node {
    pub fn new(node: &v1::Node) -> Self {
        Self {
            id: node.id,
            name: node.name.clone(),
            state: node.state.clone(),
            reason: non_empty(&node.reason),
            since: Timestamp::optional(node.since_unix_ms),
            changed_by: non_empty(&node.changed_by),
            driver: non_empty(&node.driver),
            missing_gpus: node.missing_gpus.iter().map(MissingGpu::new).collect(),
            address: node.address.clone(),
            epoch: node.epoch,
            version: node.version.clone(),
            simulated: node.simulated,
            kill: node.kill.clone(),
            enforced: node.enforced.clone(),
            cores: node.cores,
            cores_free: node.cores_free,
            cores_by_numa: node.cores_by_numa.clone(),
            mem_mib: node.mem_mib,
            mem_free_mib: node.mem_free_mib,
            heard_ms_ago: node.heard_ms_ago,
            evict_in_ms: node.evict_in_ms,
            leases: node.leases,
            windows: node.windows.iter().map(Window::new).collect(),
            labels: node.labels.clone(),
            gpus: node.gpus.iter().map(Gpu::new).collect(),
            devices: node.devices.iter().map(|(kind, devices)| (kind.clone(), Devices::new(devices))).collect(),
            needs: node
                .needs
                .iter()
                .map(|need| NodeNeed { kind: need.kind.clone(), job: non_zero(need.job_id) })
                .collect(),
            jobs_with_results: node.jobs_with_results,
            jobs: node.jobs.iter().map(NodeJob::new).collect(),
            measured: node.host_load.map(HostLoad::new),
        }
    }
}

impl NodeJob {
    fn new(job: &v1::NodeJob) -> Self {
        Self { job: job.job_id, user: job.user.clone(), gpus: fraction(job.gpu_milli) }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Gpu {
    pub slot: u32,
    pub uuid: String,
    pub r#type: String,
    pub mem_mib: u32,
    pub numa: u32,
    pub health: String,
    pub reason: Option<String>,
    pub token: Option<String>,
    pub job: Option<u64>,
    /// If jobs share it; token and job then name the oldest.
    pub shares: Vec<GpuShare>,
}

impl Gpu {
    pub fn new(gpu: &v1::Gpu) -> Self {
        Self {
            slot: gpu.slot,
            uuid: gpu.uuid.clone(),
            r#type: gpu.r#type.clone(),
            mem_mib: gpu.mem_mib,
            numa: gpu.numa,
            health: gpu.health.clone(),
            reason: non_empty(&gpu.reason),
            token: token(gpu.token),
            job: non_zero(gpu.job_id),
            shares: gpu.shares.iter().map(GpuShare::new).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct GpuShare {
    pub job: u64,
    pub token: String,
    pub share: f64,
}

impl GpuShare {
    fn new(share: &v1::GpuShare) -> Self {
        Self { job: share.job_id, token: share.token.to_string(), share: fraction(share.milli) }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Devices {
    pub count: u32,
    pub free: u32,
    pub linked: Vec<Vec<u32>>,
}

impl Devices {
    pub fn new(devices: &v1::DeviceCount) -> Self {
        Self {
            count: devices.count,
            free: devices.free,
            linked: devices.linked.iter().map(|group| proto::devices::numbers(*group).collect()).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Window {
    pub reservation: String,
    pub maintenance: bool,
    pub start: String,
    pub end: String,
    pub begun: bool,
}

impl Window {
    pub fn new(window: &v1::NodeWindow) -> Self {
        Self {
            reservation: window.reservation.clone(),
            maintenance: window.maintenance,
            start: time(window.start_unix_ms),
            end: time(window.end_unix_ms),
            begun: window.begun,
        }
    }
}

/// The links between a node's GPUs.
#[derive(Serialize)]
pub struct Links {
    pub classes: Vec<Vec<String>>,
    pub nvlink_mbps_per_link: u32,
    pub nvswitch: bool,
    pub pcie_mbps: u32,
    pub inter_socket_mbps: u32,
    pub nics: Vec<Nic>,
}

impl Links {
    pub fn new(links: &v1::MachineLinks) -> Self {
        let gpus = links.gpus as usize;
        Self {
            classes: (0..gpus).map(|a| (0..gpus).map(|b| link_word(links, a, b)).collect()).collect(),
            nvlink_mbps_per_link: links.nvlink_mbps_per_link,
            nvswitch: links.nvswitch,
            pcie_mbps: links.pcie_mbps,
            inter_socket_mbps: links.inter_socket_mbps,
            nics: links.nics.iter().map(Nic::new).collect(),
        }
    }
}

#[derive(Serialize)]
pub struct Nic {
    pub name: String,
    pub mbps: u32,
}

impl Nic {
    pub fn new(nic: &v1::Nic) -> Self {
        Self { name: nic.name.clone(), mbps: nic.mbps }
    }
}

/// `NV4` for four NVLinks between two GPUs, otherwise the nearest that they have in common, such as `PHB`.
pub fn link_word(links: &v1::MachineLinks, a: usize, b: usize) -> String {
    let at = a * links.gpus as usize + b;
    let pci = links.pci.get(at).and_then(|class| v1::PciClass::try_from(*class).ok()).unwrap_or_default();
    match links.nvlinks.get(at) {
        _ if a == b => "X".to_owned(),
        Some(count) if *count > 0 => format!("NV{count}"),
        _ => pci.as_str_name().trim_start_matches("PCI_CLASS_").to_owned(),
    }
}
