"""Opens a release's new-in-0.6.0/ fixtures with a new binary and compares its output with the recorded output."""

import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

from harness import require

from .released_common import (
    TENANT_LOAD,
    StoredCluster,
    check_audit_log,
    check_http,
    check_jobs,
    check_keyspace,
    check_metrics,
    check_openapi,
    check_output,
    check_service_token,
    check_site_files,
    expect,
    expect_keys,
    main,
    recorded_jobs,
    recorded_output,
    recorded_settings,
    restore_backup,
    service_address,
    without,
)

# Job ids in the fixtures.
PERSIST_ENDED = "1"
PERSIST_HELD = "2"
REMOVED = "3"
FAILED_SOURCE = "4"
SWEEP = "5"
RERUN = "9"
RERUN_INPUT = "11"
FAILED_INPUT = "12"
ON_TOP = "13"
CANCELLED = "14"
INSTANCE = "15"
# A service replaces its instance if the node stays silent for a few seconds, and the held job gets a hold while the
# nodes of its copies are silent.
UNSTABLE_KEYS = ("/leases/10", f"/state/{INSTANCE}", f"/state/{PERSIST_HELD}")
SERVICE_SETTINGS = ("name", "user", "tenant", "generation", "command", "url", "keep_warm_ms")
SWEEP_METRICS = '{"loss": 0.1}\n{"loss": 0.01}\n{"loss": 0.001}\n'
NOT_FOUND = 3


