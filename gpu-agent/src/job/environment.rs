//! The environment of a rank: a pure function of lease, job body and node. Ares' own variables override the job's.
//!
//! The names are torchrun's (RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, GROUP_RANK, MASTER_ADDR, MASTER_PORT),
//! NODE_RANK for scripts, JAX's coordinator, CUDA's devices by UUID, and ARES_*. SLURM_* is for jobs that ask for it, since
//! frameworks change their mode when they see one: `slurm_env` has it. `declared` has the variables of other devices,
//! and `rocm` those of AMD's GPUs.

use std::collections::BTreeMap;
use std::path::Path;

use job_runtime::node_defaults::{self, NodeDefaults};
use job_runtime::variables::{
    ASSIGNED_PORT, ATTEMPT_DIR, CONTAINERS_OFF, INITIAL_SERVER, INITIAL_USER, NODE_VARIABLES, OWNER, PORT, READY_URL,
    READY_URLS, TORCHRUN_SHUTDOWN_TIMEOUT, XLA_MEMORY_FRACTION,
};
use job_runtime::{slurm_env, sweep_item};
use proto::{gpu_share, restore, v1};

use super::{ares_on_path, attachments, rocm, torchrun};
use crate::ipc::record::User;

pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Inherited from the agent if the rank runs as the agent's user.
const USER_VARIABLES: [&str; 5] = ["HOME", "USER", "LOGNAME", "SHELL", "TMPDIR"];

/// The newest checkpoint of an earlier attempt, as `ares checkpoint done` named it, or of the job that this one runs
/// again. Without one, the job's own value stays.
pub(super) const RESTORE_FROM: &str = "ARES_RESTORE_FROM";

/// What all ranks of a part share: those of one attempt on this node.
pub struct PartContext<'a> {
    pub name: &'a str,
    /// Address at which other ranks reach rank 0 when it runs here.
    pub host: &'a str,
    pub user: Option<&'a User>,
    /// Addresses of the cluster, for `ares` inside the job.
    pub servers: &'a str,
    pub cluster: &'a str,
    /// The CA of a secure cluster; empty in an open one.
    pub ca: &'a str,
    /// The attempt's directory on this node.
    pub attempt_dir: &'a str,
    pub work_dir: &'a Path,
    /// The directory with a link to `ares`.
    pub program_dir: &'a Path,
    /// The file with its pass; empty if it has none.
    pub pass: &'a str,
    /// GPU UUIDs as [`cuda_order`] returns them.
    pub gpus: &'a [String],
    /// As in [`Hardware`](crate::agent::node::hardware::Hardware).
    pub rocr: &'a BTreeMap<String, String>,
    /// Variables of declared devices.
    pub devices: Vec<(String, String)>,
    pub step_containers: bool,
    pub defaults: &'a NodeDefaults,
    /// The agent's own environment.
    pub inherited: &'a dyn Fn(&str) -> Option<String>,
    /// Variables of the image that the part runs in, if it does.
    pub image: Option<&'a BTreeMap<String, String>>,
}

