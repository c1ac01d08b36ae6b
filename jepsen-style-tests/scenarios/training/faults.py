"""Interrupts a checkpointing job under each launcher, and checks that it loses no work.

See docs/internals/training-tests.md for the rows, the columns and the checks.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import Client, Failure, namespaces, require
from harness.waiting import ABORTED

from . import gpu_checks
from .interruptions import COMPLETION, MATRIX, RECOVERY, UPGRADE, Column, Interruption
from .job import Job
from .launchers import LAUNCHERS, LOCAL_IMAGE, Launcher, Workload
from .released_testbed import Release, ReleasedTestbed
from .testbed import ExistingCluster, NoEvidence, Testbed

MIN_GRACE = 16
# The result of a cell. UNTESTED means that the job failed before its interruption, or that the interruption missed it.
OK, FAIL, UNTESTED = "ok", "FAIL", "UNTESTED"
PYTHON_PROBE = """
import importlib.util, json, sys
print(json.dumps([sys.executable, sys.prefix, sys.base_prefix, bool(importlib.util.find_spec("torch"))]))
"""


class Table:
    def __init__(
        self, launchers: Sequence[Launcher], interruptions: Sequence[Interruption], outage: int, results: list[str]
    ) -> None:
        self.launchers, self.interruptions, self.outage = launchers, [*interruptions, COMPLETION], outage
        self.cells: dict[tuple[Launcher, Interruption], str] = {}
        # Shared by all tables, so that a failed cell still counts if the run ends early.
        self.results = results

    def record(self, launcher: Launcher, interruption: Interruption, failure: Failure | None, where: str = "") -> None:
        result = OK if failure is None else UNTESTED if isinstance(failure, NoEvidence) else FAIL
        self.cells[launcher, interruption] = result
        self.results.append(result)
        if failure:
            print(f"{result}: {launcher.name}, {interruption.name}: {failure}{where}", flush=True)

    def run(self, cluster: Client, workload: Workload, launchers: Sequence[Launcher]) -> None:
        """Takes one job per launcher through all columns, since starting is costly. A job that fails is replaced."""
        jobs: dict[Launcher, Job] = {}
        retries = sum(interruption.expected.retries for interruption in self.interruptions)
        try:
            for interruption in self.interruptions:
                if interruption.needs_network and not namespaces.are_available():
                    print(f"SKIPPED: {interruption.name}, which needs root, iproute2 and network namespaces")
                    continue
                new = [launcher for launcher in launchers if launcher not in jobs]
                for launcher in new:
                    try:
                        jobs[launcher] = Job(cluster, workload, launcher, retries)
                    except Failure as failure:
                        self.record(launcher, interruption, NoEvidence(failure))
                if new and isinstance(cluster, Testbed):
                    shutil.rmtree(cluster.dir / "backup", ignore_errors=True)
                    cluster.ares("backup", "save", str(cluster.dir / "backup"))
                column = Column(cluster, list(jobs.values()), self.outage)
                self.run_column(column, interruption)
                for job in column.failures:
                    jobs.pop(job.launcher).cancel()
        finally:
            if not isinstance(cluster, Testbed):
                for job in jobs.values():
                    job.cancel()

    def run_column(self, column: Column, interruption: Interruption) -> None:
        column.each(lambda job: job.begin_cell(interruption.expected))
        column.failures = {job: NoEvidence(failure) for job, failure in column.failures.items()}
        start = time.time()
        try:
            if len(column.failures) < len(column.jobs):
                interruption.inject(column)
        except Failure as failure:
            column.failures = dict.fromkeys(column.jobs, failure) | column.failures
        column.each(lambda job: job.check(interruption.expected))
        for job in column.jobs:
            self.record(job.launcher, interruption, column.failures.get(job), f" [{job.dir.name}]")
        losses = [job.seconds_lost(start) for job in column.jobs if job not in column.failures]
        summary = f"{interruption.name}: {len(losses)} of {len(column.jobs)} passed in {time.time() - start:.0f} s"
        print(f"{summary}, delayed by up to {max(losses):.0f} s" if losses else summary, flush=True)

    def verify(self, bed: Testbed) -> None:
        """Checks the cluster's own history."""
        try:
            bed.ares("verify")
        except Failure:
            self.results.append(FAIL)
            raise

    def __str__(self) -> str:
        rows = [["launcher", *(interruption.name for interruption in self.interruptions)]]
        for launcher in self.launchers:
            rows.append([launcher.name, *(self.cells.get((launcher, column), "-") for column in self.interruptions)])
        widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
        return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="jepsen-style-tests/run training", description=__doc__)
    add = parser.add_argument
    rows, columns = [row.name for row in LAUNCHERS], [column.name for column in (*MATRIX, *RECOVERY, UPGRADE)]
    add("--launchers", nargs="+", choices=rows, default=rows, metavar="NAME", help="any of: %(choices)s")
    add("--interruptions", nargs="+", choices=columns, metavar="NAME", help="any of: %(choices)s")
    add(
        "--environment",
        type=Path,
        default=os.environ.get("ARES_TRAINING_ENV"),
        metavar="DIR",
        help="venv or conda environment with torch, accelerate and uv (default: ARES_TRAINING_ENV, or search PATH)",
    )
    add("--backend", choices=("ring", "gloo", "nccl"), help="default: nccl on real GPUs, gloo with torch, else ring")
    add("--grace", type=int, default=72, metavar="SECONDS", help="a slow save takes half of it (default: %(default)s)")
    add("--outage", type=int, default=75, metavar="SECONDS", help="of the replica or an agent (default: %(default)s)")
    add("--fence-after", type=int, default=45, metavar="SECONDS", help="default: 45, as for a replica")
    add("--parallel", type=int, default=len(rows), metavar="N", help="launchers to test at a time (default: all)")
    add("--nodes", type=int, choices=(1, 2), default=2, help="nodes for a job's two ranks (default: %(default)s)")
    add = parser.add_argument_group("acceptance test").add_argument
    add("--existing-cluster", type=Path, metavar="DIR", help="test your own cluster, whose nodes share this directory")
    add("--image", help="registry image for the launchers `image` and `persist-image`")
    add("--step-image", metavar="IMAGE", help="srun's --container-image for the launcher `step-container`")
    add("--submit-option", action="append", default=[], metavar="OPTION", help="as in --submit-option=--tenant=ops")
    parser.set_defaults(test_data=os.environ.get("ARES_TEST_DATA"))
    args = parser.parse_args()
    if args.grace < MIN_GRACE or args.parallel < 1:
        parser.error(f"--grace must be at least {MIN_GRACE}, and --parallel at least 1")
    if args.environment and not (args.environment / "bin/python3").exists():
        parser.error(f"{args.environment} has no bin/python3")
    if args.existing_cluster:
        default = [column.name for column in MATRIX if not column.needs_testbed]
        if not set(args.interruptions or ()) <= set(default):
            parser.error(f"an existing cluster supports only these interruptions: {', '.join(default)}")
        if not args.existing_cluster.is_dir():
            parser.error(f"{args.existing_cluster} is not a directory")
    else:
        # It only stands in for preemption.
        default = [name for name in columns if name != "requeue"]
        if args.image or args.step_image:
            parser.error("--image and --step-image need --existing-cluster")
    args.interruptions = args.interruptions or default
    return args


