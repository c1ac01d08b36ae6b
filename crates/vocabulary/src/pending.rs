//! The codes that explain why a job is pending.

/// Every code, what it means, and what the user can do.
pub const CODES: &[(&str, &str, &str)] = &[
    ("NO_NODES", "no node has joined the cluster", "add a node with ares agent"),
    (
        "NO_SUCH_GPU_TYPE",
        "no node has GPUs of a requested type",
        "request another --gpu-type, or add a node that has this one",
    ),
    ("NEVER", "the job would not fit even if all nodes were idle", "request fewer resources, or add larger nodes"),
    (
        "CONSTRAINT",
        "too few nodes that could run it match its --constraint, --nodelist, --exclude, --min-gpu-mem and --device, \
         and are open to its tenant",
        "remove one of these options, or label a node with ares agent --label",
    ),
    (
        "NO_CONTAINERS",
        "too few nodes that could run it have the container runtime that --image needs",
        "install Docker or podman on suitable nodes; their agents detect it within a minute",
    ),
    (
        "ACCOUNT",
        "its user has no usable account on the nodes that could run it",
        "ask an administrator to create the account; ares nodes shows what is missing",
    ),
    (
        "LACKING",
        "its working directory, environment or program is missing on the nodes that could run it",
        "make the path available there, for example by mounting its file system; the agent detects it within seconds",
    ),
    (
        "NODES_OUT",
        "enough nodes could run it, but too few are in service",
        "resume or repair the nodes; see ares nodes",
    ),
    ("GPUS_BUSY", "too few nodes have enough free GPUs", "wait, or request fewer"),
    ("DEVICES_BUSY", "nodes with enough free GPUs lack the devices requested with --device", "wait, or request fewer"),
    ("CORES_BUSY", "nodes with enough free GPUs have too few free cores", "wait, or request fewer cores"),
    ("MEM_BUSY", "nodes with enough free GPUs and cores have too little free memory", "wait, or request less --mem"),
    ("LEASES_FULL", "the nodes with free resources have reached their lease limit", "wait"),
    ("BANDWIDTH", "the links between the free GPUs are too slow", "wait, or request a lower --min-bandwidth"),
    (
        "TOPOLOGY",
        "enough nodes are free, but not within one block, rack or switch as requested",
        "wait, or relax the requirement with --topology LEVEL:prefer",
    ),
    (
        "RESERVED",
        "the free capacity is reserved for a job ahead in the queue, and this job would not finish in time",
        "wait, or set a --time-limit that ends before that job starts",
    ),
    (
        "MAINTENANCE",
        "the free nodes are under maintenance, or will be before the job would finish",
        "wait; if the maintenance is still ahead, set a --time-limit that ends before it. ares reservation list gives its reason",
    ),
    (
        "SET_ASIDE",
        "the free nodes are in a reservation that the job does not name, or will be before it would finish",
        "if ares reservation list shows that it is for you, submit with --reservation NAME. Otherwise wait, or set a --time-limit that ends before it begins",
    ),
    ("RESERVATION_AHEAD", "its reservation has not begun", "wait"),
    (
        "RESERVATION_GONE",
        "its reservation has ended or was deleted",
        "run ares update JOB --reservation '', or ask an operator to recreate the reservation",
    ),
    (
        "PREEMPTING",
        "other jobs are being preempted, and their resources are reserved for it",
        "nothing: it starts once the preempted jobs have stopped",
    ),
    (
        "HELD",
        "held by a user, or after 20 consecutive failures that it did not cause, 3 GPU faults or lost nodes in a \
         day or a restore, or while an attempt without a lease is still running",
        "run ares release if a user or failed attempts caused the hold; after a restore an admin runs ares \
         backup confirm; other holds end automatically",
    ),
    (
        "QUOTA",
        "its tenant, a parent tenant or its user has reached a limit",
        "wait, request fewer resources, or ask an operator to raise the limit",
    ),
    (
        "BUDGET",
        "its GPUs for its whole time limit exceed what is left of a tenant's monthly budget",
        "shorten the time limit, wait for next month, or ask an operator to raise the budget",
    ),
    (
        "FILES_QUOTA",
        "its user's stored files have reached the quota, and it would store more",
        "delete the files of finished jobs with ares rm JOB, or ask an operator to raise checkpoint-quota",
    ),
    (
        "LICENSES_BUSY",
        "too few licenses are free, or they are reserved for a job ahead in the queue",
        "wait, or request fewer",
    ),
    (
        "DEPENDENCY",
        "the jobs that it depends on have not yet ended, started or become ready",
        "wait, or check the dependency with ares why",
    ),
    ("BEGIN_TIME", "its requested start time has not been reached", "wait"),
    ("BACKOFF", "it failed, and its retry delay has not passed", "wait, or retry now with ares requeue"),
    (
        "ARRAY_LIMIT",
        "the array has as many active tasks as its %LIMIT allows",
        "wait, or raise the limit: ares update JOB --array-limit N",
    ),
    (
        "ELSEWHERE",
        "its --cluster or --region excludes this cluster, and no partner has accepted it",
        "wait; ares why shows each partner's response, and ares clusters shows which are reachable",
    ),
    (
        "LENT",
        "it is lent to a partner cluster, and is not running there now",
        "wait, or recall it with ares requeue. If that cluster is permanently gone, run ares clusters write-off",
    ),
    (SOON, "it fits; the scheduler is about to start it or a job ahead of it", "nothing"),
    (
        PULLING,
        "its nodes are pulling its image or running slow health checks, which does not count towards the time limit",
        "wait",
    ),
];

/// The code of a job that is about to start.
pub const SOON: &str = "SOON";

/// The code of a job that has its nodes, and starts once they have its image.
pub const PULLING: &str = "PULLING";
