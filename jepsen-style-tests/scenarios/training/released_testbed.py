"""A testbed that starts with the last release, and is upgraded as docs/admin/upgrade.md describes."""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from ..upgrades.releases import released_binaries
from .testbed import REPLICA, Testbed

REPLICAS = (REPLICA, "replica2", "replica3")


class Release:
    """The last release, installed at `binary`."""

    def __init__(self, test_data: Path, binary: Path) -> None:
        self.binary = binary
        self.released = released_binaries(test_data)[-1]

    def install(self, successor: str | None = None) -> None:
        """Atomically installs the release, or its successor."""
        staged = self.binary.with_suffix(".new")
        if successor:
            shutil.copy(successor, staged)
        else:
            self.released.unpack(staged)
        staged.rename(self.binary)


class ReleasedTestbed(Testbed):
    """It has three replicas, so that services stay reachable while one restarts."""

    def __init__(self, directory: Path, fence_after: int, release: Release) -> None:
        super().__init__(directory, fence_after)
        self.release, self.successor, self.binary = release, self.binary, str(release.binary)
        self.env["ARES_SERVICE_LISTEN"] = "127.0.0.1:0"

    def start(self) -> None:
        self.release.install()
        super().start()
        self.add_replicas(*REPLICAS[1:], host=self.host)

    def all_vote(self) -> bool:
        roles = sorted(replica["role"] for replica in self.json("cluster", "status"))
        return roles == ["FOLLOWER", "FOLLOWER", "LEADER"]

    def service_urls(self) -> list[str]:
        return [(self.dir / name / "service-url").read_text().strip() for name in REPLICAS]

    def replace_binary(self) -> None:
        self.release.install(self.successor)

    def restart_replicas(self) -> None:
        leader = self.leader()
        for name in sorted(REPLICAS, key=lambda name: name == leader):
            self.stop(name)
            self.start_replica(name)
            self.until(f"{name} votes again", self.all_vote, timeout=60)

    def restart_agents(self, nodes: Sequence[str], while_stopped: Callable[[], None] = lambda: None) -> None:
        """Restarts the agents in this order, and then waits until all have registered."""

        def epochs() -> dict[str, int]:
            return {node["name"]: node["epoch"] for node in self.json("nodes")}

        before = epochs()
        for node in nodes:
            self.stop(node)
            while_stopped()
            self.start_agent(node)
        self.until("the agents register", lambda: all(epochs()[node] > before[node] for node in nodes), timeout=60)

    def raise_level(self) -> None:
        self.ares("cluster", "level", str(self.json("version")["known_level"]))
