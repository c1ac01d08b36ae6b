//! Probes at startup which resource limits cgroups can enforce on this node. Without cgroups jobs run unconstrained,
//! and the node reports that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use proto::v1;
use vocabulary::enforcement::{DEFAULT_MEMORY, NOT_LIMITED};

use super::hardware::{GpuFiles, Hardware};
use super::process_ids::ProcessIds;
use super::systemd_scope;
use crate::ipc::record::{Containment, DeniedDevices, Group, Limits, Resource};
use crate::job::rocm;
use crate::shim::isolation::cgroup_limits::apply_limit;
use crate::shim::isolation::cgroups::{self, ProcessCgroups};

/// Major number of NVIDIA's GPUs, and the minor numbers of the two files that belong to no GPU.
const NVIDIA_MAJOR: u32 = 195;
const MODESET_MINOR: u32 = 254;
const CONTROL_MINOR: u32 = 255;
/// The other files of the driver, by their names in /proc/devices.
const UVM: &str = "nvidia-uvm";
const CAPS: &str = "nvidia-caps";
/// Capabilities that an operator grants through the modes of their files, so the cgroup leaves them open.
const PROFILING_CAPS: [&str; 3] = ["profiler-device", "profiler-context", "trace-device"];

/// A limit that is only tried out: more than a node has.
const PROBE_LIMIT_MIB: u64 = 1 << 30;
const PROBE_PROCESSES: u64 = 64;

/// A cgroup under which the agent can create children that limit a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ParentCgroup {
    is_v2: bool,
    dir: PathBuf,
}

impl ParentCgroup {
    fn word(&self) -> &'static str {
        if self.is_v2 { "cgroup2" } else { "cgroup1" }
    }
}

/// The limits that this node can enforce.
#[derive(Clone, Debug, Default)]
pub struct CgroupSupport {
    /// The prefix of cgroup names.
    name: String,
    memory: Option<ParentCgroup>,
    cores: Option<ParentCgroup>,
    devices: Option<ParentCgroup>,
    processes: Option<ParentCgroup>,
    process_ids: ProcessIds,
    /// From [`base_v2`].
    v2: Option<PathBuf>,
    /// See [`Self::mark_ranks`].
    marks_ranks: bool,
    /// Whether ranks are at least pinned by CPU affinity, which they can override.
    binds: bool,
    files: BTreeMap<String, GpuFiles>,
    /// The GPUs are AMD's.
    is_amd: bool,
    /// The GPUs have no device files.
    is_simulated: bool,
    /// The agent is root in a secure cluster, so jobs are also kept from what they did not ask for.
    pub separates_users: bool,
}

/// The directory for groups of v2: one in which memory can be limited, or at least this process's own.
pub fn base_v2(name: &str) -> Option<PathBuf> {
    let own = ProcessCgroups::find().v2?;
    systemd_scope::find(&own, name).or(Some(own))
}

impl CgroupSupport {
    /// Probes each mechanism. `name` is unique among the node's agents, and `v2` comes from [`base_v2`]. `has_devices`:
    /// the node has devices other than GPUs.
    pub fn probe(
        name: &str,
        v2: Option<PathBuf>,
        hardware: &Hardware,
        has_devices: bool,
        separates_users: bool,
    ) -> Self {
        let own = ProcessCgroups::find();
        let cpus: Vec<u32> = hardware.cpus_by_numa.iter().flatten().copied().collect();
        let base = |of: Resource, controller: &str| {
            let v2 = v2.iter().map(|dir| ParentCgroup { is_v2: true, dir: dir.clone() });
            let v1 = own.v1(controller).map(|dir| ParentCgroup { is_v2: false, dir: dir.to_owned() });
            v2.chain(v1).find(|base| works(of, base, name, &cpus))
        };
        let processes = if separates_users { base(Resource::Processes, "pids") } else { None };
        let process_ids = processes.as_ref().map(|parent| ProcessIds::find(&parent.dir, &hardware.cores_by_numa));
        Self {
            name: name.to_owned(),
            memory: base(Resource::Memory, "memory"),
            cores: if cpus.is_empty() { None } else { base(Resource::Cores, "cpuset") },
            devices: if hardware.simulated && !has_devices { None } else { base(Resource::Devices, "devices") },
            processes,
            process_ids: process_ids.unwrap_or_default(),
            v2: v2.clone(),
            marks_ranks: false,
            binds: !cpus.is_empty(),
            files: hardware.files.clone(),
            is_amd: !hardware.rocr.is_empty(),
            is_simulated: hardware.simulated,
            separates_users,
        }
    }

