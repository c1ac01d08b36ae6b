"""Trains a checkpointing gang without retries through faults, and compares its weights with an undisturbed run.

Gradients are summed by torch.distributed with gloo if python3 has torch, else by the ring of examples/digits.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from testbed import Testbed, until

GANG = ("--nodes=2", "--gpus-per-node=8", "--ranks-per-node=1")


class Event(NamedTuple):
    kind: str
    step: int
    token: int
    time: float


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise RuntimeError(otherwise)


class Run:
    def __init__(self, bed: Testbed, name: str, *steps: str) -> None:
        self.bed, self.dir = bed, bed.dir / name
        self.dir.mkdir()
        (self.dir / "events").touch()
        worker = (sys.executable, "-B", str(Path(__file__).with_name("worker.py")), str(self.dir), *steps)
        self.job = bed.ares("submit", *GANG, "--retries=0", "--priority-class=low", "--", *worker)

    def events(self, *kinds: str) -> list[Event]:
        rows = [line.split() for line in (self.dir / "events").read_text().split("\n")[:-1]]
        return [Event(row[0], int(row[1]), int(row[2]), float(row[3])) for row in rows if row[0] in kinds]

    def await_next(self, kind: str) -> Event:
        seen = len(self.events(kind))
        until(f"rank 0 logs {kind}", lambda: self.events(kind)[seen:])
        return self.events(kind)[seen]

    def node_of(self, rank: int) -> str:
        return str(self.bed.json("show", self.job)["placement"][rank]["node"])

    def result(self) -> str:
        self.bed.ares("wait", self.job)
        return (self.dir / "result").read_text()

    def node_dies(self) -> None:
        node = self.node_of(1)
        self.bed.power_off(node)
        self.await_next("resumed")
        text = self.bed.json("show", self.job)["attempts"][-1]["text"]
        require(node in text and "fenced" in text, f"the attempt does not blame {node}: {text}")
        require(f"node {node}" in self.bed.ares("audit") and "fenced" in self.bed.ares("audit"), "no audit record")
        self.bed.power_on(node)

    def agent_hangs(self) -> None:
        node = self.node_of(0)
        self.bed.processes[node].send_signal(signal.SIGSTOP)
        self.await_next("resumed")
        self.bed.processes[node].wait()
        self.bed.power_on(node)

    def outage(self) -> None:
        self.bed.kill_replica()
        for _ in range(3):
            self.await_next("recorded")
        self.bed.start_replica()

    def node_restarts_during_outage(self) -> None:
        node = self.node_of(0)
        self.bed.kill_replica()
        recorded = self.await_next("recorded")
        self.bed.power_off(node)
        self.bed.power_on(node)
        self.bed.start_replica()
        require(self.await_next("resumed").step >= recorded.step, "a checkpoint that the node had recorded was lost")

    def preemption(self) -> None:
        self.bed.ares("submit", *GANG, "--priority-class=urgent", "--", "sleep", "1")
        self.await_next("resumed")

    def restore(self) -> None:
        bed = self.bed
        peer = bed.json("cluster", "members")[0]["peer"]
        bed.kill_replica()
        bed.data = bed.dir / "restored"
        addresses = (f"--listen={bed.env['ARES_SERVER']}", f"--peer-listen={peer}")
        bed.ares("cluster", "snapshot", "restore", str(bed.dir / "backup"), f"--dir={bed.data}", *addresses)
        bed.start_replica()

    def survive(self, fault: Callable[[], None], restarts: int) -> None:
        """Prints how long the fault delayed the training, at its usual pace."""
        before, attempts = self.events("step")[-1], len(self.events("resumed"))
        fault()
        self.bed.await_nodes()
        self.await_next("replicated")
        steps = self.events("step")
        pace = (steps[16].time - steps[0].time) / 16
        lost = steps[-1].time - before.time - (steps[-1].step - before.step) * pace
        name, restarted = fault.__name__.replace("_", " "), len(self.events("resumed")) - attempts
        print(f"{name:<28} {max(lost, 0):5.1f} s lost, restarts: {restarted}", flush=True)
        require(restarted == restarts, f"{name}: expected {restarts} restarts")

    def check_events(self) -> None:
        token = acknowledged = 0
        for event in self.events("step", "replicated", "resumed"):
            require(event.token >= token, f"two attempts ran at once: {event}")
            require(event.step >= acknowledged, f"checkpoint {acknowledged} was lost: {event}")
            token, acknowledged = event.token, event.step if event.kind == "replicated" else acknowledged


def train(bed: Testbed) -> None:
    bed.start()
    bed.ares("policy", "set", "--lease=unlimited", "--min-run=0s")
    bed.ares("priority", "create", "low", "--value=0", "--preemptible")
    bed.ares("priority", "create", "urgent", "--value=100", "--preempts")
    run = Run(bed, "disturbed")
    bed.ares("cluster", "snapshot", "save", str(bed.dir / "backup"))
    until("the gang trains", lambda: run.events("step")[17:])
    run.survive(run.node_dies, 1)
    run.survive(run.outage, 0)
    run.survive(run.preemption, 1)
    run.survive(run.node_restarts_during_outage, 1)
    run.survive(run.restore, 0)
    run.survive(run.agent_hangs, 1)
    run.survive(run.preemption, 1)
    (run.dir / "stop").touch()
    result = run.result()
    run.check_events()
    steps, backend, weights = result.split()
    require(Run(bed, "undisturbed", steps).result() == result, "the weights differ from an undisturbed run")
    bed.ares("verify")
    print(f"VALID: {steps} steps over {backend}, weights {weights[:16]} as in an undisturbed run")


def main() -> None:
    parser = argparse.ArgumentParser(prog="jepsen-style-tests/run training", description=__doc__)
    parser.add_argument("--fence-after", type=int, default=45, metavar="SECONDS", help="default: 45, as for a replica")
    fence_after = parser.parse_args().fence_after
    bed = Testbed(Path(tempfile.mkdtemp(prefix="ares-training-")).resolve(), fence_after)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        train(bed)
    except RuntimeError as error:
        sys.exit(f"INVALID: {error}. Logs are in {bed.dir}")
    finally:
        bed.stop()
    shutil.rmtree(bed.dir)


if __name__ == "__main__":
    main()
