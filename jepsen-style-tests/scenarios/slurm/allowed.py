"""The variables, limits and messages in which Ares may differ from Slurm 22.05, each with its reason.

A difference reads `-TEXT` if only Slurm has it, `+TEXT` if only Ares has it, or `~NAME=SLURM -> ARES`.
"""

import re
from typing import NamedTuple


class Rule(NamedTuple):
    difference: str  # Matches the start of a difference.
    reason: str
    command: str = ""  # Restricts the rule to commands that contain this pattern.


RULES = [
    # Additions of Ares.
    Rule(r".ARES_|\+SLURM_REQUESTED_GPUS_PER_NODE=", "Ares's own variables"),
    Rule(r"\+(MASTER_ADDR|MASTER_PORT|NODE_RANK|JAX_COORDINATOR_ADDRESS)=", "every job gets a default rendezvous"),
    Rule(r"\+GLOO_SOCKET_IFNAME=", "a job on several nodes is told the interface of its node's address"),
    Rule(r"\+CUDA_DEVICE_ORDER=", "makes GPU indexes mean what the agent assigned"),
    Rule(r"\+PYTHONUNBUFFERED=", "lets users follow the log"),
    Rule(r"\+TORCH_ELASTIC_SHUTDOWN_TIMEOUT=", "gives torchrun's workers the job's grace period"),
    Rule(r"\+TMUX_TMPDIR=", "gives each job its own tmux server"),
    Rule(r"\+PATH=inherited:", "ares is appended to PATH"),
    Rule(r"[+~](HOME|USER|LOGNAME|SHELL|TMPDIR)=", "these describe the account on the node, not on the login host"),
    Rule(r"\+(TZ|LD_LIBRARY_PATH|SSL_CERT_FILE)=", "the agent's value is the default"),
    Rule(r"\+CUDA_VISIBLE_DEVICES=$", "hides all GPUs even without device isolation"),
    Rule(r"~(CUDA_VISIBLE_DEVICES|SLURM_GPUS_ON_NODE)=", "empty or 0 instead of unset, as above", "gres=none"),
    Rule(r"\+SLURM_JOB_(START|END)_TIME=", "set by newer releases of Slurm"),
    Rule(r"\+SLURM_JOB_(ACCOUNT|QOS)=", "Slurm sets them only with an accounting database"),
    Rule(
        r"\+SLURM_(JOB_USER|JOB_GPUS|GPUS_PER_\w+|GPU_BIND|MEM_PER_NODE|NTASKS_PER_GPU)=",
        "jobs of srun and salloc are described as fully as batch jobs",
        r"^(?!.*sbatch)",
    ),
    # Variables that Ares lacks.
    Rule(r"._=", "the shell sets it for each command"),
    Rule(r"-(GPU_DEVICE_ORDINAL|ROCR_VISIBLE_DEVICES|ZE_AFFINITY_MASK)=", "for other vendors' GPUs than the node has"),
    Rule(r"-SLURM_(SRUN_COMM|STEP_LAUNCHER)_PORT=", "srun listens on no port"),
    Rule(r"-SLURM_(CPU|MEM)_BIND", "tasks are not pinned"),
    Rule(r"-SLURM_THREADS_PER_CORE=", "implied by a binding hint, and tasks are not pinned", "--hint"),
    Rule(r"-SLURM_(ACCTG_FREQ|PROFILE)=", "these only pass ignored options on to srun"),
    Rule(
        r"-(SLURMD_TRES_BIND|SRUN_DEBUG|SLURM_(LABELIO|NODE_ALIASES|NTASKS_PER_TRES|WORKING_CLUSTER|\w+_GROUP_0))=",
        "Slurm's commands and daemons pass these among themselves",
    ),
    Rule(r"[-~]SLURM_DISTRIBUTION=", "set only on request; the ranks are compared", r"^(?!.*(-m \w+ --wrap|SBATCH_D))"),
    # Other values.
    Rule(r".SHLVL=", "counts the shells on the submitting host"),
    Rule(r"~SLURM_ARRAY_JOB_ID=", "job IDs differ"),
    Rule(
        r"~SLURM_(CPUS_ON_NODE|JOB_CPUS_PER_NODE)=",
        "by default a GPU comes with its share of the cores, like DefCpuPerGPU",
        r"^(?!.*( -c\d|cpus-per|exclusive)).*(gpu|GPU|-G)",
    ),
    Rule(r"~SLURM_(CPUS_ON_NODE|JOB_CPUS_PER_NODE)=", "each task gets a core even with --overcommit", " -O "),
    Rule(r"~SLURM_CPUS_ON_NODE=", "a step inherits the job's -c, as before 22.05", r" -c\d .*srun(?!.* -c).*--exact"),
    Rule(r"~PMI_(FD|JOBID)=", "opaque handles"),
    Rule(r"~Max resident set", "Linux does not enforce it"),
    Rule(r"\+Max resident set", "Slurm sets it too if it schedules memory, unlike the test's slurm.conf", "--mem"),
    # Messages.
    Rule(r"\+\[ares: ", "says where to find the reason for a stop"),
    Rule(r"\+sbatch: warning: a step of this script", "Ares checks literal srun options at submission"),
    Rule(r"\+ares: warning: --tmp is ignored", "Ares does not schedule disk space", "--tmp="),
    Rule(r".(salloc|srun): (Pending job|job ID (queued|has been allocated))", "depends on how soon the job starts"),
    Rule(r"-salloc: Job allocation ID has been revoked", "after a normal exit, Slurm prints it only sometimes"),
    Rule(r"-srun: Force Terminated", "repeats the tasks' own messages"),
    Rule(r"-srun: cluster configuration lacks support for cpu binding", "a property of the test's slurm.conf"),
    Rule(r"-srun: Warning: can't (run|honor)", "a step may be smaller than its job", r"^(?!.*srun -N2 -n1)"),
    Rule(r".(srun|sbcast): error: (?!NODE: task)", "refusals name the cause in Ares's terms", "refused"),
]


def is_allowed(command: str, difference: str) -> bool:
    return any(re.match(rule.difference, difference) and re.search(rule.command, command) for rule in RULES)
