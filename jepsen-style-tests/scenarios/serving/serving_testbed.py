"""A secure cluster on loopback: three replicas with service listeners, and two nodes with one simulated GPU each."""

import re
import urllib.request
from pathlib import Path
from typing import Any

from harness import Cluster, find_binary

HERE = Path(__file__).resolve().parent
REPLICAS = ("r1", "r2", "r3")
NODES = ("n1", "n2")


class ServingTestbed(Cluster):
    client_options = ("--timeout=60",)
    replica_options: tuple[str, ...] = ("--election-timeout=2s",)
    agent_options = (f"--gpus=sim:{HERE}/one-gpu.toml", "--containers=steps")

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, find_binary())
        self.env["XDG_CONFIG_HOME"] = str(directory)

    def start(self) -> None:
        self.add_replicas(*REPLICAS, secure=True)
        self.add_agents(*NODES)
        self.ares("priority", "create", "training", "--value=0", "--preemptible")
        self.ares("priority", "create", "serving", "--value=100", "--preempts", "--tenants=default")
        self.ares("policy", "set", "--max-priority=100")

    def start_replica(self, name: str, *options: str) -> None:
        (self.dir / name / "service-url").unlink(missing_ok=True)
        super().start_replica(name, "--service-listen=127.0.0.1:0", *options)
        self.until(f"{name} listens", (self.dir / name / "service-url").exists, timeout=120)

    def url(self, replica: str, service: str) -> str:
        """With HTTPS, as for a remote client."""
        address = (self.dir / replica / "service-url").read_text().strip().partition("://")[2]
        return f"https://{address}/{service}"

    def service(self, name: str) -> Any:
        return self.json("service", "show", name)

    def instances(self, service: str) -> dict[int, str]:
        """The state of each live instance, by job ID."""
        return {it["job"]: it["state"] for it in self.service(service)["instances"]}

    def requests(self, service: str, state: str) -> int:
        """The requests that are `held` or `active`, on all replicas."""
        pattern = rf'^ares_proxy_requests{{service="{service}",state="{state}"}} (\d+)'
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        pages = [opener.open(f"http://{address}/metrics").read().decode() for address in self.addresses.values()]
        return sum(int(count) for page in pages for count in re.findall(pattern, page, re.MULTILINE))

    def failures(self, service: str) -> int:
        failure = self.service(service)["failure"]
        return failure["count"] if failure else 0

    def jobs(self, name: str) -> set[int]:
        """All jobs of this name, including those that have ended."""
        return {job["id"] for command in ("queue", "history") for job in self.json(command, f"--name={name}")}
