"""Opens a release's level3/ fixtures with a new binary and compares its output with the recorded output."""

import sys
from functools import partial
from pathlib import Path

from harness import Failure

from .released_common import (
    TENANT_USAGE,
    StoredCluster,
    check_http,
    check_jobs,
    check_keyspace,
    check_metrics,
    check_openapi,
    expect,
    expect_keys,
    json_documents,
    main,
    raised_policy,
    read_fixture,
    recorded_jobs,
    recorded_settings,
    restore_backup,
    unpack,
    without,
)

JOB_OWNER = "ada"
# Job ids in the fixtures.
PACKED_JOB = "1"
TIMED_JOB = "2"
FINISHED_UPLOAD = "3"
PENDING_UPLOAD = "4"
SHARE_JOB = "6"
# A new leader has no GPU samples, and soon withdraws this lease's idle warning.
WARNED_LEASE = "/leases/8"


def check_site(cluster: StoredCluster, fixtures: Path) -> None:
    policy, tenants, budgets, efficiency, usage = (
        it["body"] for it in json_documents(read_fixture(fixtures / "site.jsonl"))
    )
    expect("policy", raised_policy(policy), cluster.json("policy", "show"))
    expect("tenants", [recorded_settings(tenant, *TENANT_USAGE) for tenant in tenants], cluster.json("tenant", "list"))

    # The balance is always that of the current month.
    (budget,) = budgets["tenants"]
    current = cluster.json("report", "budget")
    expect_keys("budgets", budgets, current)
    expect("budgets", [without(budget, "month", "used_gpu_ms", "balance_gpu_ms")], current["tenants"])

    month = ("--month", budget["month"])
    current = cluster.json("report", "usage", "--tenant", "vision", "--by", "month", *month)
    expect("usage report", without(usage, "since", "until"), current)
    current = cluster.json("report", "efficiency", *month)
    expect_keys("efficiency report", efficiency, current)
    # The other totals include running attempts.
    expect("lost GPU time", efficiency["total"]["lost_gpu_ms"], current["total"]["lost_gpu_ms"])


def check_slurm(cluster: StoredCluster, fixtures: Path) -> None:
    output = cluster.invoke("-h", "-j", "6,12", "-o", "%i %j %T %b", program="squeue")
    output += cluster.invoke("-nPX", "-j", "2,5", "-o", "JobID,JobName,State", program="sacct")
    expect("Slurm output", read_fixture(fixtures / "slurm.txt").splitlines(), output.splitlines())


def check_project_output(cluster: StoredCluster, fixtures: Path, job: str) -> None:
    cluster.invoke("wait", job)
    expect(f"output of job {job}", read_fixture(fixtures / "project-output.txt"), cluster.invoke("logs", job))
    destination = cluster.dir / f"fetched-{job}"
    cluster.invoke("fetch", job, "result.txt", "--force", "--to", str(destination))
    expect(f"result of job {job}", "trained\n", (destination / "result.txt").read_text())


def check_stored_attempts(cluster: StoredCluster, fixtures: Path) -> None:
    expect("output of the packed attempt", "", cluster.invoke("logs", PACKED_JOB))
    expect("timestamps", read_fixture(fixtures / "timestamps.txt"), cluster.invoke("logs", TIMED_JOB, "--timestamps"))
    if "<figcaption><b>GPU #" not in cluster.http_get(f"/jobs/{TIMED_JOB}"):
        raise Failure(f"the dashboard has no GPU history for job {TIMED_JOB}")
    check_project_output(cluster, fixtures, FINISHED_UPLOAD)


def check_project(cluster: StoredCluster, fixtures: Path) -> None:
    """The released ares.toml, .env and .aresignore must define the same job."""
    unpack(fixtures / "project.tar.xz", cluster.dir)
    job = cluster.invoke("submit", cwd="project").strip()
    recorded = recorded_jobs(fixtures)[PENDING_UPLOAD]
    keys = ("command", "labels", "gpu_share", "limit_ms", "stall_timeout_ms")
    expect("the project's job", {key: recorded[key] for key in keys}, cluster.json("show", job))
    check_project_output(cluster, fixtures, job)


def check_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    with StoredCluster(binary, work, JOB_OWNER) as cluster:
        # Before an agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "cluster-keyspace.jsonl.xz", rewritten=[WARNED_LEASE])
        check_openapi(cluster, fixtures)
        cluster.resume_agent("n1")
        for check in (check_jobs, check_site, check_slurm, check_metrics, check_stored_attempts):
            cluster.eventually(partial(check, cluster, fixtures))
        cluster.eventually(partial(check_http, cluster, fixtures, silent_nodes=["n2"]))
        print("The level 3 cluster has its jobs, policies, reports, output, HTTP keys and metrics.")

        # The attempts on n2 did not survive the simulated reboot.
        cluster.resume_agent("n2")
        restarted = {"state": "RUNNING", "attempt": 2, "gpu_share": 0.25}
        cluster.eventually(lambda: expect("restarted job", restarted, cluster.json("show", SHARE_JOB)))
        cluster.invoke("release", PENDING_UPLOAD)
        check_project_output(cluster, fixtures, PENDING_UPLOAD)
        cluster.invoke("cluster", "level", str(cluster.json("version")["known_level"]))
        check_project(cluster, fixtures)
        cluster.invoke("verify")
    print("Its GPU share restarts, its pending upload runs, and so does the project at the latest level.")


def check_backup(binary: Path, fixtures: Path, work: Path) -> None:
    """Runs the pending upload on a new node, so that its files can only come from the backup."""
    restore_backup(binary, work)
    with StoredCluster(binary, work, JOB_OWNER) as cluster:
        cluster.resume_agent("n3")
        cluster.invoke("backup", "confirm", "--off", ",".join(name for name in cluster.nodes() if name != "n3"))
        cluster.invoke("release", PENDING_UPLOAD)
        check_project_output(cluster, fixtures, PENDING_UPLOAD)
        cluster.invoke("verify")
    print("The backup's pending upload runs after a restore.")


if __name__ == "__main__":
    sys.exit(main(__doc__, {"cluster": check_cluster, "copy": check_backup}))
