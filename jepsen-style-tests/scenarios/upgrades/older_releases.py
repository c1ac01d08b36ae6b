"""Upgrades running clusters of the releases before the previous one, in the documented way and in wrong ways.

The old binaries come from ARES_TEST_DATA. The new one is ARES_BIN, or else the debug build.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness import Failure, find_binary, require

from .releases import released_binaries
from .upgrade_testbed import NODE, REPLICAS, UpgradeTestbed


@dataclass(frozen=True)
class Binaries:
    # It has started the cluster.
    old: Path
    previous: Path
    previous_version: str
    new: Path


def check_full_stop(bed: UpgradeTestbed, binaries: Binaries) -> None:
    """A job outlives the stop of all daemons. The former leader returns only when the others serve."""
    job = bed.start_job("long")
    absent = bed.leader()
    bed.stop(NODE, *REPLICAS)
    bed.install(binaries.new)
    for name in REPLICAS:
        if name != absent:
            bed.start_replica(name)
    bed.start_agent(NODE)
    bed.await_level(bed.known_level(binaries.previous))
    bed.run_job("with-two-replicas")

    bed.start_replica(absent)
    bed.await_equal_replicas()
    bed.make_leader(absent)
    bed.ares("cluster", "level", str(bed.known_level(binaries.new)))
    bed.finish_undisturbed(job)
    bed.await_equal_replicas()


def check_rolling_attempt(bed: UpgradeTestbed, binaries: Binaries) -> None:
    """A new replica among old ones exits. The cluster works on, and the old binary can use all of that directory."""
    job = bed.start_job("long")
    name = bed.follower()
    bed.stop(name)
    bed.install(binaries.new)
    bed.start_replica(name)
    process = bed.processes[name]
    bed.until("the new replica exits", lambda: process.poll() is not None)
    require(process.returncode > 0, f"the new replica exited with {process.returncode}")
    require(binaries.previous_version in bed.read_log(name).splitlines()[-1], "its error names no release")

    bed.install(binaries.old)
    bed.run_job("with-two-replicas")
    bed.start_replica(name)
    bed.await_equal_replicas()
    # The oldest releases give this line no `event`.
    require("moved aside" not in bed.read_log(name), "the old binary could not use a file")
    bed.await_level(bed.known_level(binaries.old))
    bed.make_leader(name)
    bed.finish_undisturbed(job)


def check_late_old_peers(bed: UpgradeTestbed, binaries: Binaries) -> None:
    """A new replica starts while the old ones are down. Once they are back, it exits instead of leading them."""
    job = bed.start_job("long")
    name, *others = REPLICAS
    bed.stop(*REPLICAS)
    bed.install(binaries.new)
    bed.start_replica(name)
    process = bed.processes[name]
    bed.until("the new replica listens", lambda: bed.is_listening(name))
    bed.install(binaries.old)
    for other in others:
        bed.start_replica(other)

    def has_exited() -> bool:
        if process.poll() is None:
            bed.make_leader(name)
        return process.poll() is not None

    bed.until("the new replica is elected, and exits", has_exited, retry=True)
    bed.require_running(*others)
    bed.start_replica(name)
    bed.await_equal_replicas()
    bed.await_level(bed.known_level(binaries.old))
    bed.finish_undisturbed(job)


def check_unraised_level(bed: UpgradeTestbed, binaries: Binaries) -> None:
    """The previous release runs at the old level. A new follower changes nothing, and a new leader raises the level."""
    job = bed.start_job("long")
    bed.install(binaries.previous)
    bed.stop(NODE)
    bed.restart_replicas(*REPLICAS)
    bed.start_agent(NODE)
    bed.await_equal_replicas()

    name = bed.follower()
    for binary in (binaries.new, binaries.previous, binaries.new):
        bed.install(binary)
        bed.restart_replicas(name)
        bed.install(binaries.previous)
        # At this level, a new replica does not answer `ares verify`.
        bed.await_followers()
        bed.run_job(f"beside-follower-{bed.processes[name].pid}")
    require(bed.level() == bed.known_level(binaries.old), "a follower has raised the level")

    bed.make_leader(name)
    bed.await_level(bed.known_level(binaries.previous))
    bed.await_equal_replicas()
    bed.run_job("under-new-leader")

    # The way back stays open, because the previous release knows this level.
    bed.restart_replicas(name)
    bed.await_equal_replicas()
    bed.finish_undisturbed(job)


def check_old_agent(bed: UpgradeTestbed, binaries: Binaries) -> None:
    """An agent that was left out is told so, and gets no job. Its successor takes over the job that runs."""
    job = bed.start_job("long")
    bed.install(binaries.new)
    bed.restart_replicas(*REPLICAS)
    bed.await_level(bed.known_level(binaries.previous))
    waiting = bed.submit_job("waiting")
    refusals = bed.read_log(NODE).count(binaries.previous_version)
    bed.until("the agent logs its refusal", lambda: bed.read_log(NODE).count(binaries.previous_version) > refusals)
    require(not waiting.starts.exists(), "the old agent has started a job")

    bed.stop(NODE)
    bed.start_agent(NODE)
    bed.finish_undisturbed(waiting)
    bed.finish_undisturbed(job)


CHECKS: dict[str, Callable[[UpgradeTestbed, Binaries], None]] = {
    "full-stop": check_full_stop,
    "rolling-attempt": check_rolling_attempt,
    "late-old-peers": check_late_old_peers,
    "unraised-level": check_unraised_level,
    "old-agent": check_old_agent,
}


def passes(check: str, binaries: Binaries) -> bool:
    """Keeps the directory of a check that fails."""
    directory = Path(tempfile.mkdtemp(prefix="ares-upgrade-"))
    try:
        with UpgradeTestbed(directory, binaries.old) as bed:
            CHECKS[check](bed, binaries)
    except (Failure, subprocess.SubprocessError) as error:
        print(f"FAILED: {check} from {binaries.old.name}: {error}\nThe logs are in {directory}", flush=True)
        return False
    shutil.rmtree(directory)
    print(f"Passed: {check} from {binaries.old.name}", flush=True)
    return True


def main() -> int:
    if not os.environ.get("ARES_TEST_DATA"):
        print("SKIPPED: the upgrades of older releases, which need ARES_TEST_DATA")
        return 0
    *older, previous = released_binaries(Path(os.environ["ARES_TEST_DATA"]))
    versions = [release.version for release in older]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--checks", nargs="+", choices=CHECKS, default=list(CHECKS), help="default: all")
    parser.add_argument("--releases", nargs="+", choices=versions, default=versions, help="default: all")
    args = parser.parse_args()

    results = []
    with tempfile.TemporaryDirectory() as directory:
        installed = Path(directory)
        previous.unpack(installed / previous.version)
        for release in older:
            if release.version not in args.releases:
                continue
            old = installed / release.version
            release.unpack(old)
            binaries = Binaries(old, installed / previous.version, previous.version, find_binary())
            results += [passes(check, binaries) for check in args.checks]
    return 0 if all(results) else 1
