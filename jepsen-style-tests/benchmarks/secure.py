"""A secure cluster beside an open one."""
import contextlib, json, statistics, subprocess, sys, time

from .cluster import ARES, Cluster, say

# What a secure cluster keeps of an open one's submissions at least, and how much longer a lone `ares submit` may take.
KEPT, LONGER_MS = 0.90, 3.0


@contextlib.contextmanager
def open_and_secure():
    with Cluster() as one, Cluster(is_secure=True) as other:
        yield {"open": one, "secure": other}


def in_turn(clusters, rounds, measure):
    """What was measured on each, by round. Each goes first in every other round."""
    found = {kind: [] for kind in clusters}
    for number in range(rounds):
        for kind in sorted(clusters, reverse=number % 2 == 1):
            found[kind].append(measure(clusters[kind], number))
    return found


def secure(options):
    def load(cluster, number):
        cluster.become(f"bench-{number}")
        out, _ = cluster.bench("submit", "--clients", str(clients), "--seconds", str(options.seconds), "--no-check").communicate()
        report = json.loads(out)
        if report["errors"] or not report["acknowledged"]:
            sys.exit(f"the load met errors, such as: {report['first_error']}")
        # What its replicas still have to write would slow the other cluster down.
        for _ in range(20):
            before = sum(cluster.cpu_all_s())
            time.sleep(0.05)
            if sum(cluster.cpu_all_s()) - before < 0.015:
                break
        return report["ops_per_s"]

    def lone(cluster, _):
        began = time.monotonic()
        subprocess.run([ARES, "submit", "--hold", "--", "true"], env=cluster.env, check=True, capture_output=True)
        return (time.monotonic() - began) * 1000

    holds = []
    for clients in (1, 64, 256):
        with open_and_secure() as clusters:
            found = in_turn(clusters, options.rounds or 5, load)
            ratio = statistics.median(secure / open for open, secure in zip(found["open"], found["secure"]))
            holds.append(ratio >= KEPT)
            say(figure="secure", clients=clients, ratio=round(ratio, 3), open_per_s=found["open"], secure_per_s=found["secure"])
            if clients == 1:
                ms = {kind: statistics.median(times) for kind, times in in_turn(clusters, 100, lone).items()}
                holds.append(ms["secure"] - ms["open"] <= LONGER_MS)
                say(figure="secure", lone_open_ms=round(ms["open"], 2), lone_secure_ms=round(ms["secure"], 2))
    if not all(holds):
        sys.exit(f"the secure cluster keeps less than {KEPT:.2f} of the open one's submissions, or a lone one takes over {LONGER_MS:.0f} ms more")
