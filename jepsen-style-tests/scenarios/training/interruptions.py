"""The columns of the matrix. Each interruption hits the jobs of all launchers at once."""

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import Client, Failure, require, until

from .bystanders import CheckpointInTransit, LoadedService, WaitingSteps
from .job import SIGNAL_DELAY, WARNING_SECONDS, Expected, Job
from .released_testbed import ReleasedTestbed
from .testbed import NODES, REPLICA, NoEvidence, Testbed

BRIEF_CUT_SECONDS = 20


@dataclass
class Column:
    cluster: Client
    jobs: list[Job]
    outage_seconds: int
    failures: dict[Job, Failure] = field(default_factory=dict)

    @property
    def bed(self) -> Testbed:
        assert isinstance(self.cluster, Testbed)
        return self.cluster

    def each(self, action: Callable[[Job], object]) -> None:
        """Runs the action concurrently for the jobs whose cells have not failed."""

        def run(job: Job) -> None:
            try:
                action(job)
            except Failure as failure:
                self.failures[job] = failure

        with ThreadPoolExecutor(len(self.jobs) or 1) as pool:
            list(pool.map(run, [job for job in self.jobs if job not in self.failures]))

    def require_ranks_on(self, node: str) -> None:
        def check(job: Job) -> None:
            if not any(rank["node"] == node for rank in job.before["placement"]):
                raise NoEvidence(f"the fault on {node} missed the job")

        self.each(check)


def ride_out(column: Column, seconds: int, repair: Callable[[], None], ranks_connected: bool = True) -> None:
    """Starts a step and records a checkpoint during an outage, and then ends the outage."""

    def await_step(job: Job) -> None:
        if job.launcher.uses_steps:
            path = job.dir / "step-status"
            job.wait("the new step ends", lambda: path.exists() and path.read_text())
            code = int(path.read_text())
            path.unlink()
            require(code == 0, f"a step started during the outage exited with {code}")

    end = time.monotonic() + seconds
    column.each(lambda job: job.request("start-step"))
    if ranks_connected:
        column.each(Job.checkpoint)
    time.sleep(max(0, end - time.monotonic()))
    repair()
    column.bed.await_nodes(NODES[0], column.bed.victim)
    column.each(await_step)


def replica_outage(column: Column) -> None:
    column.bed.kill(REPLICA)
    ride_out(column, column.outage_seconds, lambda: column.bed.start_replica(REPLICA))


def absent_agent(column: Column) -> None:
    """Stops the agents of both nodes: checkpoints go through the first, and remote tasks through the second."""
    bed = column.bed
    nodes = (NODES[0], bed.victim)

    def start_agents() -> None:
        for node in nodes:
            bed.start_agent(node)

    for node in nodes:
        bed.processes[node].terminate()
        bed.processes[node].wait()
    ride_out(column, column.outage_seconds, start_agents)


def brief_cut(column: Column) -> None:
    network, node = column.bed.network, column.bed.victim
    assert network
    column.require_ranks_on(node)
    network.cut(node)
    ride_out(column, BRIEF_CUT_SECONDS, lambda: network.connect(node), ranks_connected=False)


def preempt_all(bed: Testbed) -> None:
    cores = bed.json("nodes")[0]["cores"]
    bed.ares("submit", "--nodes=2", "--gpus-per-node=8", f"--cores={cores}", "--priority-class=urgent", "--", "true")


def preemption(column: Column) -> None:
    column.each(lambda job: job.request("save-time", job.grace / 2))
    preempt_all(column.bed)


def requeue(column: Column) -> None:
    column.each(lambda job: job.request("save-time", job.grace / 2))
    column.each(lambda job: job.cluster.ares("requeue", job.id))


def time_limit(column: Column) -> None:
    def shorten(job: Job) -> None:
        limit = job.status()["run_ms"] // 1000 + SIGNAL_DELAY + WARNING_SECONDS
        job.cluster.ares("update", job.id, f"--time-limit={limit}s")

    column.each(shorten)


def cancel(column: Column) -> None:
    column.each(lambda job: job.request("linger"))
    column.each(lambda job: job.cluster.ares("cancel", job.id))


def crashed_rank(column: Column) -> None:
    column.each(lambda job: job.request("crash"))


def completion(column: Column) -> None:
    column.each(lambda job: job.request("finish"))


