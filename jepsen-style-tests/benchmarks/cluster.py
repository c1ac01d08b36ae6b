"""A cluster to measure, and what processes use."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import harness
from harness.processes import cpu_seconds, resident_kib

ARES = str(harness.find_binary("release"))
AGENTS = 3


def say(**figure: object) -> None:
    print(json.dumps(figure), flush=True)


def example(name: str) -> Path:
    """A program beside the binary, or else of the release build."""
    beside = Path(ARES).parent / "examples" / name
    path = beside if beside.exists() else harness.REPO / "target/release/examples" / name
    if not path.exists():
        build = f"cargo build --release --workspace --exclude workspace-hack --bin ares --example {name}"
        sys.exit(f"{path} is missing: {build}")
    return path


def rss_kib(process: "subprocess.Popen[bytes]") -> int:
    return resident_kib(process.pid)


def cpu_s(process: "subprocess.Popen[bytes]") -> float:
    return cpu_seconds(process.pid)


class Cluster(harness.Cluster):
    """Replicas, and agents with simulated GPUs."""

    # Some figures time a wait.
    interval = 0.02

    def __init__(self, replicas: int = 3, agents: int = AGENTS, is_secure: bool = False, binary: str = ARES) -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="ares-figures-")), binary, dict(os.environ))
        self.replica_count, self.agent_count, self.is_secure = replicas, agents, is_secure

    def start(self) -> None:
        self.add_replicas(*(f"r{number}" for number in range(self.replica_count)), secure=self.is_secure)
        self.add_agents(*(f"n{number}" for number in range(self.agent_count)))

    def close(self) -> None:
        super().close()
        shutil.rmtree(self.dir, ignore_errors=True)

    @property
    def replicas(self) -> "dict[str, subprocess.Popen[bytes]]":
        return {name: self.processes[name] for name in self.addresses}

    @property
    def agents(self) -> "list[subprocess.Popen[bytes]]":
        return [self.processes[name] for name in sorted(self.agent_names)]

    def bench(self, *args: str) -> "subprocess.Popen[bytes]":
        return subprocess.Popen([ARES, "bench", *args, "-o", "json"], env=self.env, stdout=subprocess.PIPE)

    def fill_queue(self, jobs: int) -> None:
        """With jobs that never start."""
        self.bench("submit", "--no-check", "--batch", "10", "--seconds", "600", "--jobs", str(jobs)).communicate()
        time.sleep(3)

    def await_acknowledgement(self, *options: str) -> None:
        self.until("an acknowledgement", lambda: self.ares("submit", *options, "--", "true"), retry=True)

    def become(self, user: str) -> None:
        """Clients call as this user from now on: the waiting jobs of each are limited."""
        if self.env.get("ARES_CA"):
            self.env["ARES_TOKEN"] = ""
            self.env["ARES_TOKEN"] = self.ares("token", "create", "--user", user, "--name", user, "--expires", "1h")

    def link_slurm(self) -> None:
        self.ares("slurm-links", self.dir / "bin")
        self.env["PATH"] = f"{self.dir / 'bin'}:{self.env['PATH']}"
        self.env["ARES"] = ARES

    def shell(self, line: str) -> tuple[float, str]:
        """Runs a line of bash; returns the seconds that it took, and what it printed."""
        began = time.monotonic()
        output = self.output("bash", "-o", "pipefail", "-c", line, cwd=self.dir, timeout=None)
        return time.monotonic() - began, output

    def cpu_all_s(self) -> list[float]:
        return [cpu_s(process) for process in self.replicas.values()]
