"""Finds the tasks that an earlier run of a program submitted under a key.

A job has three labels for it: the key, a digest of the calls with the place of its first task among them, and the
version of the work. An Idempotency-Key would not do: it lasts a day, and pickles of the same function differ from run
to run.
"""

from __future__ import annotations

import collections
import json
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any

from . import _code, _tasks
from ._cluster import Cluster
from ._errors import Refused, WorkChanged
from ._files import Files
from ._job import Job
from ._journal import Journal, journal_path
from ._runner import RESULT
from ._spool import Spool
from ._tasks import Task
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


def version(code: str, upload: str, exported: Mapping[str, str]) -> str:
    """What decides the results of calls, and may change while they stay the same calls."""
    variables = sorted(it for it in exported.items() if not SESSION_VARIABLES.fullmatch(it[0]))
    return ":".join([code, upload[:32], _code.identity(variables)])


def check_unchanged(key: str, found: Found, version: str) -> None:
    members: list[Kept | Rerun] = [*found.kept, *found.reruns]
    for kept in members:
        if kept.version == version or (isinstance(kept, Rerun) and not any(map(_has_values, kept.workers))):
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


def _has_values(worker: Job) -> bool:
    """A worker that has not succeeded may still have hours of results."""
    return Journal(worker, "FAILED", None, Spool()).has_values()


@dataclass
class Kept:
    """What is of use in one job or array: the IDs and indexes of tasks, by their places among all calls."""

    whole: int
    version: str
    done: dict[int, tuple[int, int]] = field(default_factory=dict)
    open: dict[int, tuple[int, int]] = field(default_factory=dict)


@dataclass
class Rerun:
    """Unsuccessful tasks of a sweep, for which one job stands."""

    sweep: int
    whole: int
    version: str
    # The command of that job, if it is one task that was resubmitted alone.
    lone_command: list[str] | None
    # By their indexes.
    places: dict[int, int] = field(default_factory=dict)
    # Those that are warm workers.
    workers: list[Job] = field(default_factory=list)


@dataclass
class Found:
    """Each place has at most one task in these."""

    kept: list[Kept]
    reruns: list[Rerun]
    # Cancelled tasks that still run.
    ending: set[int]


@dataclass(frozen=True)
class _Standing:
    """The task that stands for a place in one sweep."""

    sweep: int
    task: Task
    index: int
    place: int
    # "succeeded", "open" or "unsuccessful"
    state: str


