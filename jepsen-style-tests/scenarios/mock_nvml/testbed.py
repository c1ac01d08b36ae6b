"""One replica, and one agent that finds the mock as it would find the driver."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import Cluster

from . import containers
from .machine import Machine

NODE = "node"
PROBE = Path(__file__).with_name("probe.py").read_text()


class Testbed(Cluster):
    agent_options = ()
    interval = 0.5
    timeout = 240

    def __init__(self, directory: Path, binary: Path, machine: Machine, engine: str = "off") -> None:
        super().__init__(directory, binary)
        directory.mkdir()
        self.cwd = directory
        self.machine = machine
        self.engine = engine

    def start(self) -> None:
        if self.engine != "off":
            containers.start_engine(self, self.engine)
        self.add_replicas("replica")
        self.start_agent(NODE, f"--containers={self.engine}")
        self.await_nodes(NODE)

    def __exit__(self, *error: object) -> None:
        try:
            if any(error):
                print((self.dir / f"{NODE}.log").read_text()[-5000:], self.ares("nodes", NODE), file=sys.stderr)
            # Cgroups outlive the namespaces, unless the agent and Docker remove them.
            self.end_jobs()
            for name in reversed(list(self.processes)):
                self.stop(name)
        finally:
            self.close()

    def check(self, check: "Callable[[Testbed], None]") -> None:
        check(self)
        print(f"ok      {check.__name__}")

    def node(self) -> Any:
        return self.nodes()[NODE]

    def gpus(self) -> dict[str, Any]:
        return {gpu["uuid"]: gpu for gpu in self.node()["gpus"]}

    def out_of_service(self) -> dict[str, Any]:
        return {uuid: gpu for uuid, gpu in self.gpus().items() if gpu["health"] != "OK"}

    def probe(self, *options: str) -> Any:
        """Runs probe.py as a job, and returns its report."""
        command = [str(containers.PYTHON), "-ISc", PROBE]
        return json.loads(self.ares("run", "--mem=256M", "--retries=0", *options, "--", *command))

    def start_sleeper(self) -> int:
        """Submits a job that holds one GPU, and that a failure of its own would end."""
        options = ("--gpus=1", "--mem=64M", "--retries=0")
        return int(self.ares("-o", "name", "submit", *options, "--", "sleep", "infinity"))

    def await_attempt(self, job: int, attempt: int) -> str:
        """Returns the UUID of its GPU."""

        def find_gpu() -> str | None:
            shown = self.json("show", str(job))
            if shown["state"] != "RUNNING" or shown["attempt"] != attempt:
                return None
            return next((uuid for uuid, gpu in self.gpus().items() if gpu["job"] == job), None)

        return self.until(f"attempt {attempt} of job {job} runs", find_gpu)
