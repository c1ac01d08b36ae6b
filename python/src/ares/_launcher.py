"""Submits the jobs of an executor, with its options and its upload."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from . import _calls, _code, _environment, _items, _keys, _needed_variables, _options, _script, _tasks, _umask
from ._calls import Batch, Calls
from ._cluster import Cluster
from ._errors import AresError, Refused, TooLarge, pass_on_warning
from ._futures import Futures, JobFuture, Reader
from ._job import Job
from ._journal import LABEL, with_sweep
from ._runner import CALLS
from ._tasks import Task
from ._transport import Request, new_key
from ._upload import Upload, without_upload

# The executor's own fields of a submission, and those that would keep rank 0 from knowing itself.
RESERVED = ("script", "items", "array", "rank_variables")
# Arguments that share an upload. Each of their tasks unpacks all of them.
BATCH_BYTES = 8 << 20
# The most ranges of indexes in one array.
MAX_RANGES = 64
# The frames from a warning in this module up to the user's call.
USER_DEPTH = 4


@dataclass(frozen=True)
class Work:
    """What one call of the executor asks for."""

    function: Callable[..., object]
    calls: Calls
    read: Reader
    is_array: bool
    key: _keys.Key | None
    # For each place, or empty.
    items: Sequence[_items.Item] = ()
    # What the jobs of warm workers have in addition. Empty for other tasks.
    worker_fields: Mapping[str, Any] = field(default_factory=dict)
    initializer: Callable[..., object] | None = None


class Launcher:
    def __init__(self, cluster: Cluster, python: str | None, options: Mapping[str, Any]) -> None:
        if taken := [name for name in RESERVED if name in options]:
            raise ValueError(f"an Executor sets {taken[0]} itself; use Cluster.submit to set it")
        self.cluster = cluster
        project = cluster._find_project()
        self._env_files = project.env_files
        project.defaults.pop("rank_variables", None)
        fields = {"retries": 0, **_options.fields(project.apply(options))}
        self.setting = _keys.setting({**fields, "python": python})
        own_env = fields.get("env", {})
        self._exported = {name: it for name, it in project.exported.items() if name not in own_env}
        self._exports_none = project.exports_none
        self.fields = project.export(fields, has_own_python=True)
        self.python = _script.Interpreter(python or f"python{_script.VERSION}")
        if python is None and "image" not in self.fields:
            for name in _environment.ROOTS:
                if own_env.get(name, sys.prefix) != sys.prefix:
                    raise ValueError(f"env names another {name} than this program's: name its interpreter with python=")
            self.python = _script.Interpreter(self.python.name, sys.prefix)
            env = self.fields.get("env", {})
            others = {name: it for name, it in env.items() if name not in _environment.ACTIVATED}
            self.fields["env"] = {"PYTHONUNBUFFERED": "1", **others, **_script.environment()}

    def prepare(self, work: Work) -> tuple[dict[str, Any], dict[str, str]]:
        """The fields of its jobs, and those of this program's variables that they get."""
        fields = _umask.added(
            {"name": _name_of(work.function), "command": ["call.py"], **self.fields, **work.worker_fields}
        )
        read = _code.variables_read(work.function) | _code.variables_read(work.initializer)
        needed = {} if self._exports_none else _needed_variables.select(read, fields)
        fields = _environment.with_exported(fields, needed)
        if not work.is_array:
            fields.pop("array_limit", None)
        return fields, self._exported | needed

    @functools.cached_property
    def upload(self) -> Upload:
        return Upload(self.cluster._transport, self.fields, self._env_files)

    def refresh_upload(self, calls: Calls) -> None:
        """Edits do not reach the tasks of a running program, unless the program itself has taken them up."""
        upload = self.upload
        if not (changed := upload.changed_files()):
            return
        names = {os.fsencode(file.name) for file in changed}
        if upload.has_reloaded(changed) or any(name in data for data in calls.all_pickles() for name in names):
            self.upload = Upload(self.cluster._transport, self.fields, self._env_files)
        elif not upload.has_warned:
            upload.has_warned = True
            advice = "its tasks still get the earlier files. Make a new Executor to use the new ones"
            message = f"{changed[0]} has changed since this Executor uploaded it: {advice}"
            warnings.warn(message, stacklevel=USER_DEPTH + 1)


