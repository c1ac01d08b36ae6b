"""Other work that an upgrade must not disturb. Each class starts its work, and `finish` checks it."""

import contextlib
import filecmp
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlsplit

from harness import Failure, require, until

from .released_testbed import ReleasedTestbed
from .testbed import NODES, NoEvidence

STEPS = 6
# Each step needs a node's only GPU, so two run and the others wait. MPI adds step daemons of the agent's version.
STEP_SCRIPT = f"""#!/bin/bash
#SBATCH -N2 --ntasks-per-node=1 --gres=gpu:1 -o steps.out
for i in $(seq {STEPS}); do
  mpi=pmi2; ((i % 2)) && mpi=none
  task="touch begun.$i; until [ -e go ]; do sleep 0.2; done; touch result.$i"
  srun -N1 -n1 --exact --gres=gpu:1 --mpi=$mpi sh -c "$task" &
done
wait
"""
SERVER = Path(__file__).resolve().parents[1] / "serving/stub_server.py"
CLIENTS = 8
CHECKPOINT_MIB = 512


class WaitingSteps:
    """A batch script whose steps wait for each other, and an srun that waits for that job."""

    def __init__(self, bed: ReleasedTestbed) -> None:
        self.bed, self.dir = bed, bed.dir / "steps"
        links = self.dir / "bin"
        bed.ares("slurm-links", str(links))
        (self.dir / "job.sh").write_text(STEP_SCRIPT)
        prefix = ("env", f"--chdir={self.dir}", f"PATH={links}:{bed.env['PATH']}")
        job = bed.run(*prefix, "sbatch", "--parsable", "job.sh")
        bed.spawn("srun", *prefix, "srun", "--input=none", f"--dependency=afterany:{job}", "touch", "result.queued")
        until("two steps run", lambda: len(list(self.dir.glob("begun.*"))) == 2, timeout=60)
        until("the others wait", lambda: self.output().count("retrying") == STEPS - 2, timeout=60)
        until("srun is queued", lambda: bed.run(*prefix, "squeue", "-h", "-t", "PD", "-n", "touch"), timeout=60)

    def output(self) -> str:
        return (self.dir / "steps.out").read_text()

    def finish(self) -> None:
        (self.dir / "go").touch()
        srun = self.bed.processes["srun"]
        until("the queued srun ends", lambda: srun.poll() is not None, timeout=120)
        ran = len(list(self.dir.glob("result.[0-9]")))
        require(ran == STEPS, f"{ran} of {STEPS} steps ran: {self.output()}")
        require(not srun.returncode and (self.dir / "result.queued").exists(), f"srun exited with {srun.returncode}")


class LoadedService:
    """Two instances that always have POST requests in progress, which the proxy may not repeat."""

    def __init__(self, bed: ReleasedTestbed) -> None:
        self.bed = bed
        options = ("--no-project", "--instances=2", "--gpus=5", "--cores=1", "--ready=/")
        bed.ares("service", "deploy", "chat", *options, "--", sys.executable, str(SERVER))
        until("the instances are ready", lambda: bed.json("service", "show", "chat")["ready_instances"] == 2)
        self.jobs = self.instances()
        self.outcomes: list[str] = []
        self.is_stopping = threading.Event()
        self.clients = [threading.Thread(target=self.call, args=(i,), daemon=True) for i in range(CLIENTS)]
        for client in self.clients:
            client.start()
        self.await_responses()

    def instances(self) -> list[int]:
        return sorted(instance["job"] for instance in self.bed.json("service", "show", "chat")["instances"])

    def call(self, client: int) -> None:
        """Like a load balancer, tries the next replica if nothing was sent or the proxy says that a retry is safe."""
        time.sleep(client / 2)
        while not self.is_stopping.is_set():
            client += 1
            urls = self.bed.service_urls()
            with closing(HTTPConnection(urlsplit(urls[client % len(urls)]).netloc, timeout=120)) as connection:
                try:
                    connection.request("POST", "/chat/v1/chat/completions", "{}")
                    response = connection.getresponse()
                    body = json.load(response)
                    outcome = "ok" if response.status == 200 else body["error"]["code"]
                except ConnectionRefusedError:
                    continue
                except (OSError, HTTPException, ValueError) as error:
                    outcome = type(error).__name__
            if outcome != "STOPPING":
                self.outcomes.append(outcome)

    def await_responses(self) -> None:
        seen = self.outcomes.count("ok")
        until("the service responds", lambda: self.outcomes.count("ok") >= seen + CLIENTS, timeout=120)

    def check(self) -> None:
        """No request has failed since the last check."""
        self.await_responses()
        outcomes, self.outcomes = self.outcomes, []
        require(set(outcomes) <= {"ok"}, f"requests to the service failed: {dict(Counter(outcomes))}")

    def stop(self) -> None:
        self.is_stopping.set()
        for client in self.clients:
            client.join()

    def finish(self) -> None:
        self.check()
        require(self.instances() == self.jobs, "an instance of the service was replaced")
        self.stop()
        self.bed.ares("service", "remove", "chat")


def processes_using(file: Path) -> set[int]:
    pids = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if any(descriptor.readlink() == file for descriptor in (process / "fd").iterdir()):
                pids.add(int(process.name))
    return pids


class CheckpointInTransit:
    """A large managed checkpoint, of which another node has received only a part."""

    def __init__(self, bed: ReleasedTestbed) -> None:
        self.bed = bed
        save = f"cd $ARES_ATTEMPT_DIR/work; head -c {CHECKPOINT_MIB}M /dev/urandom >large; ares checkpoint done large"
        # Without --nodelist, which would also leave no node for the second copy.
        self.job = bed.ares("submit", "--no-project", "--", "sh", "-ec", f"{save}; sleep 1d")
        until("the job starts", lambda: bed.json("show", self.job)["placement"], interval=0.1, timeout=120)
        self.source: str = bed.json("show", self.job)["placement"][0]["node"]
        self.other_nodes = [node for node in NODES if node != self.source]
        try:
            until("the copy starts", lambda: self.copies("*.partial"), interval=0.01, timeout=120)
        except Failure as failure:
            raise NoEvidence(failure) from None
        # A stopping agent first waits for its services' responses, which can take longer than the copy.
        self.receivers = [pid for partial in self.copies("*.partial") for pid in processes_using(partial)]
        for pid in self.receivers:
            os.kill(pid, signal.SIGSTOP)

    def copies(self, tree: str) -> list[Path]:
        pattern = f"attempts/trees/{tree}/large"
        return [path for node in self.other_nodes for path in (self.bed.dir / node).glob(pattern)]

    def require_incomplete(self) -> None:
        """Call it once the source's agent has stopped."""
        is_complete = bool(self.copies("ckpt-*"))
        for pid in self.receivers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        if is_complete:
            raise NoEvidence("the restart missed the checkpoint's transfer")

    def finish(self) -> None:
        def count() -> int:
            return sum(snapshot["copies"] for snapshot in self.bed.json("show", self.job)["checkpoint_snapshots"])

        until("the checkpoint has two copies", lambda: count() == 2, timeout=120)
        (original,), (copy,) = (self.bed.dir / self.source).glob("attempts/*/work/large"), self.copies("ckpt-*")
        require(filecmp.cmp(original, copy, shallow=False), "the checkpoint's copy differs")
        require(not self.copies("*.partial"), "the interrupted copy was not removed")
        require(self.bed.json("show", self.job)["attempt"] == 1, "the checkpoint's job was restarted")
        self.bed.ares("cancel", self.job)