    /// Has each rank start in its cgroup of v2, even if that limits nothing: see [`trust::job_connection`].
    pub fn mark_ranks(&mut self) -> Result<(), String> {
        let base = self.v2.as_ref().ok_or("cgroup v2 is not mounted")?;
        let probe = base.join(format!("{}-probe", self.name));
        let entered = cgroups::create(&probe).map_err(|error| error.to_string()).and_then(|()| enter(&probe));
        cgroups::remove(&probe);
        self.marks_ranks = entered.is_ok();
        entered
    }

    pub fn limits_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Whether the attempt has no limit of its own, and is held to the memory that no other has reserved.
    pub fn lends_memory_to(&self, lease: &v1::DesiredLease) -> bool {
        self.separates_users && lease.mem_limit_mib == 0
    }

    /// The UUIDs of the GPUs whose jobs could open other users' GPUs.
    pub fn unisolated_gpus(&self, gpus: &[v1::GpuFacts]) -> BTreeSet<String> {
        if !self.separates_users || self.is_simulated {
            return BTreeSet::new();
        }
        let is_isolated = |gpu: &v1::GpuFacts| self.devices.is_some() && self.files.contains_key(&gpu.uuid);
        gpus.iter().filter(|gpu| !is_isolated(gpu)).map(|gpu| gpu.uuid.clone()).collect()
    }

    /// The enforcement mechanism for each resource, as the registration names it.
    pub fn mechanisms(&self) -> impl Iterator<Item = (String, String)> {
        let word = |base: &Option<ParentCgroup>, without| base.as_ref().map_or(without, ParentCgroup::word);
        let cores = word(&self.cores, if self.binds { "pinned" } else { "open" });
        let all = [
            ("memory", word(&self.memory, "watched")),
            ("cores", cores),
            ("devices", word(&self.devices, "open")),
            (DEFAULT_MEMORY, NOT_LIMITED),
        ];
        let processes = self.separates_users.then(|| ("processes", word(&self.processes, "open")));
        all.into_iter().chain(processes).map(|(resource, means)| (resource.to_owned(), means.to_owned()))
    }

    /// The limits for a rank of this lease. `numbered`: it selects its GPUs by index.
    pub fn limits(&self, lease: &v1::DesiredLease, rank: u32, containment: &Containment, numbered: bool) -> Limits {
        let name = format!("{}-{}-{rank}", self.name, lease.token);
        let all = [
            (Resource::Memory, &self.memory),
            (Resource::Cores, &self.cores),
            (Resource::Devices, &self.devices),
            (Resource::Processes, &self.processes),
        ];
        let group = |(of, base): (Resource, &Option<ParentCgroup>)| {
            let ParentCgroup { is_v2, dir } = base.as_ref()?;
            let path = match containment {
                // A process has one group of v2.
                Containment::Cgroup(path) if *is_v2 => path.clone(),
                _ => dir.join(&name),
            };
            Some(Group { of, is_v2: *is_v2, path })
        };
        let closes = self.devices.is_some() && !self.is_simulated;
        let devices = if closes { self.closed(&lease.gpu_uuids) } else { Vec::new() };
        Limits {
            mem_mib: lease.mem_limit_mib,
            share_mib: if self.lends_memory_to(lease) { lease.mem_mib.div_ceil(lease.ranks.max(1).into()) } else { 0 },
            processes: self.process_ids.per_rank(lease),
            must_close: (numbered || self.separates_users) && !lease.gpu_uuids.is_empty() && !devices.is_empty(),
            devices,
            groups: all.into_iter().filter_map(group).collect(),
            is_marked: self.marks_ranks,
            freezer: match containment {
                Containment::Cgroup(path) => Some(path.clone()),
                _ => self.v2.as_ref().map(|dir| dir.join(&name)),
            },
        }
    }

