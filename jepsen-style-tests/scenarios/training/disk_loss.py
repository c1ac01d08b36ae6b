"""Interrupts training scripts that know nothing of Ares, on two of three nodes that share no files.

With --upload and --persist, each must reach the weights of an undisturbed run after a preemption, and again after the
node of rank 0 is killed and its disk deleted. Run it as root, with a Python that has the frameworks.
"""

import argparse
import hashlib
import os
import re
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from harness import REPO, network, require, until

from .separate_disks import open_testbed
from .testbed import NODES, Testbed, has_durable_snapshot

OUTPUT = "out"
VARIABLES = (f"GLOO_SOCKET_IFNAME={network.INTERFACE}", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1", "PYTHONUNBUFFERED=1")
# Each script takes 150 steps, and saves after every 25th.
STEP_SECONDS_FOR_PREEMPTION = 0.2
# The training must outlast the longest interval between two periodic snapshots.
STEP_SECONDS_FOR_DISK_LOSS = 0.7


@dataclass(frozen=True)
class Framework:
    name: str
    script: Path
    # The name of the file that a save writes last.
    last_file: str
    weights: str = "model.pt"
    arguments: tuple[str, ...] = ()
    # Only rank 0 writes, so an interrupted run must end with the same files, unless it forgot its best score.
    has_one_writer: bool = False
    # A script beside it that reads the output directory.
    scorer: str | None = None


SCRIPTS = REPO / "jepsen-style-tests/scenarios/frameworks/job"
FRAMEWORKS = (
    Framework(
        "huggingface",
        REPO / "examples/huggingface/train.py",
        "trainer_state.json",
        weights="model.safetensors",
        scorer="score.py",
    ),
    Framework(
        "lightning", REPO / "examples/lightning/train.py", "last.ckpt", arguments=("--nodes=2",), has_one_writer=True
    ),
    Framework("deepspeed", SCRIPTS / "resume_deepspeed.py", "latest"),
    Framework("dcp", SCRIPTS / "resume_dcp.py", ".metadata"),
)


def submit(bed: Testbed, framework: Framework, options: list[str], *script: str) -> str:
    # DeepSpeed compiles an extension with the environment's ninja. That takes minutes, so the environment keeps it.
    # A virtual environment may have inherited both from its base.
    build = (
        f"PATH={Path(sys.executable).parent}:{sys.base_prefix}/bin:{os.environ['PATH']}",
        f"TORCH_EXTENSIONS_DIR={sys.prefix}/torch-extensions",
    )
    options = [f"--upload={framework.script.parent}", *(f"--env={it}" for it in (*VARIABLES, *build)), *options]
    options += ["--no-project", "--retries=0", "--priority-class=low", "--nodes=2", "--gpus-per-node=1"]
    return bed.ares("submit", *options, "--", sys.executable, *script)


@dataclass(frozen=True)
class Outcome:
    digest: str
    reports: int
    files: set[str]


class Training:
    def __init__(self, bed: Testbed, framework: Framework, step_seconds: float) -> None:
        self.bed, self.framework = bed, framework
        arguments = (f"--output-dir={OUTPUT}", f"--step-seconds={step_seconds}", *framework.arguments)
        self.id = submit(bed, framework, [f"--persist={OUTPUT}"], framework.script.name, *arguments)

    def files(self) -> set[str]:
        return {file["path"] for file in self.bed.json("fetch", self.id)}

    def progress_reports(self) -> int:
        """Those of the last attempt. Each script prints its loss as often as it saves."""
        return len(re.findall(r"\bloss[': ]+\d", self.bed.ares("logs", self.id)))

    def is_running(self) -> bool:
        status = self.bed.json("show", self.id)
        require(not status["result"], f"job {self.id} is {status['state']} before it was interrupted")
        return bool(status["state"] == "RUNNING")

    def await_save(self) -> None:
        def has_saved() -> bool:
            return self.is_running() and any(Path(file).name == self.framework.last_file for file in self.files())

        until("a save is complete", has_saved, interval=1)

    def await_durable_snapshot(self) -> None:
        since = time.time()

        def is_durable() -> bool:
            return self.is_running() and has_durable_snapshot(self.bed, self.id, since)

        until("a new snapshot has two copies", is_durable, interval=1)

    def finish(self) -> Outcome:
        self.bed.ares("wait", "--patience=20m", self.id, timeout=None)
        self.bed.ares("fetch", self.id, f"{OUTPUT}/{self.framework.weights}", f"--to={self.bed.dir}", "--force")
        digest = hashlib.sha256((self.bed.dir / self.framework.weights).read_bytes()).hexdigest()
        return Outcome(digest, self.progress_reports(), self.files())

    def require_resumed(self, undisturbed: Outcome, verdict: str, notice: str) -> None:
        outcome = self.finish()
        verdicts = [attempt["verdict"] for attempt in self.bed.json("show", self.id)["attempts"]]
        require(verdicts == [verdict, "SUCCEEDED"], f"the attempts of job {self.id} were {verdicts}")
        require(notice in self.bed.ares("logs", self.id), f"the output of job {self.id} lacks '{notice}'")
        # A run that starts over reaches the same weights too.
        repeated = f"{outcome.reports} of {undisturbed.reports} saves"
        require(0 < outcome.reports < undisturbed.reports, f"the last attempt of job {self.id} made {repeated}")
        require(outcome.digest == undisturbed.digest, f"the weights of job {self.id} differ from the undisturbed ones")
        if self.framework.has_one_writer:
            require(outcome.files == undisturbed.files, f"job {self.id} has {outcome.files}, not {undisturbed.files}")
        print(f"{self.framework.name}: {verdict}, then {repeated}, equal weights ({outcome.digest[:16]})", flush=True)


def preempt(bed: Testbed, framework: Framework, undisturbed: Outcome) -> None:
    training = Training(bed, framework, STEP_SECONDS_FOR_PREEMPTION)
    training.await_save()
    everything = (f"--nodes={len(NODES)}", "--gpus-per-node=8")
    bed.ares("submit", "--no-project", *everything, "--priority-class=urgent", "--", "true")
    training.require_resumed(undisturbed, "PREEMPTED", "as attempt 1 left it")


def lose_disk(bed: Testbed, framework: Framework, undisturbed: Outcome) -> str:
    """Only the first node has written the file that completes a save, so the job needs the second copy."""
    training = Training(bed, framework, STEP_SECONDS_FOR_DISK_LOSS)
    training.await_save()
    training.await_durable_snapshot()
    node: str = bed.json("show", training.id)["placement"][0]["node"]
    bed.power_off(node)
    shutil.rmtree(bed.dir / node)
    training.require_resumed(undisturbed, "LOST", "during attempt 1")
    return training.id


def score(bed: Testbed, framework: Framework, scorer: str, job: str) -> None:
    """It runs on both surviving nodes, so that one of them needs the network."""
    scoring = submit(bed, framework, [f"--input={job}:{OUTPUT}"], scorer, OUTPUT)
    bed.ares("wait", "--patience=20m", scoring, timeout=None)
    for rank in range(2):
        output = bed.ares("logs", scoring, f"--rank={rank}")
        require("accuracy 1.00" in output, f"rank {rank} of the scoring job printed: {output}")


def run(bed: Testbed, framework: Framework) -> None:
    require(not re.search(r"(?i)\bares", framework.script.read_text()), f"{framework.script} mentions Ares")
    bed.enable_fencing()
    undisturbed = Training(bed, framework, step_seconds=0).finish()
    preempt(bed, framework, undisturbed)
    job = lose_disk(bed, framework, undisturbed)
    if framework.scorer:
        score(bed, framework, framework.scorer, job)


def main() -> None:
    names = [framework.name for framework in FRAMEWORKS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--frameworks", nargs="+", choices=names, default=names, help="default: all")
    selected = parser.parse_args().frameworks
    for framework in FRAMEWORKS:
        if framework.name in selected:
            # Each gets its own cluster, since it destroys a node.
            with open_testbed() as bed:
                run(bed, framework)
    print(f"VALID: {', '.join(selected)}")
