"""Compares a managed checkpoint's pause with cp, and its copy with an rsync daemon between the same nodes.

With --persist, it measures a persistent directory instead: an addition beside rsync, a restart, and many idle files.
With --log, it measures what each copy of a growing log sends and writes.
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

from harness import require, until
from harness.network import INTERFACE
from harness.processes import cpu_seconds
from scenarios.training.separate_disks import open_testbed
from scenarios.training.testbed import NODES, Testbed, has_durable_snapshot

SOURCE, TARGET, UNUSED = NODES
POLL_INTERVAL = 0.02
MEMORY_INTERVAL = 0.2
MIB = 1 << 20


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


class IdleJob:
    """A job on the source node, whose work directory an rsync daemon serves."""

    def __init__(self, bed: Testbed, *options: str) -> None:
        assert bed.network
        self.bed, self.network = bed, bed.network
        bed.ares("node", "drain", UNUSED)
        # It keeps the job off the target. --nodelist or a drain would keep the copy from there too.
        self.start(f"--nodelist={TARGET}", "--gpus=8")
        self.job = self.start("--gpus=1", *options)
        self.work = bed.dir / SOURCE / Path(self.shell("echo $ARES_ATTEMPT_DIR/work")).relative_to(bed.data_dir(SOURCE))
        config = bed.dir / "rsyncd.conf"
        config.write_text(f"[work]\npath = {self.work}\nuid = root\nuse chroot = no\n")
        daemon = 'exec rsync --daemon --no-detach --config="$0" </dev/null'
        bed.spawn("rsync", *self.network.enter(SOURCE), "sh", "-c", daemon, str(config))

    def start(self, *options: str) -> str:
        job = self.bed.ares("submit", "--no-project", *options, "--", "sleep", "infinity")
        until("the job runs", lambda: self.bed.json("show", job)["state"] == "RUNNING")
        return job

    def shell(self, script: str) -> str:
        return self.bed.ares("exec", self.job, "--", "bash", "-ec", f"cd $ARES_ATTEMPT_DIR/work; {script}")

    def pull(self, path: str, copy: Path, *options: str) -> float:
        url = f"rsync://{self.network.addresses[SOURCE]}/work/{path}"
        os.sync()
        return timed(lambda: self.bed.run(*self.network.enter(TARGET), "rsync", "-a", *options, url, str(copy)))


class ManagedBenchmark(IdleJob):
    def __init__(self, bed: Testbed, mib: int) -> None:
        super().__init__(bed, "--persist=")
        self.shell(f"head -c {mib}M /dev/urandom >weights")

    def timed_in_job(self, command: str) -> float:
        os.sync()
        # In a VM, memory that was just freed is several times faster to fill than memory that the host took back.
        warm_up = "cp weights weights.warm; rm weights.warm"
        *warnings, seconds = self.shell(f"exec 2>&1; {warm_up}; TIMEFORMAT=%R; time {command}").splitlines()
        require(not warnings, f"{command}: {warnings}")
        return float(seconds)

    def rsync(self, *options: str) -> float:
        copy = self.bed.dir / "copy"
        seconds = self.pull("weights", copy, *options)
        copy.unlink()
        return seconds

    def trees(self, node: str) -> set[Path]:
        return set((self.bed.dir / node).glob("attempts/trees/*"))

    def is_idle(self) -> bool:
        return len(self.trees(SOURCE) | self.trees(TARGET)) == 2 and not any(self.bed.dir.glob("*/attempts/*.trash"))

    def round(self) -> dict[str, float]:
        seconds = {"cp": self.timed_in_job("cp weights weights.copy")}
        (self.work / "weights.copy").unlink()
        seconds |= {"rsync": self.rsync(), "rsync --fsync": self.rsync("--fsync")}
        old = self.trees(TARGET)

        def is_copied() -> bool:
            return any(tree.suffix != ".partial" for tree in self.trees(TARGET) - old)

        seconds["pause"] = self.timed_in_job("ares checkpoint done ./weights")
        seconds["hash and sync"] = timed(
            lambda: until("a copy starts", lambda: self.trees(TARGET) - old, POLL_INTERVAL)
        )
        seconds["copy"] = timed(lambda: until("the copy is synced", is_copied, POLL_INTERVAL))
        until("the previous checkpoint is deleted", self.is_idle)
        return seconds


class PersistBenchmark(IdleJob):
    def __init__(self, bed: Testbed, mib: int) -> None:
        super().__init__(bed, "--persist=out")
        self.mirror = bed.dir / "mirror"
        self.shell(f"mkdir base; head -c {mib}M /dev/urandom | split -b 256M - base/; mv base out")
        self.save()
        self.pull("out/", self.mirror)

    def save(self) -> None:
        """Takes the snapshot that the next periodic check would take, and waits for two synced copies."""
        self.shell("ares checkpoint done --wait ./out")

    def stored_mib(self, node: str) -> int:
        """Counts a file with several hard links once."""
        sizes = {}
        for directory, _, names in os.walk(self.bed.dir / node / "attempts/trees"):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    status = Path(directory, name).lstat()
                    sizes[status.st_ino] = status.st_size
        return sum(sizes.values()) // MIB

    def traffic(self) -> int:
        """The bytes that the source node has received and sent."""
        devices = Path(f"/proc/{self.network.hosts[SOURCE].pid}/net/dev").read_text()
        counters = devices.partition(f"{INTERFACE}:")[2].split()
        return int(counters[0]) + int(counters[8])

    def round(self, mib: int) -> dict[str, float]:
        name, stored = f"added-{time.time_ns()}", {node: self.stored_mib(node) for node in (SOURCE, TARGET)}
        # It enters the directory only when the clock starts, or a periodic snapshot would get ahead.
        self.shell(f"head -c {mib}M /dev/urandom >{name}")
        os.sync()
        traffic = self.traffic()
        (self.work / name).rename(self.work / "out" / name)
        seconds = {"durable": timed(self.save)}
        sent = (self.traffic() - traffic) / MIB
        growth = ", ".join(f"{self.stored_mib(node) - before} MiB on {node}" for node, before in stored.items())
        print(f"adding {mib} MiB sent {sent:.0f} MiB, and stored {growth}", flush=True)
        seconds["rsync"] = self.pull("out/", self.mirror)
        (self.mirror / name).unlink()
        return seconds | {"rsync --fsync": self.pull("out/", self.mirror, "--fsync")}

    def restart(self) -> None:
        traffic, since, start = self.traffic(), time.time(), time.monotonic()
        self.bed.ares("requeue", self.job)

        def runs_again() -> bool:
            status = self.bed.json("show", self.job)
            return bool(status["attempts"] and status["state"] == "RUNNING")

        until("the job runs again", runs_again)
        seconds = time.monotonic() - start
        until("the last snapshot has two copies", lambda: has_durable_snapshot(self.bed, self.job, since))
        require(self.shell("echo $ARES_NODE") == SOURCE, "the job has moved")
        require(set(self.shell("ls out").split()) == set(os.listdir(self.mirror)), "the restart has lost files")
        kib = (self.traffic() - traffic) / 1024
        print(f"a restart on the same node took {seconds:.1f} s and {kib:.0f} KiB of traffic", flush=True)

    def cpu_seconds(self) -> float:
        """Of the source's agent, with the workers that have exited."""
        return cpu_seconds(self.bed.processes[SOURCE].pid, with_children=True)

    def idle(self, files: int, seconds: int) -> None:
        self.shell(f"mkdir many; seq {files} | split -l 1 -a 6 - many/; mv many out")
        self.save()
        before = self.cpu_seconds()
        time.sleep(seconds)
        share = (self.cpu_seconds() - before) / seconds
        print(f"with {files} unchanged files, the agent used {share:.2%} of a core (target: under 1%)", flush=True)


