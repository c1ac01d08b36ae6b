"""Short tasks, from the submission of their array to its end."""
import argparse, pathlib, statistics, subprocess, sys, tempfile, time

from harness import REPO

from .cluster import ARES, Cluster, cpu_s, say

CORES = 2
SIMULATED_CORES = 224


def machine_cpu_s():
    """Of all processes: those of tasks are not children of an agent."""
    user, nice, system, _idle, _io, irq, soft = map(int, pathlib.Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + soft) / 100


def stolen_s():
    """Time for which the host of a virtual machine has used its cores, as for its disk."""
    return int(pathlib.Path("/proc/stat").read_text().split()[8]) / 100


def floor_per_s(count):
    began = time.monotonic()
    subprocess.run(["xargs", "-P", "2", "-n", "1", "true"], input=b"x\n" * count, check=True)
    return count / (time.monotonic() - began)


# The library builds a job task by task in Python, and polls for its end once a second. Neither is HyperQueue's work, so
# the clock starts after the job is built, and stops when the worker reaps the last task. The worker is a thread of this
# process, whose count of its children's page faults rises with each one. The time is the last word printed.
HYPERQUEUE = """
import resource, sys, time, hyperqueue, hyperqueue.cluster
count, cores, command = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
quiet_s = 5 + (float(command[1]) if command[0] == "sleep" else 0)
reaped = lambda: resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt
with hyperqueue.LocalCluster() as cluster:
    cluster.start_worker(hyperqueue.cluster.WorkerConfig(cores=cores))
    client, warm_up, job = cluster.client(), hyperqueue.Job(), hyperqueue.Job()
    warm_up.program(["true"], stdout=None, stderr=None)
    client.wait_for_jobs([client.submit(warm_up)])
    for _ in range(count):
        job.program(command, stdout=None, stderr=None)
    built, seen = job._build(client), reaped()
    began = ended = time.monotonic()
    submitted = hyperqueue.job.SubmittedJob(job, client.connection.submit_job(built))
    while time.monotonic() < ended + quiet_s:
        time.sleep(0.005)
        if reaped() != seen:
            seen, ended = reaped(), time.monotonic()
    client.wait_for_jobs([submitted])
    assert reaped() == seen, "tasks ended after the clock had stopped: the machine is too busy"
    print("", ended - began, flush=True)
"""

EXECUTOR_MAP = """
import sys, time, ares
calls, chunksize, at_once = map(int, sys.argv[1:])
with ares.Executor(array_limit=at_once) as pool:
    began = time.monotonic()
    assert list(pool.map(abs, range(calls), chunksize=chunksize)) == list(range(calls))
    print(time.monotonic() - began)
"""


def hyperqueue_per_s(python, count, cpus, command, directory):
    ran = subprocess.run([python, "-c", HYPERQUEUE, str(count), str(cpus), *command], cwd=directory, capture_output=True, text=True)
    if ran.returncode != 0:
        sys.exit(f"HyperQueue did not run: {ran.stderr[-1_000:]}")
    return count / float(ran.stdout.split()[-1])


