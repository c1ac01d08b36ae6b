#!/usr/bin/env python3
"""Scores `ares why` on real gloo gangs with a crash or a hang in a random rank.

Starts a temporary cluster ($ARES_BIN selects the binary). Passes if 95% of the crashes and all hangs are attributed to
the right process. Run it with a Python that has torch.
"""

import argparse
import contextlib
import json
import os
import random
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
SCRIPTS = HERE.parents[1] / "cluster-scripts"
CRASHES = ("exception", "exit", "sigkill", "segfault")
HANGS = ("sleep", "read", "sigstop", "spin")
# Nodes, ranks per node, and torchrun workers per rank (0 = no torchrun).
LAYOUTS = ((1, 3, 0), (2, 2, 0), (1, 1, 3), (2, 1, 2))
HANG_SILENCE_MS = 12_000
TIMEOUT_S = 600


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S).stdout


def query(command: str, job: str) -> Any:
    return json.loads(run("ares", command, job, "-o", "json"))


@contextlib.contextmanager
def cluster() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as work:
        os.environ["ARES_DIR"] = f"{work}/cluster"
        try:
            run(SCRIPTS / "up", "--replicas", "1", "--allow-accounts", "own")
            variables = run("bash", "-c", '. "$ARES_DIR/env" && env -0').split("\0")[:-1]
            os.environ.update(dict(variable.split("=", 1) for variable in variables))
            options = ["--gpus", "sim:dgx1-v100", *(["--allow-root-jobs"] if os.geteuid() == 0 else [])]
            for node in ("n1", "n2"):
                run(SCRIPTS / "join", os.environ["ARES_SERVER"], "--name", node, *options)
            run("ares", "slurm-links", work)
            yield Path(work)
        finally:
            run(SCRIPTS / "down", "--purge")


def await_diagnosis(job: str, hangs: bool) -> Any:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        why = query("why", job)
        found = why.get("diagnosis", {})
        ranks = found.get("tasks") or found.get("ranks", [])
        is_silent = ranks and all(
            "step" in (rank["last_line"] or "") and (rank["silent_ms"] or 0) >= HANG_SILENCE_MS for rank in ranks
        )
        if why["state"] == "FAILED" or (hangs and is_silent):
            return why["diagnosis"]
        time.sleep(2)
    raise TimeoutError(run("ares", "why", job))


def trial(seed: int, faults: tuple[str, ...], work: Path, verbose: bool) -> bool:
    rng = random.Random(seed)
    fault = faults[seed % len(faults)]
    nodes, ranks, workers = rng.choice(LAYOUTS)
    culprit = rng.randrange(nodes * ranks * max(workers, 1))
    options = [f"--nodes={nodes}", "--retries=0", "--env=GLOO_SOCKET_IFNAME=lo"]
    to_file = rng.random() < 0.3
    if to_file:
        options.append(f"--stdout={work}/%j-%n.out")
    launcher = ["-m", "torch.distributed.run", f"--nproc-per-node={workers}"] if workers else []
    if workers and nodes == 1:
        launcher.append("--standalone")
    arguments = map(str, (fault, culprit, rng.randrange(2, 20), rng.random() < 0.5))
    command = [sys.executable, *launcher, str(HERE / "gang.py"), *arguments]
    uses_srun = rng.random() < 0.5 and not (workers and nodes > 1)
    if uses_srun:
        task = f"RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS exec {shlex.join(command)}"
        command = [f"{work}/srun", "--overlap", f"--ntasks={nodes * ranks}", "sh", "-c", task]
        options += ["--once", "--compat=slurm", f"--cores={ranks}"]
    else:
        options.append(f"--ranks-per-node={ranks}")
    job = run("ares", "submit", *options, "--", *command).strip()

    diagnosis = await_diagnosis(job, fault in HANGS)
    expected = (culprit // workers, culprit) if workers else (culprit, None)
    index = (diagnosis["task"] or {}).get("task") if uses_srun else diagnosis["rank"]
    is_right = (index, diagnosis["worker"]) == expected
    layout = f"{nodes=} {ranks=} {workers=} {to_file=} {uses_srun=}"
    print(f"{'ok' if is_right else 'WRONG'}: {seed=} {fault} in {culprit}, {layout}: {diagnosis['summary']}")
    if verbose or not is_right:
        print(run("ares", "why", job), run("ares", "logs", job, "--all-ranks", "--timestamps"))
    sys.stdout.flush()
    if diagnosis["ranks"]:
        run("ares", "cancel", job)
    return is_right


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1000, help="the seed of the first trial")
    parser.add_argument("--crashes", type=int, default=20)
    parser.add_argument("--hangs", type=int, default=4)
    parser.add_argument("--verbose", action="store_true", help="also print the output of correctly diagnosed jobs")
    args = parser.parse_args()
    seeds = range(args.seed, args.seed + args.crashes + args.hangs)
    with cluster() as work:
        crashes = sum(trial(seed, CRASHES, work, args.verbose) for seed in seeds[: args.crashes])
        hangs = sum(trial(seed, HANGS, work, args.verbose) for seed in seeds[args.crashes :])
    print(f"Correct: {crashes} of {args.crashes} crashes, {hangs} of {args.hangs} hangs")
    return 0 if 20 * crashes >= 19 * args.crashes and hangs == args.hangs else 1


if __name__ == "__main__":
    sys.exit(main())
