"""Times what users wait for, each beside its baseline, in alternating rounds on a secure cluster of three replicas.

slurm    Slurm's commands on one node of 8 GPUs, beside Slurm with its defaults and without its scheduler's delays
run      ares run -- true, beside --old
pipe     data piped to ares run and ares exec over a link with a 20 ms round trip, beside curl
array    the CPU time of fetch, logs and the table of --tasks tasks, beside --old
upload   an unchanged upload of --files files, beside rsync
python   the CPU time of a task of Executor.map, beside the interpreter's. Needs --python

A ratio is the baseline's time over ours, so above 1 Ares is ahead. It needs root, slurm-wlm, munge, rsync, curl and ip.
Slurm listens on all interfaces, so everything runs in a network namespace of its own.
"""

import argparse
import os

from harness.network import ip
from harness.programs import own_command

from . import commands, transfers

IN_NAMESPACE = "FIGURES_IN_NAMESPACE"


def enter_network_namespace() -> None:
    if IN_NAMESPACE not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", *own_command()], os.environ | {IN_NAMESPACE: "1"})
    # Slurm resolves no address on a machine that has only a loopback interface.
    ip("link set lo up", "link add left type veth peer name right", "addr add 192.0.2.1/24 dev left")
    ip("link set left up", "link set right up")


def main() -> None:
    parts = {
        "slurm": commands.measure_slurm,
        "run": commands.measure_run,
        "pipe": transfers.measure_pipe,
        "array": transfers.measure_array,
        "upload": transfers.measure_upload,
        "python": commands.measure_python,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts, action="append")
    parser.add_argument("--old", type=os.path.abspath, required=True, help="the binary of an earlier release")
    parser.add_argument("--python", type=os.path.abspath, help="with the package cloudpickle")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=5000, help="in the full queue")
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--files", type=int, default=50_000)
    options = parser.parse_args()
    enter_network_namespace()
    for name in options.only or parts:
        parts[name](options)
