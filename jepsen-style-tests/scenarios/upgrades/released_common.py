"""Shared code of the checks that open a release's stored clusters with a new binary.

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
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from datetime import datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from harness import Cluster, Failure, require
from harness.programs import own_command

TIMEOUT_SECONDS = 180
HTTP_METHODS = {"get", "put", "post", "delete", "options", "head", "patch", "trace"}
# Released request patterns, each with a successor that accepts all the same strings.
WIDER_PATTERNS = [("^[a-z0-9._-]+$", "^[a-zA-Z0-9._@-]+$")]
# The locations of released fields that were removed on purpose. The changelog has the upgrade step of each.
REMOVED_FIELDS = re.compile(r"\b(container_env|direct_members)\b|[Rr]eport.*\bpartial\b")
# Fields of responses that were null only under a leader that is no longer served, as the ends of their locations.
NEVER_NULL = ("Node.jobs type", "nodes.[].jobs type", "/v1/nodes/{name} 200 application/json.jobs type")
# Fields of responses that are now null where they were 0. The changelog has the upgrade step.
NOW_NULLABLE = (".max_pending type", ".max_pending_per_user type")
# Keys that a request may now omit. The contract cannot tell that their component is never a response.
NOW_OPTIONAL = ("PriorityChange.value always present",)
DAY_MS = 24 * 3600 * 1000
# A stored cluster rises to level 6 when it starts. A limit that has the first value then gets the second.
RAISED_DEFAULTS = {
    "checkpoint_size_mib": (50 << 10, 1 << 20),
    "checkpoint_quota_mib": (500 << 10, 4 << 20),
    "upload_keep_ms": (7 * DAY_MS, 30 * DAY_MS),
}
# JSON Schema keywords, each with the function that picks the wider of two bounds.
BOUNDS = {"minimum": min, "minLength": min, "minItems": min, "maximum": max, "maxLength": max, "maxItems": max}
# Fair-share values, which change while jobs run.
TENANT_USAGE = ("owed_gpu_ms", "usage_core_ms", "usage_gpu_ms", "used_ppm")
# These also change with the jobs that resume and end.
TENANT_LOAD = (*TENANT_USAGE, "live_jobs", "running_jobs", "used_cores", "used_gpu_milli", "used_gpus", "used_mem_mib")
SIOCSIFFLAGS = 0x8914
IFF_UP = 1

# Takes the binary, the fixtures and the directory of the check's unpacked archive.
Check = Callable[[Path, Path, Path], None]


def read_fixture(path: Path) -> str:
    data = path.read_bytes()
    text = (lzma.decompress(data) if path.suffix == ".xz" else data).decode()
    if not text.strip():
        raise Failure(f"{path} is empty")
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
            elif not REMOVED_FIELDS.search(f"{path}[{key}]"):
                yield f"{path}[{key}] is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, value in enumerate(expected):
            yield from differences(value, actual[index], f"{path}[{index}]")
    elif expected != actual:
        yield f"{path} is {actual!r}, expected {expected!r}"


def fail_on(problems: Iterable[str]) -> None:
    if message := "\n".join(problems):
        raise Failure(message)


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


class StoredCluster(Cluster):
    """A stored cluster of one replica, served by the new binary at its stored address."""

    timeout = 2 * TIMEOUT_SECONDS
    # By default, the agent would delete the stored output after 30 days. Ten years is the maximum.
    agent_options = ("--gpus=sim:hgx-h100", "--containers=off", "--keep-output=3650d")

    def __init__(self, binary: Path, directory: Path, user: str = "root", server_options: Iterable[str] = ()) -> None:
        env = {"PATH": os.defpath, "HOME": str(directory), "USER": user, "ARES_TIMEOUT": str(TIMEOUT_SECONDS)}
        super().__init__(directory, binary, env)
        self.cwd, self.replica_options = directory, tuple(server_options)

    def data_dir(self, name: str) -> Path:
        return self.dir / ("r1/data" if name == "server" else f"agents/{name}/data")

    def start(self) -> None:
        self.start_replica("server")
        self.read_env("server")
        self.eventually(lambda: self.ares("nodes", "--timeout", "10"))

    def invoke(self, *args: str, program: str = "ares", cwd: str = ".") -> str:
        """The exact output of a client command. `program` is argv[0], which selects the Slurm commands."""
        return self.output(program, *args, executable=self.binary, cwd=self.dir / cwd)

    def http_get(self, path: str) -> str:
        with closing(HTTPConnection(self.env["ARES_SERVER"], timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            expect(f"status of GET {path}", 200, response.status)
            return response.read().decode()

    def eventually(self, check: Callable[[], object]) -> None:
        """Retries a check until it passes, the timeout expires or a daemon exits."""

        def is_decided() -> bool:
            if all(process.poll() is None for process in self.processes.values()):
                check()
            return True

        self.until("a check passes", is_decided, TIMEOUT_SECONDS, retry=True)
        self.require_running(*self.processes)

    def resume_agent(self, name: str, *options: str) -> None:
        """Starts an agent, in its stored directory if there is one, and waits until it has registered."""
        # The lock file records the original inodes. With it, the agent would detect a copy and move the attempts aside.
        (self.data_dir(name) / "lock").unlink(missing_ok=True)
        stored_epoch = self.nodes().get(name, {}).get("epoch", 0)

        def check_registered() -> None:
            node = self.nodes().get(name, {"epoch": 0})
            require(node["epoch"] > stored_epoch, f"{name} has not registered")
            require(node["state"] == "READY", f"{name} is {node['state']}: {node['reason']}")

        self.start_agent(name, *options)
        self.eventually(check_registered)


def check_keyspace(
    cluster: StoredCluster, fixture: Path, rewritten: Iterable[str] = (), skipped: Iterable[str] = ()
) -> None:
    """Compares all recorded keys. Those in `rewritten` may have a newer revision, with the same value."""
    recorded = without({row["key"]: row for row in json_documents(read_fixture(fixture))}, *skipped)
    for key in rewritten:
        del recorded[key]["mod_revision"], recorded[key]["version"]
    output = cluster.invoke("get", "/", "--prefix", "--limit", "100000", "-o", "jsonl")
    expect(fixture.name, recorded, {row["key"]: row for row in json_documents(output)})


def without(document: dict[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in document.items() if key not in keys}


def recorded_jobs(fixtures: Path) -> dict[str, Any]:
    return {str(job["id"]): job for job in json_documents(read_fixture(fixtures / "jobs.jsonl"))}


def recorded_output(fixture: Path) -> dict[str, Any]:
    """Maps each command or HTTP path to its output."""
    return {it["path"]: it["body"] for it in json_documents(read_fixture(fixture))}


def check_jobs(cluster: StoredCluster, fixtures: Path, skipped: Iterable[str] = ()) -> None:
    for job_id, job in without(recorded_jobs(fixtures), *skipped).items():
        # Agents supply the first two, and the reason's wording may change. The revision changes with a lease or a hold,
        # and when the job moves to the history.
        ignored = ["output", "usage", "reason", "mod_revision"]
        if job["state"] == "RUNNING":
            ignored += ["run_ms", "gpu_ms", "idle_warning", "server"]
        shown = cluster.json("show", job_id)
        # Until a job ends, its start is derived from two clocks, which a busy leader does not read at the same moment.
        if job.get("started") and job["state"] in ("PENDING", "RUNNING"):
            ignored.append("started")
            require(shown["started"] is not None, f"job {job_id} has no start")
            skew = datetime.fromisoformat(shown["started"]) - datetime.fromisoformat(job["started"])
            require(abs(skew) < timedelta(seconds=1), f"the start of job {job_id} is off by {skew}")
        expect(f"job {job_id}", without(job, *ignored), shown)


def check_output(cluster: StoredCluster, job: str, output: str) -> None:
    """Ignores the notes that Ares adds, such as which copy an attempt resumed from."""
    cluster.invoke("wait", job)
    lines = [line for line in cluster.invoke("logs", job).splitlines() if not line.startswith("ares: ")]
    expect(f"output of job {job}", output.splitlines(), lines)


def check_audit_log(cluster: StoredCluster, recorded: list[Any]) -> None:
    # The records age out of the default time window.
    command = ("audit", "--since", "2000-01-01")
    expect("audit log", recorded, cluster.json(*command)[: len(recorded)])
    export = cluster.dir / "audit.jsonl"
    export.write_text(cluster.invoke(*command, "-o", "jsonl"))
    cluster.invoke("audit", "--verify", str(export))


def expect_keys(subject: str, expected: object, actual: object) -> None:
    """Requires the same keys with the same types, whatever their values."""
    current = key_types(actual)
    for key, types in key_types(expected).items():
        if key not in current and REMOVED_FIELDS.search(f"{subject} {key}"):
            continue
        if key not in current:
            raise Failure(f"{subject}: {key} is missing")
        if types and current[key] - types:
            raise Failure(f"{subject}: {key} is {sorted(current[key])}, expected {sorted(types)}")


def check_http(
    cluster: StoredCluster, fixtures: Path, successors: dict[str, str] | None = None, silent_nodes: Iterable[str] = ()
) -> None:
    """`successors` maps recorded paths to those to request instead. `silent_nodes` have no agent to measure them."""
    for response in json_documents(read_fixture(fixtures / "http.jsonl")):
        path, body = response["path"], response["body"]
        path = (successors or {}).get(path, path)
        if path in (f"/v1/nodes/{node}" for node in silent_nodes):
            body = without(body, "measured")
        # By default, these reports cover only the last 30 days.
        if path in ("/v1/report/usage", "/v1/report/efficiency"):
            path += f"?since={body['since'][:7]}-01"
        expect_keys(f"GET {path}", body, json.loads(cluster.http_get(path)))


def recorded_settings(tenant: dict[str, Any], *ignored: str) -> dict[str, Any]:
    """A tenant as this release shows it. Earlier ones showed no limit on pending jobs as 0, which now forbids them."""
    lifted = {key: None for key in ("max_pending", "max_pending_per_user") if tenant.get(key) == 0}
    return without(tenant, *ignored) | lifted


def raised_policy(recorded: dict[str, Any]) -> dict[str, Any]:
    return recorded | {key: new for key, (old, new) in RAISED_DEFAULTS.items() if recorded.get(key) == old}


def check_site_files(cluster: StoredCluster, fixtures: Path) -> None:
    """Both released files must still describe this cluster, and an export must keep every line."""
    # An export spells out every limit, and the fixtures leave this one of RAISED_DEFAULTS unset.
    export = cluster.dir / "site-export.toml"
    for file in (cluster.dir / "released-site.toml", export):
        text = read_fixture(fixtures / file.name.removeprefix("released-"))
        # The cluster keeps this list until it rises to the latest level, but a file can no longer state it.
        text = re.sub(r"(?m)^direct-members = .*\n", "", text)
        file.write_text(text.replace('upload-keep = "7d"', 'upload-keep = "30d"'))
        expect(f"changes of {file.name}", [], cluster.json("site", "diff", file))
    recorded = set(export.read_text().splitlines())
    expect("lines missing in the export", set(), recorded - set(cluster.invoke("site", "export").splitlines()))


def service_address(work: Path) -> str:
    return urlsplit(read_fixture(work / "r1/data/service-url").strip()).netloc


def check_service_token(cluster: StoredCluster, fixtures: Path, other_service: str) -> None:
    """The token of the service `model` admits its holder to that service only."""
    address = service_address(cluster.dir)
    token = {"Authorization": f"Bearer {read_fixture(fixtures / 'service-token.txt').strip()}"}

    def get(service: str, headers: dict[str, str]) -> tuple[int, str]:
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", f"/{service}/", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    expect("the service's response", (200, read_fixture(fixtures / "service-output.txt")), get("model", token))
    expect("status without a token", 401, get("model", {})[0])
    expect("status of another service", 401, get(other_service, token)[0])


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


def is_in_request(location: str) -> bool:
    """Of the components, only the two bodies that change settings are known never to be responses."""
    return " body " in location or location.startswith(("TenantChange.", "PolicyChange."))


def openapi_breaks(released: Any, current: Any) -> Iterator[str]:
    """Additions and wider request bounds are compatible. Any other difference is a break, unless it is listed."""
    contract = openapi_contract(current)
    for at, old in sorted(openapi_contract(released).items()):
        new, wider = contract.get(at), BOUNDS.get(at.split()[-1])
        is_widened = (old, new) in WIDER_PATTERNS or (wider is not None and new is not None and wider(old, new) == new)
        # Release 0.2.0 has no schema for downloads.
        is_download = at.endswith("octet-stream type") and new == ["string"]
        gains_null = at.endswith(" type") and new == sorted([*old, "null"])
        is_widened |= gains_null and (is_in_request(at) or at.endswith(NOW_NULLABLE))
        is_removed = new is None and REMOVED_FIELDS.search(at)
        is_never_null = at.endswith(NEVER_NULL) and new == [kind for kind in old if kind != "null"]
        requires_less = at in NOW_OPTIONAL or (at.endswith(" required") and new is not None and set(new) <= set(old))
        if new != old and not (is_widened or is_download or is_removed or is_never_null or requires_less):
            yield f"OpenAPI: {at} is {'missing' if new is None else new}, expected {old}"


def check_openapi(cluster: StoredCluster, fixtures: Path) -> None:
    released = json.loads(read_fixture(fixtures / "openapi.json.xz"))
    fail_on(openapi_breaks(released, json.loads(cluster.http_get("/openapi.json"))))


def check_metrics(cluster: StoredCluster, fixtures: Path) -> None:
    recorded = dict(line.split() for line in read_fixture(fixtures / "metrics.txt").splitlines())
    text = cluster.http_get("/metrics") + cluster.http_get("/metrics/gpus")
    expect("metrics", recorded, dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE)))


def unpack(archive: Path, destination: Path) -> None:
    with tarfile.open(archive) as tar:
        for member in tar:
            # A user namespace maps no other owner.
            member.uid = member.gid = 0
        # Extraction filters are missing in early patch releases of Python 3.10 and 3.11.
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)
        tar.extractall(destination, numeric_owner=True)


def restore_backup(binary: Path, work: Path) -> None:
    """Restores the unpacked backup into the directory that `StoredCluster` serves."""
    command = [str(binary), "backup", "restore", "copy", "--dir", "r1/data"]
    restore = subprocess.run(command, cwd=work, env={}, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if restore.returncode != 0:
        raise Failure(f"backup restore: {restore.stderr}")


def prepare_namespaces(work: Path) -> None:
    """Brings up loopback, hides the host's cgroups and Slurm, and simulates a reboot."""
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    subprocess.run(["mount", "-nr", "-t", "tmpfs", "none", "/sys/fs/cgroup"], check=True)
    # A stored batch script would find it before Ares's.
    if Path("/usr/bin/srun").is_file() and not Path("/usr/bin/srun").is_symlink():
        subprocess.run(["mount", "-n", "--bind", "/dev/null", "/usr/bin/srun"], check=True)
    (work / "boot_id").write_text(f"{uuid.uuid4()}\n")
    subprocess.run(["mount", "-n", "--bind", work / "boot_id", "/proc/sys/kernel/random/boot_id"], check=True)


