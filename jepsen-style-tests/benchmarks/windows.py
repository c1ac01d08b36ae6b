"""What scrapes and open pages of the dashboard cost."""
import heapq, json, selectors, socket, statistics, subprocess, sys, time

from .cluster import Cluster, cpu_s, example, say

# Open pages of the dashboard, and the seconds between two refreshes of one, as its script has them.
PAGES, PACE = 100, 2


class Reader:
    """Asks for one address again and again on one connection, as Prometheus and the dashboard's script do. Without http.client, which
    takes as much of the shared cores for a request as the replica does."""

    def __init__(self, address, path):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), timeout=30)
        self.answers, self.path, self.tag = self.socket.makefile("rb"), path, b""
        self.request = f"GET {path} HTTP/1.1\r\nHost: {address}\r\nAccept-Encoding: gzip\r\n".encode()

    def send(self):
        self.socket.sendall(self.request + (b"If-None-Match: %s\r\n" % self.tag if self.tag else b"") + b"\r\n")

    def receive(self):
        """Returns the status and the body."""
        status, headers = int(self.answers.readline().split()[1]), {}
        while line := self.answers.readline().strip():
            name, value = line.split(b": ", 1)
            headers[name.lower()] = value
        body = self.answers.read(int(headers.get(b"content-length", 0))) if status != 304 else b""
        while b"transfer-encoding" in headers and (chunk := self.answers.read(int(self.answers.readline(), 16) + 2)[:-2]):
            body += chunk
        if status not in (200, 304, 429):
            sys.exit(f"{self.path}: {status} {body[:300]}")
        self.tag = headers.get(b"etag", self.tag)
        return status, body

    def ask(self):
        """Returns the status, the body and the milliseconds."""
        began = time.monotonic()
        self.send()
        return *self.receive(), round((time.monotonic() - began) * 1000, 1)


def read_on(readers, goes_on):
    """Each reader asks at its pace, unless it still waits for an answer. Returns the statuses."""
    began, statuses = time.monotonic(), []
    due = [(began + after, at) for at, (_, after, _) in enumerate(readers)]
    heapq.heapify(due)
    with selectors.DefaultSelector() as waiting:
        while (asks := goes_on()) or waiting.get_map():
            pause = due[0][0] - time.monotonic() if asks and due else 0.05
            if pause <= 0:
                time_due, at = heapq.heappop(due)
                readers[at][0].send()
                waiting.register(readers[at][0].socket, selectors.EVENT_READ, (time_due, at))
            for key, _ in waiting.select(max(pause, 0)):
                time_due, at = waiting.unregister(key.fileobj).data
                statuses.append(readers[at][0].receive()[0])
                heapq.heappush(due, (time_due + readers[at][2], at))
    return statuses


def beside_readers(cluster, options):
    """All read at the leader, where it costs most. Two fifths of the pages are those that take turns."""
    leader = cluster.leader_status()["address"]
    runs, waits = (cluster.ares("submit", "--gpus", "24", "--time-limit", "1h", "--", "sh", "-c", "sleep 300") for _ in range(2))
    paths = ["/", "/", "/", "/map", "/queue", "/queue", "/queue?user=bench-1", f"/jobs/{runs}", f"/jobs/{waits}", "/machines/n0"]
    readers = [(Reader(leader, paths[at % len(paths)]), PACE * at / PAGES, PACE) for at in range(PAGES)] + [(Reader(leader, "/metrics"), 0, 1)]
    for reader, _, _ in readers:
        reader.ask()

    def turn(readers):
        load = cluster.bench("submit", "--clients", "64", "--seconds", str(options.seconds), "--no-check")
        statuses = read_on(readers, lambda: load.poll() is None)
        out, _ = load.communicate()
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
    cluster.until("the job that runs has ended", lambda: cluster.leader_status()["leases"] == 0)


def of_many_machines(cluster, options):
    sizes = [*[str(options.machines or 10_000)] * 2, str(options.jobs or 100_000)]
    scene = cluster.spawn("scene", example("scene"), *sizes, stdout=subprocess.PIPE, stderr=None)
    if scene.stdout.readline() != b"ready\n":
        sys.exit("scene has ended")
    leader = cluster.leader_status()
    scraper, process = Reader(leader["address"], "/metrics"), cluster.replicas[cluster.replica_at(leader["address"])]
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
