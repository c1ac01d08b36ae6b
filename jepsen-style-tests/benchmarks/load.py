"""Submissions, starts and memory of a small cluster."""
import json, subprocess, sys, time

from .cluster import cpu_s, example, rss_kib, say

# Jobs that wait at a time under the load whose jobs also end.
LIVE = 100_000


def submit(cluster, options):
    for clients in (1, 64, 256):
        out, _ = cluster.bench("submit", "--clients", str(clients), "--seconds", str(options.seconds)).communicate()
        report = json.loads(out)
        report["missing"] = sum(report["missing"].values())
        say(figure="submit", **report)


def batch(cluster, options):
    out, _ = cluster.bench("submit", "--clients", "64", "--batch", "100", "--seconds", str(options.seconds)).communicate()
    report = json.loads(out)
    report["missing"] = sum(report["missing"].values())
    say(figure="batch", **report)


def cost(cluster, options):
    leader = list(cluster.replicas).index(cluster.leader())
    for clients in (64, 256):
        before = cluster.cpu_all_s()
        out, _ = cluster.bench("submit", "--clients", str(clients), "--seconds", str(options.seconds), "--no-check").communicate()
        report = json.loads(out)
        us = lambda seconds: round(seconds * 1e6 / report["acknowledged"], 1)
        spent = [us(after - before) for after, before in zip(cluster.cpu_all_s(), before)]
        client = us(report["cpu"] * report["seconds"])
        say(figure="cost", clients=clients, leader_us=spent[leader], followers_us=[cpu for at, cpu in enumerate(spent) if at != leader],
            client_us=client, sum_us=round(sum(spent) + client, 1), ops_per_s=report["ops_per_s"], errors=report["errors"])


def floor(cluster, options):
    with subprocess.Popen([example("floor")], stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            for clients in (64, 256):
                load = ["submit", "--clients", str(clients), "--seconds", str(options.seconds), "--no-check"]
                before = cpu_s(server)
                bare, whole = (json.loads(cluster.bench(*load, *to).communicate()[0]) for to in (["--servers", address], []))
                us = lambda seconds: round(seconds * 1e6 / bare["acknowledged"], 1)
                say(figure="floor", clients=clients, floor_per_s=bare["ops_per_s"], server_us=us(cpu_s(server) - before),
                    client_us=us(bare["cpu"] * bare["seconds"]), ops_per_s=whole["ops_per_s"],
                    ratio=round(whole["ops_per_s"] / bare["ops_per_s"], 2), errors=bare["errors"] + whole["errors"])
        finally:
            server.kill()


def failover(cluster, options):
    gaps = []
    for number in range(options.rounds or 20):
        load = cluster.bench("submit", "--clients", "4", "--seconds", "4", "--no-check")
        time.sleep(1.5)
        leader = cluster.leader_status()
        at = cluster.replica_at(leader["address"])
        cluster.kill(at)
        out, _ = load.communicate()
        report = json.loads(out)
        gaps.append(report["longest_gap_ms"])
        say(figure="failover", round=number, term=leader["term"], replica=leader["replica_id"], gap_ms=gaps[-1], errors=report["errors"])
        cluster.start_replica(at)
        cluster.until("three replicas", lambda: [status["role"] for status in cluster.json("cluster", "status")].count("FOLLOWER") == 2, retry=True)
    gaps.sort()
    say(figure="failover", rounds=len(gaps), p50_ms=gaps[len(gaps) // 2], max_ms=gaps[-1])


def start(cluster, options):
    if options.jobs:
        cluster.fill_queue(options.jobs)
    out, _ = cluster.bench("start", "--jobs", "100").communicate()
    say(figure="start", waiting=options.jobs or 0, **json.loads(out))


def pending_jobs(cluster, wanted):
    """Submits at least so many; returns how many, once the image has had time to follow."""
    jobs = 0
    while jobs < wanted:
        out, _ = cluster.bench("submit", "--clients", "256", "--seconds", "2", "--no-check").communicate()
        jobs += json.loads(out)["acknowledged"]
    time.sleep(3)
    return jobs


def say_memory(cluster, jobs, before, more):
    grown = [rss_kib(replica) - was for replica, was in zip(cluster.replicas.values(), before)]
    say(figure="memory", jobs=jobs, bytes_per_job=[round(kib * 1024 / more) for kib in grown], of_the_last=more, command_bytes=300)


def memory(cluster, options):
    jobs = 0
    for _ in range(3):
        before = list(map(rss_kib, cluster.replicas.values()))
        more = pending_jobs(cluster, options.jobs or 150_000)
        jobs += more
        say_memory(cluster, jobs, before, more)


def restart(cluster, options):
    empty = list(map(rss_kib, cluster.replicas.values()))
    jobs = pending_jobs(cluster, 100_000)
    say_memory(cluster, jobs, empty, jobs)
    for at in cluster.addresses:
        cluster.kill(at)
    began = time.monotonic()
    for at in cluster.addresses:
        cluster.start_replica(at)
    cluster.await_acknowledgement()
    say(figure="restart", jobs=jobs, seconds=round(time.monotonic() - began, 2))


def image(cluster, options):
    load = cluster.bench("submit", "--clients", "256", "--seconds", str(options.seconds), "--live", str(LIVE))
    # Entries applied, but not yet in the image: a replica that answers late is looked at late, never not.
    lag, looks, last, lag_s = [0] * 3, 0, {}, [0.0] * 3
    while load.poll() is None:
        now = time.monotonic()
        for status in cluster.json("cluster", "status"):
            if status["role"] == "DOWN":
                continue
            at = list(cluster.addresses.values()).index(status["address"])
            lag[at] = max(lag[at], status["applied_index"] - status["image_index"])
            # How long ago the image was where it is now, at least.
            index, since = last.get(at, (None, now))
            last[at] = (status["image_index"], since if index == status["image_index"] else now)
            lag_s[at] = max(lag_s[at], now - last[at][1])
            looks += 1
        time.sleep(0.5)
    out, _ = load.communicate()
    report = json.loads(out)
    refusals = sum(status["image_refusals"] for status in cluster.json("cluster", "status"))
    missing = sum(report["missing"].values())
    say(figure="image", seconds=round(report["seconds"], 1), ops_per_s=report["ops_per_s"], acknowledged=report["acknowledged"],
        cancelled=report["cancelled"], errors=report["errors"], first_error=report["first_error"], missing=missing, refusals=refusals,
        lag_entries_max=lag, same_image_s_max=[round(seconds, 1) for seconds in lag_s], looks=looks)
    if refusals or report["errors"] or missing or looks < 3 or not report["acknowledged"]:
        sys.exit("the image did not keep up, or the run shows nothing")


def agent(cluster, options):
    time.sleep(3)
    before = [cpu_s(agent) for agent in cluster.agents]
    time.sleep(options.seconds)
    spent = [cpu_s(agent) - was for agent, was in zip(cluster.agents, before)]
    say(figure="agent", seconds=options.seconds, cpu_percent_of_a_core=[round(100 * cpu / options.seconds, 3) for cpu in spent],
        rss_mib=[round(rss_kib(agent) / 1024, 1) for agent in cluster.agents])
