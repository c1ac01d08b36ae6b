"""How soon a command has answered, and a replica serves again."""
import os, subprocess, time

from .cluster import ARES, Cluster, say
from .fleet import Fleet, load


def process(cluster, options):
    def run(*args):
        began = time.monotonic()
        pid = os.posix_spawnp(args[0], args, cluster.env, file_actions=[(os.POSIX_SPAWN_OPEN, n, os.devnull, os.O_WRONLY, 0) for n in (1, 2)])
        if os.waitpid(pid, 0)[1] != 0:
            raise subprocess.CalledProcessError(1, args)
        return time.monotonic() - began

    cluster.ares("submit", "--hold", "--", "true")
    rounds = options.rounds or 200
    times = [(run(ARES, "queue"), run("true")) for _ in range(rounds)]
    ours, floor = (round(sorted(column)[rounds // 2] * 1e3, 2) for column in zip(*times))
    say(figure="process", queue_ms=ours, true_ms=floor)


def history(options):
    ended, waiting = options.jobs or 1_000_000, 100_000
    with Cluster(agents=0) as cluster:
        Fleet(cluster, 100)
        for done in range(0, ended, 50_000):
            array = cluster.ares("submit", "--array", f"1-{min(50_000, ended - done)}", "--", "true")["job_id"]
            subprocess.run([ARES, "wait", str(array)], env=cluster.env, check=True, capture_output=True)
        load(cluster, "--clients", "8", "--batch", "50", "--seconds", "600", "--jobs", str(waiting))
        for at in range(3):
            cluster.kill(at)
        began = time.monotonic()
        for at in range(3):
            cluster.start(at)
        cluster.until(lambda: cluster.ares("submit", "--hold", "--", "true"), "an acknowledgement")
        say(figure="history", ended=ended, waiting=waiting, serves_again_s=round(time.monotonic() - began, 2))