class LogBenchmark(PersistBenchmark):
    APPENDED_BYTES = 4000

    def __init__(self, bed: Testbed, mib: int) -> None:
        IdleJob.__init__(self, bed, "--persist=out")
        self.shell(f"head -c {mib}M /dev/urandom >log; mkdir out; mv log out")
        self.save()

    def written(self, node: str) -> int:
        """The bytes that the node's agent and its exited workers have written to the disk."""
        counters = Path(f"/proc/{self.bed.processes[node].pid}/io").read_text()
        return int(counters.partition("\nwrite_bytes:")[2].split()[0])

    def append(self) -> None:
        traffic, written = self.traffic(), {node: self.written(node) for node in (SOURCE, TARGET)}
        self.shell(f"head -c {self.APPENDED_BYTES} /dev/urandom >>out/log")
        self.save()
        sent = (self.traffic() - traffic) / 1e6
        writes = ", ".join(
            f"{(self.written(node) - before) / 1e6:.1f} MB on {node}" for node, before in written.items()
        )
        print(
            f"appending {self.APPENDED_BYTES} bytes sent {sent:.3f} MB (target: under 2), and wrote {writes}",
            flush=True,
        )


def report(rounds: list[dict[str, float]], *targets: tuple[str, str, float]) -> None:
    medians = {name: statistics.median(seconds[name] for seconds in rounds) for name in rounds[0]}
    for name, median in medians.items():
        print(f"{name:14} median {median:5.2f} s of", *(f"{seconds[name]:.2f}" for seconds in rounds))
    for ours, baseline, target in targets:
        print(f"{ours} / {baseline}: {medians[ours] / medians[baseline]:.2f} (target: at most {target})", flush=True)


def report_memory(peaks_kib: dict[str, int]) -> None:
    print("peak anonymous memory:", ", ".join(f"{kind} {kib / 1024:.0f} MiB" for kind, kib in peaks_kib.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--mib", type=int, help="size of the checkpoint (default: 2048, 10240 with --persist, or 200 with --log)")
    add("--rounds", type=int, default=5, help="default: %(default)s")
    add = parser.add_argument_group("persistent directory").add_argument
    add("--persist", action="store_true", help="needs disk space for four times the directory's final size")
    add("--log", action="store_true", help="appends 4 kB to one file in each round")
    add("--added-mib", type=int, default=1024, help="in each round (default: %(default)s)")
    add("--files", type=int, default=100_000, help="default: %(default)s")
    add("--idle-seconds", type=int, default=900, help="time to watch those files (default: %(default)s)")
    args = parser.parse_args()
    peaks_kib: dict[str, int] = defaultdict(int)
    with open_testbed() as bed:
        agents = [bed.processes[node].pid for node in (SOURCE, TARGET)]
        threading.Thread(target=sample_memory, args=(agents, peaks_kib), daemon=True).start()
        if args.log:
            log = LogBenchmark(bed, args.mib or 200)
            for _ in range(args.rounds):
                log.append()
        elif args.persist:
            persist = PersistBenchmark(bed, args.mib or 10240)
            rounds = [persist.round(args.added_mib) for _ in range(args.rounds)]
            report(rounds, ("durable", "rsync", 1.5), ("durable", "rsync --fsync", 1.5))
            persist.restart()
            # Memory grows with the number of files, and must not with their size.
            report_memory(peaks_kib)
            persist.idle(args.files, args.idle_seconds)
        else:
            managed = ManagedBenchmark(bed, args.mib or 2048)
            rounds = [managed.round() for _ in range(args.rounds)]
            report(rounds, ("pause", "cp", 1.5), ("copy", "rsync", 2), ("copy", "rsync --fsync", 2))
        report_memory(peaks_kib)
