//! Help topics that belong to no single command. `ares help` prints them, and the manual includes them.

/// The name and summary of each topic.
pub const TOPICS: [(&str, &str); 4] = [
    ("scripting", "What a script or coding agent needs to know"),
    ("exit-codes", "Exit codes and their meanings"),
    ("environment", "Environment variables that ares reads or sets"),
    ("job-schema", "JSON Schema of job files, for editors"),
];

/// The manual's page itself, so that the two cannot differ.
pub const SCRIPTING: &str = include_str!("../../../docs/guide/scripting.md");

/// What every exit code means.
pub const EXIT_CODES: &str = "\
Exit codes of ares:

  0    success
  1    failure
  2    usage error: invalid flag, value or request; nothing was changed
  3    not found: no such job, node, key, session or file
  4    permission denied: requires a login, a role, the join token or ownership of the job
  5    conflict with the current state: wrong cluster, finished job, lost quorum, compacted revision
  6    unavailable: no replica responds, there is no quorum, or a cluster limit is exceeded
  7    timed out; the request may still have taken effect
  74   succeeded, but the output could not be written (for example, the disk is full)
  130  interrupted by Ctrl-C; `run` and `dev -- COMMAND` cancel their job first
  143  terminated by SIGTERM, which is handled like Ctrl-C

`run`, `wait`, `attach` and `dev -- COMMAND` return the job's result:

  0 to 255  the job's exit code; for `wait`, the first non-zero one
  128 + N   killed by signal N, other than through its time limit or `ares cancel`
  124       reached its time limit, with no non-zero exit code of its own
  130       cancelled, with no non-zero exit code of its own
  75        permanently lost through an infrastructure failure
  74        succeeded, but its output or input was truncated
  1         could not be launched

`exec` and `lock run` return their command's exit code, or 128 + N if signal N killed it.
`lock validate` exits with 5 if the token does not belong to the lock's holder.
";

/// Every variable that ares reads or sets.
pub const ENVIRONMENT: &str = "\
Variables that ares reads (the flag on the right overrides the variable):

  ARES_SERVER      replica addresses, host:port, comma-separated    --server
  ARES_START       default working directory for jobs: here or fresh
  ARES_EXPORT      environment variables to pass to jobs            --export
  ARES_CLUSTER     connect only to the cluster with this ID         --cluster-id
  ARES_JOIN_TOKEN  the cluster's join token, for server and agent   --join-token
  ARES_CA          CA of a secure cluster: use TLS and trust only that cluster's hosts
  ARES_TOKEN       your access token for a secure cluster; empty for none
  ARES_TOKEN_FILE  file that contains the access token
  ARES_GATE        socket of this host's `ares gate` (default: /run/ares/gate)
  ARES_TIMEOUT     request timeout in seconds                       --timeout
  ARES_OUTPUT      output format: table, json, jsonl or name        --output
  ARES_LOG         log filter; falls back to LOG_LEVEL              --log
  WORKER_ID        an agent's node name                             --name
  ARES_MOCK_GPU    if true, simulate 4 x V100 instead of using real GPUs
  NO_COLOR         disable colour in logs
  USER, LOGNAME    username recorded on your jobs in an open cluster
  TZ               time zone for times such as 08:30 (default: the host's)
  ARES_ELECTION_TIMEOUT
                   a replica's Raft election timeout                --election-timeout
  ARES_SERVICE_LISTEN
                   a replica's address for services                 --service-listen
  NOTIFY_SOCKET, WATCHDOG_USEC, JOURNAL_STREAM
                   set by systemd for a service

Source a replica's DIR/env to set ARES_SERVER, ARES_CLUSTER, ARES_JOIN_TOKEN and ARES_CA.
`ares config` saves the settings server, ca, start and export; ARES_SERVER, ARES_CA, ARES_START and
ARES_EXPORT override them.

Variables set in a job:

  RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, NODE_RANK, MASTER_ADDR, MASTER_PORT
                        same as under torchrun. A job with a single rank gets the first four only with
                        --rank-variables on
  CUDA_VISIBLE_DEVICES  GPU UUIDs. With one GPU per rank, lists all the job's GPUs on the node, and
                        LOCAL_RANK indexes the rank's own, as under torchrun. Otherwise, or with
                        --env ARES_GPU_BIND=rank, lists only the rank's GPUs, starting at device 0.
                        ARES_GPU_BIND=all always lists all. CUDA_DEVICE_ORDER is PCI_BUS_ID
  ROCR_VISIBLE_DEVICES, HIP_VISIBLE_DEVICES
                        on AMD nodes: the GPUs visible to the process, and their zero-based indexes
                        in that list. CUDA_VISIBLE_DEVICES also contains these indexes
  (site-defined names)  the devices allocated with --device
  ARES_ARRAY_JOB_ID, ARES_TASK_INDEX
                        in an array task: the array's ID and the task's index
  ARES_TASK_ITEM        in a sweep task: its line from --each-line or element from --from-json
  PORT, ARES_PORT       with --ready: the port to listen on
  ARES_READY_URL, ARES_READY_URLS
                        with --after ready:JOB: the URL of the first server, and those of all
  ARES_JOB_ID, ARES_ATTEMPT, ARES_FENCING_TOKEN
                        job ID, attempt number, and the fencing token to send with each write
  ARES_LEASE, ARES_HOME_JOB
                        the attempt's lease in the cluster running it and, in a partner cluster,
                        the job's ID in its home cluster, such as munich/17
  ARES_INITIAL_SERVER   the replicas whose outages commands in the job wait out
  ARES_CUSTOM_SERVER    set if the job's ARES_SERVER has no address that its agent knows
  ARES_NODE, ARES_NODES, ARES_GPUS, ARES_LIMIT_MS, ARES_KILL_GRACE_MS
                        node name, and the attempt's node count, GPU count, time limit and grace
                        period (0 for none)
  ARES_GPU_SHARE, ARES_GPU_MEM_MIB
                        with a share of a GPU: its fraction and its memory limit
  ARES_CONTAINERS_OFF   set if the node allows no containers
  ARES_PRIVATE_DIRS     directories such as /tmp that are deleted when the attempt ends
  ARES_NODE_DEFAULTS    the variables and mounts that the node adds, as JSON; unset without any
  ARES_RESTORE_FROM     latest checkpoint that an earlier attempt, or the job being resubmitted,
                        recorded with `ares checkpoint done`
  SLURM_JOB_ID and other Slurm variables
                        set for #SBATCH scripts, and in jobs from sbatch, srun and salloc
  ARES_SERVER, ARES_CLUSTER, ARES_CA
                        the agent's connection settings, unless the job sets its own
  USER, LOGNAME, HOME   name and home directory of the account that runs the job
  PWD, TMPDIR           working directory and directory for temporary files
  ARES_OWNER, ARES_INITIAL_USER
                        the job's owner and the initial value of USER; in an open cluster, ares
                        acts as the owner as long as USER is unchanged
  ARES_TOKEN_FILE       in a secure cluster: a credential that lets ares act as the job's user
                        while the job runs
";
