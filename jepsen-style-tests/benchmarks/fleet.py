"""Many machines, each with a job that runs, and ten jobs that wait for each."""
import json, math, signal, subprocess, sys, threading, time

from .cluster import ARES, Cluster, cpu_s, example, rss_kib, say

# Three times as long as a machine may be silent and still get work: a lease that a change of the leader endangers would end.
LEASE = "20s"
# An agent may connect to every replica, and the agents of a process share its open file limit.
AGENTS_PER_PROCESS = 5_000
MAX_IDLE_CPU_RATIO = 1.5


class Fleet:
    """Simulated machines, and the newest of their figures."""

    def __init__(self, cluster, machines):
        self.cluster, self.reports = cluster, {}
        for first in range(0, machines, AGENTS_PER_PROCESS):
            self.add(first, min(AGENTS_PER_PROCESS, machines - first))

    def add(self, first, agents):
        """Returns the process of the new agents, once all have joined."""
        args = ["--first", str(first), "--agents", str(agents)]
        process = self.cluster.spawn(f"fleet{first}", example("fleet"), *args, stdout=subprocess.PIPE, stderr=None)
        threading.Thread(target=self.read, args=(first, process), daemon=True).start()
        self.cluster.until("all machines", lambda: first in self.reports and self.reports[first]["heard"] == agents, timeout=300)
        return process

    def read(self, first, process):
        for line in process.stdout:
            report = json.loads(line)
            self.reports[first] = {**report, "oldest_ack": time.monotonic() - report["longest_silence_ms"] / 1e3}

    def all(self, name):
        return [report[name] for report in self.reports.values()]


def seconds_of(cluster, *args):
    """The median of three runs of a command."""
    times = []
    for _ in range(3):
        began = time.monotonic()
        subprocess.run([ARES, *args], env=cluster.env, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        times.append(time.monotonic() - began)
    return round(sorted(times)[1], 3)


def load(cluster, *args):
    out, _ = cluster.bench("submit", "--no-check", *args).communicate()
    return json.loads(out)


def enable_policies(cluster):
    """Returns the options that subject a job to all of them."""
    cluster.ares("policy", "set", "--stall-timeout", "10m", "--min-run", "1s")
    cluster.ares("policy", "set", "--idle", "preempt", "--idle-window", "10s", "--idle-grace", "10s")
    cluster.ares("tenant", "create", "lab", "--budget", "100000000", "--default-limit", "24h")
    return ["--tenant", "lab"]


def of_size(machines, freeze, is_site=False):
    with Cluster(agents=0, is_secure=is_site) as cluster:
        fleet = Fleet(cluster, machines)
        figures = {"join_cpu_s": round(sum(cluster.cpu_all_s()), 1)}
        submit = ["submit", "--lease-ttl", LEASE, *(enable_policies(cluster) if is_site else [])]
        # The fleet's only idle node is too small for it, so idle reclaim keeps searching and preempts nothing.
        blocked = [*submit, "--nodes", "2", "--gpus-per-node", "8", "--", "true"]
        began, running = time.monotonic(), 0
        for tasks, gpus in [(machines, "7"), (machines // 5, "0.25")] if is_site else [(machines, "8")]:
            cluster.ares(*submit, "--array", f"1-{tasks}", "--gpus", gpus, "--", "sleep", "1d")
            running += tasks
            cluster.until("a job on each machine", lambda: sum(fleet.all("running")) == running, timeout=300)
        figures["start_all_s"] = round(time.monotonic() - began, 1)
        load(cluster, "--clients", "8", "--batch", "50", "--seconds", "600", "--jobs", str(10 * machines))
        last = cluster.ares(*blocked)
        # Longer than the idle window and grace period.
        time.sleep(25)

        at = cluster.leader()
        before = cpu_s(cluster.replicas[at])
        time.sleep(10)
        figures["leader_cores"] = round((cpu_s(cluster.replicas[at]) - before) / 10, 3)
        figures["nodes_s"] = seconds_of(cluster, "nodes")
        figures["queue_s"] = seconds_of(cluster, "queue")
        figures["why_s"] = seconds_of(cluster, "why", str(last))
        figures["submit_s"] = seconds_of(cluster, *blocked)
        revision = cluster.json("get", f"/state/{cluster.ares('submit', '--hold', '--', 'true')}")[0]["mod_revision"]
        figures["watch_s"] = seconds_of(cluster, "watch", "/state/", "--prefix", "--from", str(revision), "--count", "1")
        most_kib = max(map(rss_kib, cluster.replicas.values()))
        figures["follower_mib"] = round(max(rss_kib(cluster.replicas[other]) for other in cluster.replicas if other != at) / 1024)

        if freeze:
            cluster.replicas[at].send_signal(signal.SIGSTOP)
        else:
            cluster.kill(at)
        killed = time.monotonic()
        del cluster.addresses[at]
        # Half a second later no answer of the old leader is under way.
        cluster.until("all machines again", lambda: min(fleet.all("oldest_ack")) > killed + 0.5, timeout=120)
        figures["heard_again_s"] = round(time.monotonic() - killed, 1)
        time.sleep(max(0, killed + 10 - time.monotonic()))
        figures["submit_p99_s"] = round(load(cluster, "--clients", "4", "--seconds", "3")["p99_ms"] / 1e3, 4)
        time.sleep(max(0, killed + 25 - time.monotonic()))
        figures["replica_mib"] = round(max(most_kib, *map(rss_kib, cluster.replicas.values())) / 1024)
        ended = sum(fleet.all("started")) - sum(fleet.all("running"))
        sigterms = sum(fleet.all("terminated"))
        say(figure="fleet", machines=machines, site=is_site, waiting=10 * machines, leases_ended=ended, sigterms=sigterms, **figures)
        if ended:
            sys.exit("jobs were stopped")
        return figures


def site(options):
    plain, full = (of_size(options.machines or 5_000, options.freeze, is_site) for is_site in (False, True))
    ratio = full["leader_cores"] / plain["leader_cores"]
    say(figure="site", idle_cpu_ratio=round(ratio, 2))
    if ratio > MAX_IDLE_CPU_RATIO:
        sys.exit(f"the idle leader uses over {MAX_IDLE_CPU_RATIO} times the CPU of the plain cluster's")


def fleet(options):
    machines = options.machines or 10_000
    small, large = of_size(machines // 10, options.freeze), of_size(machines, options.freeze)
    say(figure="fleet", exponents={name: round(math.log10(large[name] / small[name]), 2) for name in large if small[name]})
