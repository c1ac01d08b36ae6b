"""Deals the calls of a map to warm workers, and merges their results."""

from __future__ import annotations

import concurrent.futures
import functools
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from . import _code
from ._calls import Calls
from ._futures import JobFuture
from ._job import Job
from ._journal import LABEL, Journal, with_sweep
from ._keys import Keys
from ._launcher import Work
from ._spool import Spool
from ._worker import JOURNAL_DIRECTORY, run_worker

# Persists, if the user wants nothing else to.
OWN_DIRECTORY = "ares-worker"


@dataclass(frozen=True)
class Workers:
    count: int
    initializer: Callable[..., object] | None
    initargs: tuple[Any, ...]

    def __post_init__(self) -> None:
        if not isinstance(self.count, int) or self.count < 1:
            raise ValueError(f"max_workers={self.count!r}: at least 1")
        if self.initializer is not None and not callable(self.initializer):
            raise TypeError(f"initializer={self.initializer!r}: expected a function")

    def make_work(
        self,
        function: Callable[..., object],
        arguments: Iterable[tuple[Any, ...]],
        fields: Mapping[str, Any],
        keys: Keys,
        key: str | None,
    ) -> Work:
        """Reads all arguments, but keeps none in memory. `fields` are those of the executor's jobs."""
        shared = (function, self.initializer, self.initargs)
        digests = _code.Digests()
        if keys.name_of(key) is not None:
            digests.add((shared, self.count))
            arguments = _add_to_digests(arguments, digests)
        calls = Calls(run_worker, shared, arguments, self.count)
        found = keys.look_up(key, (LABEL, digests.identity()), digests.digest)
        read = functools.partial(_read_journal, function=function, spool=Spool())
        own = self._make_fields(fields)
        return Work(function, calls, read, is_array=True, key=found, worker_fields=own, initializer=self.initializer)

    def _make_fields(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        persist = fields.get("persist", ".") or OWN_DIRECTORY
        env = {**fields.get("env", {}), JOURNAL_DIRECTORY: persist}
        return with_sweep({"persist": persist, "env": env, "labels": fields.get("labels", {})}, os.urandom(8).hex())


def check_fields(fields: Mapping[str, Any]) -> None:
    if fields.get("nodes", 1) > 1 or fields.get("ranks_per_node", 1) > 1 or fields.get("gpus_per_rank"):
        raise ValueError("max_workers: a worker is one process, so it takes no nodes, ranks_per_node or gpus_per_rank")
    if any(map(fields.get, ("anywhere", "clusters", "region"))):
        raise ValueError("max_workers: a worker's journal is a persistent file, which a partner cluster cannot keep")


def _add_to_digests(arguments: Iterable[tuple[Any, ...]], digests: _code.Digests) -> Iterator[tuple[Any, ...]]:
    for args in arguments:
        digests.add(args)
        yield args


def _read_journal(job: Job, outcome: str, function: object, spool: Spool) -> list[Journal]:
    return [Journal(job, outcome, function, spool)]


def merge_results(workers: Sequence[JobFuture[Journal]], count: int, until: float | None) -> Iterator[Any]:
    """The results of `count` calls, in order."""
    journals: list[Journal] = []
    for nth in range(count):
        number, place = divmod(nth, len(workers))
        if number == 0:
            journals.append(workers[place].result(None if until is None else until - time.monotonic()))
        yield journals[place].result(number)


def split_futures(workers: Sequence[JobFuture[Journal]], count: int) -> list[JobFuture[Any]]:
    """A future for each of `count` calls. It cannot be cancelled alone."""
    futures: list[JobFuture[Any]] = [JobFuture(workers[nth % len(workers)].job, lambda: None) for nth in range(count)]
    for place, worker in enumerate(workers):
        worker.add_done_callback(functools.partial(_settle_calls, futures[place :: len(workers)]))
    return futures


def _settle_calls(calls: Sequence[JobFuture[Any]], worker: concurrent.futures.Future[Journal]) -> None:
    for number, call in enumerate(calls):
        if worker.cancelled():
            call._set_cancelled()
            continue
        try:
            value = worker.result().result(number)
        except Exception as error:
            call.set_exception(error)
        else:
            call.set_result(value)
