"""Compares the CPU time of an array whose tasks each write one file with that of another binary, in alternating rounds.

It counts the replica, two agents, their shims and workers, the tasks and the commands.
Set ARES_BIN to an optimised build.
"""

import argparse
import contextlib
import ctypes
import os
import resource
import statistics
import tempfile
import time
from pathlib import Path

from harness import require
from harness.client import find_binary
from harness.cluster import Cluster

PR_SET_CHILD_SUBREAPER = 36
NODES = ("n1", "n2")
# Work that the nodes put off until the tasks have ended must count too.
SECONDS_AFTER_THE_END = 15


def adopt_orphans() -> None:
    """Shims outlive their parents, and a process counts only for the one that waits for it."""
    require(ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0, "cannot adopt orphans")


def cpu_seconds_of_all_children() -> float:
    """Waits until none is left."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(binary: Path, tasks: int) -> float:
    before = cpu_seconds_of_all_children()
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory), binary) as cluster:
        cluster.timeout = 1200
        cluster.add_replicas("r1")
        cluster.add_agents(*NODES)
        task = ["sh", "-c", "echo done >result"]
        array = cluster.ares("submit", "--no-project", f"--array=1-{tasks}", "--gpus=1", "--", *task)
        cluster.ares("wait", array)
        time.sleep(SECONDS_AFTER_THE_END)
    return cpu_seconds_of_all_children() - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline", type=Path, help="the other binary")
    parser.add_argument("--tasks", type=int, default=2000, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    args = parser.parse_args()
    adopt_orphans()
    ratios = []
    for _ in range(args.rounds):
        baseline = measure(args.baseline.resolve(), args.tasks)
        ours = measure(find_binary("release"), args.tasks)
        ratios.append(ours / baseline)
        print(f"{ours:.1f} CPU seconds; the baseline took {baseline:.1f}", flush=True)
    print(f"ratio: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}; target: at most 1.2)")
