#!/usr/bin/env python3
"""Trains the Hugging Face example on two of three nodes that share no files, and destroys the node of rank 0.

The final weights must equal those of an undisturbed run, and another job must score them through --input.
Run it as root, with a Python that has torch, transformers and accelerate.
"""

import argparse
import hashlib
import re
import shutil
import sys

import network
from separate_disks import REPO, open_testbed
from testbed import Testbed, require, until

FINAL_STEP = 150
VARIABLES = (f"GLOO_SOCKET_IFNAME={network.INTERFACE}", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1")


def submit(bed: Testbed, options: list[str], *script: str) -> str:
    options = [f"--upload={REPO}/examples/huggingface", *(f"--env={it}" for it in VARIABLES), *options]
    return bed.ares(
        "submit", "--no-project", "--retries=0", "--gpus-per-node=1", *options, "--", sys.executable, *script
    )


def final_checkpoint(job: str) -> str:
    return f"runs/{job}/checkpoint-{FINAL_STEP}"


def await_output(bed: Testbed, job: str) -> str:
    bed.ares("wait", "--patience=20m", job)
    return bed.ares("logs", job)


def weights_digest(bed: Testbed, job: str) -> str:
    bed.ares("fetch", job, f"{final_checkpoint(job)}/model.safetensors", f"--to={bed.dir}", "--force")
    return hashlib.sha256((bed.dir / "model.safetensors").read_bytes()).hexdigest()


def destroy_first_node(bed: Testbed, job: str) -> str:
    """Only that node has written the model, so the job can resume only from the second copy."""

    def is_durable() -> bool:
        status = bed.json("show", job)
        require(not status["result"], f"job {job} is {status['state']} before a checkpoint is durable")
        return any(snapshot["copies"] >= 2 for snapshot in status["checkpoint_snapshots"])

    until("a checkpoint is durable", is_durable, interval=1)
    node: str = bed.json("show", job)["placement"][0]["node"]
    bed.power_off(node)
    shutil.rmtree(bed.dir / node)
    return node


def run(bed: Testbed) -> None:
    bed.enable_fencing()
    undisturbed = submit(bed, ["--nodes=2"], "train.py")
    await_output(bed, undisturbed)
    expected = weights_digest(bed, undisturbed)

    job = submit(bed, ["--nodes=2"], "train.py")
    # On both surviving nodes, so that one of them needs the network.
    scoring = submit(bed, ["--nodes=2", f"--input={job}:{final_checkpoint(job)}"], "score.py", final_checkpoint(job))
    lost = destroy_first_node(bed, job)
    step = int(re.findall(r"starting at step (\d+)", await_output(bed, job))[-1])
    require(0 < step < FINAL_STEP, f"the last attempt started at step {step}")
    require(weights_digest(bed, job) == expected, "the weights differ from those of the undisturbed run")
    await_output(bed, scoring)
    for rank in range(2):
        output = bed.ares("logs", scoring, f"--rank={rank}")
        require("accuracy 1.00" in output, f"rank {rank} of the scoring job printed: {output}")
    print(f"VALID: lost {lost} and its disk, resumed at step {step}, equal weights ({expected[:16]}), accuracy 1.00")


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    with open_testbed() as testbed:
        run(testbed)
