"""The futures of an executor's tasks, and the threads that settle them."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from ._cluster import Cluster
from ._ends import Ends
from ._errors import Refused, Unreachable
from ._job import Job
from ._tasks import Task
from ._transport import AGENT_SILENT

T = TypeVar("T")
# Gives the result of a job that has ended with this outcome, as a list of one, or else the exception of its future.
Reader = Callable[[Job, str], list[Any] | Exception]

# Results that are fetched at a time.
FETCHERS = 4


class JobFuture(concurrent.futures.Future[T]):
    """The future of a task, whose job is `job`. Unlike other futures it can be cancelled while it runs."""

    def __init__(self, job: Job, cancel: Callable[[], object]) -> None:
        super().__init__()
        self.job = job
        self._cancel = cancel

    def running(self) -> bool:
        """Asks the cluster whether its job runs."""
        return not self.done() and self.job.show()["state"] == "RUNNING"

    def cancel(self) -> bool:
        """Ends its job, started or not. False if the result is there already."""
        self._cancel()
        return self.cancelled()

    def _set_cancelled(self) -> None:
        if super().cancel():
            self.set_running_or_notify_cancel()


class Futures:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ends = Ends(cluster, self.note_end, self._fail_all)
        # By their jobs. The thread that takes one out settles it.
        self._pending: dict[int, tuple[JobFuture[Any], Task, Reader]] = {}
        self._dropping = threading.RLock()
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        # Guards the rest: futures that are not done and submissions under way, and the threads that fetch.
        self._changed = threading.Condition()
        self._open = 0
        self._fetchers: list[threading.Thread] = []
        self._is_shut = False

    @contextlib.contextmanager
    def submitting(self) -> Iterator[None]:
        """Keeps a shutdown waiting."""
        with self._changed:
            if self._is_shut:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._count(1)
            while len(self._fetchers) < FETCHERS:
                self._fetchers.append(threading.Thread(target=self._fetch, name="ares results", daemon=True))
                self._fetchers[-1].start()
        try:
            yield
        finally:
            self._count(-1)

    def is_pending(self, id: int) -> bool:
        return id in self._pending

    def add(self, task: Task, index: int, read: Reader) -> JobFuture[Any]:
        """The future of the task, which may have one already."""
        if known := self._pending.get(task.id):
            return known[0]
        future: JobFuture[Any] = JobFuture(self._job(task.id), functools.partial(self._cancel_task, task, index))
        self._count(1)
        future.add_done_callback(lambda _: self._count(-1))
        self._pending[task.id] = (future, task, read)
        return future

    def cancel(self, futures: Iterable[JobFuture[Any]]) -> None:
        """For all that are left of their arrays: one request ends each array."""
        tasks = [known[1] for future in futures if (known := self._pending.get(future.job.id))]
        try:
            for whole in {task.whole for task in tasks}:
                self._job(whole).cancel()
        finally:
            for task in tasks:
                self.drop(task.id)

    def drop(self, id: int) -> None:
        """Cancels the future, but not its job."""
        # The lock keeps a second caller until the future is cancelled; callbacks of the future may call again.
        with self._dropping:
            if known := self._pending.pop(id, None):
                known[0]._set_cancelled()

    def shutdown(self, wait: bool, cancel_futures: bool) -> None:
        with self._changed:
            self._is_shut = True
            self._count(0)
        if cancel_futures:
            self.cancel([future for future, _, _ in list(self._pending.values())])
        if wait:
            with self._changed:
                self._changed.wait_for(lambda: not self._open)
            # They may still run callbacks of the last futures.
            for fetcher in self._fetchers:
                if fetcher is not threading.current_thread():
                    fetcher.join()

    def note_end(self, id: int, outcome: str | None) -> None:
        self._work.put(functools.partial(self._settle, id, outcome, time.monotonic()))

    def _job(self, id: int) -> Job:
        return Job(self._cluster._transport, id)

    def _cancel_task(self, task: Task, index: int) -> None:
        if task.id not in self._pending:
            return
        if task.whole != task.id:
            try:
                self._job(task.whole).cancel_tasks(index)
            except Refused as refusal:
                if refusal.reason != "ALREADY_ENDED":
                    raise
                return
        elif not self._job(task.id).cancel():
            return
        self.drop(task.id)

    def _count(self, more: int) -> None:
        with self._changed:
            self._open += more
            if self._is_shut and not self._open:
                self.ends.close()
                self._work.put(None)
                self._changed.notify_all()

    def _fail_all(self, error: Exception) -> None:
        for id in list(self._pending):
            self._work.put(functools.partial(self._fail, id, error))

    def _fail(self, id: int, error: Exception) -> None:
        if known := self._pending.pop(id, None):
            known[0].set_exception(error)

    def _fetch(self) -> None:
        while work := self._work.get():
            work()
        self._work.put(None)

    def _settle(self, id: int, outcome: str | None, since: float) -> None:
        if not (known := self._pending.get(id)):
            return
        future, _, read = known
        try:
            if outcome is None:
                if (result := self._insist(future.job.show, since)["result"]) is None:
                    return
                outcome = result["outcome"]
            if outcome == "CANCELLED" and self._insist(future.job.show, since)["result"]["cause"] is None:
                self.drop(id)
                return
            found = self._insist(functools.partial(read, future.job, outcome), since)
        except Exception as error:
            found = error
        if isinstance(found, Exception):
            self._fail(id, found)
        elif self._pending.pop(id, None):
            future.set_result(found[0])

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
                if refusal.reason != AGENT_SILENT or time.monotonic() > since + self._cluster._timeout_s:
                    raise
                time.sleep(0.5)
