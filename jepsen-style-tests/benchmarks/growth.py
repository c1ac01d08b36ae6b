"""Measures CPU time at two sizes, a factor of ten apart. A ratio well above 10 means that a cost outgrows its work.

Each row starts one replica and its agents in a temporary directory, and prints a line of JSON. ARES_BIN names an
optimised binary. The gang needs the example `fleet`: beside the binary in examples/, or where ARES_FLEET says.
"""

import argparse
import contextlib
import json
import os
import resource
import shlex
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from harness import Cluster, find_binary, until
from harness.processes import stat

ARES = find_binary("release")
FLEET = Path(os.environ.get("ARES_FLEET", ARES.parent / "examples/fleet")).resolve()
IDLE_SECONDS = 5
RANKS_PER_NODE = 8
MAX_SERVICES_PER_USER = 50

# CPU seconds, by name.
Figures = dict[str, float]


def own_cpu(pid: int) -> float:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)


def cpu(pids: list[int]) -> float:
    """Includes the children that have exited, such as an agent's workers, but not its shims."""
    ticks = sum(int(field) for pid in pids for field in stat(pid)[13:15])
    return sum(map(own_cpu, pids)) + ticks / os.sysconf("SC_CLK_TCK")


class Measured(Cluster):
    timeout = 900
    interval = 0.1
    # Ctrl-C must leave the cluster up, so that it can end its jobs.
    own_sessions = True

    def start(self) -> None:
        self.cwd = self.dir
        self.add_replicas("replica")

    def close(self) -> None:
        try:
            if self.agent_names:
                self.end_jobs()
        finally:
            super().close()

    def submit(self, script: str, *options: str) -> str:
        return self.ares("submit", "--no-project", "--retries=0", *options, "--", "bash", "-ec", script)

    def await_file(self, name: str) -> None:
        self.until(f"the job creates the file {name}", (self.dir / name).exists)

    @contextlib.contextmanager
    def measure(self, figures: Figures, name: str) -> Iterator[None]:
        agents = [self.processes[name].pid for name in self.agent_names]
        groups = {"replica": [self.processes["replica"].pid], "agents": agents}
        before = {group: cpu(pids) for group, pids in groups.items() if pids}
        yield
        figures.update({f"{name}_{group}": cpu(groups[group]) - start for group, start in before.items()})

    def measure_idle(self, figures: Figures) -> None:
        time.sleep(2)
        with self.measure(figures, "idle"):
            time.sleep(IDLE_SECONDS)


def jobs(cluster: Measured, count: int) -> Figures:
    """Failed jobs, which keep their checkpoints for a resubmission, all on one node: running them, and idling after."""
    figures: Figures = {}
    cluster.add_agents("n0")
    with cluster.measure(figures, "run"):
        script = "echo >saved; ares checkpoint done ./saved; exit 7"
        array = cluster.submit(script, f"--array=1-{count}%16")
        cluster.attempt(ARES, "wait", array)
    cluster.measure_idle(figures)
    kept = len(list(cluster.dir.glob("n0/attempts/trees/*")))
    if kept != count:
        sys.exit(f"{kept} of {count} jobs hold a checkpoint")
    return figures


def checkpoint(cluster: Measured, create: str) -> Figures:
    """Saves the directory that this script fills until two nodes have it, and restores it in the next attempt."""
    figures: Figures = {}
    cluster.add_agents("n0", "n1")
    # Ares refuses a checkpoint whose files are all empty.
    script = f"""
        if [ -d saved ]; then touch {cluster.dir}/restored; exec sleep 1d; fi
        mkdir saved; (cd saved; {create}; echo 1 >step); touch {cluster.dir}/created; exec sleep 1d"""
    job = cluster.submit(script)
    cluster.await_file("created")
    with cluster.measure(figures, "save"):
        cluster.ares("exec", job, "--", "sh", "-c", "cd $ARES_ATTEMPT_DIR/work; ares checkpoint done --wait ./saved")
    with cluster.measure(figures, "restore"):
        cluster.ares("requeue", job)
        cluster.await_file("restored")
    return {name: seconds for name, seconds in figures.items() if name.endswith("agents")}


def files(cluster: Measured, count: int) -> Figures:
    """Empty files in one directory of a checkpoint: saving two copies, and restarting from them."""
    return checkpoint(cluster, f"seq {count} | xargs touch")


def depth(cluster: Measured, levels: int) -> Figures:
    """The same for ten chains of directories with a file in each. The total length of the paths grows by 100."""
    paths = [f"$chain/{'d/' * level}" for level in (0, levels - 1)]
    fill = f"mkdir -p {paths[1]}; find {paths[0]} -type d -printf '%p/f\\n' | xargs touch"
    return checkpoint(cluster, f"for chain in $(seq 10); do {fill}; done")


