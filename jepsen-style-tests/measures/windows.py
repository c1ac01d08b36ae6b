"""What scrapes and open pages of the dashboard cost."""
import http.client, json, statistics, subprocess, sys, threading, time

from .cluster import Cluster, cpu_s, example, say

# Open pages of the dashboard, and the seconds between two refreshes of one, as its script has them.
PAGES, PACE = 100, 2


class Reader:
    """Asks for one address again and again on one connection, as Prometheus and the dashboard's script do."""

    def __init__(self, address, path):
        self.connection, self.path, self.headers = http.client.HTTPConnection(address, timeout=30), path, {"Accept-Encoding": "gzip"}

    def ask(self):
        """Returns the status, the body and the milliseconds."""
        began = time.monotonic()
        self.connection.request("GET", self.path, headers=self.headers)
        answer = self.connection.getresponse()
        body = answer.read()
        if answer.status not in (200, 304, 429):
            sys.exit(f"{self.path}: {answer.status} {body[:300]}")
        if answer.getheader("ETag"):
            self.headers["If-None-Match"] = answer.getheader("ETag")
        return answer.status, body, round((time.monotonic() - began) * 1000, 1)


def read_on(reader, after, pace, stop, statuses):
    due = time.monotonic() + after
    while not stop.wait(max(0, due - time.monotonic())):
        statuses.append(reader.ask()[0])
        due += pace


def beside_readers(cluster, options):
    """All read at the leader, where it costs most. Two fifths of the pages are those that take turns."""
    leader = cluster.leader()["address"]
    runs, waits = (cluster.ares("submit", "--gpus", "24", "--time-limit", "1h", "--", "sh", "-c", "sleep 300") for _ in range(2))
    paths = ["/", "/", "/", "/map", "/queue", "/queue", "/queue?user=bench-1", f"/jobs/{runs}", f"/jobs/{waits}", "/machines/n0"]
    readers = [(Reader(leader, paths[at % len(paths)]), PACE * at / PAGES, PACE) for at in range(PAGES)] + [(Reader(leader, "/metrics"), 0, 1)]
    for reader, _, _ in readers:
        reader.ask()

    def turn(readers):
        stop, statuses = threading.Event(), []
        threads = [threading.Thread(target=read_on, args=(*reader, stop, statuses), daemon=True) for reader in readers]
        for thread in threads:
            thread.start()
        out, _ = cluster.bench("submit", "--clients", "64", "--seconds", str(options.seconds), "--no-check").communicate()
        stop.set()
        for thread in threads:
            thread.join()
        report = json.loads(out)
        if report["errors"] or len(statuses) < len(readers) * options.seconds / PACE / 2:
            sys.exit(f"the turn shows nothing: {len(statuses)} answers to readers, {report}")
        say(figure="windows", readers=len(readers), ops_per_s=report["ops_per_s"], p99_ms=report["p99_ms"],
            answers={status: statuses.count(status) for status in sorted(set(statuses))})
        return report["ops_per_s"]

    ratios = []
    for number in range(options.rounds or 6):
        # The queue grows from turn to turn, so each goes first as often.
        if number % 2:
            beside, alone = turn(readers), turn([])
        else:
            alone, beside = turn([]), turn(readers)
        ratios.append(round(beside / alone, 3))
    say(figure="windows", kept_median=round(statistics.median(ratios), 3), kept=ratios)
    cluster.ares("cancel", str(waits), str(runs))
    cluster.until(lambda: cluster.leader()["leases"] == 0, "the job that runs has ended")


def of_many_machines(cluster, options):
    scene = subprocess.Popen([example("scene"), *[str(options.machines or 10_000)] * 2, str(options.jobs or 100_000)], env=cluster.env,
                             stdout=subprocess.PIPE)
    cluster.agents.append(scene)
    if scene.stdout.readline() != b"ready\n":
        sys.exit("scene has ended")
    leader = cluster.leader()
    scraper, process = Reader(leader["address"], "/metrics"), cluster.replicas[cluster.addresses.index(leader["address"])]
    first_ms, scrapes, cpus = scraper.ask()[2], [], []
    for _ in range(8):
        # Longer than a replica reuses figures that took 50 ms.
        time.sleep(1.5)
        before = cpu_s(process)
        _, text, ms = scraper.ask()
        scrapes.append(ms)
        cpus.append(cpu_s(process) - before)
    series = [line for line in text.decode().splitlines() if not line.startswith("#")]
    total = lambda name: round(sum(float(line.split()[-1]) for line in series if line.startswith(name + "{")))
    say(figure="scrape", machines=total("ares_nodes"), running=total("ares_jobs"), waiting=total("ares_pending_jobs"), series=len(series),
        first_ms=first_ms, median_ms=round(statistics.median(scrapes), 1), all_ms=scrapes, leader_cpu_mean_ms=round(statistics.mean(cpus) * 1000))
    (_, page, first_ms), (_, _, next_ms) = (Reader(leader["address"], "/").ask() for _ in range(2))
    say(figure="page", packed_bytes=len(page), first_ms=first_ms, next_reader_ms=next_ms)


def windows(options):
    example("scene")
    with Cluster() as cluster:
        beside_readers(cluster, options)
    with Cluster(agents=0) as cluster:
        of_many_machines(cluster, options)
