"""Runs an agent, jobs, faults, MIG and a GPU container on each machine profile of NVIDIA's mock NVML.

The mock is pkg/gpu/mocknvml of NVIDIA/k8s-test-infra. ARES_TEST_MOCK_NVML names its library, and its folder `configs`
must be beside that file. Needs root and PyYAML. The container needs podman or Docker, and the programs of the NVIDIA
Container Toolkit on PATH.
"""

import argparse
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import find_binary, namespaces
from harness.programs import own_command

from . import checks, containers
from .machine import Machine, find_profiles
from .testbed import Testbed


def check_profile(directory: Path, library: Path, profile: Path, engine: str) -> None:
    machine = Machine(directory, library, profile)
    missing = [name for name in containers.PROGRAMS[engine] if not shutil.which(name)]
    with Testbed(directory / "whole", find_binary(), machine, "off" if missing else engine) as bed:
        bed.check(checks.discovery)
        bed.check(checks.device_filter)
        if missing:
            print(f"SKIPPED: a GPU container on the mock NVML, which needs {', '.join(missing)}")
        else:
            bed.check(checks.container)
        bed.check(checks.transient_conditions)
        bed.check(checks.lost_gpu)

    # The mock gives an XID to any listener, whichever GPU that has subscribed to.
    machine.inject({})
    machine.keep_first_gpu()
    with Testbed(directory / "single", find_binary(), machine) as bed:
        bed.check(checks.memory_error)

    machine.inject({})
    if machine.mig_profiles:
        slices = checks.partition(machine)
        with Testbed(directory / "mig", find_binary(), machine) as bed:
            checks.mig(bed, slices)
            print("ok      mig")


def missing_requirement(library: str | None) -> str | None:
    if not library:
        return "ARES_TEST_MOCK_NVML, the path of its library"
    if not importlib.util.find_spec("yaml"):
        return "PyYAML"
    if not namespaces.are_available():
        return "root and iproute2"
    if len(os.sched_getaffinity(0)) < 2:
        return "two cores, for two jobs at once"
    if Path("/dev/nvidiactl").exists():
        return "a machine without NVIDIA's real driver"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("profiles", nargs="*", metavar="PROFILE", help="such as h100; by default, all")
    parser.add_argument("--engine", choices=containers.PROGRAMS, default="podman")
    parser.add_argument("--in-namespaces", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    variable = os.environ.get("ARES_TEST_MOCK_NVML", "")
    library = Path(variable).absolute()
    os.umask(0o022)
    if args.in_namespaces:
        directory, profile = args.in_namespaces
        check_profile(directory, library, profile, args.engine)
        return 0
    if missing := missing_requirement(variable):
        print(f"SKIPPED: the test on NVIDIA's mock NVML, which needs {missing}")
        return 0
    profiles = find_profiles(library.with_name("configs"))
    if not library.is_file() or not profiles:
        parser.error(f"{library} must be the mock's library, with its profiles in {library.with_name('configs')}")
    if unknown := set(args.profiles) - set(profiles):
        parser.error(f"the mock has no profile {', '.join(sorted(unknown))}; it has {', '.join(profiles)}")

    failed = []
    for name in args.profiles or profiles:
        print(f"== {name}", flush=True)
        with tempfile.TemporaryDirectory() as temporary:
            options = ["--in-namespaces", temporary, str(profiles[name])]
            command = [*namespaces.UNSHARE, *namespaces.INIT, *own_command(), *options]
            if subprocess.call(command, env=os.environ | {"PYTHONUNBUFFERED": "1"}) != 0:
                failed.append(name)
    if failed:
        print(f"FAILED: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0