def create_workload(args: argparse.Namespace, directory: Path, release: Release | None = None) -> Workload:
    directory.mkdir()
    cluster = ExistingCluster()
    binary = str(release.binary) if release else cluster.binary
    programs = [directory / "bin", *([args.environment.resolve() / "bin"] if args.environment else [])]
    path = os.pathsep.join([*map(str, programs), os.environ["PATH"]])
    python = shutil.which("python3", path=path) or sys.executable
    python, prefix, base_prefix, has_torch = json.loads(cluster.run(python, "-c", PYTHON_PROBE))
    gpu_nodes = [node for node in cluster.json("nodes") if node["gpus"]] if args.existing_cluster else []
    has_real_gpus = any(not node["simulated"] for node in gpu_nodes)
    backend = args.backend or ("nccl" if has_real_gpus else "gloo" if has_torch else "ring")
    require(has_torch or backend == "ring", f"{backend} needs torch, which {python} lacks: use --environment")
    if not has_torch and not args.backend:
        print("SKIPPED: DataLoader and gloo, which need torch")
    read_only = sorted({prefix, base_prefix, binary})
    workload = Workload(
        dir=directory,
        ares=binary,
        python=python,
        prefix=prefix,
        path=path,
        backend=backend,
        nodes=args.nodes,
        gpus=bool(gpu_nodes),
        grace=args.grace,
        mounts=[*(f"{source}:{source}:ro" for source in read_only), f"{directory}:{directory}"],
        image=args.image,
        step_image=args.step_image,
        options=args.submit_option,
        # Without these, 0.6.0 runs a batch script once on each node, and sets no Slurm variables.
        batch_options=["--once", "--compat=slurm"] if release else [],
    )
    workload.install()
    if not args.existing_cluster:
        workload.build_images()
    return workload


