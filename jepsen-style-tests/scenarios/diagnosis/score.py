"""Scores `ares why` on real gloo gangs with a crash or a hang in a random rank.

Starts a temporary cluster ($ARES_BIN selects the binary). Passes if 95% of the crashes and all hangs are attributed to
the right process. Run it with a Python that has torch.
"""

import argparse
import random
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Any

from harness import Cluster, find_binary, until

HERE = Path(__file__).resolve().parent
CRASHES = ("exception", "exit", "sigkill", "segfault")
HANGS = ("sleep", "read", "sigstop", "spin")
# Nodes, ranks per node, and torchrun workers per rank (0 = no torchrun).
LAYOUTS = ((1, 3, 0), (2, 2, 0), (1, 1, 3), (2, 1, 2))
HANG_SILENCE_MS = 12_000


class TwoNodes(Cluster):
    agent_options = ("--gpus=sim:dgx1-v100",)

    def start(self) -> None:
        self.add_replicas("replica")
        self.add_agents("n1", "n2")


def await_diagnosis(cluster: Cluster, job: str, hangs: bool) -> Any:
    def diagnosis() -> Any:
        why = cluster.json("why", job)
        found = why.get("diagnosis", {})
        ranks = found.get("tasks") or found.get("ranks", [])
        is_silent = ranks and all(
            "step" in (rank["last_line"] or "") and (rank["silent_ms"] or 0) >= HANG_SILENCE_MS for rank in ranks
        )
        return why["diagnosis"] if why["state"] == "FAILED" or (hangs and is_silent) else None

    return until(f"job {job} fails or is silent", diagnosis, interval=2)


def trial(seed: int, faults: tuple[str, ...], cluster: Cluster, verbose: bool) -> bool:
    rng = random.Random(seed)
    fault = faults[seed % len(faults)]
    nodes, ranks, workers = rng.choice(LAYOUTS)
    culprit = rng.randrange(nodes * ranks * max(workers, 1))
    options = [f"--nodes={nodes}", "--retries=0", "--env=GLOO_SOCKET_IFNAME=lo"]
    to_file = rng.random() < 0.3
    if to_file:
        options.append(f"--stdout={cluster.dir}/%j-%n.out")
    launcher = ["-m", "torch.distributed.run", f"--nproc-per-node={workers}"] if workers else []
    if workers and nodes == 1:
        launcher.append("--standalone")
    arguments = map(str, (fault, culprit, rng.randrange(2, 20), rng.random() < 0.5))
    command = [sys.executable, *launcher, str(HERE / "gang.py"), *arguments]
    uses_srun = rng.random() < 0.5 and not (workers and nodes > 1)
    if uses_srun:
        task = f"RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS exec {shlex.join(command)}"
        srun = shlex.join(["srun", "--overlap", f"--ntasks={nodes * ranks}", "sh", "-c", task])
        script = cluster.dir / f"job-{seed}.sh"
        script.write_text(f"#!/bin/sh\n#SBATCH --mincpus={ranks} --chdir={cluster.dir}\nexec {srun}\n")
        job = cluster.ares("submit", *options, *([] if to_file else ["--stdout="]), str(script))
    else:
        job = cluster.ares("submit", *options, f"--ranks-per-node={ranks}", "--", *command)

    diagnosis = await_diagnosis(cluster, job, fault in HANGS)
    expected = (culprit // workers, culprit) if workers else (culprit, None)
    index = (diagnosis["task"] or {}).get("task") if uses_srun else diagnosis["rank"]
    is_right = (index, diagnosis["worker"]) == expected
    layout = f"{nodes=} {ranks=} {workers=} {to_file=} {uses_srun=}"
    print(f"{'ok' if is_right else 'WRONG'}: {seed=} {fault} in {culprit}, {layout}: {diagnosis['summary']}")
    if verbose or not is_right:
        print(cluster.ares("why", job), cluster.ares("logs", job, "--all-ranks", "--timestamps"), sep="\n")
    sys.stdout.flush()
    if diagnosis["ranks"]:
        cluster.ares("cancel", job)
    return is_right


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1000, help="the seed of the first trial")
    parser.add_argument("--crashes", type=int, default=20)
    parser.add_argument("--hangs", type=int, default=4)
    parser.add_argument("--verbose", action="store_true", help="also print the output of correctly diagnosed jobs")
    args = parser.parse_args()
    seeds = range(args.seed, args.seed + args.crashes + args.hangs)
    with tempfile.TemporaryDirectory() as work, TwoNodes(Path(work), find_binary()) as cluster:
        crashes = sum(trial(seed, CRASHES, cluster, args.verbose) for seed in seeds[: args.crashes])
        hangs = sum(trial(seed, HANGS, cluster, args.verbose) for seed in seeds[args.crashes :])
        cluster.end_jobs()
    print(f"Correct: {crashes} of {args.crashes} crashes, {hangs} of {args.hangs} hangs")
    return 0 if 20 * crashes >= 19 * args.crashes and hangs == args.hangs else 1