def gang(cluster: Measured, ranks: int) -> Figures:
    """Ranks, eight on each simulated node, which starts no process: their start and stop."""
    figures: Figures = {}
    nodes = ranks // RANKS_PER_NODE
    cluster.spawn("fleet", FLEET, f"--agents={nodes}")
    until("all nodes have joined", lambda: len(cluster.nodes()) == nodes)
    shape = [f"--nodes={nodes}", f"--ranks-per-node={RANKS_PER_NODE}", f"--gpus-per-node={RANKS_PER_NODE}"]
    with cluster.measure(figures, "start"):
        job = cluster.submit("sleep 1d", *shape)
        cluster.until("the gang runs", lambda: "RUNNING" in cluster.ares("get", f"/state/{job}"))
    with cluster.measure(figures, "stop"):
        cluster.ares("cancel", job)
        cluster.attempt(ARES, "wait", job)
    return figures


def step(cluster: Measured, tasks: int) -> Figures:
    """Real tasks of one srun step, with an output file each: srun's own time. A node runs at most 1,000 at once."""
    cluster.add_agents("n0")
    script = cluster.dir / "step.sh"
    srun = f"srun --ntasks={tasks} --output=out.%t true"
    script.write_text(f"#!/bin/bash -e\n#SBATCH -D {cluster.dir}\nTIMEFORMAT='%U %S'; {{ time {srun}; }} 2>time\n")
    job = cluster.ares("submit", "--no-project", "--retries=0", str(script))
    cluster.ares("wait", job)
    return {"srun": sum(map(float, (cluster.dir / "time").read_text().split()))}


SAVERS = """
import os, pathlib, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), os._exit(0)))
if all(os.fork() for _ in range(int(sys.argv[1]) - 1)):
    pathlib.Path(sys.argv[2]).touch()
time.sleep(86400)
"""


def find_shim(marker: Path) -> int:
    """The parent of the processes that have this argument. They cannot name it from within a PID namespace."""
    parents = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if bytes(marker) in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
                parents[pid] = int(stat(pid)[1])
    (shim,) = set(parents.values()) - set(parents)
    return shim


def stop(cluster: Measured, processes: int) -> Figures:
    """Forks in one rank, each of which takes a second to save: the time of their shim, from cancel to its exit."""
    cluster.add_agents("n0")
    command = shlex.join([sys.executable, "-c", SAVERS, str(processes), str(cluster.dir / "forked")])
    job = cluster.submit(f"exec {command}")
    cluster.await_file("forked")
    shim = find_shim(cluster.dir / "forked")
    before = latest = own_cpu(shim)
    cluster.ares("cancel", job)
    with contextlib.suppress(OSError):
        while stat(shim)[0] != "Z":
            latest = own_cpu(shim)
            time.sleep(0.002)
    return {"shim": latest - before}


def services(cluster: Measured, count: int) -> Figures:
    """Services of which every tenth has an instance, all on one node: idling, and listing them ten times."""
    figures: Figures = {}
    cluster.add_agents("n0")
    server = f"exec {sys.executable} -m http.server --bind 127.0.0.1 $PORT"
    for number in range(count):
        options = ["--no-project", "--ready=/", "--mem=64MiB", *(["--instances=1"] if number % 10 == 0 else [])]
        user = f"user{number // MAX_SERVICES_PER_USER}"
        cluster.ares(
            "service", "deploy", f"s{number}", *options, "--", "sh", "-c", server, env=cluster.env | {"USER": user}
        )

    def ready() -> int:
        return sum(service["state"] == "READY" for service in cluster.json("service", "list"))

    until("all instances are ready", lambda: ready() == len(range(0, count, 10)))
    cluster.measure_idle(figures)
    with cluster.measure(figures, "list"):
        for _ in range(10):
            cluster.json("service", "list")
    del figures["list_agents"]
    return figures


# With the smaller size. 5,000 real jobs take several minutes, so they need --usual 500.
ROWS = {jobs: 200, files: 10_000, depth: 20, gang: 800, step: 80, stop: 100, services: 50}


def main() -> None:
    rows = {row.__name__: (row, usual) for row, usual in ROWS.items()}
    described = "\n".join(f"{name}: {row.__doc__}" for name, (row, _) in rows.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=described, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="default: all")
    parser.add_argument("--usual", type=int, help="the smaller size, instead of each row's own")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(rows):
        parser.error(f"no such row: {', '.join(unknown)}")
    # srun holds a descriptor for each task.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    for name in args.rows or rows:
        row, usual = rows[name]
        sizes = [factor * (args.usual or usual) for factor in (1, 10)]
        results = []
        for size in sizes:
            with (
                tempfile.TemporaryDirectory(prefix="ares-growth-") as directory,
                Measured(Path(directory), ARES) as cluster,
            ):
                results.append(row(cluster, size))
        small, large = results
        seconds = {figure: [round(small[figure], 3), round(large[figure], 3)] for figure in small}
        ratios = {figure: round(large[figure] / small[figure], 1) for figure in small}
        print(json.dumps({"row": name, "sizes": sizes, "cpu_seconds": seconds, "ratios": ratios}), flush=True)
