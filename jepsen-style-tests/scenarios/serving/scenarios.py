"""What services must survive. Each scenario returns a summary, or raises `Failure`."""

import re
import signal
import sys
import time
from dataclasses import dataclass

from harness import require, until

from .serving_testbed import HERE, NODES, REPLICAS, ServingTestbed
from .traffic import Caller, join
from .trainer import train

POLL_INTERVAL = 2


@dataclass
class Scenarios:
    bed: ServingTestbed
    # The shell command of a model server.
    server: str

    def deploy(self, name: str, *options: str, command: str = "") -> None:
        options = ("--no-project", "--gpus=1", "--ready=/health", "--priority-class=serving", *options)
        self.bed.ares("service", "deploy", name, *options, "--", "sh", "-c", command or self.server)

    def await_single_instance(self, name: str, other_than: int = 0) -> int:
        def has_settled() -> bool:
            instances = self.bed.instances(name)
            return list(instances.values()) == ["READY"] and other_than not in instances

        until(f"{name} has one instance, which is ready", has_settled, POLL_INTERVAL)
        return next(iter(self.bed.instances(name)))

    def warm_instance(self) -> int:
        """The instance of `chat`. Scenarios share this service, because a model is slow to load."""
        if not self.bed.json("service", "list"):
            self.deploy("chat")
        Caller(self.bed, "chat").call()
        return self.await_single_instance("chat")

    def take_turns(self) -> str:
        bed, stop_file = self.bed, self.bed.dir / "stop-training"
        one_gpu = f"--nodelist={NODES[0]}"
        options = ["--no-project", f"--upload={HERE}", "--gpus=1", one_gpu, "--priority-class=training", "--retries=0"]
        job = bed.ares("submit", *options, "--", sys.executable, "trainer.py", str(stop_file))

        def slopes(attempt: int) -> list[float]:
            return [float(it) for it in re.findall(r"slope (\S+)", bed.ares("logs", job, f"--attempt={attempt}"))]

        def is_training(attempt: int) -> bool:
            status = bed.json("show", job)
            require(not status["result"] and status["attempt"] <= attempt, f"the training job is {status}")
            return (status["state"], status["attempt"]) == ("RUNNING", attempt) and bool(slopes(attempt))

        services = ("first", "second")
        for name in services:
            self.deploy(name, one_gpu, "--idle-after=5s")
        callers = [Caller(bed, name) for name in services]
        until("training starts", lambda: is_training(1), POLL_INTERVAL)
        # One service preempts the training job, and the other waits until that one is idle.
        join([request for caller in callers for request in caller.start(2)])
        until("training resumes", lambda: is_training(2), POLL_INTERVAL)
        stop_file.touch()
        bed.ares("wait", "--patience=5m", job)

        history = slopes(1) + slopes(2)
        require(history == [train(0, step + 1) for step in range(len(history))], "a step was lost or repeated")
        for name in services:
            require(len(bed.jobs(name)) == 1, f"{name} started the jobs {bed.jobs(name)}")
            bed.ares("service", "remove", name)
        return f"both services responded, and training resumed after step {len(slopes(1))}"

    def queued_gang(self) -> str:
        bed = self.bed
        self.deploy("guest")
        caller = Caller(bed, "guest")

        def submit(*options: str) -> str:
            return bed.ares("submit", "--no-project", "--time-limit=2h", *options, "--", "sleep", "3600")

        def await_start(job: str) -> None:
            until(f"job {job} runs", lambda: bed.json("show", job)["state"] == "RUNNING")

        small = submit("--gpus=1")
        await_start(small)
        # As urgent as the service, which therefore cannot go first.
        gang = submit("--nodes=2", "--gpus-per-node=1", "--priority=100")
        join(caller.start(4))
        in_flight = caller.start(2)
        until("both are sent", lambda: bed.requests("guest", "active") + sum(it.done() for it in in_flight) >= 2)
        start = time.monotonic()
        bed.ares("cancel", small)
        await_start(gang)
        elapsed = time.monotonic() - start
        join(in_flight)
        require(caller.is_refused(), "a request was served without a GPU")
        bed.ares("service", "remove", "guest")
        bed.ares("cancel", gang)
        return f"an instance served on a reserved GPU, and the gang started {elapsed:.0f} s after the other was free"

    def cold_start(self) -> str:
        self.deploy("chat", "--idle-after=1s")
        caller = Caller(self.bed, "chat")
        require(not self.bed.jobs("chat"), "an instance started without a request")
        join(caller.start(50))
        # The instance becomes idle, but no job needs its GPU.
        time.sleep(8)
        caller.call()
        require(len(self.bed.jobs("chat")) == 1, f"chat started the jobs {self.bed.jobs('chat')}")
        return "one instance served 50 cold requests, and stayed loaded"

    def rollouts(self) -> str:
        old = self.warm_instance()
        caller = Caller(self.bed, "chat")
        with caller.keep_calling():
            self.deploy("chat", command="exit 1")
            until("the deployment fails twice", lambda: self.bed.failures("chat") >= 2, POLL_INTERVAL)
            require(self.bed.instances("chat").get(old) == "READY", f"a broken deployment replaced job {old}")
            self.deploy("chat")
            new = self.await_single_instance("chat", other_than=old)
        return f"job {new} replaced job {old}, and all {len(caller.responses)} requests succeeded"

    def broken_deployment(self) -> str:
        bed = self.bed
        self.deploy("fragile", "--wait", "--keep-warm=5s")
        until("the service scales to zero", lambda: not bed.instances("fragile"))
        self.deploy("fragile", command="exit 1")
        caller = Caller(bed, "fragile")
        join(caller.start(4))
        require(bed.service("fragile")["deployment_failed"], "the failure is not shown")
        with caller.keep_calling():
            bed.ares("service", "rollback", "fragile")
            self.await_single_instance("fragile")
        bed.ares("service", "remove", "fragile")
        return f"the previous generation started from zero, and all {len(caller.responses)} requests succeeded"

    def killed_leader(self) -> str:
        bed, instance = self.bed, self.warm_instance()
        self.deploy("cold")
        leader = bed.leader()
        warm, cold = (Caller(bed, name, [it for it in REPLICAS if it != leader]) for name in ("chat", "cold"))
        with warm.keep_calling():
            held = cold.start(4)
            until("the cold service wakes", lambda: bed.instances("cold"))
            require(not any(request.done() for request in held), "the cold requests ended before the fault")
            bed.kill(leader)
            # More requests than there are pooled connections.
            join(warm.start(8))
            bed.ares("nodes")
        join(held)
        require(bed.instances("chat") == {instance: "READY"}, "the failover disturbed the warm instance")
        require(len(bed.jobs("cold")) == 1, f"cold started the jobs {bed.jobs('cold')}")
        bed.ares("service", "remove", "cold")
        bed.start_replica(leader)
        Caller(bed, "chat", [leader]).call()
        return f"all {len(warm.responses)} warm and {len(held)} held requests succeeded"

    def silent_node(self) -> str:
        bed, old = self.bed, self.warm_instance()
        caller = Caller(bed, "chat")
        agent = bed.processes[bed.json("show", str(old))["placement"][0]["node"]]
        # These may fail, because they are on the node when it stops. They must not hang.
        stranded = caller.start(6)
        time.sleep(1)
        agent.send_signal(signal.SIGSTOP)
        start = time.monotonic()
        until("the instance gets no more requests", lambda: bed.instances("chat").get(old) != "READY", POLL_INTERVAL)
        join(caller.start(6))
        elapsed = time.monotonic() - start
        require(not bed.json("show", str(old))["result"], "the replacement waited for the old lease")
        until("the stranded requests end", lambda: all(request.done() for request in stranded), timeout=120)
        agent.send_signal(signal.SIGCONT)
        self.await_single_instance("chat")
        caller.call()
        return f"a replacement responded after {elapsed:.0f} s"


# In the order in which they must run: the first three need a cluster without services.
NAMES = ("take-turns", "queued-gang", "cold-start", "rollouts", "broken-deployment", "killed-leader", "silent-node")
