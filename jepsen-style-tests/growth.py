#!/usr/bin/env python3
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
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ARES = Path(os.environ.get("ARES_BIN", Path(__file__).parents[1] / "target/release/ares")).resolve()
FLEET = Path(os.environ.get("ARES_FLEET", ARES.parent / "examples/fleet")).resolve()
TIMEOUT = 900
IDLE_SECONDS = 5
RANKS_PER_NODE = 8
MAX_SERVICES_PER_USER = 50

# CPU seconds, by name.
Figures = dict[str, float]


def until(what: str, holds: Callable[[], object], interval: float = 0.1) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"not within {TIMEOUT} s: {what}")
        time.sleep(interval)


def stat(pid: int) -> list[str]:
    """The fields after the name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def own_cpu(pid: int) -> float:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)


def cpu(pids: list[int]) -> float:
    """Includes the children that have exited, such as an agent's workers, but not its shims."""
    ticks = sum(int(field) for pid in pids for field in stat(pid)[13:15])
    return sum(map(own_cpu, pids)) + ticks / os.sysconf("SC_CLK_TCK")


class Cluster:
    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.dir, self.cleanup = directory, cleanup
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("ARES_", "SLURM_"))}
        ports = ["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"]
        self.replica = self.spawn(ARES, "server", "--bootstrap", f"--dir={directory}/replica", *ports)
        self.agents: list[int] = []
        settings = directory / "replica/env"
        until("the replica starts", settings.exists)
        for line in settings.read_text().splitlines():
            name, _, value = line.removeprefix("export ").partition("=")
            self.env[name] = value

    def spawn(self, *command: str | Path) -> int:
        with (self.dir / "log").open("ab") as log:
            # Ctrl-C must leave the cluster up, so that it can end its jobs.
            process = subprocess.Popen(command, env=self.env, stdout=log, stderr=log, start_new_session=True)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process.pid

    def add_agents(self, count: int) -> None:
        for name in (f"n{number}" for number in range(count)):
            options = [f"--dir={self.dir / name}", f"--name={name}", "--gpus=sim:hgx-h100", "--allow-root-jobs"]
            self.agents.append(self.spawn(ARES, "agent", *options))
        self.await_nodes(count)
        # Jobs outlive their agents.
        self.cleanup.callback(self.end_jobs)

    def await_nodes(self, count: int) -> None:
        until("all nodes have joined", lambda: len(self.json("nodes")) == count, 0.5)

    def end_jobs(self) -> None:
        for service in self.json("service", "list"):
            if service["instances"]:
                self.ares("service", "remove", service["name"], user=service["user"])
        for job in self.json("queue"):
            self.ares("cancel", str(job["id"]), check=False)
        until("all jobs have ended", lambda: not self.json("queue"))

    def ares(self, *args: str, check: bool = True, user: str | None = None) -> str:
        env = self.env | ({"USER": user} if user else {})
        done = subprocess.run([ARES, *args], env=env, cwd=self.dir, capture_output=True, text=True, timeout=TIMEOUT)
        if check and done.returncode:
            sys.exit(f"ares {shlex.join(args)}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def json(self, *args: str) -> Any:
        return json.loads(self.ares(*args, "-o", "json"))

    def submit(self, script: str, *options: str) -> str:
        return self.ares("submit", "--no-project", "--retries=0", *options, "--", "bash", "-ec", script)

    def await_file(self, name: str) -> None:
        until(f"the job creates the file {name}", (self.dir / name).exists)

    @contextlib.contextmanager
    def measure(self, figures: Figures, name: str) -> Iterator[None]:
        groups = {"replica": [self.replica], "agents": self.agents}
        before = {group: cpu(pids) for group, pids in groups.items() if pids}
        yield
        figures.update({f"{name}_{group}": cpu(groups[group]) - start for group, start in before.items()})

    def measure_idle(self, figures: Figures) -> None:
        time.sleep(2)
        with self.measure(figures, "idle"):
            time.sleep(IDLE_SECONDS)


def jobs(cluster: Cluster, count: int) -> Figures:
    """Failed jobs, which keep their checkpoints for a resubmission, all on one node: running them, and idling after."""
    figures: Figures = {}
    cluster.add_agents(1)
    with cluster.measure(figures, "run"):
        script = "echo >saved; ares checkpoint done ./saved; exit 7"
        array = cluster.submit(script, f"--array=1-{count}%16")
        cluster.ares("wait", array, check=False)
    cluster.measure_idle(figures)
    kept = len(list(cluster.dir.glob("n0/attempts/trees/*")))
    if kept != count:
        sys.exit(f"{kept} of {count} jobs hold a checkpoint")
    return figures


def checkpoint(cluster: Cluster, create: str) -> Figures:
    """Saves the directory that this script fills until two nodes have it, and restores it in the next attempt."""
    figures: Figures = {}
    cluster.add_agents(2)
    script = f"""
        if [ -d saved ]; then touch {cluster.dir}/restored; exec sleep 1d; fi
        mkdir saved; (cd saved; {create}); touch {cluster.dir}/created; exec sleep 1d"""
    job = cluster.submit(script)
    cluster.await_file("created")
    with cluster.measure(figures, "save"):
        cluster.ares("exec", job, "--", "sh", "-c", "cd $ARES_ATTEMPT_DIR/work; ares checkpoint done --wait ./saved")
    with cluster.measure(figures, "restore"):
        cluster.ares("requeue", job)
        cluster.await_file("restored")
    return {name: seconds for name, seconds in figures.items() if name.endswith("agents")}


def files(cluster: Cluster, count: int) -> Figures:
    """Empty files in one directory of a checkpoint: saving two copies, and restarting from them."""
    return checkpoint(cluster, f"seq {count} | xargs touch")


def depth(cluster: Cluster, levels: int) -> Figures:
    """The same for ten chains of directories with a file in each. The total length of the paths grows by 100."""
    paths = [f"$chain/{'d/' * level}" for level in (0, levels - 1)]
    fill = f"mkdir -p {paths[1]}; find {paths[0]} -type d -printf '%p/f\\n' | xargs touch"
    return checkpoint(cluster, f"for chain in $(seq 10); do {fill}; done")


def gang(cluster: Cluster, ranks: int) -> Figures:
    """Ranks with Slurm's variables, eight on each simulated node, which starts no process: their start and stop."""
    figures: Figures = {}
    nodes = ranks // RANKS_PER_NODE
    cluster.spawn(FLEET, f"--agents={nodes}")
    cluster.await_nodes(nodes)
    shape = [f"--nodes={nodes}", f"--ranks-per-node={RANKS_PER_NODE}", f"--gpus-per-node={RANKS_PER_NODE}"]
    with cluster.measure(figures, "start"):
        job = cluster.submit("sleep 1d", "--compat=slurm", *shape)
        until("the gang runs", lambda: "RUNNING" in cluster.ares("get", f"/state/{job}"))
    with cluster.measure(figures, "stop"):
        cluster.ares("cancel", job)
        cluster.ares("wait", job, check=False)
    return figures


def step(cluster: Cluster, tasks: int) -> Figures:
    """Real tasks of one srun step, with an output file each: srun's own time. A node runs at most 1,000 at once."""
    cluster.add_agents(1)
    cluster.ares("slurm-links", str(cluster.dir / "bin"))
    srun = f"{cluster.dir}/bin/srun --ntasks={tasks} --output=out.%t true"
    job = cluster.submit(f"TIMEFORMAT='%U %S'; {{ time {srun}; }} 2>{cluster.dir}/time", "--compat=slurm")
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


def stop(cluster: Cluster, processes: int) -> Figures:
    """Forks in one rank, each of which takes a second to save: the time of their shim, from cancel to its exit."""
    cluster.add_agents(1)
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


def services(cluster: Cluster, count: int) -> Figures:
    """Services of which every tenth has an instance, all on one node: idling, and listing them ten times."""
    figures: Figures = {}
    cluster.add_agents(1)
    server = f"exec {sys.executable} -m http.server --bind 127.0.0.1 $PORT"
    for number in range(count):
        options = ["--no-project", "--ready=/", "--mem=64MiB", *(["--instances=1"] if number % 10 == 0 else [])]
        user = f"user{number // MAX_SERVICES_PER_USER}"
        cluster.ares("service", "deploy", f"s{number}", *options, "--", "sh", "-c", server, user=user)

    def ready() -> int:
        return sum(service["state"] == "READY" for service in cluster.json("service", "list"))

    until("all instances are ready", lambda: ready() == len(range(0, count, 10)), 0.5)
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
            with tempfile.TemporaryDirectory(prefix="ares-growth-") as directory, contextlib.ExitStack() as cleanup:
                results.append(row(Cluster(Path(directory), cleanup), size))
        small, large = results
        seconds = {figure: [round(small[figure], 3), round(large[figure], 3)] for figure in small}
        ratios = {figure: round(large[figure] / small[figure], 1) for figure in small}
        print(json.dumps({"row": name, "sizes": sizes, "cpu_seconds": seconds, "ratios": ratios}), flush=True)


if __name__ == "__main__":
    main()
