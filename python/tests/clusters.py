"""Clusters of real processes on loopback. ARES_BIN names the program."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ares import Cluster

ARES = os.environ.get("ARES_BIN") or str(Path(__file__).parents[2] / "target/debug/ares")
# How long anything may take on a busy machine, in seconds.
SOON = 180


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + SOON
    while not holds():
        assert time.monotonic() < deadline, f"not within {SOON} s: {what}"
        time.sleep(0.05)


class Site:
    def __init__(self, home: Path) -> None:
        self.home = home
        self.servers: list[str] = []
        self.env = {"PATH": "/usr/bin:/bin", "HOME": str(home), "USER": os.environ["USER"]}
        self.env["ARES_SERVICE_LISTEN"] = "127.0.0.1:0"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *args: str) -> None:
        with (self.home / f"{name}.log").open("ab") as log:
            command = [ARES, *args, "--dir", str(self.home / name)]
            self.processes[name] = subprocess.Popen(
                command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def add_replica(self, *flags: str) -> None:
        name = f"r{len(self.servers)}"
        self.start(name, "server", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", *flags)
        until(f"{name} is up", (self.home / name / "env").is_file)
        self.env.update(re.findall(r"export (\w+)=(\w[^\n]*)", (self.home / name / "env").read_text()))
        # Its own address comes first.
        self.servers.append(self.env["ARES_SERVER"].split(",")[0])
        self.env["ARES_SERVER"] = ",".join(self.servers)
        until("all vote", lambda: sum(it["voter"] for it in self.json("cluster", "members")) == len(self.servers))

    def add_agent(self, name: str) -> None:
        self.start(name, "agent", "--name", name, "--gpus", "sim:dgx1-v100", "--allow-root-jobs", "--containers", "off")
        until(
            f"{name} is ready", lambda: any(it["name"] == name and it["state"] == "READY" for it in self.json("nodes"))
        )

    def ares(self, *args: str) -> str:
        ran = subprocess.run([ARES, "--timeout", str(SOON), *args], env=self.env, capture_output=True, text=True)
        assert ran.returncode == 0, ran
        return ran.stdout.strip()

    def json(self, *args: str) -> Any:
        return json.loads(self.ares("-o", "json", *args))

    def client(self) -> Cluster:
        return Cluster(self.servers, patience=SOON)

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def kill_leader(self) -> str:
        """Returns its name. The group has a new leader then."""
        client = self.client()
        leaders: list[str | None] = [None]

        def is_known() -> bool:
            leaders[0] = client.request("GET", "/v1/cluster")["leader"]
            return leaders[0] is not None

        until("there is a leader", is_known)
        name = f"r{self.servers.index(str(leaders[0]))}"
        self.kill(name)
        client.revision()
        return name

    def restart(self, name: str) -> None:
        self.start(name, "server")
        Cluster(self.servers[int(name[1:])], patience=SOON).revision()


@contextlib.contextmanager
def site(home: Path, replicas: int, *flags: str) -> Iterator[Site]:
    """With one machine, `gpus`, of eight simulated GPUs."""
    made = Site(home)
    try:
        made.add_replica("--bootstrap", *flags)
        for _ in range(replicas - 1):
            made.add_replica("--join", made.servers[0])
        made.add_agent("gpus")
        yield made
    finally:
        try:
            for service in made.json("service", "list"):
                made.ares("service", "remove", service["name"])
            # The processes of jobs outlive their agent.
            for job in made.json("queue"):
                with contextlib.suppress(AssertionError):
                    made.ares("cancel", str(job["id"]))
            until("no job is left", lambda: not made.json("queue"))
        finally:
            for name in made.processes:
                made.kill(name)
