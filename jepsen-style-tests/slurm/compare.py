#!/usr/bin/env python3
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

from cases import BEHAVIOURS, CONFLICTING_COUNTS, DIFFERENCES, generate

HERE = Path(__file__).resolve().parent


def host_position(match: re.Match[str]) -> str:
    """Replaces a node's name by its position in the job, since the schedulers may choose different nodes."""
    ranges = re.findall(r"(\d+)(?:-(\d+))?", match[2])
    nodes = [node for first, last in ranges for node in range(int(first), int(last or first) + 1)]
    return f"host={nodes.index(int(match[1]))}"


def run(command: str) -> list[str]:
    """The exit code, and the sorted lines of standard output and of each file that the command leaves."""
    # Node ranges and GPU numbers depend on what is free.
    deadline = time.monotonic() + 120
    while subprocess.check_output(["squeue", "-h"]):
        if time.monotonic() > deadline:
            sys.exit("the cluster does not become idle")
        time.sleep(0.1)
    with tempfile.TemporaryDirectory() as directory:
        env = os.environ | {"PATH": f"{HERE}:{os.environ['PATH']}"}
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=directory,
            env=env,
            input="",
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        lines = done.stdout.splitlines()
        for file in Path(directory).iterdir():
            lines += [f"{file.name}: {line}" for line in file.read_text().splitlines() or [""]]
    return [f"exit {done.returncode}", *sorted(re.sub(r"host=n(\d+)@(\S+)", host_position, line) for line in lines)]


def check(recorded: dict[str, list[str]]) -> bool:
    manual = (HERE / "../../docs/reference/slurm.md").read_text()
    documented = {case for row, cases in DIFFERENCES.items() if f"| {row} |" in manual for case in cases}
    counts = dict.fromkeys(["same", "documented", "refused only by Slurm", "different"], 0)
    for command, expected in recorded.items():
        actual = run(command)
        was_refused = command not in BEHAVIOURS and expected[0] != "exit 0" and expected[1:] in ([], ["out: "])
        if actual == expected or (was_refused and actual[0] != "exit 0" and command not in documented):
            counts["same"] += 1
        elif command in documented or CONFLICTING_COUNTS.search(command):
            counts["documented"] += 1
        elif was_refused:
            counts["refused only by Slurm"] += 1
        else:
            counts["different"] += 1
            print(command, "  Slurm:", *expected, "  Ares:", *actual, "", sep="\n", flush=True)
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
        sys.exit(not check({case: result for at, (case, result) in rows if case in BEHAVIOURS or at % args.every == 0}))


if __name__ == "__main__":
    main()
