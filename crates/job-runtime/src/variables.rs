//! Names of the environment variables that the agent sets for a job.

/// The variable that names an attempt's directory, which is unique among all agents of a machine; a token is not.
pub const ATTEMPT_DIR: &str = "ARES_ATTEMPT_DIR";

/// Set on a node whose agent runs with `--containers off`.
pub const CONTAINERS_OFF: &str = "ARES_CONTAINERS_OFF";

/// The directories that end with the attempt, separated by colons. Set in a secure cluster, by agents that are root.
pub const PRIVATE_DIRS: &str = "ARES_PRIVATE_DIRS";

/// The port of a job with `--ready`.
pub const PORT: &str = "PORT";

/// The same port. It shows that [`PORT`] is not the user's own variable.
pub const ASSIGNED_PORT: &str = "ARES_PORT";

/// Whether this is [`PORT`], and Ares has set it for the current process.
pub fn is_assigned_port(name: &str) -> bool {
    name == PORT && std::env::var_os(ASSIGNED_PORT).is_some()
}

/// The URL of the first server in `--after ready:JOB`.
pub const READY_URL: &str = "ARES_READY_URL";

/// The URLs of all those servers, separated by spaces.
pub const READY_URLS: &str = "ARES_READY_URLS";

/// Defaults for torchrun in a job on several nodes.
pub const TORCHRUN_VARIABLES: [&str; 4] = ["PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT"];

/// torchrun's `--rdzv-conf`.
pub const TORCHRUN_RENDEZVOUS: &str = "PET_RDZV_CONF";

/// Seconds after which torchrun kills the workers that it has signalled.
pub const TORCHRUN_SHUTDOWN_TIMEOUT: &str = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT";

/// The fraction of a GPU's memory that JAX may allocate.
pub const XLA_MEMORY_FRACTION: &str = "XLA_PYTHON_CLIENT_MEM_FRACTION";

/// Whether Ares derives this variable's default from the job, so that a job submitted from it must not inherit it.
pub fn is_job_default(name: &str, has_gpu_share: bool) -> bool {
    TORCHRUN_VARIABLES.contains(&name)
        || [TORCHRUN_RENDEZVOUS, TORCHRUN_SHUTDOWN_TIMEOUT].contains(&name)
        || has_gpu_share && name == XLA_MEMORY_FRACTION
}

/// Always inherited from the agent.
pub const NODE_VARIABLES: [&str; 5] = ["PATH", "LANG", "TZ", "LD_LIBRARY_PATH", "SSL_CERT_FILE"];

/// The job's owner, as whom clients in the job call an open cluster, whichever account runs it.
pub const OWNER: &str = "ARES_OWNER";

/// The USER that the job started with. Clients take any other USER as a deliberate choice, and ignore [`OWNER`].
pub const INITIAL_USER: &str = "ARES_INITIAL_USER";

/// The ARES_SERVER that the job started with. Its commands wait out an outage of these replicas, but not of others.
pub const INITIAL_SERVER: &str = "ARES_INITIAL_SERVER";

/// The file in an attempt's directory that names the replicas, if they have changed since its start.
pub const REPLICAS_FILE: &str = "replicas";

/// Variables that each rank gets, whatever the job sets. A task of an array also has ARES_ARRAY_JOB_ID, and on a machine
/// with AMD's GPUs there are ROCR_VISIBLE_DEVICES and HIP_VISIBLE_DEVICES.
pub const RESERVED_VARIABLES: [&str; 20] = [
    "ARES_JOB_ID",
    "ARES_JOB_NAME",
    "ARES_TASK_INDEX",
    "ARES_ATTEMPT",
    "ARES_FENCING_TOKEN",
    "ARES_LEASE",
    INITIAL_SERVER,
    "ARES_NODE",
    ATTEMPT_DIR,
    "ARES_LEASE_TTL_MS",
    "ARES_LIMIT_MS",
    "ARES_KILL_GRACE_MS",
    "ARES_NODES",
    "ARES_GPUS",
    "NODE_RANK",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "MASTER_ADDR",
    "MASTER_PORT",
    "JAX_COORDINATOR_ADDRESS",
];

/// Further ones, unless the job has `no_rank_variables`.
pub const RANK_VARIABLES: [&str; 5] = ["RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"];

/// Colon-separated lists of places to load code from. In a job with an upload, they follow the code into the archive.
pub const SEARCH_PATHS: [&str; 7] =
    ["PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "LIBRARY_PATH", "CPATH", "PKG_CONFIG_PATH"];

/// Marks an entry of a search path that the agent makes absolute.
pub const START_DIR_PREFIX: &str = "././";
