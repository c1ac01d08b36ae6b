"""Short tasks, from the submission of their array to its end."""
import pathlib, subprocess, sys, time

from .cluster import ARES, Cluster, cpu_s, say


def machine_cpu_s():
    """Of all processes: those of tasks are not children of an agent."""
    user, nice, system, _idle, _io, irq, soft = map(int, pathlib.Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + soft) / 100


def floor_per_s(count):
    began = time.monotonic()
    subprocess.run(["xargs", "-P", "2", "-n", "1", "true"], input=b"x\n" * count, check=True)
    return count / (time.monotonic() - began)


# It prints its progress, so the time is the last word. The library looks for the end once a second.
HYPERQUEUE = """
import sys, time, hyperqueue, hyperqueue.cluster
with hyperqueue.LocalCluster() as cluster:
    cluster.start_worker(hyperqueue.cluster.WorkerConfig(cores=2))
    client, began, job = cluster.client(), time.monotonic(), hyperqueue.Job()
    for _ in range(int(sys.argv[1])):
        job.program(["true"], stdout=None, stderr=None)
    client.wait_for_jobs([client.submit(job)])
    print("", time.monotonic() - began, flush=True)
"""


def hyperqueue_per_s(python, count, directory):
    ran = subprocess.run([python, "-c", HYPERQUEUE, str(count)], cwd=directory, capture_output=True, text=True)
    if ran.returncode != 0:
        sys.exit(f"HyperQueue did not run: {ran.stderr[-1_000:]}")
    return count / float(ran.stdout.split()[-1])


def tasks(options):
    with Cluster(agents=options.machines or 1) as cluster:
        count = options.jobs or 2_000
        indexes = f"0-{count - 1}" + (f"%{options.at_once}" if options.at_once else "")
        for _ in range(options.rounds or 3):
            floor = floor_per_s(1_000)
            used = lambda: (machine_cpu_s(), sum(cluster.cpu_all_s()), sum(map(cpu_s, cluster.agents)))
            before, began = used(), time.monotonic()
            array = cluster.ares("submit", "--array", indexes, "--", "true")
            if subprocess.run([ARES, "wait", str(array)], env=cluster.env, capture_output=True).returncode != 0:
                sys.exit("not all tasks succeeded")
            per_s = count / (time.monotonic() - began)
            whole, replicas, agents = (round((after - was) * 1e3 / count, 2) for after, was in zip(used(), before))
            peer = options.hyperqueue and hyperqueue_per_s(options.hyperqueue, count, cluster.dir)
            beside = {"hyperqueue_per_s": round(peer), "ratio": round(per_s / peer, 2)} if peer else {}
            say(figure="tasks", tasks=count, machines=len(cluster.agents), at_once=options.at_once, per_s=round(per_s),
                floor_per_s=round(floor), cpu_ms=whole, replicas_cpu_ms=replicas, agents_cpu_ms=agents, **beside)
