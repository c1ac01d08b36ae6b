"""Finds the tasks that an earlier run of a program submitted under a key.

A job has three labels for it: the key, a digest of the calls with the place of its first task among them, and the
version of the work. An Idempotency-Key would not do: it lasts a day, and pickles of the same function differ from run
to run.
"""

from __future__ import annotations

import collections
import json
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone

from . import _code
from ._cluster import Cluster
from ._errors import Refused, WorkChanged
from ._job import Job
from ._runner import RESULT
from ._transport import AGENT_SILENT

KEY, CALLS, VERSION = "python-key", "python-calls", "python-version"
# What the digests in a version stand for.
VERSION_PARTS = ("the code or its global variables", "the upload", "the exported variables")
# `export = ["all"]` sends these, and they differ in each login and terminal.
SESSION_VARIABLES = re.compile(
    r"(SSH|XDG|DBUS|TMUX|TERM|ITERM|VSCODE|JPY|GPG|SYSTEMD)(_.*)?|DISPLAY|XAUTHORITY|STY|WINDOW(ID)?|COLUMNS|LINES"
    r"|INVOCATION_ID|JOURNAL_STREAM"
)
# The most that the value of a label may have.
KEY_BYTES = 128
# As long as machines keep results by default.
LOOKS_BACK = timedelta(days=30)
LIVE = ("PENDING", "STARTING", "RUNNING", "RETRYING", "PREEMPTED", "LOST")
ENDED = ("SUCCEEDED", "FAILED", "CANCELLED", "TIMED_OUT", "SKIPPED")
# Fields that tell when a job may run, for how long and how often, and what is told about it. All others may change a
# result.
INCIDENTAL = frozenset(
    {"name", "labels", "tenant", "priority", "priority_class", "nice", "stdout", "stderr", "mail_types", "mail_user"}
    | {"hold", "begin", "deadline", "after", "reservation", "array_limit", "exclude", "partitions", "wait_for_nodes"}
    | {"limit_ms", "mem_mib_per_rank", "lease_ttl_ms", "kill_grace_ms", "checkpoint_signal", "warning"}
    | {"retries", "retry_initial_ms", "retry_max_ms", "retry_on", "no_requeue"}
    | {"stall_timeout_ms", "stall_startup_ms", "stall_pattern", "stall_file", "signal_scope", "persist"}
    | {"anywhere", "clusters", "region", "max_price", "data_mib", "return_after_ms"}
)


def checked(key: object) -> str:
    if not (isinstance(key, str) and key.strip() and key.isprintable() and len(key.encode()) <= KEY_BYTES):
        raise ValueError(f"key={key!r}: expected printable text of 1 to {KEY_BYTES} bytes")
    return key


def labels(key: str, calls: str, first: int, version: str) -> dict[str, str]:
    return {KEY: key, CALLS: f"{calls}:{first}", VERSION: version}


def setting(fields: Mapping[str, object]) -> str:
    """Those fields that may change a result, whatever their order."""
    return json.dumps({name: it for name, it in fields.items() if it and name not in INCIDENTAL}, sort_keys=True)


def version(calls: object, upload: str, exported: Mapping[str, str]) -> str:
    """What decides the results of calls, and may change while they stay the same calls."""
    variables = sorted(it for it in exported.items() if not SESSION_VARIABLES.fullmatch(it[0]))
    return ":".join([_code.digest(calls), upload[:32], _code.identity(variables)])


def check_unchanged(key: str, found: Sequence[Kept], version: str) -> None:
    for kept in found:
        if kept.version == version:
            continue
        # Stored jobs may have no version.
        cause = "it does not record its code"
        if kept.version:
            parts = zip(VERSION_PARTS, kept.version.split(":"), version.split(":"), strict=False)
            cause = f"{' and '.join(name for name, old, new in parts if old != new)} changed since"
        raise WorkChanged(
            f"job {kept.whole} made these calls under the key {key!r}, and {cause}. Use a new key to compute all "
            "again, or Executor(resume=True) to keep what succeeded and run the rest with the new code"
        )


def gaps(count: int, taken: Container[int]) -> list[range]:
    """The places below `count` that are not taken."""
    found: list[range] = []
    for place in range(count):
        if place not in taken:
            first = found.pop().start if found and found[-1].stop == place else place
            found.append(range(first, place + 1))
    return found


@dataclass
class Kept:
    """What is of use in one job or array: the ids of tasks, by their places among all calls."""

    whole: int
    version: str
    done: dict[int, int] = field(default_factory=dict)
    open: dict[int, int] = field(default_factory=dict)


class Earlier:
    """The user's own jobs with one key. Those of other users never count: reading a pickle can run code."""

    def __init__(self, cluster: Cluster, key: str) -> None:
        self._cluster = cluster
        self._is_silent = False
        self._jobs: dict[str, list[tuple[int, int, str]]] = collections.defaultdict(list)
        since = datetime.now(timezone.utc) - LOOKS_BACK
        for job in cluster.jobs(mine=True, whole=True, labels={KEY: key}, state=LIVE + ENDED, since=since):
            calls, _, first = job["labels"].get(CALLS, "").partition(":")
            # A resubmitted array has the labels of the old one, and only some of its tasks.
            if first.isdecimal() and job["again_of"] is None:
                self._jobs[calls].append((job["id"], int(first), job["labels"].get(VERSION, "")))

    def kept(self, calls: str) -> Iterator[Kept]:
        """For each place at most one task, the newest that has a result or may still get one."""
        taken: set[int] = set()
        self._is_silent = False
        for whole, first, version in sorted(self._jobs.get(calls, ()), reverse=True):
            kept = Kept(whole, version)
            for place, (id, state) in enumerate(self._tasks(self._cluster.job(whole)), first):
                if place in taken:
                    continue
                if state == "open":
                    kept.open[place] = id
                elif state == "done" and self._has_result(id):
                    kept.done[place] = id
            taken.update(kept.open, kept.done)
            if kept.open or kept.done:
                yield kept

    def _tasks(self, whole: Job) -> Sequence[tuple[int, str]]:
        """The id of each task, and whether it is done, open or lost."""
        shown = whole.show()
        rest = "open" if shown["result"] is None and shown["ending"] != "CANCELLED" else "lost"
        if shown["array"] is None:
            return [(whole.id, "done" if shown["state"] == "SUCCEEDED" else rest)]
        # In this order, so that a task that succeeds between the two is not lost.
        states = dict.fromkeys(whole.ended_tasks(), "lost") | dict.fromkeys(whole.ended_tasks("SUCCEEDED"), "done")
        return [(whole.id + 1 + index, states.get(index, rest)) for index in range(shown["array"]["tasks"])]

    def _has_result(self, id: int) -> bool:
        """False if its machine has removed it."""
        try:
            return self._is_silent or any(file["path"] == RESULT for file in self._cluster.job(id).files(rank=0))
        except Refused as refusal:
            # Each such answer takes long, and the machine may come back: the futures wait for it.
            self._is_silent = refusal.reason == AGENT_SILENT
            if not self._is_silent and refusal.status not in (404, 410):
                raise
            return self._is_silent
