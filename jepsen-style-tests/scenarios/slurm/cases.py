"""The shell commands that run on both Slurm and Ares."""

import random
import re
import shlex

# Jobs with two nodes, and four tasks and four GPUs on each, in different spellings.
JOBS = [
    "-N2 --ntasks-per-node=4 --gres=gpu:4",
    "-N2 --tasks-per-node 4 --gpus-per-node=4 -c2",
    "-n8 --ntasks-per-node=4 --gpus-per-task=1",
    "-N2 --ntasks-per-node=4 --gpus-per-node=4 --gpus-per-task=1",
    "-N2 --gpus-per-node=4 --ntasks-per-gpu=1",
    "-N2 --ntasks-per-node=4 --gres=gpu:h100:4 --gpu-bind=single:2",
]
LAYOUTS = ["", "-n1", "-n2", "-n4", "-n5", "-N1 -n2", "-N1 -n3 -r1", "-N1-2 -n4", "-n4 --ntasks-per-node=2"]
GPUS = ["", "", "", "--gres=gpu:2", "--gres=gpu:4", "--gpus-per-task=1", "--gpus=4", "--gpus-per-node=4"]
BINDINGS = ["closest", "single:1", "single:2", "per_task:1", "map_gpu:1,0", "mask_gpu:0x3,0x2"]
EXTRAS = ["", "", "-l", "--overlap", "--exact", "--cpu_bind=none", "--export=ALL,A=1", "-K1"]
SIZES = [
    "-N2-4",
    "-N2-4 --use-min-nodes",
    "-N1-4 -n2",
    "-N1-4 -G16",
    "-N2-3 --ntasks-per-node=2",
    "-N4 -n2",
    "-N4 -G2",
    "-G4 --ntasks-per-gpu=2",
    "-G4 --gpus-per-task=2",
    "-G8 --gpus-per-node=4",
    "-G16",
    "-n4 --ntasks-per-gpu=2",
    "-n2 -c200",
    "-N2 -n6 --ntasks-per-node=4",
    "-N1 -n6 --ntasks-per-node=4",
    "-n2 --gres=gpu",
    "-N2 --exclusive --gres=gpu:8",
    "-w n[2-3]",
    "-N1 --mem=1gb --tmp=1M -t 1-0",
]


def batch(options: str, script: str) -> str:
    return f"sbatch -Q -W -o out -e .stderr {options} --wrap {shlex.quote(script)}"


def show(*names: str) -> str:
    return 'sh -c "echo ' + " ".join(f"{name}=\\${name}" for name in names) + '"'


