"""Three replicas and an agent that an old binary starts, and jobs that show how often they ran."""

import json
import shlex
import socket
from dataclasses import dataclass
from pathlib import Path

from harness import Cluster, require

REPLICAS = ("r1", "r2", "r3")
NODE = "n1"


@dataclass(frozen=True)
class Job:
    id: str
    # It adds a line to this file when it starts.
    starts: Path
    # It runs for as long as this file exists.
    gate: Path


class UpgradeTestbed(Cluster):
    """Commands, and the daemons that start from now on, use `binary`."""

    timeout = 90

    def start(self) -> None:
        self.cwd = self.dir
        self.add_replicas(*REPLICAS)
        self.add_agents(NODE)

    def install(self, binary: Path) -> None:
        self.binary = str(binary)

    def read_log(self, name: str) -> str:
        return (self.dir / f"{name}.log").read_text(errors="replace")

    def is_listening(self, name: str) -> bool:
        self.require_running(name)
        host, port = self.addresses[name].split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def known_level(self, binary: Path) -> int:
        return int(json.loads(self.run(binary, "version", "-o", "json")).get("known_level", 1))

    def level(self) -> int:
        return int(self.leader_status().get("level", 1))

    def await_level(self, level: int) -> None:
        self.until(f"the cluster is at level {level}", lambda: self.level() == level)

    def await_followers(self) -> None:
        def both_follow() -> bool:
            self.require_running(*REPLICAS)
            roles = sorted(replica["role"] for replica in self.json("cluster", "status"))
            return roles == ["FOLLOWER", "FOLLOWER", "LEADER"]

        self.until("two replicas follow a leader", both_follow, retry=True)

    def await_equal_replicas(self) -> None:
        self.await_followers()
        self.until("the replicas have the same state", lambda: self.ares("verify"), retry=True)

    def restart_replicas(self, *names: str) -> None:
        """Stops all of them before it starts the first."""
        self.stop(*names)
        for name in names:
            self.start_replica(name)

    def follower(self) -> str:
        leader = self.leader()
        return next(name for name in REPLICAS if name != leader)

    def make_leader(self, name: str) -> None:
        member = next(it for it in self.json("cluster", "members") if it["api"] == self.addresses[name])
        self.ares("cluster", "transfer", member["replica_id"])

    def submit_job(self, name: str) -> Job:
        starts = self.dir / f"{name}.starts"
        gate = self.dir / f"{name}.gate"
        gate.touch()
        script = f"echo >>{shlex.quote(str(starts))}; while [ -e {shlex.quote(str(gate))} ]; do sleep 0.2; done"
        return Job(self.ares("submit", "--gpus=1", "--", "sh", "-c", script), starts, gate)

    def start_job(self, name: str) -> Job:
        job = self.submit_job(name)
        self.until(f"job {name} runs", lambda: job.starts.exists() and self.json("show", job.id)["state"] == "RUNNING")
        return job

    def finish_undisturbed(self, job: Job) -> None:
        """Lets it end, and requires that it succeeds in its first attempt, having started once."""
        self.until(f"job {job.id} has started", job.starts.exists)
        state = self.json("show", job.id)["state"]
        require(state in ("STARTING", "RUNNING"), f"job {job.id} is {state} before it was told to end")
        job.gate.unlink()
        self.ares("wait", job.id)
        ended = self.json("show", job.id)
        require(ended["state"] == "SUCCEEDED", f"job {job.id} is {ended['state']}")
        require(ended["attempt"] == 1, f"job {job.id} is in attempt {ended['attempt']}")
        starts = len(job.starts.read_text().splitlines())
        require(starts == 1, f"job {job.id} started {starts} times")

    def run_job(self, name: str) -> None:
        self.finish_undisturbed(self.start_job(name))
