"""Moving data to jobs and from them."""

import argparse
import os
import resource
import shutil
import sys
import time
from functools import partial

from harness import require
from harness.processes import cpu_seconds

from ..cluster import Cluster
from . import far_link
from .rounds import Seconds, compare, median_seconds

AGENT_PORT = 7010
WEB_PORT = 7011
PIPED_BYTES = 200_000_000
FILES_PER_DIRECTORY = 100
# A worker's CPU time counts for its agent only once it has exited.
SECONDS_UNTIL_WORKERS_EXIT = 1
# The digest of files that have changed within a minute is not remembered.
SECONDS_UNTIL_FILES_HAVE_SETTLED = 61


def measure_pipe(options: argparse.Namespace) -> None:
    rows = [f"{PIPED_BYTES // 10**6} MB piped to ares {verb}" for verb in ("run", "exec")]
    with Cluster(agents=0, is_secure=True) as cluster:

        def time_count(line: str) -> float:
            seconds, count = cluster.shell(line)
            require(int(count) == PIPED_BYTES, f"{line}: {count} bytes arrived")
            return seconds

        def time_ares() -> Seconds:
            lines = [f"cat data | {cluster.binary} {verb} -- wc -c" for verb in ("run -q", f"exec {job}")]
            return dict(zip(rows, map(time_count, lines), strict=True))

        def time_curl() -> Seconds:
            return dict.fromkeys(rows, time_count(f"curl -sS http://{far_link.FAR_HOST}:{WEB_PORT}/data | wc -c"))

        (cluster.dir / "data").write_bytes(os.urandom(PIPED_BYTES))
        cluster.spawn("link", sys.executable, far_link.__file__, str(AGENT_PORT), str(WEB_PORT))
        cluster.spawn("web", sys.executable, "-m", "http.server", "--bind=127.0.0.1", str(WEB_PORT), cwd=cluster.dir)
        cluster.start_agent("far", f"--listen=127.0.0.1:{AGENT_PORT}", f"--advertise={far_link.FAR_HOST}")
        cluster.await_nodes("far")
        job = cluster.ares("submit", "--no-project", "--", "sleep", "3600")
        cluster.until("the job runs", lambda: cluster.json("show", job)["state"] == "RUNNING")
        compare(options.rounds, {"ares": time_ares, "curl": time_curl})
        cluster.end_jobs()


def used_cpu_seconds(cluster: Cluster) -> float:
    """Of the daemons, their workers, and the commands that have ended."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    daemons = sum(cpu_seconds(process.pid, with_children=True) for process in cluster.processes.values())
    return daemons + commands.ru_utime + commands.ru_stime


def run_sweep(cluster: Cluster, tasks: int) -> str:
    cluster.timeout = 1200
    script = "seq 10; echo loss=0.$ARES_JOB_ID | tee result.txt"
    array = cluster.ares("submit", "--no-project", f"--array=1-{tasks}", "--gpus=1", "--", "sh", "-c", script)
    cluster.ares("wait", array)
    return array


def time_sweep(cluster: Cluster, array: str, tasks: int) -> Seconds:
    results = cluster.dir / "results"
    commands = {
        "fetch": (["fetch", array, "result.txt", f"--to={results}"], "result.txt"),
        "logs": (["logs", array], "loss="),
        "table": (["show", array, "--tasks"], "SUCCEEDED"),
    }
    found = {}
    for name, (command, sign_of_task) in commands.items():
        before = used_cpu_seconds(cluster)
        began = time.monotonic()
        output = cluster.ares(*command)
        found[f"{name} of {tasks} tasks"] = time.monotonic() - began
        time.sleep(SECONDS_UNTIL_WORKERS_EXIT)
        found[f"{name} of {tasks} tasks, CPU time"] = used_cpu_seconds(cluster) - before
        require(output.count(sign_of_task) == tasks, f"{name} lacks tasks")
    shutil.rmtree(results)
    return found


def measure_array(options: argparse.Namespace) -> None:
    with Cluster(agents=2, is_secure=True) as ares, Cluster(agents=2, is_secure=True, binary=options.old) as old:
        systems = {
            name: partial(time_sweep, cluster, run_sweep(cluster, options.tasks), options.tasks)
            for name, cluster in {"ares": ares, "old": old}.items()
        }
        compare(options.rounds, systems)


def measure_upload(options: argparse.Namespace) -> None:
    row = f"an unchanged upload of {options.files} files"
    with Cluster(agents=1, is_secure=True) as cluster:

        def time_command(*command: str) -> Seconds:
            return {row: median_seconds(partial(cluster.run, *command, cwd=project), 3)}

        project = cluster.dir / "project"
        for number in range(options.files):
            path = project / f"package{number // FILES_PER_DIRECTORY}/module{number}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"VALUE = '{os.urandom(64).hex()}'\n" * 10)
        time.sleep(SECONDS_UNTIL_FILES_HAVE_SETTLED)
        cluster.env["XDG_CACHE_HOME"] = str(cluster.dir / "cache")
        systems = {
            "ares": partial(time_command, cluster.binary, "submit", "--hold", "--upload=.", "--", "true"),
            "rsync": partial(time_command, "rsync", "-a", "./", "../copy/"),
        }
        for first_copy in systems.values():
            first_copy()
        compare(options.rounds, systems)
