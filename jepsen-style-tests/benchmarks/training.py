"""The work from which the compiler learns which code is hot. What no part of it runs is compiled for size rather than speed."""
import random

from .cluster import Cluster, say

MACHINES, JOBS = 1_000, 6_000


def submissions(cluster):
    """By counts, not by time: a slow machine gives each kind of work the same weight."""
    for clients, jobs, more in (
        (1, 1_000, []),
        (64, 60_000, ["--no-check"]),
        (256, 20_000, ["--live", "5000"]),
        (16, 30_000, ["--no-check", "--batch", "100"]),
    ):
        cluster.shell(f"$ARES bench submit --seconds 600 --clients {clients} --jobs {jobs} {' '.join(more)} 2>&1")


def listings(cluster):
    waiting = cluster.ares("submit", "--hold", "--", "true")
    for line in ("queue", "queue -o json", "nodes", f"why {waiting}", f"show {waiting}", "history -o csv", "history --by user"):
        cluster.shell(f"$ARES {line} 2>/dev/null")
    cluster.shell("squeue; sacct; sinfo")


def tasks(cluster):
    for array in ("0-1499", "0-199%2"):
        cluster.shell(f"$ARES wait {cluster.ares('submit', '--priority', '1', '--array', array, '--', 'true')} 2>/dev/null")
    cluster.shell("$ARES run --quiet --gpus 2 -- seq 1000000")


def restart(cluster):
    cluster.stop(*cluster.addresses)
    for at in cluster.addresses:
        cluster.start_replica(at)
    cluster.await_acknowledgement("--hold")


def planning(cluster):
    """The planner of `ares simulate` is the leader's, and has a large cluster here."""
    draw = random.Random(0)
    machines = [f"m{number},8,64,524288" for number in range(MACHINES)]
    (cluster.dir / "machines.csv").write_text("\n".join(["name,gpus,cpus,mem_mib", *machines]))
    jobs = []
    for number in range(JOBS):
        gpus, seconds = draw.choice([1, 1, 1, 2, 4, 8, 8, 32]), draw.choice([600, 3_600, 7_200])
        jobs.append(f"{number},{number // 20 * 10},{seconds},{gpus},{4 * gpus},{8192 * gpus},t{number % 7},{2 * seconds}")
    (cluster.dir / "jobs.csv").write_text("\n".join(["id,submit_s,duration_s,gpus,cpus,mem_mib,tenant,requested_s", *jobs]))
    cluster.shell("$ARES simulate --nodes machines.csv --jobs jobs.csv")


def training(_options):
    for is_secure, works in ((False, [tasks, submissions, tasks, listings, restart, planning]), (True, [submissions])):
        with Cluster(agents=1, is_secure=is_secure) as cluster:
            cluster.link_slurm()
            for work in works:
                work(cluster)
                say(figure="training", work=work.__name__, secure=is_secure)
            # A process that is killed writes no profile.
            cluster.stop(*cluster.agent_names)
            cluster.stop(*cluster.addresses)
