"""Runs Python functions as jobs."""

from __future__ import annotations

import concurrent.futures
import functools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from . import _code, _items, _results, _runner, _workers
from ._calls import Call, Calls
from ._cluster import Cluster
from ._futures import Futures, JobFuture
from ._job import Job
from ._journal import Journal
from ._keys import Keys
from ._launcher import Launch, Launcher, Work
from ._options import Options

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
T = TypeVar("T")


class Executor(concurrent.futures.Executor):
    """Makes each call in a job of its own, with these options: `Executor(gpus=1, time_limit="30m")`.

    The function and its arguments travel in the job, and the result comes from the job's machine: no shared disk is
    needed. That machine needs the same minor version of Python, and the modules that the function imports. `python`
    names its interpreter there; by default it is this one, and a task fails on a machine that lacks it.

    With `upload="."`, tasks run in a copy of that directory as of the first call, and import modules from it.
    A later call gets a new copy if it names a file that has changed, or if a changed module was reloaded.

    With `max_workers`, `map` and `submit_each` deal their calls in turn to that many warm workers. Each is one task,
    which runs `initializer(*initargs)` once and records every outcome, so that its next attempt skips the calls that
    have a value. Results arrive when their worker ends, and `time_limit` covers a worker's whole share.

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
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        python: str | None = None,
        key: str | None = None,
        resume: bool = False,
        **options: Unpack[Options],
    ) -> None:
        if isinstance(cluster, int):
            raise TypeError(f"the first argument is a Cluster: write Executor(max_workers={cluster})")
        if max_workers is None and (initializer is not None or initargs):
            raise ValueError("an initializer runs once in each worker: set max_workers")
        self._workers = None if max_workers is None else _workers.Workers(max_workers, initializer, tuple(initargs))
        if cluster is not None and not isinstance(cluster, Cluster):
            raise TypeError(f'cluster={cluster!r}: expected a Cluster, such as Cluster("a:7401")')
        self.cluster = cluster or Cluster()
        self._launcher = Launcher(self.cluster, python, options)
        if self._workers:
            _workers.check_fields(self._launcher.fields)
        self._keys = Keys(self.cluster, key, self._launcher.setting, resume)
        self._futures = Futures(self.cluster)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> JobFuture[T]:
        """Submits `fn(*args, **kwargs)` as one job, also with `max_workers`."""
        if self._workers and self._workers.initializer:
            raise ValueError("submit would run the initializer for one call: use map or submit_each")
        return self._submit(fn, [[(args, kwargs)]], is_array=False, is_chunk=False)[0]

    def submit_each(
        self, fn: Callable[..., T], /, *iterables: Iterable[Any], key: str | None = None
    ) -> list[JobFuture[T]]:
        """As `map`, but returns a future for each call: one that fails does not end the others."""
        if self._workers:
            return _workers.split_futures(*self._start_workers(self._workers, fn, iterables, key))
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
        if self._workers and chunksize != 1:
            raise ValueError(f"chunksize={chunksize}: with max_workers, each worker gets its whole share at once")
        until = None if timeout is None else time.monotonic() + timeout
        if self._workers:
            workers, count = self._start_workers(self._workers, fn, iterables, key)
            return self._cancel_after(_workers.merge_results(workers, count, until), workers)
        calls: list[Call] = [(args, {}) for args in zip(*iterables, strict=False)]
        tasks = [calls[at : at + chunksize] for at in range(0, len(calls), chunksize)]
        left = self._submit(fn, tasks, is_array=True, is_chunk=True, key=key)[::-1]
        return self._cancel_after(_merge_chunks(left, until), left)

    def _cancel_after(self, results: Iterator[T], futures: Sequence[JobFuture[Any]]) -> Iterator[T]:
        try:
            yield from results
        finally:
            self._futures.cancel(futures)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Takes no more calls. `cancel_futures` ends all jobs, also those that run."""
        self._futures.shutdown(wait, cancel_futures)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Waits for all jobs. Ctrl-C cancels them."""
        try:
            self.shutdown(cancel_futures=isinstance(error, KeyboardInterrupt))
        except KeyboardInterrupt:
            self.shutdown(wait=False, cancel_futures=True)
            raise

    def _start_workers(
        self, workers: _workers.Workers, fn: Callable[..., object], iterables: Sequence[Iterable[Any]], key: str | None
    ) -> tuple[list[JobFuture[Journal]], int]:
        """Their futures, and the number of calls."""
        with self._futures.submitting():
            work = workers.make_work(fn, zip(*iterables, strict=False), self._launcher.fields, self._keys, key)
            return Launch(self._launcher, self._futures, work).run(), work.calls.records

    def _submit(
        self,
        fn: Callable[..., object],
        tasks: Sequence[Sequence[Call]],
        *,
        is_array: bool,
        is_chunk: bool,
        key: str | None = None,
    ) -> list[JobFuture[Any]]:
        with self._futures.submitting():
            calls = Calls(_runner.run_array_task if is_array else _runner.run_job, fn, tasks)
            found = self._keys.look_up(key, (fn, tasks, is_array, is_chunk), lambda: _code.digest((fn, tasks)))
            has_rows = is_array and all(len(task) == 1 for task in tasks)
            items = _items.describe_calls(fn, [task[0][0] for task in tasks]) if has_rows else []
            read = functools.partial(_read_chunk if is_chunk else _results.read_values, function=fn)
            return Launch(self._launcher, self._futures, Work(fn, calls, read, is_array, found, items)).run()


def _merge_chunks(left: list[JobFuture[list[T]]], until: float | None) -> Iterator[T]:
    """Takes the futures from the end of the list, so that results which were yielded can be freed."""
    while left:
        yield from left[-1].result(None if until is None else until - time.monotonic())
        left.pop()


def _read_chunk(job: Job, outcome: str, function: object) -> list[Any] | Exception:
    values = _results.read_values(job, outcome, function)
    return values if isinstance(values, Exception) else [values]