class Launch:
    """Finds or submits a task for each place of one `Work`."""

    def __init__(self, launcher: Launcher, futures: Futures, work: Work) -> None:
        self._launcher = launcher
        self._transport = launcher.cluster._transport
        self._futures = futures
        self._work = work
        self._fields, variables = launcher.prepare(work)
        self._own_upload = None
        if "upload" in self._fields:
            launcher.refresh_upload(work.calls)
            self._own_upload = launcher.upload
        self._version = ""
        if work.key:
            uploaded = self._own_upload.content_digest if self._own_upload else ""
            self._version = _keys.version(work.key.code, uploaded, variables)
        self._room = _calls.JOB_BYTES - len(json.dumps(self._fields)) - 1024
        self._packer = _calls.Packer(work.calls, launcher.python, self._fields, self._room)
        self._by_place: dict[int, JobFuture[Any]] = {}
        self._submitted: list[JobFuture[Any]] = []
        # Tasks of an earlier run that had no future here before.
        self._adopted: list[int] = []
        self._unanswered: Request | None = None
        self._warning: str | None = None

    def run(self) -> list[JobFuture[Any]]:
        try:
            reruns = self._take_over(self._work.key) if self._work.key else []
            planned = {place for rerun in reruns for place in rerun.places.values()}.union(self._by_place)
            # A task's index is its place, so that it tells its call in every array.
            new = {place: place for place in range(self._work.calls.tasks) if place not in planned}
            groups = [(None, new), *((rerun, rerun.places) for rerun in reruns)]
            # All are packed first: if one is too large, none is submitted.
            batches = [(rerun, batch) for rerun, places in groups for batch in self._pack(places)]
            for rerun, batch in batches:
                self._submit(batch, rerun)
            pass_on_warning({"warning": self._warning}, depth=USER_DEPTH - 1)
        except BaseException as error:
            self._undo(is_interrupted=not isinstance(error, Exception))
            raise
        return [self._by_place[place] for place in range(self._work.calls.tasks)]

    def _take_over(self, key: _keys.Key) -> list[_keys.Rerun]:
        """Makes futures for the earlier tasks that are of use, and returns those to run again."""
        while True:
            # The cluster is asked within this block, so no end is missed.
            with self._futures.ends.submitting() as expect:
                found = key.earlier.find(key.calls)
                if not key.resume:
                    _keys.check_unchanged(key.name, found, self._version)
                outdated = [it.whole for it in found.kept if it.open and it.version != self._version]
                if not outdated and not found.ending:
                    for kept in found.kept:
                        self._adopt(kept, expect)
                    return found.reruns
            if outdated:
                self._check_successors()
            for whole in outdated:
                Job(self._transport, whole).cancel()
            # Only a task that has ended can have a rerun.
            for id in (*outdated, *found.ending):
                Job(self._transport, id).wait()

    def _check_successors(self) -> None:
        """Tasks with old code go on if those with the new code would be refused."""
        self._pack({place: place for place in range(self._work.calls.tasks)})
        self._transport.json(Request("POST", "/v1/preview", body=without_upload(self._fields)))

    def _adopt(self, kept: _keys.Kept, expect: Callable[[int, Sequence[int]], None]) -> None:
        for place, (id, index) in (kept.done | kept.open).items():
            if not self._futures.is_pending(id):
                self._adopted.append(id)
            self._by_place[place] = self._futures.add(Task(id, kept.whole), index, self._work.read)
        for id, _ in kept.done.values():
            self._futures.note_end(id, "SUCCEEDED")
        if kept.open:
            expect(kept.whole, [id for id, _ in kept.open.values() if id != kept.whole])

    @property
    def _upload(self) -> Upload:
        return self._own_upload or self._launcher.upload

    def _pack(self, places: Mapping[int, int]) -> list[Batch]:
        batches = []
        for part in _split_by_ranges(places):
            if not self._work.worker_fields and "array_limit" not in self._fields:
                batches += self._packer.pack_scripts(part) or self._pack_uploads(part, BATCH_BYTES)
            elif batch := self._packer.pack_script(part):
                batches.append(batch)
            else:
                # Each task unpacks all of it, but `array_limit` holds only within one array.
                batches += self._pack_uploads(part, sys.maxsize)
        return batches

    def _pack_uploads(self, places: Mapping[int, int], most_bytes: int) -> list[Batch]:
        room = self._upload.room
        batches = self._packer.pack_uploads(places, min(most_bytes, room))
        if (size := max(batch.upload_bytes for batch in batches)) > room:
            raise TooLarge(
                f"the function and its arguments have {size / 2**20:.1f} MiB as a pickle, and an upload "
                f"has room for {room / 2**20:.1f} MiB: let the function read large data from a file or a server"
            )
        return batches

    def _submit(self, batch: Batch, rerun: _keys.Rerun | None) -> None:
        job = self._make_job(batch, rerun)
        with self._futures.ends.submitting() as expect:
            if rerun:
                whole = self._resubmit(rerun, job, batch)
            else:
                answer = self._send("/v1/jobs", job)
                whole = answer["id"]
                self._warning = answer.get("warning") or self._warning
            ids = range(whole + 1, whole + 1 + len(batch.places)) if "array" in job else range(0)
            for id, (index, place) in zip(ids or [whole], batch.places.items(), strict=True):
                self._by_place[place] = self._futures.add(Task(id, whole), index, self._work.read)
                self._submitted.append(self._by_place[place])
            self._unanswered = None
            expect(whole, ids)

    def _make_job(self, batch: Batch, rerun: _keys.Rerun | None) -> dict[str, Any]:
        """The submission of a batch, after sending its upload if it has one."""
        job = {**self._fields, "script": batch.script}
        if rerun and self._work.worker_fields:
            job = with_sweep(job, Job(self._transport, rerun.sweep).show()["labels"][LABEL])
        if rerun and rerun.lone_command:
            # With another command, it would no longer stand for its task.
            job["command"] = rerun.lone_command
            job.pop("array_limit", None)
        elif self._work.is_array:
            job["array"] = _tasks.ranges_of(batch.places)
            items = {index: self._work.items[place] for index, place in batch.places.items() if self._work.items}
            if listed := _items.fit_items(items, self._room - len(batch.script.encode())):
                job["items"] = listed
        if key := self._work.key:
            first = min(batch.places.values())
            job["labels"] = {**job.get("labels", {}), **_keys.labels(key.name, key.calls, first, self._version)}
        if self._packer.changes_directory(is_uploaded=bool(batch.upload_bytes)):
            directory = job.pop("directory")
            if "image" in job:
                job["mounts"] = [*job.get("mounts", []), {"source": directory, "target": directory}]
        if batch.upload_bytes:
            return self._upload.send(job, (CALLS, batch.upload_bytes, batch.upload))
        return self._upload.send(job) if "upload" in job else job

    def _resubmit(self, rerun: _keys.Rerun, job: dict[str, Any], batch: Batch) -> int:
        body = {"failed": True, "cancelled": True, "indexes": _tasks.ranges_of(batch.places), "job": job}
        path = f"/v1/jobs/{rerun.sweep}/resubmit"
        may_mix_versions = self._work.key and self._work.key.resume
        keeps_journals = rerun.workers and (rerun.version == self._version or may_mix_versions)
        try:
            answer = self._send(path, {**body, "resume" if keeps_journals else "afresh": True})
        except Refused as refusal:
            if not keeps_journals or refusal.reason != "CONFLICT":
                raise
            # Perhaps none of them has started. Unlike `afresh`, this is refused if it would lose a journal.
            answer = self._send(path, body)
        submitted: list[int] = answer["submitted"]
        # The IDs of its tasks follow from their order, so another choice of tasks would mix up their results.
        if len(submitted) != 1 or _count_tasks(Job(self._transport, submitted[0])) != len(batch.places):
            for id in submitted:
                Job(self._transport, id).cancel()
            raise AresError(f"someone else has just resubmitted tasks of array {rerun.sweep}: make the call again")
        return submitted[0]

    def _send(self, path: str, body: object) -> Any:
        self._unanswered = Request("POST", path, {}, body, new_key())
        return self._transport.json(self._unanswered)

    def _undo(self, is_interrupted: bool) -> None:
        """The caller gets none of the futures. Tasks that were taken over from an earlier run go on."""
        if self._unanswered and is_interrupted:
            # Ctrl-C has cut off a submission. A repetition tells its ID.
            with contextlib.suppress(AresError):
                answer = self._transport.json(self._unanswered, patience_s=0)
                for id in answer["submitted"] if "submitted" in answer else [answer["id"]]:
                    Job(self._transport, id).cancel()
        with contextlib.suppress(AresError):
            self._futures.cancel(self._submitted)
        for id in self._adopted:
            self._futures.drop(id)


def _count_tasks(job: Job) -> int:
    shown = job.show()
    return int(shown["array"]["tasks"]) if _tasks.is_array(shown) else 1


def _split_by_ranges(places: Mapping[int, int]) -> Iterator[dict[int, int]]:
    ranges = _tasks.ranges_of(places)
    for at in range(0, len(ranges), MAX_RANGES):
        yield {index: places[index] for index in _tasks.indexes_in(ranges[at : at + MAX_RANGES])}


def _name_of(function: Callable[..., object]) -> str:
    named = function.func if isinstance(function, functools.partial) else function
    return str(getattr(named, "__name__", type(named).__name__)).strip("<>")[:32]
