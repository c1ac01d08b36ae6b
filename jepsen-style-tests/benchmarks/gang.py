"""A gang on all nodes of a simulated fleet: its start, and its restart after a node is fenced."""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable

from .cluster import ARES, Cluster, say
from .fleet import Fleet

SIZE_FACTOR, MAX_TIME_FACTOR = 8, 12
# The leader refuses to confirm a node dead before it has missed three heartbeats.
SILENCE_SECONDS = 7


def until_running(cluster: Cluster, events: Iterable[str], *command: str) -> tuple[str, float, float]:
    """Runs the command. Returns its output, the seconds until a job is RUNNING, and the replicas' CPU seconds."""
    began, cpu_before = time.monotonic(), sum(cluster.cpu_all_s())
    output = cluster.ares(*command)
    for line in events:
        state = json.loads(line) if line.startswith("{") else {}
        if state.get("state") == "RUNNING" and not state.get("ending"):
            return output, time.monotonic() - began, sum(cluster.cpu_all_s()) - cpu_before
    sys.exit("the gang did not start")


def of_size(nodes: int, rounds: int) -> dict[str, float]:
    with Cluster(agents=0) as cluster:
        args = ["timeout", str(120 * rounds), ARES, "watch", "/state/", "--prefix"]
        watch, samples = subprocess.Popen(args, env=cluster.env, stdout=subprocess.PIPE, text=True), []
        assert watch.stdout
        try:
            fleet = Fleet(cluster, nodes - 1)
            victim = fleet.add(nodes - 1, 1)
            for spare in range(nodes, nodes + rounds):
                submit = ["submit", "--nodes", str(nodes), "--gpus-per-node", "8", "--", "sleep", "1d"]
                job, *start = until_running(cluster, watch.stdout, *submit)
                victim.kill()
                victim = fleet.add(spare, 1)
                time.sleep(SILENCE_SECONDS)
                # This proposes the same commands as a fence program's success, without its fixed delays.
                _, *restart = until_running(cluster, watch.stdout, "node", "confirm-dead", f"n{spare - 1:05}")
                samples.append(start + restart)
                cluster.ares("cancel", job)
                cluster.attempt(ARES, "wait", job, timeout=120)
        finally:
            watch.terminate()
            watch.wait()
    names = ["start_s", "start_cpu_s", "restart_s", "restart_cpu_s"]
    figures = {
        name: round(statistics.median(values), 3)
        for name, values in zip(names, zip(*samples, strict=True), strict=True)
    }
    say(figure="gang", nodes=nodes, **figures)
    return figures


def gang(options: argparse.Namespace) -> None:
    nodes = options.machines or 1_024
    small, large = (of_size(size, options.rounds or 3) for size in (nodes // SIZE_FACTOR, nodes))
    ratios = {name: round(large[name] / small[name], 1) for name in large if small[name]}
    say(figure="gang", ratios=ratios)
    if max(ratios["start_s"], ratios["restart_s"]) > MAX_TIME_FACTOR:
        sys.exit(f"{SIZE_FACTOR} times the nodes take over {MAX_TIME_FACTOR} times as long")