def check_settings(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    check_audit_log(cluster, recorded["audit"])
    history = cluster.json("audit", "--node", "n2", "--since", "2000-01-01")
    expect("history of n2", recorded["audit --node n2"], history[: len(recorded["audit --node n2"])])
    expect("policy", recorded["policy show"], cluster.json("policy", "show"))
    tenants = [recorded_settings(tenant, *TENANT_LOAD) for tenant in recorded["tenant list"]]
    expect("tenants", tenants, cluster.json("tenant", "list"))
    expect("reservations", recorded["reservation list"], cluster.json("reservation", "list"))


def check_explanations(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    for job in (PERSIST_HELD, ON_TOP):
        then, now = recorded[f"why {job}"], cluster.json("why", job)
        expect(f"why {job}", {key: then[key] for key in ("job", "state", "code", "holders")}, now)
        expect_keys(f"why {job}", without(then, "changes"), now)


def check_sweep(cluster: StoredCluster, then: dict[str, Any]) -> None:
    """The array keeps its own result in the history, and `show` adds its rerun."""
    own = ("state", "ended")
    listed = [job for job in cluster.json("history", "--since", "2000-01-01") if str(job["id"]) == SWEEP]
    expect(f"array {SWEEP} in the history", [{key: then[key] for key in own}], listed)
    whole = {"state": "SUCCEEDED", "array": {**then["array"], "failed": 0, "succeeded": 3}}
    expect(f"sweep {SWEEP}", without(then, *own, "result", "mod_revision") | whole, cluster.json("show", SWEEP))


def check_files(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    # The archive has rounded the times to seconds.
    listing = [{**file, "modified": file["modified"][:19] + "Z"} for file in recorded[f"fetch {PERSIST_ENDED}"]]
    expect(f"files of job {PERSIST_ENDED}", listing, cluster.json("fetch", PERSIST_ENDED))
    for command in (f"show {SWEEP} --tasks", f"fetch {SWEEP} metrics.json --to fetched"):
        expect(command, recorded[command], cluster.json(*command.split()))
    fetched = "".join(path.read_text() for path in sorted(cluster.dir.glob("fetched/*/metrics.json")))
    expect("files of the sweep and its rerun", SWEEP_METRICS, fetched)

    cluster.invoke("fetch", PERSIST_ENDED, "out", "--to", "ended")
    for name, content in {"index.html": "trained\n", "broken": "half\n"}.items():
        expect(f"out/{name}", content, (cluster.dir / "ended/out" / name).read_text())
    with (cluster.dir / "ended/out/sparse").open("rb") as sparse:
        sparse.seek((1 << 30) - 1)
        expect("the end of out/sparse", b"\0end\n", sparse.read())
        require(os.fstat(sparse.fileno()).st_blocks * 512 < 1 << 20, "out/sparse has lost its hole")

    removed = cluster.attempt(cluster.binary, "fetch", REMOVED, "file")
    expect("exit code of fetching a removed file", NOT_FOUND, removed.returncode)


def check_service(cluster: StoredCluster, fixtures: Path, recorded: dict[str, Any]) -> None:
    then, now = recorded["service show model"], cluster.json("service", "show", "model")
    expect("service model", {key: then[key] for key in (*SERVICE_SETTINGS, "ready_instances")}, now)
    for command in ("service show model", "nodes", "queue --by user"):
        expect_keys(command, recorded[command], cluster.json(*command.split()))
    check_service_token(cluster, fixtures, other_service="other")


def check_held_jobs(cluster: StoredCluster) -> None:
    cluster.invoke("update", ON_TOP, "--constraint", "h100")
    cluster.invoke("release", PERSIST_HELD, RERUN_INPUT, FAILED_INPUT)
    check_output(cluster, PERSIST_HELD, "weights of step 7\n")
    check_output(cluster, RERUN_INPUT, SWEEP_METRICS)
    check_output(cluster, FAILED_INPUT, "partial\n")
    cluster.invoke("wait", ON_TOP)


def check_migrated_access(cluster: StoredCluster) -> None:
    """The latest level writes out who could submit, and has the new defaults."""
    expected = {
        "policy": {"max-priority": 0, "preempt-grace": "5m", "gpu-sharing": "same-user"},
        "tenants": {"default": {"members": ["*"]}, "lab": {"members": ["root"], "members-read": True}},
    }
    expect("the site at the latest level", expected, cluster.json("site", "export"))


def check_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    recorded = recorded_output(fixtures / "site.jsonl")
    with StoredCluster(binary, work, server_options=[f"--service-listen={service_address(work)}"]) as cluster:
        # Before an agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "cluster-keyspace.jsonl.xz", skipped=UNSTABLE_KEYS)
        check_openapi(cluster, fixtures)
        # The instance on n3 did not survive the simulated reboot. Its successor takes its input from n1 or n2.
        for node in ("n1", "n2", "n3"):
            cluster.resume_agent(node)
        cluster.eventually(lambda: check_jobs(cluster, fixtures, skipped=[INSTANCE, SWEEP]))
        check_sweep(cluster, recorded_jobs(fixtures)[SWEEP])
        check_site_files(cluster, fixtures)
        check_settings(cluster, recorded)
        check_explanations(cluster, recorded)
        check_files(cluster, recorded)
        print("The level 6 cluster has its jobs, holds, files, rerun, tenant, reservation and site files.")

        cluster.eventually(partial(check_service, cluster, fixtures, recorded))
        cluster.eventually(partial(check_http, cluster, fixtures))
        cluster.eventually(partial(check_metrics, cluster, fixtures))
        cluster.invoke("cluster", "level", str(cluster.json("version")["known_level"]))
        check_migrated_access(cluster)
        check_held_jobs(cluster)
        cluster.invoke("verify")
    print("Its held jobs resume and get their inputs, and its service, JSON keys and metrics work.")


def check_backup(binary: Path, fixtures: Path, work: Path) -> None:
    restore_backup(binary, work)
    recorded, jobs = recorded_output(fixtures / "site.jsonl"), recorded_jobs(fixtures)
    with StoredCluster(binary, work) as cluster:
        stored_keys = {
            PERSIST_ENDED: ("persist", "checkpoint_snapshots"),
            PERSIST_HELD: ("persist", "checkpoint_snapshots", "notes"),
            REMOVED: ("removals",),
            FAILED_SOURCE: ("result",),
            RERUN: ("again_of",),
            RERUN_INPUT: ("inputs",),
            FAILED_INPUT: ("inputs", "after"),
            ON_TOP: ("top_by",),
            CANCELLED: ("notes",),
        }
        for job, keys in stored_keys.items():
            expect(f"job {job}", {key: jobs[job][key] for key in keys}, cluster.json("show", job))
        # It was renamed after the backup.
        expect(f"job {ON_TOP}", {"name": "on-top"}, cluster.json("show", ON_TOP))
        expect("services", [{"name": "model", "tokens": [{"name": "chat"}]}], cluster.json("service", "list"))
        expect("reservations", recorded["reservation list"], cluster.json("reservation", "list"))
        check_migrated_access(cluster)
        cluster.invoke("verify")
    print("The backup has its holds, removals, inputs, service, tenant and reservation after a restore.")


if __name__ == "__main__":
    sys.exit(main(__doc__, {"cluster": check_cluster, "copy": check_backup}))