    /// The device files that a job with these GPUs may not open; none if the files of its GPUs are not known.
    fn closed(&self, gpus: &[String]) -> Vec<DeniedDevices> {
        let Some(own) = gpus.iter().map(|gpu| self.files.get(gpu)).collect::<Option<Vec<_>>>() else {
            return Vec::new();
        };
        let majors = fs::read_to_string("/proc/devices").unwrap_or_default();
        if self.is_amd {
            let minors = |files: &[&GpuFiles]| files.iter().map(|files| files.minor).collect();
            let all: Vec<&GpuFiles> = self.files.values().collect();
            return rocm::denied_devices(major(&majors, rocm::KFD), minors(&all), minors(&own));
        }
        let system_caps = fs::read_to_string("/proc/driver/nvidia-caps/sys-minors").unwrap_or_default();
        closed(&majors, minors(Path::new("/dev/nvidia-caps")), &system_caps, &own)
    }
}

/// Whether a cgroup under `base` can limit the resource.
fn works(of: Resource, base: &ParentCgroup, name: &str, cpus: &[u32]) -> bool {
    let group = Group { of, is_v2: base.is_v2, path: base.dir.join(format!("{name}-probe")) };
    let devices = vec![DeniedDevices::all_except(NVIDIA_MAJOR, Vec::new(), Vec::new())];
    let limits = Limits { mem_mib: PROBE_LIMIT_MIB, processes: PROBE_PROCESSES, devices, ..Limits::default() };
    let held = apply_limit(&group, &limits, cpus).map_err(|error| error.to_string());
    let works = held.and_then(|()| enter(&group.path));
    cgroups::remove(&group.path);
    if let Err(why) = &works {
        tracing::debug!(why, group = %group.path.display(), "this cgroup cannot enforce job limits");
    }
    works.is_ok()
}

/// Tries whether a process can enter the group.
fn enter(group: &Path) -> Result<(), String> {
    let mut shell = Command::new("sh");
    shell.args(["-c", "echo 0 >\"$1/cgroup.procs\"", "sh"]).arg(group);
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    match shell.status() {
        Ok(status) if status.success() => Ok(()),
        other => Err(format!("no process can enter it: {other:?}")),
    }
}

/// Minor numbers of the device files in a directory.
fn minors(dir: &Path) -> Vec<u32> {
    let metas = fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.metadata().ok());
    metas.filter(|meta| meta.file_type().is_char_device()).map(|meta| rustix::fs::minor(meta.rdev())).collect()
}

/// The number of this kind of character devices. `devices`: the text of /proc/devices.
fn major(devices: &str, name: &str) -> Option<u32> {
    let numbers = devices.lines().filter_map(|line| line.trim().split_once(' '));
    numbers.filter(|(_, found)| *found == name).find_map(|(number, _)| number.parse::<u32>().ok())
}

