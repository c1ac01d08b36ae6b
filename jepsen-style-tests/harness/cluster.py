"""Replicas and agents, each with a directory and a log under one directory."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from .client import Client, without_settings
from .processes import power_off
from .waiting import Failure, require, until

# Seconds for the replicas to start and elect a leader.
LEADER_TIMEOUT = 120

T = TypeVar("T")
AnyCluster = TypeVar("AnyCluster", bound="Cluster")


class Cluster(Client):
    """`with` calls `start` and `close`. The caller owns the directory."""

    interval = 0.2
    replica_options: tuple[str, ...] = ()
    agent_options: tuple[str, ...] = ("--gpus=sim:hgx-h100",)
    # With it, Ctrl-C spares the daemons. Linux also divides CPU time by session, and every rank has its own.
    own_sessions = False

    def __init__(self, directory: Path, binary: str | Path, env: dict[str, str] | None = None) -> None:
        super().__init__(binary, without_settings() if env is None else env)
        self.dir = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # Where each replica serves clients.
        self.addresses: dict[str, str] = {}
        self.agent_names: set[str] = set()

    def start(self) -> None:
        """Starts the daemons that every use of a subclass needs."""

    def close(self) -> None:
        for name in list(self.processes):
            self.kill(name)
        # Jobs outlive their agents.
        for name in self.agent_names:
            power_off(self.dir / name)

    def __enter__(self: AnyCluster) -> AnyCluster:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def until(self, what: str, probe: Callable[[], T | None], timeout: float | None = None, retry: bool = False) -> T:
        return until(what, probe, self.interval, timeout or self.timeout, retry)

    def data_dir(self, name: str) -> Path:
        """As the daemon sees it."""
        return self.dir / name

    def prefix(self, name: str) -> list[str]:
        """What a daemon runs under, such as the command that enters its namespaces."""
        return []

    def spawn(self, name: str, *command: str | Path, **options: Any) -> "subprocess.Popen[bytes]":
        """Starts a process that ends with the cluster. `options` are those of `subprocess.Popen`."""
        with (self.dir / f"{name}.log").open("ab") as log:
            options = {"env": self.env, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self.processes[name] = subprocess.Popen(command, start_new_session=self.own_sessions, **options)
        return self.processes[name]

    def require_running(self, *names: str) -> None:
        for name in names:
            if self.processes[name].poll() is not None:
                log = (self.dir / f"{name}.log").read_text(errors="replace")
                raise Failure(f"{name} has exited: {log[-1000:]}")

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def stop(self, *names: str) -> None:
        """Requires a clean shutdown."""
        for name in names:
            self.processes[name].terminate()
        for name in names:
            code = self.processes[name].wait(self.timeout)
            del self.processes[name]
            require(code == 0, f"{name} exited with {code}")

    def start_replica(self, name: str, *options: str) -> None:
        command = [self.binary, "server", f"--dir={self.data_dir(name)}", *self.replica_options, *options]
        self.spawn(name, *self.prefix(name), *command)

    def read_env(self, name: str) -> None:
        """Waits until the replica has written the settings for clients, and adopts them."""
        path = self.data_dir(name) / "env"

        def exists() -> bool:
            self.require_running(name)
            return path.exists()

        self.until(f"{name} is up", exists)
        self.env.update(re.findall(r"^export (\w+)=(.*)$", path.read_text(), re.MULTILINE))
        # Its own address comes first.
        self.addresses[name] = self.env["ARES_SERVER"].split(",")[0]
        self.env["ARES_SERVER"] = ",".join(self.addresses.values())

    def add_replicas(self, *names: str, secure: bool = False, host: str = "127.0.0.1") -> None:
        """The first one founds the cluster, and the others join it. Returns when all vote."""
        for name in names:
            role = ["--bootstrap", "--secure"] if secure else ["--bootstrap"]
            if self.addresses:
                role = [f"--join={next(iter(self.addresses.values()))}"]
            self.start_replica(name, *role, f"--listen={host}:0", "--peer-listen=127.0.0.1:0")
            self.read_env(name)

        def all_vote() -> bool:
            return bool(sum(it["voter"] for it in self.json("cluster", "members")) == len(self.addresses))

        self.until("all replicas vote", all_vote, LEADER_TIMEOUT, retry=True)

    def leader_status(self) -> Any:
        """Waits for a leader."""

        def find() -> Any:
            return next((it for it in self.json("cluster", "status") if it.get("role") == "LEADER"), None)

        return self.until("there is a leader", find, LEADER_TIMEOUT, retry=True)

    def replica_at(self, address: str) -> str:
        return next(name for name, its in self.addresses.items() if its == address)

    def leader(self) -> str:
        return self.replica_at(self.leader_status()["address"])

    def start_agent(self, name: str, *options: str) -> None:
        self.agent_names.add(name)
        command = [self.binary, "agent", f"--dir={self.data_dir(name)}", f"--name={name}", "--allow-root-jobs"]
        self.spawn(name, *self.prefix(name), *command, *self.agent_options, *options)

    def await_nodes(self, *names: str) -> None:
        def are_ready() -> bool:
            self.require_running(*names)
            return {name for name, node in self.nodes().items() if node["state"] == "READY"} >= set(names)

        self.until(f"{', '.join(names)} ready", are_ready)

    def add_agents(self, *names: str) -> None:
        for name in names:
            self.start_agent(name)
        self.await_nodes(*names)

    def end_jobs(self) -> None:
        """Unlike `close` alone, this lets the agents remove the jobs' cgroups."""
        for service in self.json("service", "list"):
            if service["instances"]:
                self.ares("service", "remove", service["name"], env=self.env | {"USER": service["user"]})
        for job in self.json("queue"):
            # It may just have ended.
            self.attempt(self.binary, "cancel", str(job["id"]))
        self.until("all jobs have ended", lambda: not self.json("queue"))
