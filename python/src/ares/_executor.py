"""Runs Python functions as jobs."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import functools
import json
import os
import queue
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import cloudpickle

from . import _calls, _code, _environment, _keys, _needed_variables, _options, _umask
from ._calls import Batch, Call
from ._cluster import Cluster
from ._ends import Ends
from ._errors import AresError, Refused, TooLarge, Unreachable, pass_on_warning
from ._job import Job
from ._options import Options
from ._runner import CALLS
from ._transport import AGENT_SILENT, Request, new_key
from ._upload import Upload

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
T = TypeVar("T")

# Results that are fetched at a time.
FETCHERS = 4
# The executor's own fields of a submission, and those that would keep rank 0 from knowing itself.
RESERVED = ("script", "items", "array", "rank_variables")


class JobFuture(concurrent.futures.Future[T]):
    """The future of a task, whose job is `job`. Unlike other futures it can be cancelled while it runs."""

    def __init__(self, executor: Executor, job: Job, whole: Job, function: object, is_chunk: bool) -> None:
        super().__init__()
        self.job = job
        self._executor, self._whole, self._function, self._is_chunk = executor, whole, function, is_chunk

    def running(self) -> bool:
        """Asks the cluster whether its job runs."""
        return not self.done() and self.job.show()["state"] == "RUNNING"

    def cancel(self) -> bool:
        """Ends its job, started or not. False if the result is there already."""
        if self.job.id in self._executor._pending:
            if self._whole.id != self.job.id:
                try:
                    self._whole.cancel_tasks(self.job.id - self._whole.id - 1)
                except Refused as refusal:
                    if refusal.reason != "ALREADY_ENDED":
                        raise
                    return self.cancelled()
            elif not self.job.cancel():
                return self.cancelled()
            self._drop()
        return self.cancelled()

    def _drop(self) -> None:
        # The lock keeps a second caller until the future is cancelled; callbacks of the future may call again.
        with self._executor._dropping:
            if self._executor._pending.pop(self.job.id, None) and super().cancel():
                self.set_running_or_notify_cancel()


class Executor(concurrent.futures.Executor):
    """Makes each call in a job of its own, with these options: `Executor(gpus=1, time_limit="30m")`.

    The function and its arguments travel in the job, and the result comes from the job's machine: no shared disk is
    needed. That machine needs the same minor version of Python, and the modules that the function imports. `python`
    names its interpreter there; by default it is this one, and a task fails on a machine that lacks it.

    With `upload="."`, tasks run in a copy of that directory as of the first call, and import modules from it.
    A later call gets a new copy if it names a file that has changed, or if a changed module was reloaded.

    A task that raises is not tried again, unless `retries` says so. One whose machine is lost starts anew.

    With a `key`, the same program started again takes over its earlier tasks that have succeeded or still go on, and
    submits only the others. Calls are the same if the function's name, the arguments and their turn among such calls
    are, and the options that may change a result, such as `env`, `image` and `gpus`. Time limit, memory and priority
    don't count. If the code, the global variables that it uses, the upload or the exported variables have changed, the
    call raises `WorkChanged`. With `resume=True` it keeps what succeeded, and runs the rest with the new code.
    """

    def __init__(
        self,
        cluster: Cluster | None = None,
        *,
        python: str | None = None,
        key: str | None = None,
        resume: bool = False,
        **options: Unpack[Options],
    ) -> None:
        if isinstance(cluster, int) or "max_workers" in options:
            raise TypeError("an Executor has no worker count: array_limit=4 runs at most 4 tasks of a map at once")
        if cluster is not None and not isinstance(cluster, Cluster):
            raise TypeError(f'cluster={cluster!r}: expected a Cluster, such as Cluster("a:7401")')
        if taken := [name for name in RESERVED if name in options]:
            raise ValueError(f"an Executor sets {taken[0]} itself; use Cluster.submit to set it")
        self.cluster = cluster or Cluster()
        project = self.cluster._find_project()
        self._env_files = project.env_files
        project.defaults.pop("rank_variables", None)
        self._fields = {"retries": 0, **_options.fields(project.apply(options))}
        self._setting = _keys.setting({**self._fields, "python": python})
        own_env = self._fields.get("env", {})
        self._exported = {name: it for name, it in project.exported.items() if name not in own_env}
        self._fields = project.export(self._fields, has_own_python=True)
        self._python = _calls.Interpreter(python or f"python{_calls.VERSION}")
        if python is None and "image" not in self._fields:
            for name in _environment.ROOTS:
                if own_env.get(name, sys.prefix) != sys.prefix:
                    raise ValueError(f"env names another {name} than this program's: name its interpreter with python=")
            self._python = _calls.Interpreter(self._python.name, sys.prefix)
            others = {
                name: it for name, it in self._fields.get("env", {}).items() if name not in _environment.ACTIVATED
            }
            self._fields["env"] = {"PYTHONUNBUFFERED": "1", **others, **_calls.environment()}
        self._resume = resume
        self._exports_none = project.exports_none
        self._key = None if key is None else _keys.checked(key)
        # Guards the jobs that had this key before, and how often each call was made.
        self._keyed = threading.Lock()
        self._earlier: _keys.Earlier | None = None
        self._made: collections.Counter[str] = collections.Counter()
        self._ends = Ends(self.cluster, self._on_end, self._on_break)
        # Futures by their jobs. The thread that takes one out settles it.
        self._pending: dict[int, JobFuture[Any]] = {}
        self._dropping = threading.RLock()
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        # Guards the rest: futures that are not done and submissions under way, and the threads that fetch.
        self._changed = threading.Condition()
        self._open = 0
        self._fetchers: list[threading.Thread] = []
        self._is_shut = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> JobFuture[T]:
        """Submits `fn(*args, **kwargs)` as one job."""
        return self._submit(fn, [[(args, kwargs)]], is_array=False, is_chunk=False)[0]

    def submit_each(
        self, fn: Callable[..., T], /, *iterables: Iterable[Any], key: str | None = None
    ) -> list[JobFuture[T]]:
        """As `map`, but returns a future for each call: one that fails does not end the others."""
        tasks: list[list[Call]] = [[(args, {})] for args in zip(*iterables, strict=False)]
        return self._submit(fn, tasks, is_array=True, is_chunk=False, key=key)

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        key: str | None = None,
    ) -> Iterator[T]:
        """Submits the calls as an array, `chunksize` of them in each task, and yields their results in order.

        The first exception, and the end of `timeout`, cancel the tasks that are left. The same `key`, function and
        arguments again, here or in another run of the program, submit only the tasks that failed or were cancelled.
        """
        if chunksize < 1:
            raise ValueError(f"chunksize={chunksize}: at least 1")
        until = None if timeout is None else time.monotonic() + timeout
        calls: list[Call] = [(args, {}) for args in zip(*iterables, strict=False)]
        tasks = [calls[at : at + chunksize] for at in range(0, len(calls), chunksize)]
        left = self._submit(fn, tasks, is_array=True, is_chunk=True, key=key)[::-1]

        def results() -> Iterator[T]:
            try:
                while left:
                    yield from left[-1].result(None if until is None else until - time.monotonic())
                    left.pop()
            finally:
                self._cancel(left)

        return results()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Takes no more calls. `cancel_futures` ends all jobs, also those that run."""
        with self._changed:
            self._is_shut = True
            self._count(0)
        if cancel_futures:
            self._cancel(list(self._pending.values()))
        if wait:
            with self._changed:
                self._changed.wait_for(lambda: not self._open)
            # They may still run callbacks of the last futures.
            for fetcher in self._fetchers:
                if fetcher is not threading.current_thread():
                    fetcher.join()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Waits for all jobs. Ctrl-C cancels them."""
        try:
            self.shutdown(cancel_futures=isinstance(error, KeyboardInterrupt))
        except KeyboardInterrupt:
            self.shutdown(wait=False, cancel_futures=True)
            raise

    def _count(self, more: int) -> None:
        with self._changed:
            self._open += more
            if self._is_shut and not self._open:
                self._ends.close()
                self._work.put(None)
                self._changed.notify_all()

    def _submit(
        self,
        fn: Callable[..., object],
        tasks: Sequence[Sequence[Call]],
        *,
        is_array: bool,
        is_chunk: bool,
        key: str | None = None,
    ) -> list[JobFuture[Any]]:
        with self._changed:
            if self._is_shut:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._count(1)
            while len(self._fetchers) < FETCHERS:
                self._fetchers.append(threading.Thread(target=self._fetch, name="ares results", daemon=True))
                self._fetchers[-1].start()
        # By the places of their tasks.
        futures: dict[int, JobFuture[Any]] = {}
        submitted: list[JobFuture[Any]] = []
        # Looked at only with a key: the others are all new.
        known = set(self._pending) if key or self._key else set()
        unanswered: Request | None = None
        try:
            fields = _umask.added({"name": _name(fn), "command": ["call.py"], **self._fields})
            needed = {} if self._exports_none else _needed_variables.select(_code.variables_read(fn), fields)
            fields = _environment.with_exported(fields, needed)
            if not is_array:
                fields.pop("array_limit", None)
            room = _calls.JOB_BYTES - len(json.dumps(fields)) - 1024
            named, calls, warned = self._key if key is None else _keys.checked(key), "", None
            version, outdated = "", []
            upload = self._upload_for(fn, tasks) if "upload" in fields else None
            if named is not None:
                version = _keys.version((fn, tasks), upload.content_digest if upload else "", self._exported | needed)
                earlier, calls = self._known(named, (fn, tasks, is_array, is_chunk), is_own=key is None)
                # The cluster is asked within this block, so no end is missed.
                with self._ends.submitting() as expect:
                    found = list(earlier.kept(calls))
                    if not self._resume:
                        _keys.check_unchanged(named, found, version)
                    for kept in found:
                        if kept.open and kept.version != version:
                            outdated.append(kept.whole)
                            kept.open.clear()
                        self._take_over(kept, futures, fn, is_chunk)
                        if kept.open:
                            expect(kept.whole, [id for id in kept.open.values() if id != kept.whole])
            # All are packed first: if one is too large, none is submitted.
            gaps = _keys.gaps(len(tasks), futures)
            packed = [
                (it.start, _calls.batches(fn, tasks[it.start : it.stop], self._python, room, fields)) for it in gaps
            ]
            if size := max((len(batch.calls) for _, batches in packed for batch in batches), default=0):
                upload = upload or self._upload
                _check_size(size, upload)
            for first, batches in packed:
                for batch in batches:
                    count = batch.tasks
                    job = {**_job(fields, batch, upload), **({"array": [[0, count - 1]]} if is_array else {})}
                    if named is not None:
                        job["labels"] = {**fields.get("labels", {}), **_keys.labels(named, calls, first, version)}
                    with self._ends.submitting() as expect:
                        unanswered = Request("POST", "/v1/jobs", {}, job, new_key())
                        answer = self.cluster._transport.json(unanswered)
                        whole = answer["id"]
                        ids = range(whole + 1, whole + 1 + count) if is_array else range(0)
                        for place, id in enumerate(ids or [whole], first):
                            futures[place] = self._future(id, whole, fn, is_chunk)
                            submitted.append(futures[place])
                        unanswered = None
                        expect(whole, ids)
                    first, warned = first + count, answer if "warning" in answer else warned
            # Only now, so that they go on if their successors are refused.
            for whole in outdated:
                self.cluster.job(whole).cancel()
            if warned:
                pass_on_warning(warned, depth=2)
        except BaseException as error:
            if unanswered and not isinstance(error, Exception):
                self._take_back(unanswered)
            # The caller gets none of the futures. Tasks that were taken over from an earlier run go on.
            with contextlib.suppress(AresError):
                self._cancel(submitted)
            for future in futures.values():
                if future.job.id not in known:
                    future._drop()
            raise
        finally:
            self._count(-1)
        return [futures[place] for place in range(len(tasks))]

    @functools.cached_property
    def _upload(self) -> Upload:
        return Upload(self.cluster._transport, self._fields, self._env_files)

    def _upload_for(self, function: object, tasks: object) -> Upload:
        """Edits do not reach the tasks of a running program, unless the program itself has taken them up."""
        upload = self._upload
        if not (changed := upload.changed_files()):
            return upload
        call = cloudpickle.dumps((function, tasks))
        if upload.has_reloaded(changed) or any(os.fsencode(file.name) in call for file in changed):
            self._upload = Upload(self.cluster._transport, self._fields, self._env_files)
        elif not upload.has_warned:
            upload.has_warned = True
            advice = "its tasks still get the earlier files. Make a new Executor to use the new ones"
            warnings.warn(f"{changed[0]} has changed since this Executor uploaded it: {advice}", stacklevel=4)
        return self._upload

    def _take_back(self, submission: Request) -> None:
        """Cancels the job of a submission that Ctrl-C has cut off. A repetition tells its id."""
        with contextlib.suppress(AresError):
            self.cluster.job(self.cluster._transport.json(submission, patience_s=0)["id"]).cancel()

    def _known(self, key: str, calls: object, *, is_own: bool) -> tuple[_keys.Earlier, str]:
        """The jobs that have the key, and the name of these calls among them. `is_own`: it is the executor's key."""
        name = _code.identity((key, self._setting, calls))
        if not is_own:
            return _keys.Earlier(self.cluster, key), name
        with self._keyed:
            self._earlier = self._earlier or _keys.Earlier(self.cluster, key)
            # Ten equal calls of a function that draws lots are ten jobs.
            self._made[name] += 1
            return self._earlier, f"{name}-{self._made[name]}"

    def _take_over(self, kept: _keys.Kept, futures: dict[int, JobFuture[Any]], fn: object, is_chunk: bool) -> None:
        for place, id in (kept.done | kept.open).items():
            futures[place] = self._pending.get(id) or self._future(id, kept.whole, fn, is_chunk)
        for id in kept.done.values():
            self._on_end(id, "SUCCEEDED")

    def _future(self, id: int, whole: int, function: object, is_chunk: bool) -> JobFuture[Any]:
        future: JobFuture[Any] = JobFuture(self, self.cluster.job(id), self.cluster.job(whole), function, is_chunk)
        self._count(1)
        future.add_done_callback(lambda _: self._count(-1))
        self._pending[id] = future
        return future

    def _cancel(self, futures: Sequence[JobFuture[Any]]) -> None:
        """For all that are left of their arrays: one request ends each array."""
        wholes = {future._whole.id: future._whole for future in futures if future.job.id in self._pending}
        try:
            for whole in wholes.values():
                whole.cancel()
        finally:
            for future in futures:
                future._drop()

    def _on_end(self, id: int, outcome: str | None) -> None:
        self._work.put(functools.partial(self._settle, id, outcome, time.monotonic()))

    def _on_break(self, error: Exception) -> None:
        for id in list(self._pending):
            self._work.put(functools.partial(self._fail, id, error))

    def _fail(self, id: int, error: Exception) -> None:
        if future := self._pending.pop(id, None):
            future.set_exception(error)

    def _fetch(self) -> None:
        while work := self._work.get():
            work()
        self._work.put(None)

    def _settle(self, id: int, outcome: str | None, since: float) -> None:
        future = self._pending.get(id)
        if future is None:
            return
        try:
            if outcome is None:
                if (result := self._insist(future.job.show, since)["result"]) is None:
                    return
                outcome = result["outcome"]
            if outcome == "CANCELLED" and self._insist(future.job.show, since)["result"]["cause"] is None:
                future._drop()
                return
            results = self._insist(functools.partial(future.job._left, outcome, future._function), since)
        except Exception as error:
            results = error
        if isinstance(results, Exception):
            self._fail(id, results)
        elif self._pending.pop(id, None):
            future.set_result(results if future._is_chunk else results[0])

    def _insist(self, ask: Callable[[], T], since: float) -> T:
        """Waits for the replicas without end, and for a machine with the cluster's patience, from its job's end on."""
        while True:
            try:
                return ask()
            except Unreachable as error:
                if error.is_lasting or (self._is_shut and not self._open):
                    raise
                since = time.monotonic()
            except Refused as refusal:
                if refusal.reason != AGENT_SILENT or time.monotonic() > since + self.cluster._timeout_s:
                    raise
                time.sleep(0.5)


def _check_size(size: int, upload: Upload) -> None:
    if size > upload.room:
        raise TooLarge(
            f"the function and its arguments have {size / 2**20:.1f} MiB as a pickle, and an upload "
            f"has room for {upload.room / 2**20:.1f} MiB: let the function read large data from a file or a server"
        )


def _job(fields: dict[str, Any], batch: Batch, upload: Upload | None) -> dict[str, Any]:
    """The submission of a batch, after sending its upload if it has one."""
    job = {**fields, "script": batch.script}
    if batch.calls and "image" in job and "directory" in job and "upload" not in job:
        job["mounts"] = [*job.get("mounts", []), {"source": job["directory"], "target": job["directory"]}]
    if upload and (batch.calls or "upload" in job):
        return upload.send(job, {CALLS: batch.calls} if batch.calls else {})
    return job


def _name(function: Callable[..., object]) -> str:
    named = function.func if isinstance(function, functools.partial) else function
    return str(getattr(named, "__name__", type(named).__name__)).strip("<>")[:32]
