"""How soon a command has answered."""
import os, subprocess, time

from .cluster import ARES, say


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
    # A child of this process would count the pages that it had before its exec.
    timed = subprocess.run(["time", "--format", "%M", ARES, "queue"], env=cluster.env, check=True, capture_output=True, text=True)
    say(figure="process", queue_ms=ours, true_ms=floor, queue_mb=round(int(timed.stderr.split()[-1]) * 1024 / 1e6, 1))
