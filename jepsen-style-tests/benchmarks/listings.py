"""Long queues and a long history, also by the commands of Slurm."""
import json, subprocess, time

from .cluster import AGENTS, Cluster, example, say


def say_listing(cluster, figure, command, rounds):
    runs = sorted(cluster.shell(f"{command} | wc -l") for _ in range(rounds))
    seconds, lines = runs[(len(runs) - 1) // 2]
    say(figure=figure, command=command, lines=int(lines), rounds=rounds, p50_ms=round(seconds * 1e3, 1), max_ms=round(runs[-1][0] * 1e3, 1))


def sbatch(cluster, options):
    jobs = options.jobs or 10_000
    cluster.link_slurm()
    _, first = cluster.shell(f"sbatch --parsable -o /dev/null -N {AGENTS} --exclusive --wrap 'sleep 100000'")
    try:
        cluster.until("a job that has all machines", lambda: cluster.json("show", first.strip())["state"] == "RUNNING")
        seconds, ids = cluster.shell(f"seq {jobs} | xargs -P 16 -I{{}} sbatch --parsable -o /dev/null --gres=gpu:1 --wrap=true")
        say(figure="sbatch", jobs=len(set(ids.split())), submitters=16, per_s=round(jobs / seconds, 1))
        say_listing(cluster, "squeue", "squeue -h", 10)
        seconds, _ = cluster.shell("scancel --me --state pending")
        say(figure="scancel", jobs=jobs, ms=round(seconds * 1e3))
    finally:
        # Its processes would outlive their agents.
        cluster.shell("scancel --me")
        cluster.until("an empty queue", lambda: not cluster.json("queue"))


def squeue(cluster, options):
    cluster.link_slurm()
    cluster.bench("submit", "--clients", "250", "--seconds", "600", "--jobs", str(options.jobs or 100_000), "--no-check").communicate()
    # Until the image has followed, the replicas are busy.
    time.sleep(3)
    for command in ("squeue -h", "squeue -h -u bench-7"):
        say_listing(cluster, "squeue", command, 10)


def history(options):
    with Cluster(replicas=1, agents=0) as cluster:
        look_back(cluster, options)
        restart(cluster)


def look_back(cluster, options):
    cluster.link_slurm()
    cluster.stop("r0")
    subprocess.run([example("past"), cluster.dir / "r0", str(options.jobs or 1_000_000)], check=True)
    cluster.start_replica("r0")
    cluster.leader()
    for command, rounds in (
        ("$ARES history --since 7d", 5),
        ("$ARES history --since 7d --user user-7 --state failed", 3),
        ("$ARES history --since 7d -o csv", 3),
        ("$ARES history --user stranger", 1),
        ("$ARES history --by user", 1),
        ("$ARES history -o csv", 1),
        ("sacct -nXP -u user-7 -S now-1days", 3),
    ):
        say_listing(cluster, "history", f"{command} 2>/dev/null", rounds)


def restart(cluster):
    waiting = json.loads(cluster.bench("submit", "--batch", "50", "--seconds", "600", "--jobs", "100000", "--no-check").communicate()[0])
    cluster.kill("r0")
    began = time.monotonic()
    cluster.start_replica("r0")
    cluster.await_acknowledgement("--hold")
    say(figure="history", waiting=waiting["acknowledged"], serves_again_s=round(time.monotonic() - began, 2))
