#!/usr/bin/env python3
"""Compares a managed checkpoint's pause with cp, and its copy with an rsync daemon between the same nodes.

Run it as root, with ARES_BIN set to an optimised build. Nothing is encrypted, and all nodes use one disk.
"""

import argparse
import contextlib
import os
import re
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from separate_disks import open_testbed
from testbed import NODES, Testbed, require, until

SOURCE, TARGET, UNUSED = NODES
POLL_INTERVAL = 0.02
MEMORY_INTERVAL = 0.2


def timed(action: Callable[[], object]) -> float:
    start = time.monotonic()
    action()
    return time.monotonic() - start


def sample_memory(agents: list[int], peaks_kib: dict[str, int]) -> None:
    """Records the largest anonymous RSS of any agent, and of any worker."""

    def record(kind: str, pid: object) -> None:
        for kib in re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
            peaks_kib[kind] = max(peaks_kib[kind], int(kib))

    while True:
        for agent in agents:
            with contextlib.suppress(OSError):
                record("agent", agent)
                for thread in Path(f"/proc/{agent}/task").iterdir():
                    if (thread / "comm").read_text() == "worker\n":
                        for child in (thread / "children").read_text().split():
                            record("worker", child)
        time.sleep(MEMORY_INTERVAL)


class Benchmark:
    def __init__(self, bed: Testbed, mib: int) -> None:
        assert bed.network
        self.bed, self.network = bed, bed.network
        bed.ares("node", "drain", UNUSED)
        # --nodelist would keep the copy from the target too.
        bed.ares("node", "drain", TARGET)
        self.job = bed.ares("submit", "--no-project", "--", "sleep", "infinity")
        until("the job runs", lambda: bed.json("show", self.job)["state"] == "RUNNING")
        bed.ares("node", "resume", TARGET)
        work = self.shell(f"cd $ARES_ATTEMPT_DIR/work; head -c {mib}M /dev/urandom >weights; pwd")
        self.file = f"{work}/weights"
        config = bed.dir / "rsyncd.conf"
        config.write_text(f"[work]\npath = {work}\nuid = root\nuse chroot = no\n")
        daemon = 'exec rsync --daemon --no-detach --config="$0" </dev/null'
        bed.spawn("rsync", *self.network.enter(SOURCE), "sh", "-c", daemon, str(config))

    def shell(self, script: str) -> str:
        return self.bed.ares("exec", self.job, "--", "bash", "-ec", script)

    def timed_in_job(self, command: str) -> float:
        os.sync()
        # In a VM, memory that was just freed is several times faster to fill than memory that the host took back.
        warm_up = f"cp {self.file} {self.file}.warm; rm {self.file}.warm"
        *warnings, seconds = self.shell(f"exec 2>&1; {warm_up}; TIMEFORMAT=%R; time {command}").splitlines()
        require(not warnings, f"{command}: {warnings}")
        return float(seconds)

    def rsync(self, *options: str) -> float:
        url, copy = f"rsync://{self.network.addresses[SOURCE]}/work/weights", self.bed.dir / "copy"
        os.sync()
        seconds = timed(lambda: self.bed.run(*self.network.enter(TARGET), "rsync", "-a", *options, url, str(copy)))
        copy.unlink()
        return seconds

    def trees(self, node: str) -> set[Path]:
        return set((self.bed.dir / node).glob("attempts/trees/*"))

    def is_idle(self) -> bool:
        return len(self.trees(SOURCE) | self.trees(TARGET)) == 2 and not any(self.bed.dir.glob("*/attempts/*.trash"))

    def round(self) -> dict[str, float]:
        seconds = {"cp": self.timed_in_job(f"cp {self.file} {self.file}.copy")}
        os.unlink(f"{self.file}.copy")
        seconds |= {"rsync": self.rsync(), "rsync --fsync": self.rsync("--fsync")}
        old = self.trees(TARGET)

        def is_copied() -> bool:
            return any(tree.suffix != ".partial" for tree in self.trees(TARGET) - old)

        seconds["pause"] = self.timed_in_job(f"ares checkpoint done {self.file}")
        seconds["hash and sync"] = timed(
            lambda: until("a copy starts", lambda: self.trees(TARGET) - old, POLL_INTERVAL)
        )
        seconds["copy"] = timed(lambda: until("the copy is synced", is_copied, POLL_INTERVAL))
        until("the previous checkpoint is deleted", self.is_idle)
        return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=2048, help="size of the checkpoint (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    args = parser.parse_args()
    peaks_kib: dict[str, int] = defaultdict(int)
    with open_testbed() as bed:
        benchmark, agents = Benchmark(bed, args.mib), [bed.processes[node].pid for node in (SOURCE, TARGET)]
        threading.Thread(target=sample_memory, args=(agents, peaks_kib), daemon=True).start()
        rounds = [benchmark.round() for _ in range(args.rounds)]
    medians = {name: statistics.median(seconds[name] for seconds in rounds) for name in rounds[0]}
    for name, median in medians.items():
        print(f"{name:14} median {median:5.2f} s of", *(f"{seconds[name]:.2f}" for seconds in rounds))
    for ours, baseline, target in (("pause", "cp", 1.5), ("copy", "rsync", 2), ("copy", "rsync --fsync", 2)):
        print(f"{ours} / {baseline}: {medians[ours] / medians[baseline]:.2f} (target: at most {target})")
    print("peak anonymous memory:", ", ".join(f"{kind} {kib / 1024:.0f} MiB" for kind, kib in peaks_kib.items()))


if __name__ == "__main__":
    main()
