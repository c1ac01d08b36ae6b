#!/usr/bin/env python3
"""Opens a release's level2/ fixtures with a new binary and compares its output with the recorded output.

The fixtures contain addresses, process ids and cgroup paths, and their admin is root. The checks therefore run as root
of private network, PID and mount namespaces, where none of these refer to anything else and no process outlives the
script. Without such namespaces the checks are skipped.
"""

import argparse
import fcntl
import json
import lzma
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 60
POLL_INTERVAL_SECONDS = 0.2
HTTP_METHODS = {"get", "put", "post", "delete", "options", "head", "patch", "trace"}
# Released request patterns, each with a successor that accepts all the same strings.
WIDER_PATTERNS = [("^[a-z0-9._-]+$", "^[a-zA-Z0-9._@-]+$")]
# JSON Schema keywords, each with the function that picks the wider of two bounds.
BOUNDS = {"minimum": min, "minLength": min, "minItems": min, "maximum": max, "maxLength": max, "maxItems": max}
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
# Job ids in the fixtures.
FINISHED_SCRIPT = "1"
LENT_JOB = "2"


class CheckError(Exception):
    """The new binary does not behave as the release did."""


def read_fixture(path: Path) -> str:
    data = path.read_bytes()
    text = (lzma.decompress(data) if path.suffix == ".xz" else data).decode()
    if not text.strip():
        raise CheckError(f"{path} is empty")
    return text


def json_documents(text: str) -> Iterator[Any]:
    """Parses concatenated JSON documents, each of which may span lines."""
    decoder = json.JSONDecoder()
    while text := text.lstrip():
        document, end = decoder.raw_decode(text)
        yield document
        text = text[end:]


def differences(expected: object, actual: object, path: str) -> Iterator[str]:
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key in actual:
                yield from differences(value, actual[key], f"{path}[{key}]")
            else:
                yield f"{path}[{key}] is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, value in enumerate(expected):
            yield from differences(value, actual[index], f"{path}[{index}]")
    elif expected != actual:
        yield f"{path} is {actual!r}, expected {expected!r}"


def fail_on(problems: Iterable[str]) -> None:
    if message := "\n".join(problems):
        raise CheckError(message)


def expect(subject: str, expected: object, actual: object) -> None:
    """Requires equal values, except that objects may have gained keys."""
    fail_on(differences(expected, actual, subject))


def key_types(document: object) -> dict[str, set[str]]:
    """Maps each key path to the types of its non-null values."""
    types: dict[str, set[str]] = defaultdict(set)

    def visit(value: object, path: str) -> None:
        name = "number" if type(value) in (int, float) else type(value).__name__
        types[path].update([] if value is None else [name])
        if isinstance(value, dict):
            for key, child in value.items():
                visit(child, f"{path}.{key}")
        elif isinstance(value, list):
            for child in value:
                visit(child, f"{path}[]")

    visit(document, "")
    return dict(types)