@contextlib.contextmanager
def failover(column: Column, node: str) -> Iterator[None]:
    """Wraps a fault that gets the node fenced. Its jobs must move to the spare, and it becomes the next spare."""
    bed = column.bed

    def fence_records() -> int:
        return sum((it["subject"], it["change"]) == (f"node {node}", "fenced") for it in bed.json("audit"))

    def check_blame(job: Job) -> None:
        job.await_progress(job.token)
        text = job.status()["attempts"][-1]["text"]
        require(node in text and "fenced" in text, f"the attempt does not blame {node}: {text}")

    column.require_ranks_on(node)
    bed.enable_fencing()
    bed.ares("node", "resume", bed.spare)
    records = fence_records()
    try:
        yield
        until(f"the audit log shows that {node} was fenced", lambda: fence_records() > records, interval=2)
    finally:
        bed.power_off(node)
        bed.ares("node", "drain", node)
        bed.victim, bed.spare = bed.spare, node
        if bed.network:
            bed.network.connect(node)
        column.each(check_blame)
        bed.start_agent(node)


def dead_node(column: Column) -> None:
    with failover(column, column.bed.victim):
        column.bed.power_off(column.bed.victim)


def network_cut(column: Column) -> None:
    assert column.bed.network
    with failover(column, column.bed.victim):
        column.bed.network.cut(column.bed.victim)


def first_node(column: Column) -> str:
    return str(column.jobs[0].before["placement"][0]["node"])


def hung_agent(column: Column) -> None:
    node = first_node(column)
    with failover(column, node):
        column.bed.processes[node].send_signal(signal.SIGSTOP)


def restart_in_outage(column: Column) -> None:
    """Restarts a node that holds the only record of the latest checkpoint."""
    bed, node = column.bed, first_node(column)
    bed.kill(REPLICA)
    column.each(Job.checkpoint)
    bed.power_off(node)
    bed.start_agent(node)
    bed.start_replica(REPLICA)


def restore(column: Column) -> None:
    """Restores the backup from the job's submission. The attempt must keep running until it is preempted."""
    bed = column.bed
    peer = bed.json("cluster", "members")[0]["peer"]
    bed.kill(REPLICA)
    bed.data = bed.dir / "restored"
    addresses = (f"--listen={bed.env['ARES_SERVER']}", f"--peer-listen={peer}")
    bed.ares("backup", "restore", str(bed.dir / "backup"), f"--dir={bed.data}", *addresses)
    bed.start_replica(REPLICA)
    bed.await_nodes(NODES[0], bed.victim)
    until("every node has reported", lambda: bed.ares("backup", "confirm") == "", retry=True)
    column.each(Job.await_replication)
    column.each(lambda job: job.check(Expected()))
    preempt_all(bed)


def upgrade(column: Column) -> None:
    """Upgrades replicas and agents from the last release. The attempt must keep running until it is preempted."""
    bed = column.bed
    assert isinstance(bed, ReleasedTestbed)
    steps, service = WaitingSteps(bed), LoadedService(bed)
    try:
        bed.replace_binary()
        bed.restart_replicas()
        column.each(Job.await_replication)
        checkpoint = CheckpointInTransit(bed)
        bed.restart_agents([checkpoint.source], while_stopped=checkpoint.require_incomplete)
        ride_out(column, 0, lambda: bed.restart_agents(checkpoint.other_nodes))
        service.check()
        checkpoint.finish()
        bed.raise_level()
        # The next upgrade will stop this version.
        bed.restart_replicas()
        bed.restart_agents(NODES)
        service.finish()
    finally:
        service.stop()
    steps.finish()
    column.each(Job.await_replication)
    column.each(lambda job: job.check(Expected()))
    preempt_all(bed)


@dataclass(frozen=True)
class Interruption:
    inject: Callable[[Column], None]
    expected: Expected
    needs_testbed: bool = True
    needs_network: bool = False

    @property
    def name(self) -> str:
        return self.inject.__name__.replace("_", "-")


# Both lists are in running order. Fencing stays on once it is enabled, so the outages come first.
MATRIX = (
    Interruption(replica_outage, Expected()),
    Interruption(absent_agent, Expected()),
    Interruption(brief_cut, Expected(), needs_network=True),
    Interruption(preemption, Expected("PREEMPTED", saves=True)),
    Interruption(requeue, Expected("PREEMPTED", saves=True), needs_testbed=False),
    Interruption(time_limit, Expected("TIMED_OUT", saves=True, warned=True), needs_testbed=False),
    Interruption(cancel, Expected("CANCELLED", saves=True), needs_testbed=False),
    Interruption(crashed_rank, Expected("FAILED", retries=1, culprit=1), needs_testbed=False),
    Interruption(dead_node, Expected("LOST")),
    Interruption(network_cut, Expected("LOST"), needs_network=True),
)
# These test the cluster rather than a launcher, so they run with one job.
RECOVERY = (
    Interruption(restart_in_outage, Expected("LOST")),
    Interruption(restore, Expected("PREEMPTED", saves=True)),
    Interruption(hung_agent, Expected("LOST")),
)
# It has its own cluster, so that the other columns test only the new version.
UPGRADE = Interruption(upgrade, Expected("PREEMPTED", saves=True))
COMPLETION = Interruption(completion, Expected("SUCCEEDED"), needs_testbed=False)
