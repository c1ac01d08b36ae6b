"""Short tasks, from the submission of their array to its end."""
import pathlib, subprocess, sys, tempfile, time

from .cluster import ARES, Cluster, cpu_s, say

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


# It prints its progress, so the time is the last word. The library looks for the end once a second.
HYPERQUEUE = """
import sys, time, hyperqueue, hyperqueue.cluster
with hyperqueue.LocalCluster() as cluster:
    cluster.start_worker(hyperqueue.cluster.WorkerConfig(cores=int(sys.argv[2])))
    client, began, job = cluster.client(), time.monotonic(), hyperqueue.Job()
    for _ in range(int(sys.argv[1])):
        job.program(sys.argv[3:], stdout=None, stderr=None)
    client.wait_for_jobs([client.submit(job)])
    print("", time.monotonic() - began, flush=True)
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
        cluster.until(lambda: run("server", "info"), "the server of hq")
        daemons.append(subprocess.Popen([*hq, "worker", "start", "--cpus", str(cpus)], **quiet))
        run("worker", "wait", "1")
        began = time.monotonic()
        run("submit", "--array", f"1-{count}", "--stdout", "none", "--stderr", "none", "--wait", *command)
        return count / (time.monotonic() - began)
    finally:
        for daemon in daemons:
            daemon.kill()
            daemon.wait()


def tasks(options):
    with Cluster(agents=options.machines or 1) as cluster:
        count = options.jobs or 2_000
        indexes = f"0-{count - 1}" + (f"%{options.at_once}" if options.at_once else "")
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
            before, stolen, began = used(), stolen_s(), time.monotonic()
            array = int(subprocess.check_output([ARES, "submit", "--array", indexes, *first, "--", *command], env=cluster.env))
            if subprocess.run([ARES, "wait", str(array)], env=cluster.env, capture_output=True).returncode != 0:
                sys.exit("not all tasks succeeded")
            per_s = count / (time.monotonic() - began)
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
