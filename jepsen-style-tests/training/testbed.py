"""One replica and three agents on loopback. As a program, `testbed.py DIR NODE` is their fence program."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

NODES = ("n1", "n2", "n3")
TIMEOUT = 300


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        if time.monotonic() > deadline:
            raise RuntimeError(f"not within {TIMEOUT} s: {what}")
        time.sleep(0.25)


def power_off(node_dir: Path) -> None:
    """Kills the agent, shims and ranks of the node, which name its directory in their arguments or variables."""

    def send(number: signal.Signals) -> bool:
        found = False
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if any(bytes(node_dir) in (process / file).read_bytes() for file in ("cmdline", "environ")):
                    os.kill(int(process.name), number)
                    found = True
        return found

    # No process may see another one die.
    send(signal.SIGSTOP)
    until("the node is off", lambda: not send(signal.SIGKILL))


class Testbed:
    def __init__(self, directory: Path, fence_after: int) -> None:
        self.dir = directory
        self.binary = os.path.abspath(os.environ["ARES_BIN"])
        self.env = {**os.environ, "HOME": str(directory)}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.data = directory / "replica"
        fence = directory / "fence"
        fence.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, __file__, str(directory)])} "$1"\n')
        fence.chmod(0o700)
        self.fencing = (f"--fence-program={fence}", f"--fence-after={fence_after}s")

    def start(self) -> None:
        self.start_replica("--bootstrap", "--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0")
        until("the replica is up", (self.data / "env").exists)
        self.env.update(word.partition("=")[::2] for word in (self.data / "env").read_text().split() if "=" in word)
        for node in NODES:
            self.power_on(node)
        self.await_nodes()

    def await_nodes(self) -> None:
        until("all nodes are ready", lambda: [node["state"] for node in self.json("nodes")] == ["READY"] * len(NODES))

    def spawn(self, name: str, *args: str) -> None:
        with (self.dir / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen([self.binary, *args], env=self.env, stdout=log, stderr=log)

    def start_replica(self, *args: str) -> None:
        self.spawn("replica", "server", f"--dir={self.data}", *self.fencing, *args)

    def kill_replica(self) -> None:
        self.processes["replica"].kill()
        self.processes["replica"].wait()

    def power_on(self, node: str) -> None:
        options = ("--gpus=sim:hgx-h100", "--allow-root-jobs", "--containers=off")
        self.spawn(node, "agent", f"--dir={self.dir / node}", f"--name={node}", *options)

    def power_off(self, node: str) -> None:
        power_off(self.dir / node)
        self.processes[node].wait()

    def ares(self, *args: str) -> str:
        done = subprocess.run(
            [self.binary, f"--timeout={TIMEOUT}", *args], env=self.env, capture_output=True, text=True
        )
        if done.returncode:
            raise RuntimeError(f"ares {shlex.join(args)}: {done.stderr}")
        return done.stdout.strip()

    def json(self, *args: str) -> Any:
        return json.loads(self.ares(*args, "-o", "json"))

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()
        for node in NODES:
            power_off(self.dir / node)


if __name__ == "__main__":
    power_off(Path(sys.argv[1], sys.argv[2]))
