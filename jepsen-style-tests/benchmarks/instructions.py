"""Counts the instructions of a submission, a task and a planning cycle with callgrind, for two optimised binaries.

Fails if the new binary needs over 10% more for any of them. Unlike times, the counts hardly depend on the machine's
load. They are those of a single replica, without its idle work and the kernel's. The agent and its shims are left
out: valgrind cannot run them, because they use the vDSO and execute /proc/self/exe.
"""

import argparse
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from harness import Client, Cluster

MAX_RATIO = 1.1
SUBMISSIONS = 2_000
TASKS = 200
TRACE_JOBS = 2_000
TRACE_GPUS = 128
TIMEOUT_SECONDS = 600


def under_callgrind(
    profile: Path,
) -> list[str]:
    # Valgrind runs one thread at a time. By default, a thread that spins in sled can starve the one that it waits for.
    options = ["--tool=callgrind", "--fair-sched=yes", "--quiet", f"--callgrind-out-file={profile}.%p"]
    return ["valgrind", *options]


def read_count(profile: Path) -> int:
    found = re.search(r"^totals: (\d+)", profile.read_text(errors="replace"), re.MULTILINE)
    if found is None:
        sys.exit(f"{profile} has no total")
    return int(found[1])


class Counter:
    """Reads the counts of a running process."""

    def __init__(self, profile: Path, pid: int) -> None:
        self.pid = str(pid)
        self.profile = f"{profile}.{pid}"
        self.dumps = 0

    def since_last(self) -> int:
        """A dump resets callgrind's counters."""
        subprocess.run(["callgrind_control", "--dump", self.pid], check=True, capture_output=True)
        self.dumps += 1
        return read_count(Path(f"{self.profile}.{self.dumps}"))

    def per_operation(self, work: Callable[[int], None], operations: int) -> int:
        """Subtracts what the process executes while idle for as long, so that a slow machine gives the same count."""
        work(operations // 10)
        self.since_last()
        began = time.monotonic()
        work(operations)
        elapsed = time.monotonic() - began
        busy = self.since_last()
        time.sleep(elapsed)
        return (busy - self.since_last()) // operations


class Profiled(Cluster):
    def prefix(self, name: str) -> list[str]:
        return under_callgrind(self.dir / "profile") if name == "replica" else []

    def start(self) -> None:
        # Valgrind takes seconds to translate code that runs for the first time.
        self.env |= {"ARES_TIMEOUT": str(TIMEOUT_SECONDS), "ARES_ELECTION_TIMEOUT": "2s"}
        self.add_replicas("replica")
        self.add_agents("agent")

    def run_tasks(self, count: int) -> None:
        self.ares("wait", self.ares("submit", "--array", f"1-{count}%1", "--", "true"))

    def submit(self, count: int) -> None:
        limits = ["--clients", "1", "--jobs", str(count), "--seconds", str(TIMEOUT_SECONDS)]
        self.ares("bench", "submit", "--no-check", *limits)


def count_in_cluster(binary: Path, work: Path) -> dict[str, int]:
    with Profiled(work, binary) as cluster:
        counter = Counter(work / "profile", cluster.processes["replica"].pid)
        task = counter.per_operation(cluster.run_tasks, TASKS)
        submission = counter.per_operation(cluster.submit, SUBMISSIONS)
        # If it is killed, valgrind leaves its pipes in /tmp.
        cluster.stop("agent", "replica")
    return {"task": task, "submission": submission}


def count_per_cycle(binary: Path, work: Path) -> int:
    """Replays a seeded trace that keeps a queue. The planner runs once for each arrival and each end."""
    generator = random.Random(1)
    rows, submitted = ["id,submit_s,duration_s,gpus,tenant,requested_s"], 0
    for number in range(TRACE_JOBS):
        submitted += generator.randint(1, 300)
        duration, gpus = generator.randint(10, 3_600), generator.choice([1, 1, 1, 2, 4, 8, 16, 32])
        rows.append(f"{number},{submitted},{duration},{gpus},team{generator.randrange(8)},{duration * 2}")
    (work / "jobs.csv").write_text("\n".join(rows) + "\n")
    nodes = [f"node{number},8,H100" for number in range(TRACE_GPUS // 8)]
    (work / "nodes.csv").write_text("\n".join(["name,gpus,gpu_type", *nodes]) + "\n")
    files: list[str | Path] = ["--jobs", work / "jobs.csv", "--nodes", work / "nodes.csv"]
    client = Client(binary, dict(os.environ))
    client.run(*under_callgrind(work / "simulate"), binary, "simulate", *files, "--policy", "default")
    return sum(map(read_count, work.glob("simulate.*"))) // (2 * TRACE_JOBS)


def count_all(binary: Path) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        return count_in_cluster(binary, work) | {"planning cycle": count_per_cycle(binary, work)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path, help="the last release's binary")
    parser.add_argument("new", type=Path, help="the binary to check")
    options = parser.parse_args()
    release, new = count_all(options.release.resolve()), count_all(options.new.resolve())
    print(f"{'instructions per':<16} {'release':>10} {'new':>10}  ratio")
    for operation, before in release.items():
        print(f"{operation:<16} {before:>10,} {new[operation]:>10,}  {new[operation] / before:.2f}")
    if slower := [operation for operation, before in release.items() if new[operation] > before * MAX_RATIO]:
        sys.exit(f"over {MAX_RATIO} times the release's instructions: {', '.join(slower)}")
