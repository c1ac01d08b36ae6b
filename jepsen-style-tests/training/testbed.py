"""The cluster under test. As a program, `testbed.py DIR NODE` is the testbed's fence program."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import network

NODES = ("n1", "n2", "n3")
TIMEOUT = 600
# Beside the nodes' directories. A node with its own mount namespace has its directory there.
MOUNT_POINT = "disk"
# Set when the test is interrupted, to end the waits of its threads.
ABORTED = threading.Event()


class Failure(Exception):
    """A check did not hold, or a command failed."""


class NoEvidence(Failure):
    """The test could not do its part, so the failure says nothing about Ares's guarantees."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(what: str, holds: Callable[[], object], interval: float = 0.5, timeout: float = TIMEOUT) -> None:
    deadline = time.monotonic() + timeout
    while not holds():
        require(time.monotonic() < deadline, f"not within {timeout:.0f} s: {what}")
        require(not ABORTED.is_set() or threading.current_thread() is threading.main_thread(), "interrupted")
        time.sleep(interval)


def power_off(node_dir: Path) -> None:
    """Kills the agent, shims and ranks of the node."""

    def is_on_node(process: Path) -> bool:
        if any(bytes(node_dir) in (process / file).read_bytes() for file in ("cmdline", "environ")):
            return True
        return node_dir.samefile(f"{process}/root{node_dir.with_name(MOUNT_POINT)}")

    def send(number: signal.Signals) -> bool:
        found = False
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if is_on_node(process):
                    os.kill(int(process.name), number)
                    found = True
        return found

    # No process may see another one die.
    send(signal.SIGSTOP)
    until("the node is off", lambda: not send(signal.SIGKILL))


class Cluster:
    """The cluster that the user's environment and configuration select."""

    def __init__(self) -> None:
        self.binary = os.path.realpath(os.environ["ARES_BIN"])
        self.env = dict(os.environ)

    def run(self, *command: str) -> str:
        done = subprocess.run(command, env=self.env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        require(done.returncode == 0, f"{shlex.join(command)}: {done.stderr.strip()}")
        return done.stdout.strip()

    def ares(self, *args: str) -> str:
        return self.run(self.binary, "--timeout=60", *args)

    def json(self, *args: str) -> Any:
        return json.loads(self.ares(*args, "-o", "json"))

    def job_options(self, nodes: int) -> list[str]:
        return []

    def has_durable_snapshot(self, job: str, since: float) -> bool:
        """Whether one that was taken after this Unix time has two copies."""
        return any(
            it["copies"] >= 2 and datetime.fromisoformat(it["saved"].replace("Z", "+00:00")).timestamp() > since
            for it in self.json("show", job)["checkpoint_snapshots"]
        )


class Testbed(Cluster):
    """One replica and three agents, in network namespaces if possible.

    One node is a drained spare, so every job has a rank on `victim`, and one fault there hits them all.
    """

    def __init__(self, directory: Path, fence_after: int) -> None:
        super().__init__()
        directory.mkdir()
        self.dir = directory
        self.env["HOME"] = str(directory)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.data = directory / "replica"
        self.victim, self.spare = NODES[1:]
        self.network = network.Network(NODES) if network.is_available() else None
        self.containers = "steps"
        self.fence_after = fence_after

    def start(self) -> None:
        host = network.BRIDGE_ADDRESS if self.network else "127.0.0.1"
        self.start_replica("--bootstrap", f"--listen={host}:0", "--peer-listen=127.0.0.1:0")
        until("the replica is up", (self.data / "env").exists, timeout=60)
        self.env.update(word.partition("=")[::2] for word in (self.data / "env").read_text().split() if "=" in word)
        # The order of registration decides which node gets rank 0.
        for node in NODES:
            self.power_on(node)
            self.await_nodes(node)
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

    def await_nodes(self, *names: str) -> None:
        def are_ready() -> bool:
            for name in names:
                require(self.processes[name].poll() is None, f"the agent of {name} has exited")
            return {node["name"] for node in self.json("nodes") if node["state"] == "READY"} >= set(names)

        until(f"{', '.join(names)} ready", are_ready, interval=1)

    def spawn(self, name: str, *command: str) -> None:
        with (self.dir / f"{name}.log").open("ab") as log:
            # Linux divides CPU time by session, and every rank has its own.
            self.processes[name] = subprocess.Popen(
                command, env=self.env, stdout=log, stderr=log, start_new_session=True
            )

    def start_replica(self, *args: str) -> None:
        self.spawn("replica", self.binary, "server", f"--dir={self.data}", "--insecure", *args)

    def kill_replica(self) -> None:
        self.processes["replica"].kill()
        self.processes["replica"].wait()

    def enable_fencing(self) -> None:
        """Fencing is off at first, because it would turn an absent agent into a dead node."""
        fence = self.dir / "fence"
        fence.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-B", __file__, str(self.dir)])} "$1"\n')
        fence.chmod(0o700)
        self.kill_replica()
        self.start_replica(f"--fence-program={fence}", f"--fence-after={self.fence_after}s")
        until("the agents reconnect", lambda: all(n["heard_ms_ago"] is not None for n in self.json("nodes")), 1)

    def agent_dir(self, node: str) -> Path:
        """As the node sees it."""
        return self.dir / node

    def power_on(self, node: str) -> None:
        command = [self.binary, "agent", f"--dir={self.agent_dir(node)}", f"--name={node}", "--gpus=sim:hgx-h100"]
        command += ["--allow-root-jobs", f"--containers={self.containers}"]
        if self.network:
            command = [*self.network.enter(node), *command, "--insecure", f"--listen={self.network.addresses[node]}:0"]
        self.spawn(node, *command)

    def power_off(self, node: str) -> None:
        power_off(self.dir / node)
        self.processes[node].wait()

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()
        for node in NODES:
            power_off(self.dir / node)
        if self.network:
            self.network.close()
        if self.containers == "podman":
            self.run("podman", "rm", "--all", "--force")


if __name__ == "__main__":
    power_off(Path(sys.argv[1], sys.argv[2]))
