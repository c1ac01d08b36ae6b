"""Runs every command of the distributed training guide with the real frameworks and a fake CUDA.

Checks the devices, world size and port that each framework chooses. Needs root.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Literal

from harness import REPO, Cluster, find_binary, namespaces
from harness.programs import own_command

from .two_nodes import TwoNodes

HERE = Path(__file__).resolve().parent
GUIDE = REPO / "docs/guide/distributed-training.md"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPO / "target"))
NODE_GPUS = 8
TORCH_DEFAULT_PORT = 29500
RAY_DEFAULT_PORT = 6379
# These hold no command that starts a framework. The tests of the Slurm commands run the second.
OTHER_BLOCKS = ("python", "sh rollout-servers")


@dataclass(frozen=True)
class Case:
    name: str
    probe: str
    world_size: int
    # GPUs per node. This replaces each 8 in the command.
    gpus: int = 2
    devices_per_process: int = 1
    # The job's MASTER_PORT, a free port that the framework picks, a fixed one, or none.
    port: Literal["job", "free"] | int | None = "job"
    # Why a stub runs instead of the real framework.
    exemption: str = ""


# One case for each command under a heading, in the guide's order.
CASES = {
    "Distributed training": [Case("torch-ranks", "torch", 4)],
    "PyTorch DDP and FSDP": [
        Case("torchrun-standalone", "torch", 2, port="free"),
        Case("torchrun-nodes", "torch", 2, gpus=1),
        Case("torchrun-c10d", "torch", 2, gpus=1, port="free"),
    ],
    "Lightning": [
        Case("lightning-ranks", "lightning", 2),
        Case("lightning-nodes", "lightning", 4),
        Case("lightning-launcher", "lightning", 2),
    ],
    "DeepSpeed": [
        Case("deepspeed-ranks", "deepspeed", 2),
        Case("deepspeed-nodes", "deepspeed", 2, gpus=1),
        Case("deepspeed-launcher", "deepspeed", 2),
    ],
    "Hugging Face Trainer": [
        Case("trainer-ranks", "trainer", 2),
        Case("trainer-auto", "trainer", 1, gpus=4, devices_per_process=4, port=None),
    ],
    "Accelerate": [Case("accelerate-nodes", "trainer", 2, gpus=1)],
    "JAX": [Case("jax", "jax", 2, devices_per_process=2)],
    "MPI": [Case("mpi", "mpi", 2, port=None)],
    "Ray": [Case("ray-local", "ray", 2, port="free"), Case("ray-nodes", "ray", 2, gpus=1)],
    "vLLM": [Case("vllm", "vllm", 1, devices_per_process=2, port=None, exemption="it needs CUDA kernels and a model")],
}

JOB_VARIABLES = {
    "GLOO_SOCKET_IFNAME": "eth0",
    "HF_HUB_OFFLINE": "1",
    "JAX_PLATFORMS": "cpu",
    "OMP_NUM_THREADS": "1",
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "RAY_USAGE_STATS_ENABLED": "0",
}


def read_guide() -> dict[Case, str]:
    """Pairs each command with its case, and exits if either lacks the other."""
    sections: dict[str, list[str]] = {heading: [] for heading in CASES}
    heading, language = "", None
    for line in map(str.strip, re.sub(r"\\\n *", "", GUIDE.read_text()).splitlines()):
        if line.startswith("```"):
            language = line[3:] if language is None else None
        elif language is None and line.startswith("#"):
            heading = line.lstrip("# ")
        elif language not in (None, *OTHER_BLOCKS) and line and not line.startswith("#"):
            sections.setdefault(heading, []).append(line)
    commands: dict[Case, str] = {}
    for heading, lines in sections.items():
        cases = CASES.get(heading, [])
        if len(cases) != len(lines):
            sys.exit(f"FAILED: the guide has {len(lines)} commands under {heading!r}, but CASES has {len(cases)}.")
        commands.update(zip(cases, lines, strict=True))
    return commands


def occupy_all_but(cluster: Cluster, count: int) -> tuple[str, dict[tuple[str, str], str]]:
    """Starts a job on the other GPUs. Returns its ID, and the free GPUs' UUIDs by node and either form of GPU ID."""
    job = cluster.ares("submit", "--nodes=2", f"--gpus-per-node={NODE_GPUS - count}", "--", "sleep", "infinity")
    cluster.until("the other GPUs are taken", lambda: cluster.json("show", job)["state"] == "RUNNING")
    free = [(name, gpu) for name, node in cluster.nodes().items() for gpu in node["gpus"] if str(gpu["job"]) != job]
    return job, {(node, str(gpu[key])): gpu["uuid"] for node, gpu in free for key in ("slot", "uuid")}


def verify(case: Case, reports: list[dict[str, Any]], allocated: dict[tuple[str, str], str]) -> None:
    assert sorted(report["rank"] for report in reports) == list(range(case.world_size)), "wrong ranks"
    used = [allocated.get((report["node"], device)) for report in reports for device in report["devices"]]
    assert None not in used, "a process uses another job's GPU"
    assert len(set(used)) == len(used), "two processes use the same GPU"
    for report in reports:
        assert report["world_size"] == case.world_size, f"the world size is not {case.world_size}"
        assert len(report["devices"]) == case.devices_per_process, f"not {case.devices_per_process} GPUs per process"
        if case.port == "free":
            assert report["port"] not in (None, TORCH_DEFAULT_PORT, RAY_DEFAULT_PORT), "the port is a shared default"
        else:
            assert report["port"] == (report["job_port"] if case.port == "job" else case.port), "wrong port"


