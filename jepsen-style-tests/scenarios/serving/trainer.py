"""Fits y = 3x until a file exists, and saves a checkpoint when it is preempted. Usage: trainer.py STOP_FILE"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path


def train(slope: float, steps: int) -> float:
    for _ in range(steps):
        slope -= 0.001 * (slope - 3)
    return slope


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    restored = os.environ.get("ARES_RESTORE_FROM")
    step, slope = json.loads(Path(restored).read_text()) if restored else (0, 0.0)
    while not Path(sys.argv[1]).exists():
        step, slope = step + 1, train(slope, 1)
        print(f"step {step} slope {slope!r}", flush=True)
        if signal.sigtimedwait([signal.SIGTERM], 0.2):
            Path("checkpoint.json").write_text(json.dumps([step, slope]))
            subprocess.run(["ares", "checkpoint", "done", "./checkpoint.json"], check=True)
            sys.exit(128 + signal.SIGTERM)


if __name__ == "__main__":
    main()
