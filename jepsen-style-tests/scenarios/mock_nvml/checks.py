"""What must hold on the mock. The expected values come from its profile."""

import itertools
import uuid
from dataclasses import dataclass
from typing import Any

from harness import require

from . import containers
from .machine import CONFIG_DIR, Machine
from .testbed import NODE, Testbed

XID_DOUBLE_BIT_ERROR = 48


def require_equal(what: str, found: object, expected: object) -> None:
    require(found == expected, f"{what}: found {found}, expected {expected}")


def discovery(bed: Testbed) -> None:
    machine = bed.machine
    memory = machine.defaults["memory"]
    usable_mib = (memory["total_bytes"] - memory["reserved_bytes"]) >> 20
    survey = bed.json("topology")
    require_equal("driver", survey["inventory"]["driver"], machine.config["system"]["driver_version"])
    require_equal("notes", survey["inventory"]["notes"], [])
    require_equal("GPUs", [gpu["uuid"] for gpu in survey["inventory"]["gpus"]], machine.uuids)
    for found, configured in zip(survey["inventory"]["gpus"], machine.gpus, strict=True):
        expected = {
            "name": machine.defaults["name"],
            "minor": configured["minor_number"],
            "bus_id": configured["pci"]["bus_id"].lower(),
            "compute_capability": "{major}.{minor}".format(**machine.defaults["compute_capability"]),
            "memory_mib": usable_mib,
        }
        require_equal(found["uuid"], {key: found[key] for key in expected}, expected)

    nvlink = machine.config.get("nvlink", {})
    links = nvlink["links_per_gpu"] if "switches" in nvlink else 0
    pairs = itertools.permutations(range(len(machine.gpus)), 2)
    require_equal("NVLinks between two GPUs", {survey["topology"]["nvlinks"][a][b] for a, b in pairs}, {links})

    registered = {name: (gpu["mem_mib"], gpu["health"]) for name, gpu in bed.gpus().items()}
    require_equal("registered GPUs", registered, dict.fromkeys(machine.uuids, (usable_mib, "OK")))
    fabric = machine.defaults.get("fabric")
    spans_nodes = fabric and uuid.UUID(fabric["cluster_uuid"]).int != 0
    domain = f"{fabric['cluster_uuid']}.{fabric['clique_id']}" if spans_nodes else None
    require_equal("the label nvlink", bed.node()["labels"].get("nvlink"), domain)


def require_isolated(bed: Testbed, count: int, *options: str) -> Any:
    """Runs a job with that many GPUs, which must be able to open those and no others. Returns its report."""
    report = bed.probe(f"--gpus={count}", *options)
    require_equal("GPUs of the job", len(set(report["given"]) & set(bed.machine.uuids)), count)
    require_equal("files that it may open", set(report["open"]), bed.machine.files_of(report["given"]))
    return report


def device_filter(bed: Testbed) -> None:
    taken = bed.await_attempt(bed.start_sleeper(), 1)
    for count in (0, 1, len(bed.machine.gpus) - 1):
        require(taken not in require_isolated(bed, count)["given"], f"two jobs have {taken}")
    bed.end_jobs()


def container(bed: Testbed) -> None:
    bed.until("the node runs containers", lambda: bed.node()["labels"].get("containers") == bed.engine)
    mounts = [f"--mount={path}:{path}:ro" for path in (containers.STANDARD_LIBRARY, CONFIG_DIR)]
    for count in (0, 2):
        report = require_isolated(bed, count, f"--image={containers.IMAGE}", *mounts)
        require(report["in_image"], "the job ran outside its image")
        # Only the toolkit can have brought the library. Unlike the driver, the mock lists GPUs that it cannot open.
        require_equal("GPUs that NVML lists in the container", report["listed"], bed.machine.uuids)


