"""The acceptance test's checks of each node's real GPUs, which run as jobs. See docs/reference/acceptance-test.md."""

import json
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import Client, Failure, require, until

DOCTOR_CHECKS = ("driver", "fabric-manager", "device-permissions", "persistence-mode", "compute-mode")
# Its arguments are the `ares` binary and the directory for the results. The self-test decides the exit code.
SURVEY = """
cd "$2" || exit
"$1" doctor -o json >doctor.json
"$1" topology -o json >topology.json
nvidia-smi topo -m >matrix.txt
exec "$1" gpu test --record driver.json >self-test.txt 2>&1
"""
LIST_GPUS = 'env -u CUDA_VISIBLE_DEVICES nvidia-smi -L >"$2/visible.txt"'


@dataclass(frozen=True)
class GpuGroup:
    """A node's whole GPUs of one type, or one of its MIG slices."""

    cluster: Client
    options: Sequence[str]
    node: dict[str, Any]
    gpu_type: str
    count: int
    dir: Path

    def run_job(self, gpus: int, script: str) -> bool:
        """Returns whether the script succeeded."""
        place = [f"--nodelist={self.node['name']}", f"--gpu-type={self.gpu_type}", f"--gpus-per-node={gpus}"]
        command = ["sh", "-c", script, "sh", self.cluster.binary, str(self.dir)]
        limits = ["--nodes=1", "--retries=0", "--time-limit=10m"]
        job = self.cluster.ares("submit", *place, *limits, *self.options, "--", *command)
        try:
            until(f"job {job} ends", lambda: self.cluster.json("show", job)["ended"], interval=1)
        except Failure:
            self.cluster.ares("cancel", job)
            raise
        return bool(self.cluster.json("show", job)["state"] == "SUCCEEDED")

    def read(self, name: str) -> Any:
        try:
            return json.loads((self.dir / name).read_text())
        except (OSError, ValueError) as error:
            raise Failure(f"cannot read {self.dir / name}: {error}") from error

    def check_health(self) -> None:
        faulty = [f"GPU {gpu['slot']} is {gpu['health']}" for gpu in self.node["gpus"] if gpu["health"] != "OK"]
        require(not faulty, f"{', '.join(faulty)}: see ares node health")

    def check_self_test(self) -> None:
        require(self.run_job(self.count, SURVEY), f"ares gpu test failed: see {self.dir / 'self-test.txt'}")

    def check_doctor(self) -> None:
        findings = [self.read("doctor.json")["checks"][name] for name in DOCTOR_CHECKS]
        problems = [f"{finding['detail']} ({finding['fix']})" for finding in findings if finding["fix"]]
        require(not problems, "; ".join(problems))

    def check_nvlinks(self) -> None:
        matrix = self.read("topology.json")["topology"]["nvlinks"]
        found = [[a, b, links] for a, row in enumerate(matrix) for b, links in enumerate(row) if a < b and links]
        expected = self.cluster.json("topology", f"--file={self.dir / 'matrix.txt'}")["nvlink_pairs"]
        require(found == expected, f"Ares finds {found}, and nvidia-smi {expected}")

    def check_isolation(self) -> None:
        require(self.run_job(1, LIST_GPUS), "nvidia-smi -L failed in a job")
        visible = sum(line.startswith("GPU ") for line in (self.dir / "visible.txt").read_text().splitlines())
        require(visible == 1, f"a job with one GPU can open {visible}")

    def check(self) -> list[str]:
        """Returns "ok" or "FAIL" for each check that ran."""
        self.dir.mkdir(parents=True)
        checks = {
            "health": self.check_health,
            "self-test": self.check_self_test,
            "doctor": self.check_doctor,
            "nvlinks": self.check_nvlinks,
            "isolation": self.check_isolation,
        }
        results = []
        for name, check in checks.items():
            try:
                check()
                print(f"ok: {self.dir.name}, {name}", flush=True)
                results.append("ok")
            except Failure as failure:
                print(f"FAIL: {self.dir.name}, {name}: {failure}", flush=True)
                results.append("FAIL")
                # The job for all of the node's GPUs would never start.
                if name == "health":
                    break
        return results


def run(cluster: Client, options: Sequence[str], directory: Path) -> list[str]:
    """Checks all nodes with NVIDIA GPUs in parallel, and keeps what their drivers answered in the directory."""
    groups = []
    for node in cluster.json("nodes"):
        nvidia = [gpu for gpu in node["gpus"] if not node["simulated"] and not is_amd(gpu["type"])]
        slices = {gpu["type"] for gpu in nvidia if gpu["uuid"].startswith("MIG-")}
        for gpu_type, count in Counter(gpu["type"] for gpu in nvidia).items():
            results = directory / f"{node['name']}-{gpu_type}"
            groups.append(GpuGroup(cluster, options, node, gpu_type, 1 if gpu_type in slices else count, results))
    if not groups:
        print("SKIPPED: the GPU checks, which need NVIDIA GPUs")
        return []
    with ThreadPoolExecutor(max_workers=32) as pool:
        outcomes = [outcome for of_group in pool.map(GpuGroup.check, groups) for outcome in of_group]
    print(f"The drivers' answers are in {directory}\n", flush=True)
    return outcomes


def is_amd(gpu_type: str) -> bool:
    return gpu_type.startswith(("mi", "gfx"))