@contextlib.contextmanager
def open_cluster(
    args: argparse.Namespace, workload: Workload, launchers: Sequence[Launcher], release: Release | None
) -> Iterator[Client]:
    if args.existing_cluster:
        yield ExistingCluster()
        return
    # Outside the workload's directory, so that containers do not see the agents' files.
    root = workload.dir.parent
    directory = root / f"c{len(list(root.iterdir()))}"
    bed = ReleasedTestbed(directory, args.fence_after, release) if release else Testbed(directory, args.fence_after)
    try:
        if any(launcher.in_image for launcher in launchers):
            bed.import_image(workload.dir / "rootfs.tar", LOCAL_IMAGE)
        bed.start()
        yield bed
    finally:
        bed.close()


def run_table(args: argparse.Namespace, workload: Workload, table: Table, release: Release | None = None) -> None:
    available = []
    for launcher in table.launchers:
        if missing := workload.missing(launcher):
            print(f"SKIPPED: the launcher {launcher.name}, which needs {missing}")
        else:
            available.append(launcher)
    try:
        for start in range(0, len(available), args.parallel):
            batch = available[start : start + args.parallel]
            with open_cluster(args, workload, batch, release) as cluster:
                table.run(cluster, workload, batch)
                if isinstance(cluster, Testbed):
                    table.verify(cluster)
    finally:
        print(f"\n{table}\n", flush=True)


def run_upgrade(args: argparse.Namespace, root: Path, launchers: Sequence[Launcher], results: list[str]) -> None:
    release = Release(Path(args.test_data), root / "ares") if args.test_data else None
    if not release or not release.released.archive.exists():
        print(f"SKIPPED: {UPGRADE.name}, which needs the last release's binary in ARES_TEST_DATA")
        return
    release.install()
    table = Table(launchers, [UPGRADE], args.outage, results)
    run_table(args, create_workload(args, root / "upgraded-jobs", release), table, release)


def run(args: argparse.Namespace, root: Path, results: list[str]) -> None:
    if args.existing_cluster:
        # Beside the root, which is deleted after a success.
        results += gpu_checks.run(ExistingCluster(), args.submit_option, root.with_name(f"{root.name}-gpus"))
    workload = create_workload(args, root / "jobs")
    launchers = [launcher for launcher in LAUNCHERS if launcher.name in args.launchers]
    with_gpus = dataclasses.replace(workload, gpus=True)
    for rows, columns, variant in ((launchers, MATRIX, workload), (launchers[:1], RECOVERY, with_gpus)):
        if selected := [column for column in columns if column.name in args.interruptions]:
            run_table(args, variant, Table(rows, selected, args.outage, results))
    if UPGRADE.name in args.interruptions:
        run_upgrade(args, root, launchers, results)
    require(results, "no cell ran")
    require(set(results) == {OK}, f"{len(results) - results.count(OK)} of {len(results)} cells did not pass")
    print(f"VALID: {len(results)} cells over {workload.backend}")


def abort(*_: object) -> None:
    ABORTED.set()
    raise KeyboardInterrupt


def main() -> None:
    args = parse_args()
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, abort)
    if not args.existing_cluster:
        for name in [name for name in os.environ if name.startswith("ARES_") and name != "ARES_BIN"]:
            del os.environ[name]
    root = Path(tempfile.mkdtemp(prefix="ares-training-", dir=args.existing_cluster)).resolve()
    results: list[str] = []
    try:
        run(args, root, results)
    except Failure as failure:
        problem = str(failure)
    except KeyboardInterrupt:
        problem = "interrupted"
    except Exception:
        traceback.print_exc()
        problem = "the test itself failed"
    else:
        shutil.rmtree(root)
        return
    print(f"Failed: {problem}. Logs are in {root}", file=sys.stderr, flush=True)
    print("INVALID: a guarantee was broken" if FAIL in results else "INVALID: this run proves nothing")
    sys.exit(1)