def transient_conditions(bed: Testbed) -> None:
    machine = bed.machine
    # The process exists, and belongs to no job.
    process = {"pid": bed.processes["replica"].pid, "type": "C", "name": "trainer", "used_memory_mib": 4096}
    conditions: dict[str, Any] = {"IN_USE": {"processes": [process]}}
    # Older GPUs retire pages instead.
    if machine.defaults["compute_capability"]["major"] >= 8:
        conditions["REMAP_PENDING"] = {"remapped_rows": {"pending": True}}
    if "fabric" in machine.defaults:
        conditions["NO_FABRIC"] = {"fabric": {"state": "not_started"}}
    codes = dict(zip(machine.uuids, conditions, strict=False))
    machine.inject({name: conditions[code] for name, code in codes.items()})

    bed.until(f"{codes} are out of service", lambda: bed.out_of_service().keys() == codes.keys())
    for name, gpu in bed.out_of_service().items():
        require(codes[name] in gpu["reason"], f"expected {codes[name]}: {gpu}")
    healthy = set(machine.uuids) - codes.keys()
    require_equal("GPUs of the job", set(require_isolated(bed, len(healthy))["given"]), healthy)

    machine.inject({})
    bed.until("all GPUs are back", lambda: not bed.out_of_service())
    require_isolated(bed, len(machine.gpus))


def lost_gpu(bed: Testbed) -> None:
    victim = bed.start_sleeper()
    lost = bed.await_attempt(victim, 1)
    bystander = bed.start_sleeper()
    kept = bed.await_attempt(bystander, 1)
    bed.machine.inject({lost: {"failure": {"mode": "fallen_off_bus"}}})
    require(bed.await_attempt(victim, 2) != lost, "the job restarted on the lost GPU")
    require_equal("out of service", {name: gpu["health"] for name, gpu in bed.out_of_service().items()}, {lost: "GONE"})
    require_equal("the other job's GPU", bed.await_attempt(bystander, 1), kept)


def memory_error(bed: Testbed) -> None:
    job = bed.start_sleeper()
    faulty = bed.await_attempt(job, 1)
    bed.machine.inject({faulty: {"failure": {"mode": "ecc_uncorrectable", "xid": {"code": XID_DOUBLE_BIT_ERROR}}}})
    bed.until("the GPU is quarantined", lambda: bed.gpus()[faulty]["health"] == "QUARANTINED")
    # The mock also reports that no spare rows are left. That quarantines the GPU too, but only the XID stops its job.
    bed.until("the job waits again", lambda: bed.json("show", str(job))["state"] == "PENDING")
    bed.machine.inject({})
    bed.ares("gpu", "release", f"{NODE}:0")
    bed.await_attempt(job, 2)


@dataclass
class Slice:
    profile: str
    memory_mib: int
    files: set[str]


def partition(machine: Machine) -> list[Slice]:
    """Divides the first GPU into two slices of different sizes."""
    rows = [next(row for row in machine.mig_profiles if row["nvml_profile"] == it) for it in ("3_SLICE", "1_SLICE")]
    files = machine.partition_first_gpu([row["name"] for row in rows])
    return [Slice(row["name"], row["memory_mb"], own) for row, own in zip(rows, files, strict=True)]


def mig(bed: Testbed, slices: list[Slice]) -> None:
    board, *whole = bed.machine.uuids
    gpus = bed.gpus()
    require_equal("whole GPUs", [name for name in gpus if not name.startswith("MIG-")], whole)
    require_equal("GPUs and slices", len(gpus), len(whole) + len(slices))
    for expected in slices:
        found = [gpu for gpu in gpus.values() if gpu["type"].endswith(f"-{expected.profile}")]
        require_equal(f"memory of {expected.profile}", [gpu["mem_mib"] for gpu in found], [expected.memory_mib])
        report = bed.probe("--gpus=1", f"--gpu-type={found[0]['type']}")
        require_equal("the job's slice", report["given"], [found[0]["uuid"]])
        require_equal("files that it may open", set(report["open"]), bed.machine.files_of([board]) | expected.files)
    # A job that names no type gets no slice.
    require_isolated(bed, len(whole))
