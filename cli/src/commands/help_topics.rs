//! What belongs to no single command: `ares help` shows it, and the manual has it, too.

/// The topics of `ares help` beside the commands, and what each is about.
pub const TOPICS: [(&str, &str); 3] = [
    ("exit-codes", "What every exit code means"),
    ("environment", "Every variable that ares reads or sets"),
    ("job-schema", "The schema of job files, for editors"),
];

/// What every exit code means.
pub const EXIT_CODES: &str = "\
Exit codes of ares:

  0    done
  1    failure
  2    usage: a bad flag, value or request; nothing was changed
  3    not found: no such job, node, key, session or file
  4    not allowed: a login, a role, the join token, or the owner of a job
  5    conflict: with what is there (another cluster, an ended job, a lost quorum, a compacted revision)
  6    unavailable: no replica answers, or there is no quorum, or the cluster is over a bound
  7    timed out: no answer in time; the call may have taken effect
  74   done, but the output can't be written, as on a full disk
  130  interrupted by Ctrl-C; run and dev -- cancel their job first
  143  ended by SIGTERM, in the same way

run, wait, attach and dev -- exit as the job did:

  0 to 255  the job's own code; of wait the first one that is not 0
  128 + N   a signal N ended the job, and neither its time limit nor ares cancel did
  124       its time limit ended it, and it left no code of its own but 0
  130       it was cancelled, and left no code of its own but 0
  75        the infrastructure lost it for good
  74        it succeeded, but its output or its input was cut off
  1         it could not be launched

exec and lock run exit as their command did, with 128 + N for a signal N; lock validate exits with 5 when the token is not the holder's.
";

/// Every variable that ares reads or sets.
pub const ENVIRONMENT: &str = "\
Variables that ares reads; a flag goes before them:

  ARES_SERVER      replicas to ask, host:port, comma-separated      --server
  ARES_START       here or fresh: where jobs start that name no directory
  ARES_EXPORT      what of your environment jobs get                --export
  ARES_CLUSTER     talk to no other cluster than this one           --cluster-id
  ARES_JOIN_TOKEN  the cluster's join token, for server and agent   --join-token
  ARES_CA          the CA of a secure cluster: talk over TLS, and only with its machines
  ARES_TOKEN       your access token for a secure cluster, empty for none; ARES_TOKEN_FILE names a file that holds it
  ARES_GATE        socket of this machine's ares gate, where it is not /run/ares/gate
  ARES_TIMEOUT     seconds that a call may take                     --timeout
  ARES_OUTPUT      table, json, jsonl or name                       --output
  ARES_LOG         tracing filter; LOG_LEVEL where it is unset      --log
  WORKER_ID        name of an agent's machine                       --name
  ARES_MOCK_GPU    true: a mock of 4 x V100 in place of real GPUs
  NO_COLOR         no colour in logs
  USER, LOGNAME    the name that a job shows as its user's, in an open cluster
  TZ               the zone of times such as 08:30, where it is not the machine's
  NOTIFY_SOCKET    and WATCHDOG_USEC, JOURNAL_STREAM: as systemd sets them for a service

DIR/env of a replica holds ARES_SERVER, ARES_CLUSTER, ARES_JOIN_TOKEN and ARES_CA, to be sourced by a shell. ares config keeps
your server, ca, start and export for good: ARES_SERVER, ARES_CA, ARES_START and ARES_EXPORT go before it.

Variables that a job finds:

  RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, NODE_RANK, MASTER_ADDR, MASTER_PORT
                        as torchrun sets them
  CUDA_VISIBLE_DEVICES  GPUs by UUID: where each rank has one, all of the machine's ranks, and the LOCAL_RANK-th is its
                        own, as under torchrun; else, or with --env ARES_GPU_BIND=rank, its own alone, from device 0 on
                        (ARES_GPU_BIND=all: always all). CUDA_DEVICE_ORDER is PCI_BUS_ID
  ROCR_VISIBLE_DEVICES, HIP_VISIBLE_DEVICES
                        with AMD's GPUs: those that the process sees, and their numbers among these, from 0 on.
                        CUDA_VISIBLE_DEVICES holds the latter, too
  the site's own        which devices of the machine the job has by --device, in variables that the site named
  ARES_ARRAY_JOB_ID, ARES_TASK_INDEX
                        of a task of an array: the array, and which task of it this is
  ARES_TASK_ITEM        of a task of a sweep: its line of --each-line, or its element of --from-json
  ARES_JOB_ID, ARES_ATTEMPT, ARES_FENCING_TOKEN
                        which job and attempt this is, and the token to pass along with each write
  ARES_LEASE, ARES_HOME_JOB
                        the attempt's lease in the cluster that runs it; in a partner cluster, the job at its home: munich/17
  ARES_NODE, ARES_NODES, ARES_GPUS, ARES_LIMIT_MS, ARES_KILL_GRACE_MS
                        the machine, how many machines and GPUs the attempt has, and its bounds (0: none)
  ARES_RESTORE_FROM     the newest checkpoint of an earlier attempt, or of the job that was resubmitted: ares checkpoint done
  SLURM_JOB_ID and others of Slurm
                        with --compat slurm, and in jobs of sbatch, srun and salloc
  ARES_SERVER, ARES_CLUSTER, ARES_CA
                        where the machine's agent finds the cluster, unless the job has its own
  USER, LOGNAME, HOME   of the account that runs the job
  PWD, TMPDIR           where it starts, and where temporary files go
  ARES_OWNER, ARES_INITIAL_USER
                        the job's owner, as whom ares calls an open cluster while USER has its initial value
  ARES_TOKEN_FILE       in a secure cluster: the job's pass, with which ares calls as the job's user while it runs
";
