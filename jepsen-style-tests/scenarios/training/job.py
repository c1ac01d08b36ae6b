"""A training job, and the checks that every cell of the matrix applies to it."""

import contextlib
import fcntl
import json
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from harness import Client, Failure, require, until

from .launchers import Launcher, Workload
from .model import WORLD_SIZE, undisturbed_digests
from .testbed import NODES, Testbed, has_durable_snapshot

TIME_LIMIT = "--time-limit=2h"
WARNING_SECONDS = 15
# Long enough for a duplicate signal to arrive.
SAVE_SECONDS = 3
# How late a rank may notice a signal on a busy host.
SIGNAL_DELAY = 5
STATUS_INTERVAL = 8


class Event(NamedTuple):
    time: float
    token: int
    rank: int
    kind: str
    step: int
    detail: str


@dataclass(frozen=True)
class Expected:
    # Of the interrupted attempt, or None if that must keep running.
    verdict: str | None = None
    saves: bool = False
    warned: bool = False
    retries: int = 0
    # The rank of worker.py that `ares why` must name.
    culprit: int | None = None

    @property
    def ends_job(self) -> bool:
        return self.verdict in ("TIMED_OUT", "CANCELLED", "SUCCEEDED")


class Job:
    def __init__(self, cluster: Client, workload: Workload, launcher: Launcher, retries: int) -> None:
        self.cluster, self.launcher, self.grace = cluster, launcher, workload.grace
        self.dir = Path(tempfile.mkdtemp(prefix=f"{launcher.name}-", dir=workload.dir))
        self.log: list[Event] = []
        self.offsets: dict[Path, int] = {}
        # The attempt that the current cell interrupts, and the job's status before that.
        self.token = 0
        self.before: Any = None
        self.lost_tokens: set[int] = set()
        self.marker = f"TRAINING_DIR={self.dir}"
        self.request("save-time", SAVE_SECONDS)
        self.id = cluster.ares(
            "submit",
            "--no-project",
            f"--name=training-{launcher.name}",
            f"--stdout={self.dir}/output-%j",
            f"--env={self.marker}",
            f"--retries={retries}",
            f"--kill-grace={self.grace}s",
            f"--signal=USR1@{WARNING_SECONDS}s",
            "--stall-timeout=off",
            TIME_LIMIT,
            *(cluster.job_options(workload.nodes_of(launcher)) if isinstance(cluster, Testbed) else []),
            *workload.prepare(launcher, self.dir),
        )

    def status(self) -> Any:
        return self.cluster.json("show", self.id)

    def request(self, name: str, value: object = "") -> None:
        (self.dir / name).write_text(str(value))

    def events(self, *kinds: str) -> list[Event]:
        for path in self.dir.glob("*.events"):
            with path.open("rb") as file:
                offset = file.seek(self.offsets.get(path, 0))
                lines = [line for line in file if line.endswith(b"\n")]
            self.offsets[path] = offset + sum(map(len, lines))
            self.log += (Event(*json.loads(line)) for line in lines)
        return sorted(event for event in self.log if event.kind in kinds)

    def rank_events(self, rank: int, *kinds: str) -> list[Event]:
        return [event for event in self.events(*kinds) if (event.token, event.rank) == (self.token, rank)]

    def wait(self, what: str, holds: Callable[[], object]) -> None:
        """Like `until`, but fails early if the job ends."""
        checked = time.monotonic()

        def poll() -> object:
            nonlocal checked
            if time.monotonic() > checked + STATUS_INTERVAL:
                checked, status = time.monotonic(), self.status()
                require(not status["result"], f"the job is {status['state']}: {describe(status['attempts'])}")
            return holds()

        until(what, poll)

    def await_progress(self, after_token: int = 0) -> None:
        seen = len(self.events("step"))

        def ranks() -> set[int]:
            return {event.rank for event in self.events("step")[seen:] if event.token > after_token}

        self.wait("both ranks train", lambda: len(ranks()) == WORLD_SIZE)

    def await_end(self) -> None:
        until("the job ends", lambda: self.status()["result"], interval=3)

    def checkpoint(self) -> bool:
        """Has rank 0 record a checkpoint, and returns whether the replicas acknowledged it."""
        outcomes = ("recorded", "replicated", "not saved", "written")
        seen = len(self.events(*outcomes))
        self.request("save")
        until("rank 0 records a checkpoint", lambda: self.events(*outcomes)[seen:], timeout=60)
        return self.events(*outcomes)[seen].kind == "replicated"

    def await_replication(self) -> None:
        if not self.launcher.persists:
            self.wait("a checkpoint is replicated", self.checkpoint)
            return
        self.checkpoint()
        save = self.events("written")[-1]
        until("a snapshot has two copies", lambda: has_durable_snapshot(self.cluster, self.id, save.time), interval=2)
        self.log.append(save._replace(kind="replicated"))

    def seconds_lost(self, since: float) -> float:
        """How far the training has fallen behind its usual pace."""
        steps = [event for event in self.events("step") if event.rank == 0]
        pace = statistics.median(steps[i].time - steps[i - 1].time for i in range(1, len(steps)))
        first = max((event for event in steps if event.time <= since), default=steps[0])
        return max(0, steps[-1].time - first.time - (steps[-1].step - first.step) * pace)

    def begin_cell(self, expected: Expected) -> None:
        self.request("save-time", SAVE_SECONDS)
        self.await_progress()
        # Only the loss of a node needs a periodic snapshot, which is slow to come.
        if self.launcher.persists and expected.verdict != "LOST":
            self.checkpoint()
        else:
            self.await_replication()
        self.before = self.status()
        self.token = self.events("resumed")[-1].token
        if expected.verdict == "LOST":
            self.lost_tokens.add(self.token)

    def check(self, expected: Expected) -> None:
        """Waits until the job has recovered, and reports every check that fails."""
        problems = []
        checks = (self.check_recovery, self.check_signals, self.check_grace, self.check_history, self.check_exit)
        for check in (*checks, self.check_directory, self.check_diagnosis):
            try:
                check(expected)
            except Failure as failure:
                problems.append(str(failure))
        require(not problems, "; ".join(problems))

    def check_recovery(self, expected: Expected) -> None:
        if expected.ends_job:
            self.await_end()
        else:
            self.await_progress(self.token if expected.verdict else 0)
        status = self.status()
        ended = [attempt for attempt in status["attempts"] if int(attempt["token"]) >= self.token]
        verdicts = [expected.verdict] if expected.verdict else []
        require(
            [attempt["verdict"] for attempt in ended] == verdicts,
            f"expected {expected.verdict or 'no restart'}, got {describe(ended)}",
        )
        state = expected.verdict if expected.ends_job else "RUNNING"
        require(status["state"] == state and not status["ending"], f"the job is {status['ending'] or status['state']}")
        retries = status["retries_used"] - self.before["retries_used"]
        require(retries == expected.retries, f"used {retries} retries instead of {expected.retries}")
        if expected.ends_job and expected.saves:
            (self.dir / "linger").unlink(missing_ok=True)
            self.id = self.cluster.ares("resubmit", self.id, TIME_LIMIT)
            self.await_progress(self.token)

    def check_signals(self, expected: Expected) -> None:
        for rank in range(WORLD_SIZE):
            warnings = len(self.rank_events(rank, "SIGUSR1"))
            require(warnings == expected.warned, f"rank {rank} got SIGUSR1 {warnings} times")
            times = [event.time for event in self.rank_events(rank, "SIGTERM")]
            # Launchers are signalled in the last quarter of the grace period, and may forward that.
            count = sum(at - times[0] < self.grace * 3 / 4 - SIGNAL_DELAY for at in times)
            # A rank that loses its peer may crash before its signal arrives.
            require(expected.saves <= count <= bool(expected.verdict), f"rank {rank} got SIGTERM {count} times")

    def check_grace(self, expected: Expected) -> None:
        for rank in range(WORLD_SIZE):
            require(not expected.warned or self.rank_events(rank, "warned"), f"rank {rank} did not save when warned")
            require(not expected.saves or self.rank_events(rank, "saved"), f"rank {rank} did not finish saving")
            if lingering := self.rank_events(rank, "lingering"):
                lived = lingering[-1].time - self.rank_events(rank, "SIGTERM")[0].time
                minimum = self.grace if self.launcher.is_direct else self.grace * 3 / 4
                require(
                    minimum - SIGNAL_DELAY <= lived <= self.grace + SIGNAL_DELAY,
                    f"rank {rank} was killed after {lived:.0f} s of a {self.grace} s grace period",
                )

    def check_history(self, _: Expected) -> None:
        events = self.events("step", "recorded", "replicated", "written", "resumed")
        digests = undisturbed_digests(max(event.step for event in events))
        token = checkpoint = 0
        for event in events:
            require(event.token >= token, f"attempts with tokens {event.token} and {token} ran at once")
            token = event.token
            if event.kind == "step":
                require(event.detail == digests[event.step], f"step {event.step} differs from an undisturbed run")
            elif event.kind == "resumed":
                require(event.step >= checkpoint, f"resumed from step {event.step}, but {checkpoint} was recorded")
            elif event.kind != "written" or event.token not in self.lost_tokens:
                checkpoint = event.step

    def check_directory(self, expected: Expected) -> None:
        """The next attempt finds the persistent directory at the same path, with every line of each rank's log."""
        if not self.launcher.persists or expected.verdict in (None, "SUCCEEDED"):
            return
        found = [event for event in self.events("found") if event.token >= self.token]
        require(len(found) == 2 * WORLD_SIZE, f"the ranks of two attempts found their directory {len(found)} times")
        # The testbed's agents have directories that are named after their nodes.
        paths = {re.sub(f"/({'|'.join(NODES)})/", "/NODE/", event.detail) for event in found}
        # A resubmission is another job.
        require(len(paths) == 1 or expected.ends_job, f"the directory has moved: {sorted(paths)}")
        for event in found[WORLD_SIZE:]:
            last = self.rank_events(event.rank, "step")[-1].step
            require(
                event.step >= last or self.token in self.lost_tokens,
                f"the log of rank {event.rank} ends at step {event.step} instead of {last}",
            )

    def check_exit(self, expected: Expected) -> None:
        if not expected.verdict:
            return
        variables = {self.marker.encode(), f"ARES_FENCING_TOKEN={self.token}".encode()}
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if variables <= set((process / "environ").read_bytes().split(b"\0")):
                    raise Failure(f"{(process / 'comm').read_text().strip()} ({process.name}) is still running")
        for rank in range(WORLD_SIZE):
            with (self.dir / f"{self.token}-{rank}.lock").open() as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise Failure(f"rank {rank} or one of its loader workers is still running") from None

    def check_diagnosis(self, expected: Expected) -> None:
        """The right process is named, with its node, and a silent death gets no cause."""
        if expected.culprit is None:
            return
        diagnosis = self.cluster.json("why", self.id)["diagnosis"]
        error = diagnosis["last_error"] or diagnosis["first_error"]
        require(error, f"ares why finds no error: {diagnosis['notes']}")
        index = error["task"]["task"] if error["task"] else error["rank"]
        named = (error["worker"] if self.launcher.spawns_ranks else index, error["node"], error["cause"])
        node = self.rank_events(expected.culprit, "resumed")[0].detail
        culprits = [expected.culprit] if self.launcher.names_failed_rank else [expected.culprit, None]
        accepted = [(culprit, node, None) for culprit in culprits]
        require(named in accepted, f"ares why says: {error['summary']} ({error['cause']})")
        require(bool(error["task"]) == self.launcher.uses_steps, f"ares why names no srun task: {error['summary']}")

    def cancel(self) -> None:
        (self.dir / "linger").unlink(missing_ok=True)
        self.request("save-time", 0)
        # It may have ended already.
        with contextlib.suppress(Failure):
            self.cluster.ares("cancel", self.id)


def describe(attempts: list[Any]) -> str:
    return ", ".join(f"{attempt['verdict']} ({attempt['text']})" for attempt in attempts) or "no finished attempt"