def run(cluster: Cluster, case: Case, command: str, directory: Path) -> bool:
    shutil.copytree(HERE / "job", directory)
    shutil.copy(REPO / "examples/ray/with-ray.sh", directory)
    os.chdir(directory)
    if "with-ray.sh" in command:
        shutil.copy(REPO / "examples/ray/ares.toml", directory)
    else:
        cluster.ares("init")
    Path("program").symlink_to("train.py")
    reports = Path("reports.jsonl")
    reports.touch()
    variables = {**JOB_VARIABLES, "PROBE": case.probe, "PYTHONPATH": directory, "HOME": directory}
    variables["RAY_TMPDIR"] = directory.parent
    options = ["--chdir=.", "--retries=0", "--time-limit=5m", *(f"--env={k}={v}" for k, v in variables.items())]
    command = re.sub(r"\b8\b", str(case.gpus), command)
    submit = command.replace("ares submit", f"ares submit {shlex.join(options)}", 1)
    if case.exemption:
        submit = re.sub(r" -- \S+", " -- ./program", submit, count=1)

    started = time.monotonic()
    neighbour, allocated = occupy_all_but(cluster, case.gpus)
    script = f'job=$({submit}\n) || exit; ares wait "$job" || {{ ares logs --all-ranks "$job"; exit 1; }}'
    job = subprocess.run(
        ["bash", "-c", script], env=cluster.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    cluster.ares("cancel", neighbour)
    try:
        assert job.returncode == 0, "the job did not succeed"
        verify(case, [json.loads(line) for line in reports.read_text().splitlines()], allocated)
    except AssertionError as error:
        print(f"FAILED: {case.name}: {error}\n$ {command}\n{job.stdout}{reports.read_text()}", flush=True)
        return False
    note = f", with a stub because {case.exemption}" if case.exemption else ""
    print(f"ok: {case.name} in {time.monotonic() - started:.0f} s{note}", flush=True)
    return True


def run_all(commands: dict[Case, str], ares: Path, venv: Path, work: Path) -> bool:
    (work / "bin").mkdir()
    (work / "bin/ares").symlink_to(ares)
    path = f"{work}/bin:{venv}/bin:{os.environ['PATH']}"
    env = {"PATH": path, "HOME": str(work), "VIRTUAL_ENV": str(venv), "RAY_AUTH_TOKEN": os.urandom(32).hex()}
    os.chdir(work)
    with TwoNodes(work, work / "bin/ares", env) as cluster:
        passed = sum(run(cluster, case, command, work / case.name) for case, command in commands.items())
    print(f"{passed} of {len(commands)} commands passed.")
    return passed == len(commands)


def install(venv: Path) -> bool:
    """Installs whatever an earlier run has not."""
    pip = [f"{venv}/bin/pip", "--quiet", "--disable-pip-version-check", "--retries=2"]
    steps = [[sys.executable, "-m", "venv", str(venv)], [*pip, "install", "-r", f"{HERE}/requirements.txt"]]
    return all(subprocess.call(step, env={**os.environ, "DS_BUILD_OPS": "0"}) == 0 for step in steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=["*"], help="names or patterns, such as 'torchrun-*'")
    parser.add_argument("--list", action="store_true", help="only list the cases and their commands")
    parser.add_argument("--venv", type=Path, help="use this environment instead of installing target/frameworks")
    parser.add_argument("--ares", type=Path, default=find_binary(), help="binary")
    parser.add_argument("--work", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    guide = read_guide()
    commands: dict[Case, str] = {}
    for pattern in args.cases:
        matches = {case: command for case, command in guide.items() if fnmatch(case.name, pattern)}
        commands |= matches or parser.error(f"no case matches {pattern!r}; see --list")
    venv = (args.venv or TARGET / "frameworks").absolute()

    if args.list:
        print("\n".join(f"{case.name:20} {command}" for case, command in commands.items()))
    elif args.work:
        if not shutil.which("mpirun", path=f"{venv}/bin:{os.environ['PATH']}"):
            commands = {case: command for case, command in commands.items() if case.probe != "mpi"}
            print("SKIPPED: the MPI command, which needs mpirun.")
        sys.exit(0 if run_all(commands, args.ares.resolve(strict=True), venv, args.work) else 1)
    elif not namespaces.are_available():
        print("SKIPPED: the frameworks test, which needs root, ip and network namespaces.")
    elif not args.venv and not install(venv):
        print("SKIPPED: the frameworks test, which needs python3 with venv, and PyPI.")
    else:
        # Ray's socket paths must fit in 107 bytes.
        with tempfile.TemporaryDirectory(dir="/tmp") as work:
            sys.exit(subprocess.call([*namespaces.UNSHARE, *own_command(), f"--work={work}"]))