BOTH_STREAMS = 'sh -c "echo out; echo err >&2"'
LIMITS = 'bash -c "umask; ulimit -s; ulimit -n; ulimit -c"'
BEHAVIOURS = [
    batch("-N2", f"umask 007; ulimit -Ss 4000; ulimit -Sn 900; ulimit -Sc 0; srun {LIMITS}"),
    "ulimit -Sn 800; " + batch("--propagate=NOFILE", "ulimit -n"),
    "A=1 B=2 " + batch("-N2", f"unset A; export C=3; srun {show('A', 'B', 'C')}"),
    "A=1 B=2 " + batch("-N2", f"srun --export=PATH,B,C=3 {show('A', 'B', 'C')}"),
    "RANK=64 NODE_RANK=7 MASTER_PORT=23456 " + batch("-N2", f"srun {show('RANK', 'NODE_RANK', 'MASTER_PORT')}"),
    "MASTER_PORT=1 " + batch("-N2", f"export MASTER_ADDR=x MASTER_PORT=2; srun {show('MASTER_ADDR', 'MASTER_PORT')}"),
    batch("-N2", 'TMPDIR=$PWD srun sh -c "touch \\$TMPDIR/made\\$SLURM_PROCID"'),
    batch("-N2 --gres=gpu:2", "CUDA_VISIBLE_DEVICES=1 srun probe; srun --gres=none probe"),
    batch("-N2 --ntasks-per-node=2 --gres=gpu:2", "srun --gpu-bind=map_gpu:1,0 probe; srun -G3 probe"),
    batch("-N2", f"srun -l -o both {BOTH_STREAMS}; srun -l -o o%2t -e e%n.%s {BOTH_STREAMS}"),
    batch("-N2", f"srun -o same -e same {BOTH_STREAMS}; srun -o none -e only {BOTH_STREAMS}"),
    batch("-N2", f"srun -l -o 1 {BOTH_STREAMS}; echo old >kept; srun --open-mode=append -o kept echo new"),
    "echo old >same; " + batch("-o same -e same", BOTH_STREAMS),
    batch("-c4 -G2", "srun -G2 --ntasks-per-gpu=2 probe; srun --ntasks-per-gpu=1 probe"),
    batch("-J name -o %x.%a.%s.%%", "echo out"),
    batch("-o none -e err", BOTH_STREAMS),
    batch("-a 1-3:2 -o %3a", show("SLURM_ARRAY_TASK_ID", "SLURM_ARRAY_TASK_STEP", "SLURM_ARRAY_TASK_COUNT")),
    batch("-N2", 'srun sh -c "exit \\$((SLURM_PROCID + 3))"'),
    batch("-N2", 'srun sh -c "kill -9 \\$\\$"; echo $?; srun --gpu-bind=bad true || echo refused'),
    batch("-N2", "echo data >a; chmod 750 a; sbcast -f -p a b; stat -c %a b; sbcast a b || echo refused"),
    "printf '#!/bin/bash -l\\nenv srun echo task' | sbatch -Q -W -o out",
    batch("--export=PATH", f"A=1 srun {show('A', 'SLURM_EXPORT_ENV')}; A=1 srun --export=ALL {show('A')}"),
    batch("-N2", f"SRUN_EXPORT_ENV=PATH,A=2 SLURM_EXPORT_ENV=ALL SLURM_WORKING_DIR=/usr srun {show('A', 'PWD')}"),
    batch("-N2 --ntasks-per-node=2", 'srun false; srun -N2 -n1 true; srun -n2 sh -c "kill -USR2 \\$\\$"'),
    batch("-N2 --ntasks-per-node=2", "srun -m cyclic probe; srun -n2 --ntasks-per-node=1 probe"),
    batch("-N2 --exclusive --gres=gpu:2", "probe; srun probe"),
    "salloc -Q -N2 -c2 probe",
]
# Options that set variables, and the ways to start a process.
ENVIRONMENTS = [
    batch("-N2 -J name -t5 --mem=1G --open-mode=append", "probe; srun probe; srun -J step -l -K -u --mem=1M probe"),
    batch("-n2 -c2 --mem-per-cpu=1G --hint=nomultithread -m block", "probe; srun probe; srun -c1 --exact probe"),
    batch("-G2 --cpus-per-gpu=2 --mem-per-gpu=1G", "probe; srun probe"),
    batch("-n2 --ntasks-per-core=1 --ntasks-per-socket=2 --threads-per-core=1 -O", "probe; srun probe"),
    batch("--profile=none --acctg-freq=task=9 --network=x --mem-bind=none -d singleton", "probe; srun probe"),
    batch("-a 3 --export=ALL", "probe; srun probe"),
    batch("-N2 --ntasks-per-node=3 -m cyclic", "probe; srun probe; srun -m plane=2 probe; srun -n2 -E probe"),
    batch("-N2", 'bash -c "ulimit -S -t 900 -f 9000 -m 9000 -l 64 -u 9000 -d 90000000 -v 90000000; srun probe"'),
    batch("--exclusive --gpus-per-node=4 --ntasks-per-node=2", "probe; srun probe"),
    batch("--exclusive -n2 --gpus-per-task=1", "probe; srun probe"),
    batch("-n2", "MASTER_ADDR=elsewhere srun --mpi=pmi2 probe"),
    batch("--mincpus=3", "probe"),
    "umask 027; srun -N2 -c2 --mem=1G --gres=gpu:1 probe",
    "SLURM_JOB_NUM_NODES=2 SLURM_GPUS_PER_NODE=1 SLURM_JOB_NAME=name srun probe",
    "SBATCH_DISTRIBUTION=cyclic SBATCH_GPUS_PER_NODE=1 " + batch("-N2 --ntasks-per-node=2", "srun probe"),
    "printf 'n1\\nn2\\n' >list; " + batch("--exclude=./list", "scontrol show hostnames | grep -c '[34]'"),
    "printf 'n2\\nn3\\n' >list; " + batch("--exclude= -F list", "scontrol show hostnames"),
    "SLURM_UMASK=0077 " + batch("", "stat -c %a out; umask"),
    "SLURM_EXIT_ERROR=9 sbatch absent",
    batch("-N2", "srun -N3 true || srun --gres=gpu:1 true || sbcast absent copy || echo refused"),
    batch("", "scancel $SLURM_JOB_ID; exec sleep 60") + "; true",
]

# Each key is a row of the table of differences in docs/reference/slurm.md.
DIFFERENCES = {
    "Uneven sizes": [batch("-N4 --gpus=6", "srun probe"), batch("-N3 -n7", "srun probe")],
    "`--exclusive`": [batch("--exclusive", "srun probe")],
    "`--nodelist`": [batch("-N2 --ntasks-per-node=2", "srun -w $SLURMD_NODENAME probe")],
    "Step size": [batch("-N2 --ntasks-per-node=2", "srun --ntasks-per-node=1 probe"), batch("-n1", "srun -n2 probe")],
    "`srun --gpus`": [batch("-N2 --ntasks-per-node=4 --gres=gpu:4", "srun -n2 --gpus=4 probe")],
    "`--gpu-bind`": [batch("-n2 --gpus-per-task=1", "srun --gpu-bind=none probe")],
    "Limits": ["ulimit -Sn 800; " + batch("", "ulimit -n")],
    "`srun -K`": [batch("-N2", 'srun -K sh -c "[ \\$SLURM_PROCID = 0 ] && exit 3; exec sleep 60"')],
    "Host variables": ["HOME=/usr TMPDIR=/var/tmp " + batch("", show("HOME", "TMPDIR"))],
    "Exit codes": [batch("", "srun no-such-program")],
}
# Generated cases that fall under the row "Step size": options that imply conflicting counts.
CONFLICTING_COUNTS = re.compile(
    r"ntasks-per-gpu.*srun .*-n\d|^srun .*ntasks-per-gpu|gpus-per-task.*srun .*--gpus="
    r"|gpus-per-node.*srun .*gpus-per-task"
)


def generate(seed: int, count: int) -> list[str]:
    """The fixed cases, and `count` random combinations of job and step options."""
    choose = random.Random(seed).choice
    cases = BEHAVIOURS + ENVIRONMENTS + [batch(size, "probe; srun probe") for size in SIZES]
    for _ in range(count):
        job, binding = choose(JOBS), choose(["", f"--gpu-bind={choose(BINDINGS)}"])
        step = f"srun {choose(LAYOUTS)} {choose(GPUS)} {binding} {choose(EXTRAS)} probe"
        forms = [batch(job, step), batch(job, step), f"salloc {job} {step}", f"srun {job} {binding} probe"]
        cases.append(" ".join(choose(forms).split()))
    return list(dict.fromkeys(cases)) + [case for rows in DIFFERENCES.values() for case in rows]
