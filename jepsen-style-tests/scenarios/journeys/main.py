"""Does the everyday tasks of a researcher, a service owner and an operator on one busy cluster.

Runs ARES_BIN, or else the debug build. Needs root, iproute2 and /usr/bin/python3; some steps also need PyPI.
The journey with Lightning needs a conda environment that has it, in ARES_TRAINING_ENV.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness import REPO, Failure, find_binary, namespaces, require
from harness.programs import own_command

from . import lightning_user, researcher, service_owner, site_operator
from .lab import ENVIRONMENT, HERE, ROOT, TOOLS, Lab, Skipped, equal

# The operator comes last, because she ends by restoring the cluster from a backup.
JOURNEYS = {
    "researcher": researcher.JOURNEY,
    "lightning": lightning_user.JOURNEY,
    "service": service_owner.JOURNEY,
    "operator": site_operator.JOURNEY,
}
STEPS = {f"{journey}/{name}": step for journey, it in JOURNEYS.items() for name, step in it.steps.items()}
PACKAGES = ("cloudpickle>=3,<4", "uv>=0.9,<1")


def report(name: str, action: Callable[[], None]) -> bool:
    start = time.monotonic()
    try:
        action()
    except Skipped as reason:
        print(f"SKIPPED: {name}, which needs {reason}", flush=True)
    except Exception:
        print(f"FAIL {name} ({time.monotonic() - start:.0f} s)\n{traceback.format_exc()}", flush=True)
        return False
    else:
        print(f"PASS {name} ({time.monotonic() - start:.0f} s)", flush=True)
    return True


def check_background(lab: Lab) -> None:
    """No task of the other users has failed, as it does if it finds another one on its GPUs."""
    lab.await_full_queue()
    tasks = lab.root.json("history --name background")
    require(tasks, "no background task has ended")
    equal([it for it in tasks if it["state"] != "SUCCEEDED"], [], "background tasks that did not succeed")
    equal([it["broken"] for it in lab.root.json("verify") if it["broken"]], [], "broken invariants")


def run_steps(names: list[str]) -> int:
    lab = Lab()

    def run(name: str) -> None:
        try:
            STEPS[name](lab)
        finally:
            lab.tidy()

    if not report("cluster/start", lab.start):
        return 1
    failed = []
    for name in names:
        try:
            lab.await_full_queue()
        except Failure as failure:
            print(f"FAIL cluster/background: {failure}. The steps from {name} on were not run.")
            return 1
        if not report(name, partial(run, name)):
            failed.append(name)
    if not report("cluster/background", lambda: check_background(lab)):
        failed.append("cluster/background")
    print(f"FAILED: {' '.join(failed)}" if failed else "No step failed.")
    return 1 if failed else 0


def enter(work: Path, binary: Path) -> None:
    """Makes the binary and `work` readable for every account. Simulated nodes must leave the host's cgroups alone."""
    script = f"""mount -t tmpfs -o mode=755 none /run; mkdir /run/bin {ROOT}; mount --bind "$1" {ROOT}
        install "$2" /run/bin/ares; mount -r -t tmpfs none /sys/fs/cgroup; mkdir "$1/tmp"; chmod 1777 "$1/tmp"
        [ -z "$3" ] || {{ mkdir {ENVIRONMENT}; mount --bind -r "$3" {ENVIRONMENT}; }}
        mount --bind "$1/tmp" /tmp; ip link set lo up"""
    subprocess.run(["sh", "-ec", script, "sh", work, binary, os.environ.get("ARES_TRAINING_ENV", "")], check=True)


def install_tools(tools: Path) -> None:
    shutil.copytree(HERE / "programs", tools / "programs")
    shutil.copytree(REPO / "examples/digits", tools / "digits")
    shutil.copytree(REPO / "examples/lightning", tools / "lightning-example")
    shutil.copytree(REPO / "python/src/ares", tools / "ares")
    # Without PyPI, the steps that need these are skipped.
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--retries=2"]
    subprocess.run([*pip, f"--target={tools}", *PACKAGES], env={**os.environ, "PIP_ROOT_USER_ACTION": "ignore"})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="JOURNEY[/STEP]", help="run only these")
    parser.add_argument("--list", action="store_true", help="print the steps")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    for name in set(args.names) - {*JOURNEYS, *STEPS}:
        parser.error(f"there is no journey or step {name}: see --list")
    names = [name for name in STEPS if not args.names or {name, name.partition("/")[0]} & set(args.names)]
    if args.list:
        print(*names, sep="\n")
        return 0

    os.umask(0o022)
    binary = find_binary()
    if args.inside:
        # This process is init, so all others end with it.
        enter(args.inside, binary)
        return run_steps(names)
    if not binary.is_file():
        parser.error(f"{binary} does not exist: build it, or set ARES_BIN")
    if os.geteuid() or not namespaces.are_available():
        print("SKIPPED: ALL journeys. Their accounts and small disks need root, iproute2 and namespaces")
        return 0

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    work = Path(tempfile.mkdtemp(prefix="ares-journeys-"))
    # Only the namespace can reach the inner directory, which is open to all.
    install_tools(work / "lab" / TOOLS.name)
    code = subprocess.run([*namespaces.UNSHARE, *own_command(), f"--inside={work}/lab"]).returncode
    if code:
        print(f"The daemons' logs and the users' files are in {work}/lab")
    else:
        shutil.rmtree(work)
    return code
