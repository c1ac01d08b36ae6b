"""Short calls of a Python function, with the package of this checkout.

calls   calls per second on two cores: warm workers, HyperQueue's Python tasks and Dask, in turn. Each is timed from the
        submission to the last result. Ares's time includes the start of its workers; the others' are running by then.
        HyperQueue starts a process for each call, so it gets a fiftieth of them: all would take an hour
start   the CPU time of a task of Executor.map, beside that of a task that only starts the interpreter
memory  the time and the submitting program's peak memory for --items calls with a key, and for a tenth of them

HyperQueue listens on all interfaces, so run this in a network namespace.
"""

import argparse
import json
import os
import subprocess
from typing import Any

from harness import REPO

from .cluster import Cluster, say
from .tasks import CORES, spread

# Each program gets two numbers, and prints JSON as its last line.
PRELUDE = """
import json, os, resource, statistics, sys, time
count, cores = map(int, sys.argv[1:])
def square(n):
    return n * n
"""

ARES_CALLS = """
import ares
with ares.Executor(max_workers=cores) as pool:
    began = time.monotonic()
    assert list(pool.map(square, range(count))) == [n * n for n in range(count)]
    print(count / (time.monotonic() - began))
"""

# Its tasks return no values. The library polls for their end once a second.
HYPERQUEUE_CALLS = """
os.environ["TQDM_DISABLE"] = "1"
count = max(count // 50, cores)
import hyperqueue, hyperqueue.cluster
os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
with hyperqueue.LocalCluster() as cluster:
    cluster.start_worker(hyperqueue.cluster.WorkerConfig(cores=cores))
    client, job = cluster.client(), hyperqueue.Job()
    began = time.monotonic()
    for n in range(count):
        job.function(square, args=(n,), stdout=None, stderr=None)
    assert client.wait_for_jobs([client.submit(job)])
    print("\\n", count / (time.monotonic() - began), flush=True)
"""

DASK_CALLS = """
import distributed
options = {"host": "127.0.0.1", "dashboard_address": None, "n_workers": cores, "threads_per_worker": 1}
with distributed.LocalCluster(**options) as cluster, distributed.Client(cluster) as client:
    began = time.monotonic()
    assert client.gather(client.map(square, range(count))) == [n * n for n in range(count)]
    print(count / (time.monotonic() - began))
"""

START = """
import ares
def median_cpu_ms(tasks):
    return statistics.median(task.show()["efficiency"]["nodes"][0]["cpu_ms"] for task in tasks)
with ares.Executor(array_limit=1) as pool:
    futures = pool.submit_each(square, range(count))
assert [future.result() for future in futures] == [n * n for n in range(count)]
bare = pool.cluster.submit([sys.executable, "-c", "pass"], array=range(count), array_limit=1)
assert bare.wait()["state"] == "SUCCEEDED"
print(json.dumps([median_cpu_ms(future.job for future in futures), median_cpu_ms(map(bare.task, range(count)))]))
"""

MEMORY = """
import ares
with ares.Executor(max_workers=cores, key=f"memory-{count}") as pool:
    began = time.monotonic()
    paths = (f"/data/images/{n:09}.jpg" for n in range(count))
    assert sum(1 for _ in pool.map(str.upper, paths)) == count
print(json.dumps([time.monotonic() - began, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024]))
"""


def run_program(python: str, cluster: Cluster, program: str, count: int) -> Any:
    env = cluster.env | {"PYTHONPATH": str(REPO / "python/src")}
    command = [python, "-c", PRELUDE + program, str(count), str(CORES)]
    return json.loads(subprocess.check_output(command, env=env, cwd=cluster.dir).splitlines()[-1])


def measure_calls(options: argparse.Namespace, cluster: Cluster) -> None:
    programs = {"ares": ARES_CALLS, "hyperqueue": HYPERQUEUE_CALLS, "dask": DASK_CALLS}
    rates: dict[str, list[float]] = {name: [] for name in programs}
    for _ in range(options.rounds):
        for name, program in programs.items():
            rates[name].append(run_program(options.python, cluster, program, options.calls))
    result = {f"{name}_per_s": spread(per_s, 1) for name, per_s in rates.items()}
    for peer in ("hyperqueue", "dask"):
        result[f"{peer}_ratio"] = spread([ours / its for ours, its in zip(rates["ares"], rates[peer], strict=True)], 2)
    say(figure="python-calls", calls=options.calls, at_once=CORES, **result)


def measure_start(options: argparse.Namespace, cluster: Cluster) -> None:
    rounds = [run_program(options.python, cluster, START, options.tasks) for _ in range(options.rounds)]
    task, interpreter = (spread(list(values), 1) for values in zip(*rounds, strict=True))
    say(figure="python-start", tasks=options.tasks, task_cpu_ms=task, interpreter_cpu_ms=interpreter)


def measure_memory(options: argparse.Namespace, cluster: Cluster) -> None:
    for items in (options.items // 10, options.items):
        seconds, peak_mib = run_program(options.python, cluster, MEMORY, items)
        say(figure="python-memory", items=items, seconds=round(seconds, 1), peak_mib=round(peak_mib))


def main() -> None:
    parts = {"calls": measure_calls, "start": measure_start, "memory": measure_memory}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "python", type=os.path.abspath, help="with the packages cloudpickle, hyperqueue and distributed"
    )
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=20_000)
    parser.add_argument("--tasks", type=int, default=50)
    parser.add_argument("--items", type=int, default=1_000_000)
    options = parser.parse_args()
    with Cluster(agents=1) as cluster:
        for name in [options.only] if options.only else parts:
            parts[name](options, cluster)
