"""Records the results of Slurm commands, or checks them against a recording. Uses the sbatch in PATH."""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from . import process_state
from .allowed import is_allowed
from .cases import BEHAVIOURS, CONFLICTING_COUNTS, DIFFERENCES, ENVIRONMENTS, generate

HERE = Path(__file__).resolve().parent
# Slurm then gives the task the first GPU. Ares refuses the step: see the row "`--gpu-bind`".
UNBOUND_TASK = re.compile("Bind request|Not enough gpus")


class Result(NamedTuple):
    output: list[str]  # The exit code, and the sorted lines of standard output and of the files left behind.
    messages: list[str]  # The distinct lines of standard error.
    state: dict[str, str]  # See process_state.collect.


def host_position(match: re.Match[str]) -> str:
    """Replaces a node's name by its position in the job, since the schedulers may choose different nodes."""
    if not match[1]:
        return "host=outside"
    return f"host={process_state.expand_ranges(match[2]).index(int(match[1]))}"


def one_line_per_task(match: re.Match[str]) -> str:
    """Slurm merges the messages of tasks that happen to exit together."""
    return "\n".join(f"{match[1]}task {task}{match[3]}" for task in process_state.expand_ranges(match[2]))


def normalize_message(line: str) -> str:
    line = re.sub(r"(?i)(job |allocation |StepId=)\d+", r"\1ID", line)
    line = re.sub(r"\d{4}-\d\d-\d\dT[\d:]+", "TIME", line)
    # Only a Slurm with several nodes on one host appends the node's name.
    return re.sub(r"\bn\d\b", "NODE", line).replace("slurmstepd-NODE", "slurmstepd")


def run(command: str) -> Result:
    # Node ranges and GPU numbers depend on what is free.
    deadline = time.monotonic() + 120
    while subprocess.check_output(["squeue", "-h"]):
        if time.monotonic() > deadline:
            sys.exit("the cluster does not become idle")
        time.sleep(0.1)
    with tempfile.TemporaryDirectory() as directory:
        env = {name: value for name, value in os.environ.items() if re.match("ARES_|SLURM_CONF|HOME$|USER$", name)}
        env |= {"PATH": f"{HERE}:{os.environ['PATH']}", "LANG": "C"}
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=directory,
            env=env,
            input="",
            capture_output=True,
            text=True,
            timeout=120,
            umask=0o022,
            check=False,
        )
        lines = done.stdout.splitlines()
        for file in Path(directory).glob("[!.]*"):
            lines += [f"{file.name}: {line}" for line in file.read_text().splitlines() or [""]]
        stderr = done.stderr + "".join(file.read_text() for file in Path(directory).glob(".stderr"))
        state = process_state.collect(Path(directory), env)
    stderr = re.sub(r"(.*: )tasks ([\d,-]+)(:.*)", one_line_per_task, stderr)
    output = sorted(re.sub(r"host=n?(\d*)@(\S+)", host_position, line) for line in lines)
    return Result([f"exit {done.returncode}", *output], sorted(set(map(normalize_message, stderr.splitlines()))), state)


def differences(command: str, slurm: Result, ares: Result) -> list[str]:
    """What differs and is not allowed to, in the notation of allowed.py."""
    if slurm.output != ares.output:
        return ["Slurm:", *slurm.output, *slurm.messages, "Ares:", *ares.output, *ares.messages]
    found = [f"-{line}" for line in slurm.messages if line not in ares.messages]
    found += [f"+{line}" for line in ares.messages if line not in slurm.messages]
    for name in sorted(slurm.state | ares.state):
        expected, actual = slurm.state.get(name), ares.state.get(name)
        if actual is None:
            found.append(f"-{name}={expected}")
        elif expected is None:
            found.append(f"+{name}={actual}")
        elif actual != expected:
            found.append(f"~{name}={expected} -> {actual}")
    return [difference for difference in found if not is_allowed(command, difference)]


def check(recorded: dict[str, Result]) -> bool:
    manual = (HERE / "../../../docs/reference/slurm.md").read_text()
    documented = {case for row, cases in DIFFERENCES.items() if f"| {row} |" in manual for case in cases}
    counts = dict.fromkeys(["same", "documented", "refused only by Slurm", "different"], 0)
    for command, expected in recorded.items():
        actual = run(command)
        found = differences(command, expected, actual)
        code, *lines = expected.output
        was_refused = command not in BEHAVIOURS + ENVIRONMENTS and code != "exit 0" and lines in ([], ["out: "])
        is_unbound = actual.output[0] != "exit 0" and any(map(UNBOUND_TASK.search, expected.messages))
        is_known = command in documented or CONFLICTING_COUNTS.search(command) or is_unbound
        if not found or (was_refused and actual.output[0] != "exit 0" and command not in documented):
            counts["same"] += 1
        elif actual.output != expected.output and is_known:
            counts["documented"] += 1
        elif was_refused:
            counts["refused only by Slurm"] += 1
        else:
            counts["different"] += 1
            print(command, *found, sep="\n  ", flush=True)
    print(", ".join(f"{count} {kind}" for kind, count in counts.items()))
    return counts["same"] > 0 and counts["different"] == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["record", "check"])
    parser.add_argument("file", type=Path, nargs="?", default=HERE / "recorded.jsonl")
    parser.add_argument("--seed", type=int, default=1, help="record: the seed of the random cases")
    parser.add_argument("--count", type=int, default=100, help="record: the number of random cases")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="check: only every Nth layout case")
    args = parser.parse_args()
    if args.action == "record":
        with args.file.open("w") as file:
            for command in generate(args.seed, args.count):
                print(json.dumps([command, run(command)]), file=file, flush=True)
    else:
        rows = enumerate(map(json.loads, args.file.read_text().splitlines()))
        chosen = {case: Result(*result) for at, (case, result) in rows if case in BEHAVIOURS or at % args.every == 0}
        sys.exit(not check(chosen))
