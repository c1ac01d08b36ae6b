"""Opens a release's new-in-level4/ fixtures with a new binary and compares its output with the recorded output."""

import sys
from functools import partial
from pathlib import Path

from .released_common import (
    TENANT_USAGE,
    StoredCluster,
    check_audit_log,
    check_http,
    check_jobs,
    check_keyspace,
    check_metrics,
    check_openapi,
    check_service_token,
    check_site_files,
    expect,
    expect_keys,
    json_documents,
    main,
    raised_policy,
    read_fixture,
    recorded_settings,
    restore_backup,
    service_address,
)

# Job ids in the fixtures.
FINISHED_INPUT = "2"
HELD_INPUT = "3"
CHECKPOINTED = "4"
SERVER = "7"
HELD_CLIENT = "9"
# The service replaces this instance if its node stays silent for a few seconds.
INSTANCE = "12"
# These change with it. The checkpointed job and the client get holds while their nodes are silent.
UNSTABLE_KEYS = ("/leases/9", *(f"/state/{job}" for job in (INSTANCE, CHECKPOINTED, HELD_CLIENT)))
# The checkpointed job prints its restored checkpoint.
CHECKPOINT_CONTENT = "weights of step 7\n"


def check_site(cluster: StoredCluster, fixtures: Path) -> None:
    recorded = {it["path"]: it["body"] for it in json_documents(read_fixture(fixtures / "site.jsonl"))}
    check_audit_log(cluster, recorded.pop("audit"))
    # A pending successor of the instance counts as a live job.
    tenants = recorded["tenant list"]
    recorded["tenant list"] = [recorded_settings(tenant, *TENANT_USAGE, "live_jobs") for tenant in tenants]
    recorded["policy show"] = raised_policy(recorded["policy show"])
    for command, body in recorded.items():
        # Tokens expire in cluster time, which stops while the cluster is down, so the printed date moves.
        compare = expect_keys if command.startswith("service") else expect
        compare(command, body, cluster.json(*command.split()))
    keys = ("name", "user", "tenant", "allow_tenant", "generation", "min_instances", "max_instances", "recreate", "url")
    services = [{key: service[key] for key in keys} for service in recorded["service list"]]
    expect("services", services, cluster.json("service", "list"))
    expect("service tokens", [{"name": "chat"}], cluster.json("service", "token", "list", "model"))


def check_slurm(cluster: StoredCluster, fixtures: Path) -> None:
    output = cluster.invoke("-h", "-j", "4,11", "-o", "%i %j %T %P %a %l", program="squeue")
    output += cluster.invoke("-nPX", "-j", "2,5,6", "-o", "JobID,JobName,State", program="sacct")
    expect("Slurm output", read_fixture(fixtures / "slurm.txt").splitlines(), output.splitlines())


def check_http_with_instance(cluster: StoredCluster, fixtures: Path) -> None:
    job = cluster.json("service", "show", "model")["last_job"]
    check_http(cluster, fixtures, successors={f"/v1/jobs/{INSTANCE}": f"/v1/jobs/{job}"})


def check_held_job(cluster: StoredCluster, job: str, output: str) -> None:
    cluster.invoke("release", job)
    cluster.invoke("wait", job)
    expect(f"output of job {job}", output, cluster.invoke("logs", job))


def check_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    with StoredCluster(binary, work, server_options=[f"--service-listen={service_address(work)}"]) as cluster:
        # Before an agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "cluster-keyspace.jsonl.xz", skipped=UNSTABLE_KEYS)
        check_openapi(cluster, fixtures)
        for node in ("n1", "n2"):
            cluster.resume_agent(node)
        cluster.eventually(lambda: check_jobs(cluster, fixtures, skipped=[INSTANCE]))
        check_site_files(cluster, fixtures)
        check_slurm(cluster, fixtures)
        input_output = read_fixture(fixtures / "input-output.txt")
        expect("stored output", input_output, cluster.invoke("logs", FINISHED_INPUT))
        print("The level 4 cluster has its jobs, site files and output.")

        # The attempts on n3 did not survive the simulated reboot.
        cluster.resume_agent("n3")
        restarted = {"attempt": 2, "server": {"ready": True}}
        cluster.eventually(lambda: expect("restarted server", restarted, cluster.json("show", SERVER)))
        check_service_token(cluster, fixtures, other_service="asleep")
        for check in (check_site, check_http_with_instance, check_metrics):
            cluster.eventually(partial(check, cluster, fixtures))
        cluster.invoke("cluster", "level", str(cluster.json("version")["known_level"]))
        check_held_job(cluster, CHECKPOINTED, CHECKPOINT_CONTENT)
        check_held_job(cluster, HELD_INPUT, input_output)
        check_held_job(cluster, HELD_CLIENT, read_fixture(fixtures / "service-output.txt"))
        cluster.invoke("verify")
    print("Its checkpoint resumes, and its input, --ready client, service token, settings, HTTP keys and metrics work.")


def check_backup(binary: Path, fixtures: Path, work: Path) -> None:
    restore_backup(binary, work)
    with StoredCluster(binary, work) as cluster:
        tokens = cluster.json("service", "token", "list", "model")
        expect("service tokens", [{"name": "chat"}, {"name": "revoked"}], tokens)
        snapshot = {"path": "step-7", "nodes": ["n1", "n2"]}
        expect("checkpoint", {"checkpoint_snapshots": [snapshot]}, cluster.json("show", CHECKPOINTED))
        # The site file changed this after the backup.
        expect("licenses", [{"name": "solver", "count": 4}], cluster.json("license", "list"))
        cluster.invoke("verify")
    print("The backup has its service tokens, checkpoint and settings after a restore.")


if __name__ == "__main__":
    sys.exit(main(__doc__, {"cluster": check_cluster, "copy": check_backup}))
