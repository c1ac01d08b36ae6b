"""Opens a release's level2/ fixtures with a new binary and compares its output with the recorded output."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

from harness import Failure

from .released_common import (
    StoredCluster,
    check_audit_log,
    check_http,
    check_keyspace,
    check_metrics,
    check_openapi,
    expect,
    json_documents,
    main,
    read_fixture,
)

# Job ids in the fixtures.
FINISHED_SCRIPT = "1"
LENT_JOB = "2"


def check_site(cluster: StoredCluster, fixtures: Path) -> None:
    people, tokens, partitions, licenses, audit = json_documents(read_fixture(fixtures / "secure-site.jsonl"))
    expect("roles", people, cluster.json("people"))
    expect("partitions", partitions, cluster.json("partition", "list"))
    expect("licenses", licenses, cluster.json("license", "list"))
    # Tokens expire in cluster time, which stops while the cluster is down, so the printed date moves.
    current_tokens = cluster.json("token", "list")
    for token in tokens + current_tokens:
        token["ends"] = isinstance(token.get("ends"), str)
    expect("tokens", tokens, current_tokens)
    check_audit_log(cluster, audit)


def check_slurm(cluster: StoredCluster, fixtures: Path) -> None:
    output = cluster.invoke("-h", "-o", "%i %j %T %P %a", program="squeue")
    output += cluster.invoke("-nPX", "-j", FINISHED_SCRIPT, "-o", "JobID,JobName,State,ExitCode", program="sacct")
    expect("Slurm output", read_fixture(fixtures / "slurm.txt").splitlines(), output.splitlines())


def check_exit_journal(cluster: StoredCluster) -> None:
    """Drops the journaled exit records, as a power failure would, and starts the agent, which must restore them."""
    data = cluster.dir / "agents/n1/data"
    records = {}
    for journal in (data / "attempts/ends").glob("*"):
        for line in filter(None, journal.read_text().splitlines() if journal.name.isdigit() else []):
            _checksum, payload = line.split(" ", 1)
            entry = json.loads(payload)
            # A boot-relative timestamp, which is not restored.
            del entry["ended"]["outcome"]["Exited"]["at"]
            records[f"attempts/{entry['token']}/{entry['rank']}/exit"] = entry["ended"]
    if not records:
        raise Failure("the agent's directory has no exit journal entries")
    for index, name in enumerate(records):
        if index % 2:
            (data / name).unlink()
        else:
            (data / name).write_bytes(b"")

    cluster.resume_agent("n1")
    contents = {name: (data / name).read_bytes().strip(b"\0 \n") for name in records if (data / name).exists()}
    expect("restored exit records", records, {name: json.loads(text) for name, text in contents.items() if text})


def check_secure_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    with StoredCluster(binary, work) as cluster:
        # Before the agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "secure-keyspace.jsonl.xz")
        check_site(cluster, fixtures)
        check_openapi(cluster, fixtures)
        # Only agents of 0.2.0 wrote an exit journal. Later releases store this scenario as level2-again/.
        if fixtures.name == "level2-again":
            cluster.resume_agent("n1")
        else:
            check_exit_journal(cluster)
        # These depend on the scheduler having seen the agent.
        cluster.eventually(lambda: check_slurm(cluster, fixtures))
        cluster.eventually(lambda: check_http(cluster, fixtures))
        cluster.eventually(lambda: check_metrics(cluster, fixtures))
        cluster.invoke("verify")
    print("The secure cluster has its keyspace, roles, audit log and Slurm output; its agent registered.")
    print("All released HTTP keys, OpenAPI operations and metrics are present.")


def check_partners(binary: Path, fixtures: Path, work: Path) -> None:
    with ExitStack() as cleanup:
        names = ("munich", "berlin", "tokyo")
        clusters = {name: cleanup.enter_context(StoredCluster(binary, work / name)) for name in names}
        home, host = clusters["munich"], clusters["berlin"]
        check_keyspace(home, fixtures / "partners-keyspace.jsonl.xz")

        def check_connected() -> None:
            for name, cluster in clusters.items():
                states = {partner["name"]: partner["state"] for partner in cluster.json("clusters")}
                expect(f"partners of {name}", dict.fromkeys(clusters, "OK") | {name: "HERE"}, states)

        home.eventually(check_connected)
        job = home.json("show", LENT_JOB)
        expect("lent job", {"state": "RUNNING", "attempt": 1, "lent": {"cluster": "berlin"}}, job)
        guest = str(job["lent"]["id"])
        expect("guest job", {"state": "RUNNING", "home": f"munich/{LENT_JOB}"}, host.json("show", guest))
        # The cancellation reaches the host only if the stored loan and credentials still work.
        home.invoke("cancel", LENT_JOB)
        host.eventually(lambda: expect("cancelled guest job", {"ending": "CANCELLED"}, host.json("show", guest)))
        for cluster in clusters.values():
            cluster.invoke("verify")
    print("The partners reconnect, and cancelling the lent job reaches its host.")


if __name__ == "__main__":
    sys.exit(main(__doc__, {"secure": check_secure_cluster, "partners": check_partners}))