def hq_per_s(program, count, cpus, command, cluster):
    """HyperQueue's own command, with a server and a worker for this round: no journal, and no files for output."""
    hq = [program, "--server-dir", tempfile.mkdtemp(dir=cluster.dir)]
    quiet = {"cwd": cluster.dir, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    # With a timeout of its own, Python would look for the end only every 50 ms.
    run = lambda *args: subprocess.run(["timeout", "600", *hq, *args], check=True, **quiet)
    daemons = [subprocess.Popen([*hq, "server", "start", "--host", "127.0.0.1"], **quiet)]
    try:
        cluster.until("the server of hq", lambda: cluster.attempt(*hq, "server", "info").returncode == 0)
        daemons.append(subprocess.Popen([*hq, "worker", "start", "--cpus", str(cpus)], **quiet))
        run("worker", "wait", "1")
        began = time.monotonic()
        run("submit", "--array", f"1-{count}", "--stdout", "none", "--stderr", "none", "--wait", *command)
        return count / (time.monotonic() - began)
    finally:
        for daemon in daemons:
            daemon.kill()
            daemon.wait()


def array_per_s(cluster: Cluster, count: int, at_once: int | None, command: list[str], *flags: str) -> float:
    indexes = f"0-{count - 1}" + (f"%{at_once}" if at_once else "")
    began = time.monotonic()
    array = int(subprocess.check_output([ARES, "submit", "--array", indexes, *flags, "--", *command], env=cluster.env))
    if subprocess.run([ARES, "wait", str(array)], env=cluster.env, capture_output=True).returncode != 0:
        sys.exit("not all tasks succeeded")
    return count / (time.monotonic() - began)


def map_per_s(python: str, cluster: Cluster, calls: int, chunksize: int) -> float:
    """Calls per second of `Executor.map`, with the package of this checkout, until the last result has arrived."""
    args = [python, "-c", EXECUTOR_MAP, str(calls), str(chunksize), str(CORES)]
    env = cluster.env | {"PYTHONPATH": str(REPO / "python/src")}
    return calls / float(subprocess.check_output(args, env=env, cwd=cluster.dir))


def spread(values: list[float], digits: int) -> dict[str, float]:
    summary = {"median": statistics.median(values), "min": min(values), "max": max(values)}
    return {name: round(value, digits) for name, value in summary.items()}


def compare(options: argparse.Namespace, cluster: Cluster, count: int, at_once: int, task_s: int) -> None:
    """Runs one array in Ares and in HyperQueue, in turn."""
    command = ["sleep", str(task_s)] if task_s else ["true"]
    rates: dict[str, list[float]] = {"ares": [], "hyperqueue": []}
    for _ in range(options.rounds or 3):
        rates["ares"].append(array_per_s(cluster, count, at_once, command))
        rates["hyperqueue"].append(hyperqueue_per_s(options.hyperqueue, count, at_once, command, cluster.dir))
    result = {"ratio": spread([ares / peer for ares, peer in zip(rates["ares"], rates["hyperqueue"], strict=True)], 3)}
    for name, per_s in rates.items():
        if task_s:
            result[f"{name}_utilisation"] = spread([rate * task_s / at_once for rate in per_s], 3)
        else:
            result[f"{name}_per_s"] = spread(per_s, 1)
        # With more slots than cores, a task's time in its slot is mostly a wait for a core.
        if at_once == CORES:
            result[f"{name}_overhead_ms"] = spread([(at_once / rate - task_s) * 1e3 for rate in per_s], 1)
    say(figure="overhead", tasks=count, task_s=task_s, at_once=at_once, **result)


def overhead(options: argparse.Namespace) -> None:
    if not options.hyperqueue:
        sys.exit("overhead needs --hyperqueue PYTHON, a Python that has the package hyperqueue")
    count = options.jobs or 1_500
    with Cluster(agents=1) as cluster:
        compare(options, cluster, count, CORES, task_s=0)
        compare(options, cluster, count, SIMULATED_CORES, task_s=0)
        compare(options, cluster, CORES * max(count // 150, 1), CORES, task_s=1)
        for chunksize in (1, 100):
            calls = chunksize * max(count // 15, CORES)
            rates = [map_per_s(options.hyperqueue, cluster, calls, chunksize) for _ in range(options.rounds or 3)]
            result = {"per_s": spread(rates, 1), "overhead_ms": spread([CORES * 1e3 / rate for rate in rates], 2)}
            say(figure="map", calls=calls, chunksize=chunksize, at_once=CORES, **result)


def tasks(options):
    with Cluster(agents=options.machines or 1) as cluster:
        count = options.jobs or 2_000
        command = ["sleep", str(options.task_ms / 1e3)] if options.task_ms else ["true"]
        slots = options.at_once or SIMULATED_CORES * len(cluster.agents)
        hq_cpus = options.hq_cpus or slots
        first = []
        if options.waiting:
            cluster.fill_queue(options.waiting)
            first = ["--priority", "1"]
        for _ in range(options.rounds or 3):
            floor = floor_per_s(1_000)
            used = lambda: (machine_cpu_s(), sum(cluster.cpu_all_s()), sum(map(cpu_s, cluster.agents)))
            before, stolen = used(), stolen_s()
            per_s = array_per_s(cluster, count, options.at_once, command, *first)
            stolen_cores = round((stolen_s() - stolen) * per_s / count, 2)
            whole, replicas, agents = (round((after - was) * 1e3 / count, 2) for after, was in zip(used(), before))
            peer = options.hyperqueue and hyperqueue_per_s(options.hyperqueue, count, hq_cpus, command, cluster.dir)
            beside = {"hyperqueue_per_s": round(peer), "ratio": round(per_s / peer, 2)} if peer else {}
            if hq := options.hq and hq_per_s(options.hq, count, hq_cpus, command, cluster):
                beside |= {"hq_cpus": hq_cpus, "hq_per_s": round(hq), "hq_ratio": round(per_s / hq, 2)}
            if options.task_ms:
                rates = {"core_share": per_s, "hyperqueue_core_share": peer, "hq_core_share": hq}
                for (name, rate), cores in zip(rates.items(), (slots, hq_cpus, hq_cpus)):
                    beside |= {name: round(rate * options.task_ms / 1e3 / cores, 3)} if rate else {}
            say(figure="tasks", tasks=count, machines=len(cluster.agents), at_once=options.at_once, waiting=options.waiting or 0,
                per_s=round(per_s), floor_per_s=round(floor), cpu_ms=whole, replicas_cpu_ms=replicas, agents_cpu_ms=agents,
                stolen_cores=stolen_cores, **beside)
