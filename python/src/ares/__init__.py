"""Runs commands and Python functions on a cluster of Ares.

    from ares import Cluster, Executor

    with Executor(gpus=1, time_limit="30m") as pool:
        scores = list(pool.map(train, range(1000)))

    job = Cluster().submit(["python3", "train.py"], gpus=8, key="nightly-1")
    for line in job.logs(follow=True):
        print(line, end="")

The cluster is found as the command `ares` finds it. `help(ares.Options)` tells what a job can ask for.
"""

from ._cluster import Cluster, Event
from ._errors import (
    AresError,
    CannotRunWarning,
    JobFailed,
    NoResult,
    Refused,
    RemoteTraceback,
    TaskError,
    TooLarge,
    Unreachable,
    WorkChanged,
)
from ._executor import Executor
from ._futures import JobFuture
from ._job import Job
from ._options import Changes, Options
from ._service import Service

__all__ = [
    "AresError",
    "CannotRunWarning",
    "Changes",
    "Cluster",
    "Event",
    "Executor",
    "Job",
    "JobFailed",
    "JobFuture",
    "NoResult",
    "Options",
    "Refused",
    "RemoteTraceback",
    "Service",
    "TaskError",
    "TooLarge",
    "Unreachable",
    "WorkChanged",
]