def run_checks(checks: dict[str, Check], binary: Path, fixtures: Path, work: Path) -> int:
    status = 0
    for name, check in checks.items():
        unpack(fixtures / f"{name}.tar.xz", work / name)
        try:
            check(binary, fixtures, work / name)
        except (Failure, OSError, subprocess.SubprocessError) as error:
            status = 1
            print(f"FAILED: {name}: {error}")
            for log in sorted((work / name).rglob("[a-z]*.log")):
                print(f"End of {log.relative_to(work)}:", *log.read_text().splitlines()[-5:], sep="\n  ")
    return status


def run_isolated(binary: Path, fixtures: Path) -> int:
    """Runs the script again as PID 1 of new namespaces, which end with this process even if it is killed."""
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    # Only a privileged root can do without a user namespace.
    for prefix in (unshare, [*unshare, "--map-root-user"]):
        probe = subprocess.run([*prefix, "true"], capture_output=True, text=True)
        if probe.returncode == 0:
            signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
            with tempfile.TemporaryDirectory() as work:
                command = [*prefix, *own_command(), "--isolated", work]
                return subprocess.call(command, stdin=subprocess.DEVNULL)
    print(f"SKIPPED: the checks of {fixtures} need network, PID and mount namespaces: {probe.stderr.strip()}")
    return 0


def main(description: str, checks: dict[str, Check]) -> int:
    """Runs each check on the archive of its name."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("binary", type=Path, help="the new ares binary")
    parser.add_argument("fixtures", type=Path, help="a release's directory of fixtures for this level")
    parser.add_argument("--isolated", type=Path, dest="work", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.binary.is_file() or not args.fixtures.is_dir():
        parser.error(f"{args.binary} must be a file, and {args.fixtures} a directory")
    if args.work is None:
        return run_isolated(args.binary.resolve(), args.fixtures.resolve())
    if os.getpid() != 1:
        parser.error("--isolated is for internal use")
    prepare_namespaces(args.work)
    return run_checks(checks, args.binary, args.fixtures, args.work)
