"""Fits y = 3x, and resumes from out/state.json. It knows nothing of Ares, unless --record is given."""

import argparse
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

STEPS = 100
STATE = Path("out/state.json")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--data", type=Path, help="a file with another slope than 3")
    parser.add_argument("--pause", action="store_true", help="in attempt 1, wait half way for SIGTERM, and save")
    parser.add_argument("--record", action="store_true", help="call `ares checkpoint done` after the save")
    parser.add_argument("--requeue", action="store_true", help="wait for SIGUSR1 instead, and requeue after the save")
    args = parser.parse_args()
    if args.lr >= 2:
        raise ValueError(f"the learning rate {args.lr} diverges")
    slope = float(args.data.read_text()) if args.data else 3.0
    STATE.parent.mkdir(exist_ok=True)
    first, weight = json.loads(STATE.read_text()) if STATE.exists() else (0, 0.0)

    def save_and_exit(*_: object) -> None:
        STATE.write_text(json.dumps([step, weight]))
        if args.record:
            subprocess.run(["ares", "checkpoint", "done", STATE], check=True)
        if args.requeue:
            subprocess.run(["ares", "requeue", os.environ["ARES_JOB_ID"]], check=True)
        else:
            sys.exit()

    for step in range(first, STEPS):
        if args.pause and step == STEPS // 2 and os.environ["ARES_ATTEMPT"] == "1":
            signal.signal(signal.SIGUSR1 if args.requeue else signal.SIGTERM, save_and_exit)
            # Without a flush, as people write it.
            print("paused")
            while True:
                signal.pause()
        weight -= args.lr * (weight - slope)
    Path("out/model.json").write_text(json.dumps({"weight": weight, "first_step": first}))
    print(json.dumps({"loss": abs(weight - slope)}))


if __name__ == "__main__":
    main()
