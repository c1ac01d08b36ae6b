"""Short commands, and the start of jobs."""

import argparse
import getpass
import uuid
from functools import partial

import harness

from .. import python_calls
from ..cluster import Cluster
from .rounds import Seconds, compare, median_seconds
from .slurm_peer import GPUS, WITHOUT_DELAYS, Slurm

SBATCH = ["sbatch", "--parsable", "--output=/dev/null"]
ONE_GPU_JOB = [*SBATCH, "--gres=gpu:1", "--wrap=true"]
STEPS = 50


def await_empty_queue(cluster: harness.Cluster) -> None:
    harness.until("the queue is empty", lambda: not cluster.run("squeue", "-h", "-o", "%i"), 0.05, cluster.timeout)


def cancel_all(cluster: harness.Cluster) -> None:
    cluster.run("scancel", "-u", getpass.getuser())
    await_empty_queue(cluster)


def start_script(cluster: harness.Cluster) -> None:
    sign = cluster.dir / str(uuid.uuid4())
    cluster.run(*SBATCH, "--gres=gpu:1", f"--wrap=: >{sign}")
    harness.until("the script runs", sign.exists, 0.001, cluster.timeout)


def run_array(cluster: harness.Cluster) -> None:
    cluster.run(*ONE_GPU_JOB, f"--array=1-{10 * GPUS}")
    await_empty_queue(cluster)


def seconds_per_step(cluster: harness.Cluster) -> float:
    times = cluster.dir / "steps"
    script = f"date +%s.%N >{times}; for _ in $(seq {STEPS}); do srun -n1 true; done; date +%s.%N >>{times}"
    cluster.run(*SBATCH, f"--wrap={script}")
    await_empty_queue(cluster)
    began, ended = map(float, times.read_text().split())
    return (ended - began) / STEPS


def time_slurm_commands(cluster: harness.Cluster, jobs: int) -> Seconds:
    def time_command(*command: str) -> float:
        return median_seconds(partial(cluster.run, *command), 21)

    cluster.timeout = 600
    cluster.cwd = cluster.dir
    found = {"sbatch": time_command(*ONE_GPU_JOB, "--hold")}
    cancel_all(cluster)
    found["sbatch until the script runs"] = median_seconds(partial(start_script, cluster), 5)
    await_empty_queue(cluster)
    found["srun true"] = time_command("srun", "--gres=gpu:1", "true")
    found["a step in a job"] = seconds_per_step(cluster)
    found[f"an array of {10 * GPUS} tasks"] = median_seconds(partial(run_array, cluster))
    blocker = cluster.run(*SBATCH, f"--gres=gpu:{GPUS}", "--wrap=sleep 3600")
    fill = partial(cluster.run, "xargs", "-P8", "-I{}", *ONE_GPU_JOB, input="job\n" * jobs, stdin=None)
    found[f"{jobs} sbatch, 8 at a time"] = median_seconds(fill)
    found["full queue: squeue"] = time_command("squeue")
    found["full queue: squeue -t R"] = time_command("squeue", "-t", "R")
    found["full queue: sinfo"] = time_command("sinfo")
    found["full queue: scontrol show job"] = time_command("scontrol", "show", "job", blocker)
    found["full queue: sbatch"] = time_command(*ONE_GPU_JOB)
    found["full queue: scancel -u"] = median_seconds(partial(cancel_all, cluster))
    return found


def measure_slurm(options: argparse.Namespace) -> None:
    with Cluster(agents=1, is_secure=True) as ares, Slurm(7000) as slurm, Slurm(7002, WITHOUT_DELAYS) as tuned:
        ares.link_slurm()
        clusters = {"ares": ares, "slurm": slurm, "slurm_tuned": tuned}
        compare(options.rounds, {name: partial(time_slurm_commands, it, options.jobs) for name, it in clusters.items()})


def measure_run(options: argparse.Namespace) -> None:
    def time_run(cluster: Cluster) -> Seconds:
        return {"ares run -- true": median_seconds(partial(cluster.ares, "run", "--", "true", cwd=cluster.dir), 31)}

    with Cluster(agents=1, is_secure=True) as ares, Cluster(agents=1, is_secure=True, binary=options.old) as old:
        compare(options.rounds, {"ares": partial(time_run, ares), "old": partial(time_run, old)})


def measure_python(options: argparse.Namespace) -> None:
    if options.python is None:
        print("SKIPPED: Python's tasks, which need --python.")
        return
    with Cluster(agents=1, is_secure=True) as cluster:
        python_calls.measure_start(argparse.Namespace(python=options.python, rounds=options.rounds, tasks=50), cluster)
