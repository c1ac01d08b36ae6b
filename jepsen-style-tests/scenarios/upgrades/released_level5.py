"""Opens a release's new-in-0.5.0/ fixtures with a new binary and compares its output with the recorded output."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

from harness import Failure

from .released_common import (
    TENANT_LOAD,
    StoredCluster,
    check_audit_log,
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
    raised_policy,
    read_fixture,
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
PERSIST_RUNNING = "3"
SWEEP = "4"
FINISHED_INPUT = "8"
HELD_INPUT = "9"
STEPS_ENDED = "10"
STEP_RUNNING = "11"
OVER_USER_LIMIT = "12"
CLOSED_OUT = "13"
INSTANCE = "14"
# A service replaces its instance if the node stays silent for a few seconds, and the held job gets a hold while the
# nodes of its copies are silent.
UNSTABLE_KEYS = ("/leases/10", "/leases/12", *(f"/state/{job}" for job in (INSTANCE, "16", PERSIST_HELD)))
# These responses have their recorded keys only while job 3 holds its GPUs.
WHILE_PERSIST_RUNS = (f"/v1/jobs/{PERSIST_RUNNING}", f"/v1/jobs/{OVER_USER_LIMIT}/why", "/v1/tenants/vision")
# What a deployment or a rollback sets. The other keys of a service change with its instances.
SERVICE_SETTINGS = (
    "name",
    "user",
    "tenant",
    "generation",
    "previous_generation",
    "deployment_failed",
    "command",
    "url",
)


def check_settings(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    check_audit_log(cluster, recorded["audit"])
    expect("policy", raised_policy(recorded["policy show"]), cluster.json("policy", "show"))
    expect("partitions", recorded["partition list"], cluster.json("partition", "list"))
    tenants = [recorded_settings(tenant, *TENANT_LOAD) for tenant in recorded["tenant list"]]
    expect("tenants", tenants, cluster.json("tenant", "list"))


def check_explanations(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    for job in (PERSIST_ENDED, OVER_USER_LIMIT, CLOSED_OUT):
        then, now = recorded[f"why {job}"], cluster.json("why", job)
        expect(f"why {job}", {key: then[key] for key in ("job", "state", "code", "holders")}, now)
        expect_keys(f"why {job}", without(then, "changes"), now)


def check_sweep(cluster: StoredCluster, fixtures: Path, recorded: dict[str, Any]) -> None:
    for command in (f"show {SWEEP} --tasks", f"fetch {SWEEP} metrics.json --to fetched"):
        expect(command, recorded[command], cluster.json(*command.split()))
    fetched = "".join(path.read_text() for path in sorted(cluster.dir.glob("fetched/*/metrics.json")))
    input_output = read_fixture(fixtures / "input-output.txt")
    expect("fetched files", input_output, fetched)
    expect("stored output", input_output, cluster.invoke("logs", FINISHED_INPUT))
    table = cluster.invoke("show", SWEEP, "--tasks", "--sort", "loss", "-o", "csv")
    expect("tasks as CSV", read_fixture(fixtures / "tasks.csv").splitlines(), table.splitlines())


def check_errors(cluster: StoredCluster, fixtures: Path) -> None:
    for command, then in recorded_output(fixtures / "errors.jsonl").items():
        result = cluster.attempt(cluster.binary, *command.split(), "-o", "json")
        expect(f"exit code of {command}", then["exit_code"], result.returncode)
        now = json.loads(result.stdout + result.stderr)
        expect(command, without(then, "message", "hint"), now)
        expect_keys(command, then, now)


def check_slurm(cluster: StoredCluster, fixtures: Path) -> None:
    jobs = ",".join((STEP_RUNNING, OVER_USER_LIMIT, CLOSED_OUT))
    output = cluster.invoke("-h", "-j", jobs, "-o", "%i %j %T %P %a", program="squeue")
    output += cluster.invoke("-h", "-s", "-j", STEP_RUNNING, "-o", "%i %j", program="squeue")
    output += cluster.invoke("-nP", "-j", STEPS_ENDED, "-o", "JobID,JobName,State,ExitCode", program="sacct")
    expect("Slurm output", read_fixture(fixtures / "slurm.txt").splitlines(), output.splitlines())
    for command, body in recorded_output(fixtures / "slurm.jsonl").items():
        program, *args = command.split()
        if program == "sacct":
            # The release gave the peak of one rank as the average and the total of several. Neither was measured.
            for step in (step for job in body["jobs"] for step in job["steps"]):
                step["tres"]["requested"].update(average=[], total=[])
        expect_keys(command, body, json.loads(cluster.invoke(*args, "--json", program=program)))


def check_services(cluster: StoredCluster, recorded: dict[str, Any]) -> None:
    for name in ("model", "rolled-back"):
        then, now = recorded[f"service show {name}"], cluster.json("service", "show", name)
        expect(f"service {name}", {key: then[key] for key in SERVICE_SETTINGS}, now)
        serving = [instance["generation"] for instance in now["instances"] if instance["state"] == "READY"]
        expect(f"generations that serve {name}", [it["generation"] for it in then["instances"]], serving)
    for command in ("service list", "service show model", "service show rolled-back", "nodes"):
        expect_keys(command, recorded[command], cluster.json(*command.split()))


def check_responses(cluster: StoredCluster, responses: dict[str, Any]) -> None:
    for path, body in responses.items():
        expect_keys(f"GET {path}", body, json.loads(cluster.http_get(path)))


def check_responses_with_instance(cluster: StoredCluster, responses: dict[str, Any]) -> None:
    """Requests the instance that serves now in place of the recorded one."""
    ready = [it["job"] for it in cluster.json("service", "show", "model")["instances"] if it["state"] == "READY"]
    if not ready:
        raise Failure("no instance of model is ready")
    recorded = f"/v1/jobs/{INSTANCE}"
    check_responses(cluster, without(responses, recorded) | {f"/v1/jobs/{ready[0]}": responses[recorded]})


def check_persistent_files(cluster: StoredCluster) -> None:
    """The held job prints a file that its first attempt wrote."""
    cluster.invoke("fetch", PERSIST_ENDED, "out", "--to", "ended/")
    for name in ("model.txt", "same", "best"):
        expect(f"out/{name}", "trained\n", (cluster.dir / "ended/out" / name).read_text())
    cluster.invoke("release", PERSIST_HELD)
    check_output(cluster, PERSIST_HELD, "weights of step 7\n")


def check_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    recorded = recorded_output(fixtures / "site.jsonl")
    responses = recorded_output(fixtures / "http.jsonl")
    with StoredCluster(binary, work, server_options=[f"--service-listen={service_address(work)}"]) as cluster:
        # Before an agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "cluster-keyspace.jsonl.xz", skipped=UNSTABLE_KEYS)
        check_openapi(cluster, fixtures)
        for node in ("n1", "n2"):
            cluster.resume_agent(node)
        # Only the agent of n3 knows the steps of the running batch job.
        cluster.eventually(lambda: check_jobs(cluster, fixtures, skipped=[INSTANCE, STEP_RUNNING]))
        check_site_files(cluster, fixtures)
        check_explanations(cluster, recorded)
        cluster.eventually(partial(check_responses, cluster, {path: responses[path] for path in WHILE_PERSIST_RUNS}))
        check_sweep(cluster, fixtures, recorded)
        check_errors(cluster, fixtures)
        print("The level 5 cluster has its jobs, steps, sweep, site files and output.")

        # The attempts on n3 did not survive the simulated reboot. Job 3 ends as soon as it resumes, which frees its
        # user's GPUs. The hold keeps job 12 pending, as in the recorded output.
        cluster.invoke("hold", OVER_USER_LIMIT)
        # The batch job starts again, and looks for srun in the agent's PATH.
        cluster.invoke("slurm-links", str(work / "bin"))
        cluster.env["PATH"] += f":{work / 'bin'}"
        cluster.resume_agent("n3", "--label", "owner=vision")
        check_output(cluster, PERSIST_RUNNING, "weights of step 9\n")
        cluster.eventually(partial(check_slurm, cluster, fixtures))
        cluster.eventually(partial(check_services, cluster, recorded))
        check_service_token(cluster, fixtures, other_service="rolled-back")
        cluster.eventually(partial(check_settings, cluster, recorded))
        cluster.eventually(partial(check_responses_with_instance, cluster, without(responses, *WHILE_PERSIST_RUNS)))
        cluster.eventually(partial(check_metrics, cluster, fixtures))
        cluster.invoke("cluster", "level", str(cluster.json("version")["known_level"]))
        check_persistent_files(cluster)
        cluster.invoke("release", HELD_INPUT, OVER_USER_LIMIT)
        check_output(cluster, HELD_INPUT, read_fixture(fixtures / "input-output.txt"))
        cluster.invoke("wait", OVER_USER_LIMIT)
        cluster.invoke("verify")
    print("Its persistent directories resume, and its array input, services, settings, JSON keys and metrics work.")


def check_backup(binary: Path, fixtures: Path, work: Path) -> None:
    restore_backup(binary, work)
    with StoredCluster(binary, work) as cluster:
        # The second service and the second site file came after the backup.
        service = {"name": "model", "generation": 2, "previous_generation": 1, "tokens": [{"name": "chat"}]}
        expect("services", [service], cluster.json("service", "list"))
        tenants = {tenant["name"]: tenant for tenant in cluster.json("tenant", "list")}
        limits = {"default_for": ["ada", "root"], "limit_gpus_per_user": 4, "limit_jobs_per_user": 10}
        expect("tenants", {"vision": limits, "speech": {"default_for": ["carol"]}}, tenants)
        expect("partitions", [{"tenants": []}, {"tenants": ["vision"]}], cluster.json("partition", "list"))
        for job in (PERSIST_ENDED, PERSIST_HELD):
            then = {key: recorded_jobs(fixtures)[job][key] for key in ("persist", "checkpoint_snapshots")}
            expect(f"job {job}", then, cluster.json("show", job))
        cluster.invoke("verify")
    print("The backup has its service, persistent directories, limits per user and partitions after a restore.")


if __name__ == "__main__":
    sys.exit(main(__doc__, {"cluster": check_cluster, "copy": check_backup}))
