"""Scores the diagnosis on labelled logs. Passes if 9 of 10 fatal errors are quoted and no cause is wrong.

Beside each NAME.log, NAME.json has `exit` (negative for a signal), `cause` (a code or null), and either `fatal` (a part
of the fatal line) or `signal` (which killed a launcher's worker).
"""

import argparse
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path


def score(replay: Path, log: Path) -> dict[str, bool]:
    label = json.loads(log.with_suffix(".json").read_text())
    if "fatal" in label and label["fatal"] not in log.read_text():
        sys.exit(f"{log} does not contain its fatal line")
    fatal = label.get("fatal") or f"killed by signal {label['signal']}"
    finding = json.loads(subprocess.check_output([replay, str(label["exit"]), log]))
    result = {
        "quoted": any(fatal in line for line in (finding["summary"], *finding["quote"])),
        "identified": fatal in finding["message"],
        "right cause": finding["cause"] is not None and finding["cause"] == label["cause"],
        "wrong cause": finding["cause"] not in (None, label["cause"]),
        "missed cause": finding["cause"] is None and label["cause"] is not None,
    }
    print(f"{log.stem}: {', '.join(name for name, holds in result.items() if holds) or 'not quoted'}")
    return result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("replay", type=Path, help="built by `cargo build -p diagnosis --example replay`")
    parser.add_argument("directory", type=Path)
    args = parser.parse_args()
    logs = sorted(args.directory.glob("*.log"))
    if not logs:
        parser.error(f"{args.directory} has no logs")
    totals: Counter[str] = Counter()
    for log in logs:
        totals.update(score(args.replay, log))
    print(f"Of {len(logs)} logs: {', '.join(f'{count:d} {name}' for name, count in totals.items())}")
    return 0 if 10 * totals["quoted"] >= 9 * len(logs) and not totals["wrong cause"] else 1
