"""The cluster under test. As a program, with the arguments DIR and NODE, it is the testbed's fence program."""

import contextlib
import os
import shlex
import subprocess
import sys
from datetime import datetime
from pathlib import Path

from harness import Client, Cluster, Failure, find_binary, namespaces, network
from harness.processes import power_off
from harness.programs import PACKAGE_ROOT

NODES = ("n1", "n2", "n3")
REPLICA = "replica"
CLIENT_OPTIONS = ("--timeout=60",)


class NoEvidence(Failure):
    """The test could not do its part, so the failure says nothing about Ares's guarantees."""


class ExistingCluster(Client):
    """The cluster that the user's environment and configuration select."""

    client_options = CLIENT_OPTIONS

    def __init__(self) -> None:
        super().__init__(find_binary(), dict(os.environ))


def has_durable_snapshot(cluster: Client, job: str, since: float) -> bool:
    """Whether one that was taken after this Unix time has two copies."""
    return any(
        it["copies"] >= 2 and datetime.fromisoformat(it["saved"].replace("Z", "+00:00")).timestamp() > since
        for it in cluster.json("show", job)["checkpoint_snapshots"]
    )


class Testbed(Cluster):
    """One replica and three agents, in network namespaces if possible.

    One node is a drained spare, so every job has a rank on `victim`, and one fault there hits them all.
    """

    client_options = CLIENT_OPTIONS
    replica_options = ("--insecure",)
    own_sessions = True
    interval = 1

    def __init__(self, directory: Path, fence_after: int) -> None:
        super().__init__(directory, find_binary())
        directory.mkdir()
        self.env["HOME"] = str(directory)
        self.data = directory / REPLICA
        self.victim, self.spare = NODES[1:]
        self.network = network.Network(NODES) if namespaces.are_available() else None
        self.host = network.BRIDGE_ADDRESS if self.network else "127.0.0.1"
        self.containers = "steps"
        self.fence_after = fence_after

    def start(self) -> None:
        self.add_replicas(REPLICA, host=self.host)
        # The order of registration decides which node gets rank 0.
        for node in NODES:
            self.add_agents(node)
        self.ares("node", "drain", self.spare)
        self.ares("policy", "set", "--lease=unlimited", "--min-run=0s")
        self.ares("priority", "create", "low", "--value=0", "--preemptible")
        self.ares("priority", "create", "urgent", "--value=100", "--preempts")

    def import_image(self, archive: Path, name: str) -> None:
        """Enables podman, with a private image store. Call it before `start`."""
        config = self.dir / "storage.conf"
        config.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{self.dir}/images"\nrunroot = "{self.dir}/run"\n')
        self.env["CONTAINERS_STORAGE_CONF"] = str(config)
        self.run("podman", "import", str(archive), name)
        self.containers = "podman"

    def job_options(self, nodes: int) -> list[str]:
        options = ["--priority-class=low", f"--env=GLOO_SOCKET_IFNAME={network.INTERFACE if self.network else 'lo'}"]
        return options if nodes > 1 else [*options, f"--exclude={NODES[0]}"]

    def enable_fencing(self) -> None:
        """Fencing is off at first, because it would turn an absent agent into a dead node."""
        fence = self.dir / "fence"
        command = ["env", f"PYTHONPATH={PACKAGE_ROOT}", sys.executable, "-B", "-m", __name__, str(self.dir)]
        fence.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$1"\n')
        fence.chmod(0o700)
        self.kill(REPLICA)
        self.start_replica(REPLICA, f"--fence-program={fence}", f"--fence-after={self.fence_after}s")
        self.until("the agents reconnect", lambda: all(n["heard_ms_ago"] is not None for n in self.json("nodes")))

    def data_dir(self, name: str) -> Path:
        return self.data if name == REPLICA else super().data_dir(name)

    def prefix(self, name: str) -> list[str]:
        return self.network.enter(name) if self.network and name in NODES else []

    def start_agent(self, name: str, *options: str) -> None:
        listen = ["--insecure", f"--listen={self.network.addresses[name]}:0"] if self.network else []
        super().start_agent(name, f"--containers={self.containers}", *listen, *options)

    def power_off(self, node: str) -> None:
        power_off(self.dir / node)
        self.processes[node].wait()

    def close(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
        super().close()
        if self.network:
            self.network.close()
        if self.containers == "podman":
            self.run("podman", "rm", "--all", "--force")


if __name__ == "__main__":
    power_off(Path(sys.argv[1], sys.argv[2]))
