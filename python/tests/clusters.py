"""Clusters of real processes on loopback. ARES_BIN names the program."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import harness

from ares import Cluster

ARES = str(harness.find_binary())
# How long anything may take on a busy machine, in seconds.
SOON = 180


def until(what: str, holds: Callable[[], object]) -> None:
    harness.until(what, holds, interval=0.05, timeout=SOON)


class Site(harness.Cluster):
    interval = 0.05
    client_options = (f"--timeout={SOON}",)
    agent_options = ("--gpus=sim:dgx1-v100", "--containers=off")

    @property
    def servers(self) -> list[str]:
        return list(self.addresses.values())

    def client(self) -> Cluster:
        return Cluster(self.servers, patience=SOON)

    def kill_leader(self) -> str:
        """Returns its name. The group has a new leader then."""
        name = self.leader()
        self.kill(name)
        self.client().revision()
        return name

    def restart(self, name: str) -> None:
        self.start_replica(name)
        Cluster(self.addresses[name], patience=SOON).revision()


@contextlib.contextmanager
def site(home: Path, replicas: int, secure: bool = False) -> Iterator[Site]:
    """With one machine, `gpus`, of eight simulated GPUs."""
    env = {"PATH": "/usr/bin:/bin", "HOME": str(home), "USER": os.environ["USER"], "ARES_SERVICE_LISTEN": "127.0.0.1:0"}
    with Site(home, ARES, env) as made:
        made.add_replicas(*(f"r{number}" for number in range(replicas)), secure=secure)
        made.add_agents("gpus")
        try:
            yield made
        finally:
            made.end_jobs()
