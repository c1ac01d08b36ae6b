"""Many machines, each with a job that runs, and ten jobs that wait for each."""
import json, math, subprocess, sys, threading, time

from .cluster import ARES, Cluster, cpu_s, example, rss_kib, say

# Three times as long as a machine may be silent and still get work: a lease that a change of the leader endangers would end.
LEASE = "20s"


class Fleet:
    """Simulated machines, and the newest of their figures."""

    def __init__(self, cluster, machines):
        self.process = subprocess.Popen([example("fleet"), "--agents", str(machines)], env=cluster.env, stdout=subprocess.PIPE, text=True)
        cluster.agents.append(self.process)
        self.census, self.at = {}, 0.0
        threading.Thread(target=self.read, daemon=True).start()
        cluster.until(lambda: self.census["heard"] == machines, "all machines", within=300)

    def read(self):
        for line in self.process.stdout:
            self.census, self.at = json.loads(line), time.monotonic()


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


def of_size(machines):
    with Cluster(agents=0) as cluster:
        fleet = Fleet(cluster, machines)
        figures = {"join_cpu_s": round(sum(cluster.cpu_all_s()), 1)}
        began = time.monotonic()
        cluster.ares("submit", "--array", f"1-{machines}", "--gpus", "8", "--lease-ttl", LEASE, "--", "sleep", "1d")
        cluster.until(lambda: fleet.census["running"] == machines, "a job on each machine", within=300)
        figures["start_all_s"] = round(time.monotonic() - began, 1)
        load(cluster, "--clients", "8", "--batch", "50", "--seconds", "600", "--jobs", str(10 * machines))
        last = cluster.ares("submit", "--gpus", "8", "--", "true")
        time.sleep(5)

        at = cluster.addresses.index(cluster.leader()["address"])
        before = cpu_s(cluster.replicas[at])
        time.sleep(10)
        figures["leader_cores"] = round((cpu_s(cluster.replicas[at]) - before) / 10, 3)
        figures["nodes_s"] = seconds_of(cluster, "nodes")
        figures["queue_s"] = seconds_of(cluster, "queue")
        figures["why_s"] = seconds_of(cluster, "why", str(last))
        figures["submit_s"] = seconds_of(cluster, "submit", "--gpus", "8", "--", "true")
        revision = cluster.ares("get", f"/state/{cluster.ares('submit', '--hold', '--', 'true')}")[0]["mod_revision"]
        figures["watch_s"] = seconds_of(cluster, "watch", "/state/", "--prefix", "--from", str(revision), "--count", "1")
        most_kib = max(map(rss_kib, cluster.replicas.values()))

        cluster.kill(at)
        killed = time.monotonic()
        del cluster.replicas[at]
        # Half a second later no answer of the old leader is under way.
        cluster.until(lambda: fleet.at - fleet.census["longest_silence_ms"] / 1e3 > killed + 0.5, "all machines again", within=120)
        figures["heard_again_s"] = round(fleet.at - killed, 1)
        time.sleep(max(0, killed + 10 - time.monotonic()))
        figures["submit_p99_s"] = round(load(cluster, "--clients", "4", "--seconds", "3")["p99_ms"] / 1e3, 4)
        time.sleep(max(0, killed + 25 - time.monotonic()))
        figures["replica_mib"] = round(max(most_kib, *map(rss_kib, cluster.replicas.values())) / 1024)
        ended = fleet.census["started"] - fleet.census["running"]
        say(figure="fleet", machines=machines, waiting=10 * machines, leases_ended=ended, **figures)
        if ended:
            sys.exit("leases have ended")
        return figures


def fleet(options):
    machines = options.machines or 10_000
    small, large = of_size(machines // 10), of_size(machines)
    say(figure="fleet", exponents={name: round(math.log10(large[name] / small[name]), 2) for name in large if small[name]})