/// `port`: 0 = not known before the barrier opens; [`master`] is then added later.
pub fn for_rank(
    machine: &PartContext,
    lease: &v1::DesiredLease,
    body: &v1::JobBody,
    local: u32,
    port: u32,
) -> Vec<(String, String)> {
    let mut env = inherited(machine);
    env.extend(machine.defaults.env.clone());
    env.extend(body.env.iter().map(|(name, value)| (name.clone(), value.clone())));
    if let Some(image) = machine.image {
        let container = image.iter().chain(&body.container_env);
        env.extend(container.map(|(name, value)| (name.clone(), value.clone())));
    }
    if let Some(upload) = body.upload.as_ref().and_then(|it| it.upload.as_ref()) {
        super::upload_env::apply(&mut env, upload, machine.work_dir);
    }
    if let Some(path) = env.get_mut("PATH").filter(|_| machine.image.is_none()) {
        ares_on_path::append(path, machine.program_dir);
    }
    // Python buffers its output in blocks unless it writes to a terminal, and a user could not follow the log.
    env.entry("PYTHONUNBUFFERED".to_owned()).or_insert_with(|| "1".to_owned());
    env.entry(TORCHRUN_SHUTDOWN_TIMEOUT.to_owned()).or_insert_with(|| torchrun::shutdown_timeout_s(lease).to_string());
    let is_known = |server: &str| machine.servers.split(',').any(|known| known == server);
    if env.get("ARES_SERVER").is_some_and(|servers| !servers.split(',').any(is_known)) {
        env.insert("ARES_CUSTOM_SERVER".to_owned(), "1".to_owned());
    }
    // Set only as a default: the job may reach the cluster at another address than its agent.
    for (name, value) in [("ARES_SERVER", machine.servers), ("ARES_CLUSTER", machine.cluster), ("ARES_CA", machine.ca)]
    {
        // An empty ARES_CA says that the cluster is open, whatever the user's own settings name.
        if !value.is_empty() || name == "ARES_CA" {
            env.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    if let Some(user) = env.get("USER").filter(|_| !body.user.is_empty() && !body.env.contains_key("USER")).cloned() {
        env.extend([(OWNER.to_owned(), body.user.clone()), (INITIAL_USER.to_owned(), user)]);
    }
    if !machine.pass.is_empty() {
        env.entry("ARES_TOKEN_FILE".to_owned()).or_insert_with(|| machine.pass.to_owned());
    }
    let inherited = env.remove(restore::VARIABLE).and_then(|list| restore::read(&list).remove(&lease.task_index));
    env.extend(inherited.map(|path| (RESTORE_FROM.to_owned(), path)));
    if lease.restores_snapshot {
        env.insert(RESTORE_FROM.to_owned(), format!("{}/{}", machine.work_dir.display(), lease.restore_from));
    } else if !lease.restore_from.is_empty() {
        env.insert(RESTORE_FROM.to_owned(), lease.restore_from.clone());
    }
    env.extend(machine.devices.iter().cloned());
    if body.attached.as_ref().is_some_and(|attached| attached.slurm) {
        let theirs = slurm_env::variables(machine.name, lease, body, local);
        env.extend(theirs.into_iter().map(|(name, value)| (name.to_owned(), value)));
    }
    let rank = lease.first_rank + local;
    // srun exports a batch script's environment to other nodes and to containers, where the path does not exist.
    if !body.attached.as_ref().is_some_and(|attached| attached.once || attached.slurm) {
        torchrun::set_error_file(&mut env, Path::new(machine.attempt_dir), rank);
    }
    let mut ours: Vec<(&str, String)> = vec![
        ("ARES_JOB_ID", lease.job_id.to_string()),
        ("ARES_JOB_NAME", lease.job_name.clone()),
        ("ARES_TASK_INDEX", lease.task_index.to_string()),
        ("ARES_ATTEMPT", lease.attempt.to_string()),
        ("ARES_FENCING_TOKEN", if lease.fencing_token == 0 { lease.token } else { lease.fencing_token }.to_string()),
        ("ARES_LEASE", lease.token.to_string()),
        (INITIAL_SERVER, env.get("ARES_SERVER").cloned().unwrap_or_default()),
        ("ARES_NODE", machine.name.to_owned()),
        (ATTEMPT_DIR, machine.attempt_dir.to_owned()),
        ("ARES_LEASE_TTL_MS", lease.ttl_ms.to_string()),
        ("ARES_LIMIT_MS", lease.limit_ms.to_string()),
        ("ARES_KILL_GRACE_MS", lease.kill_grace_ms.to_string()),
        ("ARES_NODES", lease.nodes.max(1).to_string()),
        ("ARES_GPUS", (lease.world_size.max(1) * lease.gpus_per_rank).to_string()),
        ("NODE_RANK", lease.node_rank.to_string()),
        ("CUDA_VISIBLE_DEVICES", devices(machine, body, visible(lease, body, local)).join(",")),
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
    ];
    let omits_rank_variables = body.no_rank_variables || body.auto_rank_variables && lease.world_size <= 1;
    if !omits_rank_variables {
        // A job that starts its own workers would take any of these for another launcher's.
        ours.extend([
            ("RANK", rank.to_string()),
            ("WORLD_SIZE", lease.world_size.max(1).to_string()),
            ("LOCAL_RANK", local.to_string()),
            ("LOCAL_WORLD_SIZE", lease.ranks.to_string()),
            ("GROUP_RANK", lease.node_rank.to_string()),
        ]);
    }
    if lease.gpu_share_milli > 0 {
        ours.push(("ARES_GPU_SHARE", gpu_share::fraction(lease.gpu_share_milli).to_string()));
        ours.push(("ARES_GPU_MEM_MIB", lease.gpu_mem_limit_mib.to_string()));
        // By default JAX and TensorFlow take most of the GPU's memory at startup.
        for (name, value) in [("XLA_PYTHON_CLIENT_PREALLOCATE", "false"), ("TF_FORCE_GPU_ALLOW_GROWTH", "true")] {
            env.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        // JAX rejects an environment that has both names.
        if !env.contains_key("XLA_CLIENT_MEM_FRACTION") {
            env.entry(XLA_MEMORY_FRACTION.to_owned()).or_insert_with(|| xla_memory_fraction(lease));
        }
    }
    ours.extend(
        machine.defaults.encode(|name| body.env.contains_key(name)).map(|json| (node_defaults::VARIABLE, json)),
    );
    if !machine.step_containers {
        ours.push((CONTAINERS_OFF, "1".to_owned()));
    }
    if lease.array_job_id != 0 {
        ours.push(("ARES_ARRAY_JOB_ID", lease.array_job_id.to_string()));
    }
    if let Some(item) = attachments::item(body) {
        ours.push((sweep_item::VARIABLE, item.text));
    }
    ours.extend(server_port(lease.server_port));
    if let Some(first) = lease.ready_urls.first() {
        ours.extend([(READY_URL, first.clone()), (READY_URLS, lease.ready_urls.join(" "))]);
    }
    if port != 0 {
        let addr = if lease.master_addr.is_empty() { machine.host } else { &lease.master_addr };
        ours.extend(master(addr, port));
    }
    if body.attached.as_ref().is_some_and(|attached| attached.slurm) {
        let gpus = devices(machine, body, lease.gpu_uuids.clone());
        ours.extend(slurm_env::start_variables(lease, &gpus, crate::clock::wall_ms()));
    }
    if !machine.rocr.is_empty() {
        ours.extend(rocm::variables(machine.rocr, &visible(lease, body, local)));
    }
    env.extend(ours.into_iter().map(|(name, value)| (name.to_owned(), value)));
    env.into_iter().collect()
}

/// Caps XLA's allocator, which doubles its regions and would outgrow the share. The CUDA context and libraries count
/// against the share too, so they are left 1 GiB, or a quarter of a small share.
fn xla_memory_fraction(lease: &v1::DesiredLease) -> String {
    let headroom = (1_024.0 / lease.gpu_mem_limit_mib as f64).min(0.25);
    format!("{:.4}", gpu_share::fraction(lease.gpu_share_milli) * (1.0 - headroom))
}

/// The address of rank 0. An IPv6 address has brackets only before a port.
pub fn master(addr: &str, port: u32) -> Vec<(&'static str, String)> {
    vec![
        ("MASTER_ADDR", addr.trim_start_matches('[').trim_end_matches(']').to_owned()),
        ("MASTER_PORT", port.to_string()),
        ("JAX_COORDINATOR_ADDRESS", join(addr, port)),
    ]
}

/// PORT; 0 = the job has none, or it is not known before the barrier opens.
pub fn server_port(port: u32) -> impl Iterator<Item = (&'static str, String)> {
    [PORT, ASSIGNED_PORT].into_iter().filter(move |_| port != 0).map(move |name| (name, port.to_string()))
}

/// `host:port`.
pub fn join(host: &str, port: u32) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The job's variable that chooses which GPUs a rank sees: `all` or `rank`. Any other value is ignored.
pub const GPU_BIND: &str = "ARES_GPU_BIND";

/// The GPUs that a rank may open. Launchers like torchrun start one process per GPU and show all GPUs to each, and
/// scripts take the LOCAL_RANK-th. So ranks with one GPU each see all GPUs of the lease on this node, in rank order.
/// A rank with more GPUs, or of a job that asks for `rank`, sees only its own, from device 0 on. So does a rank with a
/// MIG slice, since CUDA shows a process only the first slice.
fn visible(lease: &v1::DesiredLease, body: &v1::JobBody, local: u32) -> Vec<String> {
    let requested = body.env.get(GPU_BIND).map(String::as_str);
    match requested {
        Some("rank") => gpus(lease, local),
        Some("all") => lease.gpu_uuids.clone(),
        _ if lease.gpu_uuids.iter().any(|uuid| uuid.starts_with("MIG-")) => gpus(lease, local),
        _ if lease.gpus_per_rank == 1 => lease.gpu_uuids.clone(),
        _ => gpus(lease, local),
    }
}

/// UUIDs of the node's GPUs in the order in which CUDA numbers them. Empty if that order is not certain: a wrong
/// number would be another job's GPU.
pub fn cuda_order(gpus: &[v1::GpuFacts], simulated: bool) -> Vec<String> {
    let is_device = |name: &str| name.strip_prefix("nvidia").is_some_and(|number| number.parse::<u32>().is_ok());
    let devices = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    let count = devices.filter(|entry| entry.file_name().to_str().is_some_and(is_device)).count();
    let whole = gpus.iter().all(|gpu| !gpu.uuid.starts_with("MIG-"));
    let certain = whole && (simulated || count == gpus.len());
    gpus.iter().filter(|_| certain).map(|gpu| gpu.uuid.clone()).collect()
}

/// A job's GPUs in the order in which CUDA numbers them if it can open no others. That is certain even when the node's
/// [`cuda_order`] is not, provided that `bus_order` has them all; otherwise it is empty.
pub fn own_order(cuda_order: &[String], bus_order: &[String], own: &[String]) -> Vec<String> {
    let order = if cuda_order.is_empty() { bus_order } else { cuda_order };
    let sorted: Vec<String> = order.iter().filter(|gpu| own.contains(gpu)).cloned().collect();
    if sorted.len() == own.len() { sorted } else { Vec::new() }
}

/// GPUs by number, if the job asks for that and the numbers are known; otherwise by UUID.
fn devices(machine: &PartContext, body: &v1::JobBody, uuids: Vec<String>) -> Vec<String> {
    if !body.gpu_indexes {
        return uuids;
    }
    let index = |uuid: &String| machine.gpus.iter().position(|known| known == uuid).map(|index| index.to_string());
    uuids.iter().map(index).collect::<Option<Vec<_>>>().unwrap_or(uuids)
}

/// UUIDs of one local rank's GPUs, in the lease's order.
pub fn gpus(lease: &v1::DesiredLease, local: u32) -> Vec<String> {
    let each = lease.gpus_per_rank as usize;
    lease.gpu_uuids.iter().skip(local as usize * each).take(each).cloned().collect()
}

fn inherited(machine: &PartContext) -> BTreeMap<String, String> {
    let mut env = BTreeMap::from([("PATH".to_owned(), PATH.to_owned())]);
    let take = |env: &mut BTreeMap<String, String>, names: &[&str]| {
        env.extend(names.iter().filter_map(|name| Some(((*name).to_owned(), (machine.inherited)(name)?))));
    };
    let is_image = machine.image.is_some();
    if !is_image {
        take(&mut env, &NODE_VARIABLES);
    }
    match machine.user {
        None => take(&mut env, &USER_VARIABLES),
        Some(user) => {
            env.insert("HOME".into(), user.home.to_string_lossy().into_owned());
            env.insert("SHELL".into(), user.shell.to_string_lossy().into_owned());
            env.insert("USER".into(), user.name.clone());
            env.insert("LOGNAME".into(), user.name.clone());
        }
    }
    if is_image {
        // An image may lack both.
        env.retain(|name, _| name != "SHELL" && name != "TMPDIR");
    }
    // Not below the attempt's directory: programs create Unix sockets there, whose paths have at most 107 bytes.
    env.entry("TMPDIR".into()).or_insert_with(|| "/tmp".into());
    env
}

/// Finds a command, directory or variable that no process can be given; this is the job's fault.
pub fn fault(body: &v1::JobBody) -> Option<String> {
    if body.argv.first().is_none_or(String::is_empty) {
        return Some("argv: the command is empty".into());
    }
    if let Some(at) = body.argv.iter().position(|arg| arg.contains('\0')) {
        return Some(format!("argv[{at}]: holds a NUL character"));
    }
    if !body.cwd.is_empty() && !body.cwd.starts_with('/') {
        return Some(format!("cwd: {:?} is not an absolute path", body.cwd));
    }
    if !body.run.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
        return Some(format!("run: {:?} is not a valid name", body.run));
    }
    let bad =
        |(name, value): &(&String, &String)| name.is_empty() || name.contains(['=', '\0']) || value.contains('\0');
    let names = body.env.iter().find(bad);
    names.map(|(name, _)| format!("env: {name:?} is not a valid variable name, or its value contains a NUL character"))
}

#[cfg(test)]
mod tests {
    use job_runtime::variables::{RANK_VARIABLES, RESERVED_VARIABLES};

    use super::*;

    static NO_DEFAULTS: NodeDefaults = NodeDefaults { env: BTreeMap::new(), mounts: Vec::new() };

    fn lease() -> v1::DesiredLease {
        v1::DesiredLease {
            token: 77,
            job_id: 5,
            attempt: 2,
            first_rank: 2,
            ranks: 2,
            world_size: 4,
            node_rank: 1,
            nodes: 2,
            gpu_uuids: vec!["GPU-a".into(), "GPU-b".into()],
            gpus_per_rank: 1,
            ..Default::default()
        }
    }

    fn body(env: &[(&str, &str)]) -> v1::JobBody {
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        v1::JobBody { argv: vec!["true".into()], env, ..Default::default() }
    }

    fn env(local: u32, job: &[(&str, &str)], user: Option<&User>, port: u32) -> BTreeMap<String, String> {
        env_of(&body(job), local, user, port)
    }

    fn env_of(body: &v1::JobBody, local: u32, user: Option<&User>, port: u32) -> BTreeMap<String, String> {
        let inherited = |name: &str| (name == "HOME" || name == "LANG").then(|| format!("agent's {name}"));
        let machine = PartContext {
            name: "n1",
            host: "10.0.0.1",
            user,
            servers: "h:1",
            cluster: "",
            ca: "",
            attempt_dir: "/d",
            work_dir: Path::new("/d/work"),
            program_dir: Path::new(""),
            pass: "",
            gpus: &["GPU-z", "GPU-b", "GPU-a"].map(str::to_owned),
            rocr: &BTreeMap::new(),
            devices: Vec::new(),
            inherited: &inherited,
            image: None,
            step_containers: true,
            defaults: &NO_DEFAULTS,
        };
        for_rank(&machine, &lease(), body, local, port).into_iter().collect()
    }

    #[test]
    fn a_confined_jobs_gpu_order_is_unaffected_by_a_lost_gpu() {
        let list = |names: &str| names.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(own_order(&[], &list("a b d"), &list("d a")), list("a d"));
        assert_eq!(own_order(&list("a b c d"), &[], &list("d a")), list("a d"));
        assert_eq!(own_order(&[], &list("a b d"), &list("a slice")), list(""));
    }

    #[test]
    fn a_gang_rank_gets_the_torchrun_variables() {
        let env = env(1, &[], None, 29_500);
        for (name, value) in [
            ("RANK", "3"),
            ("WORLD_SIZE", "4"),
            ("LOCAL_RANK", "1"),
            ("LOCAL_WORLD_SIZE", "2"),
            ("GROUP_RANK", "1"),
            ("NODE_RANK", "1"),
            ("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b"),
            ("MASTER_ADDR", "10.0.0.1"),
            ("MASTER_PORT", "29500"),
            ("JAX_COORDINATOR_ADDRESS", "10.0.0.1:29500"),
            ("ARES_FENCING_TOKEN", "77"),
            ("ARES_ATTEMPT", "2"),
            ("ARES_GPUS", "4"),
        ] {
            assert_eq!(env[name], value, "{name}");
        }
        assert!(!env.keys().any(|name| name.starts_with("SLURM")));
        assert_eq!((env["ARES_SERVER"].as_str(), env.get(RESTORE_FROM)), ("h:1", None));
        assert_eq!((env["ARES_CA"].as_str(), env.get("ARES_CLUSTER")), ("", None), "the cluster is open");
    }

    #[test]
    fn an_ares_server_unknown_to_the_agent_is_marked_as_custom() {
        let is_marked = |servers| env(1, &[("ARES_SERVER", servers)], None, 0).contains_key("ARES_CUSTOM_SERVER");
        assert_eq!(["h:1", "other:1,h:1", "other:1"].map(is_marked), [false, false, true]);
    }

    /// Clients tell users which of their values have no effect.
    #[test]
    fn the_reserved_variable_lists_cover_all_that_a_job_cannot_override() {
        let own: Vec<(&str, &str)> =
            RESERVED_VARIABLES.iter().chain(&RANK_VARIABLES).map(|name| (*name, "own")).collect();
        let env = env(1, &own, None, 29_500);
        assert!(!env.values().any(|value| value == "own"), "{env:?}");
        let others = [
            "ARES_SERVER",
            "ARES_CA",
            "HOME",
            "LANG",
            "PATH",
            "PYTHONUNBUFFERED",
            "TMPDIR",
            "TORCHELASTIC_ERROR_FILE",
            TORCHRUN_SHUTDOWN_TIMEOUT,
        ];
        let ours = env.keys().map(String::as_str).filter(|name| !others.contains(name)).count();
        assert_eq!(ours, RESERVED_VARIABLES.len() + RANK_VARIABLES.len(), "{env:?}");
    }

    #[test]
    fn a_jobs_own_token_file_overrides_its_pass() {
        let file = |own: &[(&str, &str)], pass| {
            let machine = PartContext { pass, ..bare() };
            let env: BTreeMap<_, _> = for_rank(&machine, &lease(), &body(own), 0, 0).into_iter().collect();
            env.get("ARES_TOKEN_FILE").cloned().unwrap_or_default()
        };
        assert_eq!((file(&[], "/d/pass").as_str(), file(&[], "").as_str()), ("/d/pass", ""));
        assert_eq!(file(&[("ARES_TOKEN_FILE", "/own")], "/d/pass"), "/own");
    }

    #[test]
    fn a_job_can_request_gpu_indexes_and_no_rank_variables() {
        let requested = v1::JobBody { gpu_indexes: true, no_rank_variables: true, ..body(&[("LOCAL_RANK", "own")]) };
        let env = env_of(&requested, 1, None, 29_500);
        assert_eq!(env["CUDA_VISIBLE_DEVICES"], "2,1");
        assert!(["RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK"].iter().all(|name| !env.contains_key(*name)));
        assert_eq!((env["NODE_RANK"].as_str(), env["LOCAL_RANK"].as_str()), ("1", "own"));
        assert_eq!((env["MASTER_PORT"].as_str(), env["ARES_NODES"].as_str()), ("29500", "2"));
    }

    fn variable(lease: &v1::DesiredLease, body: &v1::JobBody, name: &str) -> Option<String> {
        BTreeMap::from_iter(for_rank(&bare(), lease, body, 0, 7)).remove(name)
    }

    #[test]
    fn auto_mode_omits_rank_variables_for_a_single_rank_job() {
        let auto = v1::JobBody { auto_rank_variables: true, ..body(&[]) };
        let single = v1::DesiredLease { ranks: 1, world_size: 1, ..Default::default() };
        for name in RANK_VARIABLES {
            assert!(variable(&single, &auto, name).is_none() && variable(&lease(), &auto, name).is_some(), "{name}");
        }
        assert_eq!(variable(&single, &auto, "MASTER_PORT").as_deref(), Some("7"));
    }

    #[test]
    fn framework_defaults_follow_the_lease_unless_the_job_sets_them() {
        let share =
            v1::DesiredLease { kill_grace_ms: 90_500, gpu_share_milli: 200, gpu_mem_limit_mib: 16_384, ..lease() };
        for (name, default) in [(TORCHRUN_SHUTDOWN_TIMEOUT, "91"), (XLA_MEMORY_FRACTION, "0.1875")] {
            assert_eq!(variable(&share, &body(&[]), name).as_deref(), Some(default));
            assert_eq!(variable(&share, &body(&[(name, "1")]), name).as_deref(), Some("1"));
        }
        assert_eq!(variable(&share, &body(&[("XLA_CLIENT_MEM_FRACTION", "0.1")]), XLA_MEMORY_FRACTION), None);
    }

    #[test]
    fn an_ipv6_master_address_is_bracketed_only_before_a_port() {
        for (host, addr, jax) in
            [("::1", "::1", "[::1]:7"), ("[fd00::2]", "fd00::2", "[fd00::2]:7"), ("gpu1", "gpu1", "gpu1:7")]
        {
            let master: BTreeMap<_, _> = master(host, 7).into_iter().collect();
            assert_eq!((master["MASTER_ADDR"].as_str(), master["JAX_COORDINATOR_ADDRESS"].as_str()), (addr, jax));
        }
    }

    #[test]
    fn visible_gpus_follow_the_gpu_binding_mode() {
        let seen = |lease: &v1::DesiredLease, bind: &str, local| {
            let job: &[(&str, &str)] = &[(GPU_BIND, bind)];
            visible(lease, &body(if bind.is_empty() { &[] } else { job }), local).join(",")
        };
        let one = lease();
        for local in 0..2 {
            let all: Vec<String> = seen(&one, "", local).split(',').map(str::to_owned).collect();
            assert_eq!(all[local as usize], gpus(&one, local)[0], "LOCAL_RANK selects");
        }
        assert_eq!((seen(&one, "rank", 1).as_str(), seen(&one, "all", 1).as_str()), ("GPU-b", "GPU-a,GPU-b"));
        let four = ["GPU-a", "GPU-b", "GPU-c", "GPU-d"].map(str::to_owned).to_vec();
        let two = v1::DesiredLease { gpus_per_rank: 2, gpu_uuids: four, ..lease() };
        assert_eq!(seen(&two, "", 1), "GPU-c,GPU-d");
        assert_eq!(seen(&two, "all", 1), "GPU-a,GPU-b,GPU-c,GPU-d");
        let slices = v1::DesiredLease { gpu_uuids: ["MIG-a", "MIG-b"].map(str::to_owned).to_vec(), ..lease() };
        assert_eq!((seen(&slices, "", 0).as_str(), seen(&slices, "", 1).as_str()), ("MIG-a", "MIG-b"));
    }

    #[test]
    fn job_variables_are_passed_but_cannot_override_reserved_ones() {
        let env = env(0, &[("LR", "0.1"), ("RANK", "99"), ("PATH", "/job/bin")], None, 0);
        assert_eq!((env["LR"].as_str(), env["RANK"].as_str(), env["PATH"].as_str()), ("0.1", "2", "/job/bin"));
        assert_eq!(env["LANG"], "agent's LANG");
        assert!(!env.contains_key("MASTER_PORT"));
    }

    #[test]
    fn amd_gpus_are_selected_by_rocr_id_and_renumbered_for_hip() {
        let rocr = [("GPU-a".to_owned(), "GPU-5a".to_owned()), ("GPU-b".to_owned(), "GPU-5b".to_owned())].into();
        let devices = vec![("FPGAS".to_owned(), "1".to_owned()), ("ARES_NODE".to_owned(), "x".to_owned())];
        let machine = PartContext { rocr: &rocr, devices, ..bare() };
        let of = |body: &v1::JobBody| -> BTreeMap<String, String> {
            for_rank(&machine, &lease(), body, 1, 0).into_iter().collect()
        };
        let env = of(&body(&[("HIP_VISIBLE_DEVICES", "7")]));
        assert_eq!(
            (env["ROCR_VISIBLE_DEVICES"].as_str(), env["HIP_VISIBLE_DEVICES"].as_str()),
            ("GPU-5a,GPU-5b", "0,1")
        );
        assert_eq!(env["CUDA_VISIBLE_DEVICES"], "0,1", "HIP reads it, too");
        assert_eq!((env["FPGAS"].as_str(), env["ARES_NODE"].as_str()), ("1", "n"), "a site can't change ours");
        let own = of(&body(&[(GPU_BIND, "rank")]));
        assert_eq!((own["ROCR_VISIBLE_DEVICES"].as_str(), own["HIP_VISIBLE_DEVICES"].as_str()), ("GPU-5b", "0"));
    }

    /// A node without GPUs, whose agent has no environment.
    fn bare() -> PartContext<'static> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        PartContext {
            name: "n",
            host: "h",
            user: None,
            servers: "",
            cluster: "",
            ca: "",
            attempt_dir: "/d",
            work_dir: Path::new("/d/work"),
            program_dir: Path::new(""),
            pass: "",
            gpus: &[],
            rocr: &NONE,
            devices: Vec::new(),
            inherited: &|_| None,
            image: None,
            step_containers: true,
            defaults: &NO_DEFAULTS,
        }
    }

    #[test]
    fn a_container_gets_the_images_variables_instead_of_the_nodes() {
        let pairs = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<BTreeMap<_, _>>()
        };
        let image = pairs(&[("PATH", "/opt/bin"), ("LR", "image"), ("SEED", "image"), ("RANK", "image")]);
        let inherited = |name: &str| Some(format!("agent's {name}"));
        let machine =
            PartContext { image: Some(&image), program_dir: Path::new("/d/bin"), inherited: &inherited, ..bare() };
        let container_env = pairs(&[("SEED", "container")]).into_iter().collect();
        let body = v1::JobBody { container_env, ..body(&[("LR", "job"), ("DATA", "job")]) };
        let env: BTreeMap<_, _> = for_rank(&machine, &lease(), &body, 0, 0).into_iter().collect();
        for (name, value) in [
            ("PATH", "/opt/bin"),
            ("LR", "image"),
            ("SEED", "container"),
            ("DATA", "job"),
            ("HOME", "agent's HOME"),
            ("TMPDIR", "/tmp"),
            ("RANK", "2"),
        ] {
            assert_eq!(env[name], value, "{name}");
        }
        assert!(["LANG", "LD_LIBRARY_PATH", "SHELL"].iter().all(|name| !env.contains_key(*name)));
    }

    #[test]
    fn a_resubmitted_task_restores_the_old_checkpoint_until_it_has_its_own() {
        let body = body(&[(restore::VARIABLE, r#"{"3":"/old"}"#)]);
        for (task_index, own, wanted) in [(3, "", Some("/old")), (3, "/new", Some("/new")), (4, "", None)] {
            let lease = v1::DesiredLease { task_index, restore_from: own.into(), ..lease() };
            let env: BTreeMap<_, _> = for_rank(&bare(), &lease, &body, 0, 0).into_iter().collect();
            assert_eq!((env.get(RESTORE_FROM).map(String::as_str), env.get(restore::VARIABLE)), (wanted, None));
        }
    }

    #[test]
    fn a_job_without_gpus_sees_none() {
        let lease = v1::DesiredLease { ranks: 1, ..Default::default() };
        let env: BTreeMap<_, _> = for_rank(&bare(), &lease, &body(&[]), 0, 1).into_iter().collect();
        assert_eq!(env["CUDA_VISIBLE_DEVICES"], "");
        assert_eq!(env["PATH"], PATH);
        assert_eq!(env["WORLD_SIZE"], "1");
    }

    #[test]
    fn home_and_user_come_from_the_jobs_account() {
        let user = User {
            name: "ada".into(),
            uid: 7,
            gid: 7,
            groups: vec![],
            home: "/home/ada".into(),
            shell: "/bin/sh".into(),
        };
        let env = env(0, &[], Some(&user), 0);
        assert_eq!((env["HOME"].as_str(), env["USER"].as_str()), ("/home/ada", "ada"));
    }

    #[test]
    fn an_invalid_environment_argv_or_cwd_is_reported() {
        assert_eq!(fault(&body(&[("A", "b")])), None);
        assert!(fault(&body(&[("A=B", "c")])).unwrap().contains("A=B"));
        assert!(fault(&body(&[("A", "b\0")])).unwrap().contains("NUL"));
        assert!(fault(&v1::JobBody::default()).unwrap().contains("argv"));
        let relative = v1::JobBody { cwd: "x".into(), ..body(&[]) };
        assert!(fault(&relative).unwrap().contains("absolute"));
    }
}
