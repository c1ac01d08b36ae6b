"""Records how Slurm reads values, directives and repeated options, or checks the commands in PATH against that."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import syntax_forms, value_forms

HERE = Path(__file__).resolve().parent
REFUSED = "refused"


def shell(script: str, env: dict[str, str]) -> str:
    command = ["bash", "-c", f"{value_forms.FUNCTIONS}\n{syntax_forms.FUNCTIONS}\n{script}"]
    done = subprocess.run(command, env=env, input="", capture_output=True, text=True, timeout=120, check=False)
    return " ".join(done.stdout.split()) if done.returncode == 0 else REFUSED


def run_all(cases: list[str]) -> dict[str, str]:
    # In this zone it is between 6:00 and 7:00, so a time of day falls on the same day in every run.
    env = os.environ | {"TZ": f"XXX{time.gmtime().tm_hour - 6:+d}"}
    env["JOB"], env["OTHER"], env["ARRAY"] = shell("held; held; held -a 0-3", env).split()
    with ThreadPoolExecutor(max_workers=2) as pool:
        results = dict(zip(cases, pool.map(lambda case: shell(case, env), cases), strict=True))
    shell("scancel --name=value", env)
    return results


def check(recorded: dict[str, str]) -> bool:
    manual = (HERE / "../../../docs/reference/slurm.md").read_text()
    differences = value_forms.DIFFERENCES | syntax_forms.DIFFERENCES
    documented = dict(case for row, cases in differences.items() if f"| {row} |" in manual for case in cases)
    counts = dict.fromkeys(["same", "documented", "refused only by Slurm", "different"], 0)
    for case, actual in run_all(list(recorded)).items():
        if actual == recorded[case]:
            counts["same"] += 1
        elif actual == documented.get(case):
            counts["documented"] += 1
        elif recorded[case] == REFUSED:
            counts["refused only by Slurm"] += 1
        else:
            counts["different"] += 1
            print(f"{case}\n  Slurm: {recorded[case]}\n  Ares: {actual}")
    print(", ".join(f"{count} {kind}" for kind, count in counts.items()))
    return counts["same"] > 0 and counts["different"] == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["record", "check"])
    parser.add_argument("file", type=Path, nargs="?", default=HERE / "recorded_values.json")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="check: only every Nth form of a value")
    args = parser.parse_args()
    file = args.file.resolve()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        if args.action == "record":
            file.write_text(json.dumps(run_all(value_forms.generate() + syntax_forms.generate()), indent=0) + "\n")
        else:
            recorded = json.loads(file.read_text())
            chosen = value_forms.generate()[:: args.every] + syntax_forms.generate()
            sys.exit(not check({case: recorded[case] for case in chosen}))