/// `devices`: the text of /proc/devices; `caps`: the minor numbers of existing capability files; `system_caps`: lines of
/// `NAME MINOR`; `own`: the job's GPUs.
fn closed(devices: &str, caps: Vec<u32>, system_caps: &str, own: &[&GpuFiles]) -> Vec<DeniedDevices> {
    let mut open: Vec<u32> = own.iter().map(|files| files.minor).collect();
    if !own.is_empty() {
        open.extend([MODESET_MINOR, CONTROL_MINOR]);
    }
    let mut closed = vec![DeniedDevices::all_except(NVIDIA_MAJOR, open, (0..=CONTROL_MINOR).collect())];
    let profiling = system_caps.lines().filter_map(|line| {
        let (_, minor) = line.split_once(' ').filter(|(name, _)| PROFILING_CAPS.contains(name))?;
        minor.parse::<u32>().ok().filter(|minor| caps.contains(minor) && !own.is_empty())
    });
    let open_caps = own.iter().flat_map(|files| files.caps.iter().copied()).chain(profiling).collect();
    closed.extend(major(devices, CAPS).map(|major| DeniedDevices::all_except(major, open_caps, caps)));
    let uvm = major(devices, UVM).filter(|_| own.is_empty());
    closed.extend(uvm.map(|major| DeniedDevices::all_except(major, Vec::new(), Vec::new())));
    closed
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICES: &str = "Character devices:\n  1 mem\n195 nvidia\n195 nvidiactl\n235 nvidia-caps\n\
                           508 nvidia-uvm\n\nBlock devices:\n  7 loop\n";

    #[test]
    fn a_job_may_open_only_its_own_nvidia_device_files() {
        let files = |minor, caps: &[u32]| GpuFiles { minor, caps: caps.to_vec() };
        let open = |own: &[&GpuFiles]| -> Vec<(u32, Vec<u32>)> {
            let closed = closed(DEVICES, vec![1, 2, 336, 337], "", own);
            closed.into_iter().map(|closed| (closed.major, closed.open)).collect()
        };
        let (gpu, slice) = (files(3, &[]), files(0, &[336, 337]));
        assert_eq!(open(&[&gpu]), [(195, vec![3, 254, 255]), (235, vec![])]);
        assert_eq!(open(&[&slice]), [(195, vec![0, 254, 255]), (235, vec![336, 337])]);
        assert_eq!(open(&[]), [(195, vec![]), (235, vec![]), (508, vec![])], "a job without GPUs sees none");
        assert_eq!(closed("", Vec::new(), "", &[]).len(), 1, "the driver may come later");
        let system_caps = "fabric-imex-mgmt 4323\nprofiler-device 4324\nprofiler-context 4325\n";
        assert_eq!(closed(DEVICES, vec![1, 4323, 4324], system_caps, &[&gpu])[1].open, [4324]);
    }

    fn enforced() -> CgroupSupport {
        let base = |is_v2, dir: &str| Some(ParentCgroup { is_v2, dir: dir.into() });
        CgroupSupport {
            name: "ares-7f".into(),
            memory: base(false, "/m"),
            devices: base(true, "/u"),
            binds: true,
            files: [("GPU-a".to_owned(), GpuFiles::default())].into(),
            ..CgroupSupport::default()
        }
    }

    #[test]
    fn a_replica_recognises_the_cgroup_of_a_rank() {
        let support = CgroupSupport { v2: Some("/u".into()), ..enforced() };
        let cgroup = support.limits(&v1::DesiredLease::default(), 2, &Containment::Weak, false).freezer.unwrap();
        assert!(trust::job_connection::is_rank_cgroup(cgroup.file_name().unwrap().to_str().unwrap()));
    }

    #[test]
    fn the_enforcement_mechanism_of_each_resource_is_reported() {
        let mechanisms: Vec<(String, String)> = enforced().mechanisms().collect();
        let mechanisms: Vec<String> =
            mechanisms.into_iter().map(|(resource, means)| format!("{resource} {means}")).collect();
        assert_eq!(mechanisms, ["memory cgroup1", "cores pinned", "devices cgroup2", "default_memory open"]);
        let without = CgroupSupport { separates_users: true, ..CgroupSupport::default() };
        let without: Vec<String> = without.mechanisms().map(|(_, means)| means).collect();
        assert_eq!(without, ["watched", "open", "open", "open", "open"]);
    }

    #[test]
    fn a_real_gpu_is_isolated_only_with_a_device_filter_that_knows_its_files() {
        let gpus = ["GPU-a", "GPU-b"].map(|uuid| v1::GpuFacts { uuid: uuid.into(), ..Default::default() });
        let unisolated = |support: CgroupSupport| Vec::from_iter(support.unisolated_gpus(&gpus));
        let secure = || CgroupSupport { separates_users: true, ..enforced() };
        assert_eq!(unisolated(secure()), ["GPU-b"]);
        assert_eq!(unisolated(CgroupSupport { devices: None, ..secure() }), ["GPU-a", "GPU-b"]);
        assert!(unisolated(CgroupSupport { is_simulated: true, ..secure() }).is_empty());
        assert!(unisolated(enforced()).is_empty());
    }

    #[test]
    fn a_rank_gets_one_v2_cgroup_under_any_containment() {
        let lease = |gpu: &str| v1::DesiredLease {
            token: 5,
            gpu_uuids: vec![gpu.to_owned()],
            mem_limit_mib: 64,
            ..Default::default()
        };
        let paths = |containment: &Containment| -> Vec<String> {
            let limits = enforced().limits(&lease("GPU-a"), 2, containment, true);
            assert!(limits.must_close && limits.mem_mib == 64);
            limits.groups.iter().map(|group| group.path.display().to_string()).collect()
        };
        assert_eq!(paths(&Containment::Weak), ["/m/ares-7f-5-2", "/u/ares-7f-5-2"]);
        assert_eq!(paths(&Containment::Cgroup("/own/ares-7f-5-2".into())), ["/m/ares-7f-5-2", "/own/ares-7f-5-2"]);
        let unknown = enforced().limits(&lease("GPU-b"), 2, &Containment::Weak, true);
        assert!(unknown.devices.is_empty() && !unknown.must_close, "it may need any file");
    }
}