class Cluster:
    """A stored cluster of one replica, served by the new binary at its stored address."""

    def __init__(self, binary: Path, directory: Path, cleanup: ExitStack) -> None:
        self.binary = binary
        self.directory = directory
        self.cleanup = cleanup
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        stored_env = re.findall(r"^export (\w+)=(.*)$", (directory / "r1/data/env").read_text(), re.MULTILINE)
        self.env = {"PATH": os.defpath, "HOME": str(directory), "USER": "root", **dict(stored_env)}
        self.env["ARES_TIMEOUT"] = str(TIMEOUT_SECONDS)
        self.start("server", "--dir", str(directory / "r1/data"))

    def start(self, role: str, *args: str) -> None:
        with (self.directory / f"{role}.log").open("wb") as log:
            daemon = subprocess.Popen([self.binary, role, *args], env=self.env, stdout=log, stderr=log)
        self.daemons[role] = self.cleanup.enter_context(daemon)
        self.cleanup.callback(daemon.kill)

    def run(self, *args: str, program: str = "ares") -> str:
        """Runs a client command. `program` is argv[0], which selects the Slurm commands."""
        result = subprocess.run(
            [program, *args],
            executable=self.binary,
            env=self.env,
            cwd=self.directory,
            capture_output=True,
            encoding="utf-8",
            timeout=2 * TIMEOUT_SECONDS,
        )
        if result.returncode != 0:
            raise CheckError(f"{program} {' '.join(args)}: exit {result.returncode}: {result.stdout}{result.stderr}")
        return result.stdout

    def query(self, *args: str) -> Any:
        return json.loads(self.run(*args, "-o", "json"))

    def http_get(self, path: str) -> str:
        with closing(HTTPConnection(self.env["ARES_SERVER"], timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            expect(f"status of GET {path}", 200, response.status)
            return response.read().decode()

    def eventually(self, check: Callable[[], object]) -> None:
        """Retries a check until it passes, the timeout expires or a daemon exits."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            fail_on(f"the {role} exited" for role, daemon in self.daemons.items() if daemon.poll() is not None)
            try:
                check()
                return
            except CheckError:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(POLL_INTERVAL_SECONDS)

    def wait_for_leader(self) -> None:
        self.eventually(lambda: self.run("nodes", "--timeout", "2"))


def check_keyspace(cluster: Cluster, fixture: Path) -> None:
    recorded = {row["key"]: row for row in json_documents(read_fixture(fixture))}
    output = cluster.run("get", "/", "--prefix", "--limit", "100000", "-o", "jsonl")
    expect(fixture.name, recorded, {row["key"]: row for row in json_documents(output)})


def check_site(cluster: Cluster, fixtures: Path) -> None:
    people, tokens, partitions, licenses, audit = json_documents(read_fixture(fixtures / "secure-site.jsonl"))
    expect("roles", people, cluster.query("people"))
    expect("partitions", partitions, cluster.query("partition", "list"))
    expect("licenses", licenses, cluster.query("license", "list"))
    # Tokens expire in cluster time, which stops while the cluster is down, so the printed date moves.
    current_tokens = cluster.query("token", "list")
    for token in tokens + current_tokens:
        token["ends"] = isinstance(token.get("ends"), str)
    expect("tokens", tokens, current_tokens)
    # The records age out of the default time window.
    audit_command = ("audit", "--since", "2000-01-01")
    expect("audit log", audit, cluster.query(*audit_command)[: len(audit)])
    export = cluster.directory / "audit.jsonl"
    export.write_text(cluster.run(*audit_command, "-o", "jsonl"))
    cluster.run("audit", "--verify", str(export))


def check_slurm(cluster: Cluster, fixtures: Path) -> None:
    output = cluster.run("-h", "-o", "%i %j %T %P %a", program="squeue")
    output += cluster.run("-nPX", "-j", FINISHED_SCRIPT, "-o", "JobID,JobName,State,ExitCode", program="sacct")
    expect("Slurm output", read_fixture(fixtures / "slurm.txt").splitlines(), output.splitlines())


def check_exit_journal(cluster: Cluster) -> None:
    """Drops the journaled exit records, as a power failure would, and starts the agent, which must restore them."""
    data = cluster.directory / "agents/n1/data"
    # The lock file records the original inodes. With it, the agent would detect a copy and move the attempts aside.
    (data / "lock").unlink()
    records = {}
    for journal in (data / "attempts/ends").glob("*"):
        for line in filter(None, journal.read_text().splitlines() if journal.name.isdigit() else []):
            _checksum, payload = line.split(" ", 1)
            entry = json.loads(payload)
            # A boot-relative timestamp, which is not restored.
            del entry["ended"]["outcome"]["Exited"]["at"]
            records[f"attempts/{entry['token']}/{entry['rank']}/exit"] = entry["ended"]
    if not records:
        raise CheckError("the agent's directory has no exit journal entries")
    for index, name in enumerate(records):
        if index % 2:
            (data / name).unlink()
        else:
            (data / name).write_bytes(b"")

    stored_epoch = cluster.query("nodes")[0]["epoch"]

    def check_registered() -> None:
        node = cluster.query("nodes")[0]
        if node["epoch"] <= stored_epoch or node["state"] != "READY":
            raise CheckError(f"the agent is not ready: epoch {node['epoch']}, {node['state']}, {node['reason']}")

    options = "--name n1 --gpus sim:hgx-h100 --allow-root-jobs --containers off"
    cluster.start("agent", "--dir", str(data), *options.split())
    cluster.eventually(check_registered)
    contents = {name: (data / name).read_bytes().strip(b"\0 \n") for name in records if (data / name).exists()}
    expect("restored exit records", records, {name: json.loads(text) for name, text in contents.items() if text})


def check_http(cluster: Cluster, fixtures: Path) -> None:
    for response in json_documents(read_fixture(fixtures / "http.jsonl")):
        path = response["path"]
        current = key_types(json.loads(cluster.http_get(path)))
        for key, types in key_types(response["body"]).items():
            if key not in current:
                raise CheckError(f"GET {path}: {key} is missing")
            if types and current[key] - types:
                raise CheckError(f"GET {path}: {key} is {sorted(current[key])}, expected {sorted(types)}")


def openapi_contract(document: Any) -> dict[str, Any]:
    """Flattens what clients rely on to {location: value}. References are resolved, and descriptions are ignored."""
    contract: dict[str, Any] = {}

    def resolve(node: Any) -> Any:
        if "$ref" not in node:
            return node
        section, name = node["$ref"].split("/")[-2:]
        return document["components"][section][name]

    def add_schema(at: str, schema: Any, *, is_request: bool) -> None:
        types: set[str] = set()
        for variant in map(resolve, schema.get("anyOf", [schema])):
            kind = variant.get("type", "string" if "enum" in variant else "any")
            types.update([kind] if isinstance(kind, str) else kind)
            for keyword in variant.keys() & ({"format", "pattern", *BOUNDS} if is_request else {"format"}):
                contract[f"{at} {keyword}"] = variant[keyword]
            contract.update({f"{at} value {value}": True for value in variant.get("enum", [])})
            required = sorted(variant.get("required", []))
            if is_request:
                contract[f"{at} required"] = required
            else:
                contract.update({f"{at}.{name} always present": True for name in required})
            children = {"[]": variant.get("items"), "*": variant.get("additionalProperties")}
            for name, child in (children | variant.get("properties", {})).items():
                if isinstance(child, dict):
                    add_schema(f"{at}.{name}", child, is_request=is_request)
        contract[f"{at} type"] = sorted(types)

    for path, item in document["paths"].items():
        for method in item.keys() & HTTP_METHODS:
            at, operation = f"{method.upper()} {path}", item[method]
            parameters = [resolve(parameter) for parameter in operation.get("parameters", [])]
            body = operation.get("requestBody", {})
            contract[at] = operation["operationId"]
            contract[f"{at} required parameters"] = sorted(it["name"] for it in parameters if it.get("required"))
            contract[f"{at} requires a body"] = body.get("required", False)
            for parameter in parameters:
                add_schema(f"{at} {parameter['in']} {parameter['name']}", parameter["schema"], is_request=True)
            for label, message in {"body": body, **operation["responses"]}.items():
                contract[f"{at} {label}"] = True
                for name, part in (resolve(message).get("content", {}) | message.get("headers", {})).items():
                    add_schema(f"{at} {label} {name}", part.get("schema", {}), is_request=label == "body")
    for name, schema in document["components"]["schemas"].items():
        add_schema(name, schema, is_request=False)
        # Null may be allowed by the component or by its references. The operations cover both.
        contract[f"{name} type"] = [kind for kind in contract[f"{name} type"] if kind != "null"]
    return contract


def openapi_breaks(released: Any, current: Any) -> Iterator[str]:
    """Additions and wider request bounds are compatible. Any other difference is a break."""
    contract = openapi_contract(current)
    for at, old in sorted(openapi_contract(released).items()):
        new, wider = contract.get(at), BOUNDS.get(at.split()[-1])
        is_widened = (old, new) in WIDER_PATTERNS or (wider is not None and new is not None and wider(old, new) == new)
        # Release 0.2.0 has no schema for downloads.
        is_download = at.endswith("octet-stream type") and new == ["string"]
        if new != old and not is_widened and not is_download:
            yield f"OpenAPI: {at} is {'missing' if new is None else new}, expected {old}"


def check_openapi(cluster: Cluster, fixtures: Path) -> None:
    released = json.loads(read_fixture(fixtures / "openapi.json.xz"))
    fail_on(openapi_breaks(released, json.loads(cluster.http_get("/openapi.json"))))


def check_metrics(cluster: Cluster, fixtures: Path) -> None:
    recorded = dict(line.split() for line in read_fixture(fixtures / "metrics.txt").splitlines())
    expect("metrics", recorded, dict(re.findall(r"^# TYPE (\S+) (\S+)$", cluster.http_get("/metrics"), re.MULTILINE)))


def check_secure_cluster(binary: Path, fixtures: Path, work: Path) -> None:
    with ExitStack() as cleanup:
        cluster = Cluster(binary, work, cleanup)
        cluster.wait_for_leader()
        # Before the agent registers, which changes its node's record.
        check_keyspace(cluster, fixtures / "secure-keyspace.jsonl.xz")
        check_site(cluster, fixtures)
        check_openapi(cluster, fixtures)
        check_exit_journal(cluster)
        # These depend on the scheduler having seen the agent.
        cluster.eventually(lambda: check_slurm(cluster, fixtures))
        cluster.eventually(lambda: check_http(cluster, fixtures))
        cluster.eventually(lambda: check_metrics(cluster, fixtures))
        cluster.run("verify")
    print("The secure cluster has its keyspace, roles, audit log and Slurm output; its agent read the exit journal.")
    print("All released HTTP keys, OpenAPI operations and metrics are present.")


def check_partners(binary: Path, fixtures: Path, work: Path) -> None:
    with ExitStack() as cleanup:
        clusters = {name: Cluster(binary, work / name, cleanup) for name in ("munich", "berlin", "tokyo")}
        home, host = clusters["munich"], clusters["berlin"]
        for cluster in clusters.values():
            cluster.wait_for_leader()
        check_keyspace(home, fixtures / "partners-keyspace.jsonl.xz")

        def check_connected() -> None:
            for name, cluster in clusters.items():
                states = {partner["name"]: partner["state"] for partner in cluster.query("clusters")}
                expect(f"partners of {name}", dict.fromkeys(clusters, "OK") | {name: "HERE"}, states)

        home.eventually(check_connected)
        job = home.query("show", LENT_JOB)
        expect("lent job", {"state": "RUNNING", "attempt": 1, "lent": {"cluster": "berlin"}}, job)
        guest = str(job["lent"]["id"])
        expect("guest job", {"state": "RUNNING", "home": f"munich/{LENT_JOB}"}, host.query("show", guest))
        # The cancellation reaches the host only if the stored loan and credentials still work.
        home.run("cancel", LENT_JOB)
        host.eventually(lambda: expect("cancelled guest job", {"ending": "CANCELLED"}, host.query("show", guest)))
        for cluster in clusters.values():
            cluster.run("verify")
    print("The partners reconnect, and cancelling the lent job reaches its host.")


def unpack(archive: Path, destination: Path) -> None:
    with tarfile.open(archive) as tar:
        for member in tar:
            # A user namespace maps no other owner.
            member.uid = member.gid = 0
        # Extraction filters are missing in early patch releases of Python 3.10 and 3.11.
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)
        tar.extractall(destination, numeric_owner=True)


def prepare_namespaces(work: Path) -> None:
    """Brings up loopback, hides the host's cgroups and simulates a reboot."""
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    subprocess.run(["mount", "-nr", "-t", "tmpfs", "none", "/sys/fs/cgroup"], check=True)
    (work / "boot_id").write_text(f"{uuid.uuid4()}\n")
    subprocess.run(["mount", "-n", "--bind", work / "boot_id", "/proc/sys/kernel/random/boot_id"], check=True)


def run_checks(binary: Path, fixtures: Path, work: Path) -> int:
    status = 0
    for name, check in (("secure", check_secure_cluster), ("partners", check_partners)):
        unpack(fixtures / f"{name}.tar.xz", work / name)
        try:
            check(binary, fixtures, work / name)
        except (CheckError, OSError, subprocess.TimeoutExpired) as error:
            status = 1
            print(f"FAILED: {name}: {error}")
            for log in sorted((work / name).rglob("[a-z]*.log")):
                print(f"End of {log.relative_to(work)}:", *log.read_text().splitlines()[-5:], sep="\n  ")
    return status


def run_isolated(binary: Path, fixtures: Path) -> int:
    """Runs this script again as PID 1 of new namespaces, which end with this process even if it is killed."""
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    # Only a privileged root can do without a user namespace.
    for prefix in (unshare, [*unshare, "--map-root-user"]):
        probe = subprocess.run([*prefix, "true"], capture_output=True, text=True)
        if probe.returncode == 0:
            signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
            with tempfile.TemporaryDirectory() as work:
                command = [*prefix, sys.executable, "-u", __file__, str(binary), str(fixtures), "--isolated", work]
                return subprocess.call(command, stdin=subprocess.DEVNULL)
    print(f"SKIPPED: the checks of {fixtures} need network, PID and mount namespaces: {probe.stderr.strip()}")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the new ares binary")
    parser.add_argument("fixtures", type=Path, help="the level2 directory of a release")
    parser.add_argument("--isolated", type=Path, dest="work", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.binary.is_file() or not args.fixtures.is_dir():
        parser.error(f"{args.binary} must be a file, and {args.fixtures} a directory")
    if args.work is None:
        return run_isolated(args.binary.resolve(), args.fixtures.resolve())
    if os.getpid() != 1:
        parser.error("--isolated is for internal use")
    prepare_namespaces(args.work)
    return run_checks(args.binary, args.fixtures, args.work)


if __name__ == "__main__":
    sys.exit(main())