class Earlier:
    """The user's own jobs with one key. Those of other users never count: reading a pickle can run code."""

    def __init__(self, cluster: Cluster, key: str) -> None:
        self._cluster = cluster
        self._transport = cluster._transport
        self._is_silent = False
        # By the name of their calls: the IDs of jobs, with the places of their first tasks.
        self._jobs: dict[str, list[tuple[int, int]]] = collections.defaultdict(list)
        since = datetime.now(timezone.utc) - LOOKS_BACK
        for job in cluster.jobs(mine=True, whole=True, labels={KEY: key}, state=LIVE + ENDED, since=since):
            calls, _, first = job["labels"].get(CALLS, "").partition(":")
            # Reruns are reached through their sweeps.
            if first.isdecimal() and job["again_of"] is None:
                self._jobs[calls].append((job["id"], int(first)))

    def find(self, calls: str) -> Found:
        """A place takes the newest task that has a result or may still get one, or else reruns its oldest sweep."""
        if calls not in self._jobs:
            return Found([], [], set())
        self._is_silent = False
        # First, so that a task which ends meanwhile is not taken for open.
        live = self._cluster.jobs(mine=True, labels={CALLS: f"{calls}:*"}, state=LIVE)
        cancelled = {job["id"] for job in live if job["ending"] == "CANCELLED"}
        shown: dict[int, dict[str, Any]] = {}
        kept: dict[int, Kept] = {}
        taken: set[int] = set()
        ending: set[int] = set()
        unsuccessful: dict[int, _Standing] = {}
        for sweep, first in sorted(self._jobs[calls], reverse=True):
            shown[sweep] = Job(self._transport, sweep).show()
            for it in self._list_tasks(shown[sweep], first):
                id, whole = it.task
                if whole not in shown:
                    shown[whole] = Job(self._transport, whole).show()
                path = journal_path(shown[whole]) or RESULT
                if it.place in taken or (it.state == "succeeded" and not self._has_file(id, path)):
                    continue
                if it.state == "unsuccessful":
                    if _tasks.is_array(shown[sweep]):
                        unsuccessful[it.place] = it
                elif it.state == "open" and id in cancelled:
                    ending.add(id)
                else:
                    tasks = kept.setdefault(whole, Kept(whole, shown[whole]["labels"].get(VERSION, "")))
                    (tasks.open if it.state == "open" else tasks.done)[it.place] = (id, it.index)
                    taken.add(it.place)
        reruns: dict[int, Rerun] = {}
        for place in sorted(unsuccessful.keys() - taken):
            it = unsuccessful[place]
            member = shown[it.task.whole]
            lone_command = None if _tasks.is_array(member) else member["command"]
            new = Rerun(it.sweep, member["id"], member["labels"].get(VERSION, ""), lone_command)
            rerun = reruns.setdefault(new.whole, new)
            rerun.places[it.index] = place
            if journal_path(member):
                rerun.workers.append(Job(self._transport, it.task.id))
        return Found(list(kept.values()), list(reruns.values()), ending)

    def _list_tasks(self, shown: Mapping[str, Any], first: int) -> list[_Standing]:
        id = shown["id"]
        if not _tasks.is_array(shown):
            ended = "succeeded" if shown["state"] == "SUCCEEDED" else "unsuccessful"
            return [_Standing(id, Task(id, id), 0, first, ended if shown["result"] else "open")]
        sweep = Job(self._transport, id)
        # In this order, so that a task that succeeds between the two is not lost.
        states = dict.fromkeys(sweep.ended_tasks(), "unsuccessful")
        states |= dict.fromkeys(sweep.ended_tasks("SUCCEEDED"), "succeeded")
        rest = "unsuccessful" if shown["result"] else "open"
        # Stored arrays may number their tasks from 0, whatever their places.
        offset = first - shown["array"]["indexes"][0][0]
        tasks = _tasks.standing_tasks(self._transport, shown).items()
        return [_Standing(id, task, index, offset + index, states.get(index, rest)) for index, task in tasks]

    def _has_file(self, id: int, path: str) -> bool:
        """False if its machine has removed it."""
        try:
            return self._is_silent or bool(Files(self._transport, id, rank=0).list_below(path))
        except Refused as refusal:
            # Each such answer takes long, and the machine may come back: the futures wait for it.
            self._is_silent = refusal.reason == AGENT_SILENT
            if not self._is_silent and refusal.status not in (404, 410):
                raise
            return self._is_silent


@dataclass(frozen=True)
class Key:
    """A key, as one call of an executor uses it."""

    name: str
    earlier: Earlier
    # Digests: of what tells these calls from others, and of their code.
    calls: str
    code: str
    resume: bool


class Keys:
    """The keys of one executor."""

    def __init__(self, cluster: Cluster, own: str | None, setting: str, resume: bool) -> None:
        self._cluster = cluster
        self._own = None if own is None else checked(own)
        self._setting = setting
        self._resume = resume
        # Guards the jobs that had the executor's key before, and how often each call was made.
        self._lock = threading.Lock()
        self._earlier: Earlier | None = None
        self._made: collections.Counter[str] = collections.Counter()

    def name_of(self, given: str | None) -> str | None:
        """The key of a call that is `given` this one."""
        return self._own if given is None else checked(given)

    def look_up(self, given: str | None, calls: object, code: Callable[[], str]) -> Key | None:
        if (name := self.name_of(given)) is None:
            return None
        identity = _code.identity((name, self._setting, calls))
        if given is not None:
            return Key(name, Earlier(self._cluster, name), identity, code(), self._resume)
        digest = code()
        with self._lock:
            self._earlier = self._earlier or Earlier(self._cluster, name)
            # Ten equal calls of a function that draws lots are ten jobs.
            self._made[identity] += 1
            return Key(name, self._earlier, f"{identity}-{self._made[identity]}", digest, self._resume)
