"""Tells when jobs end, by one stream of events for all of them."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence

from ._cluster import Cluster
from ._errors import Refused, Unreachable
from ._transport import Messages


class Ends:
    """Calls `ended` with a job that was expected and its outcome, maybe more than once.

    Without an outcome the job may have ended unseen: the caller must look. `broken` is called if the cluster refuses
    the stream for good. Both are called from any thread, and must not wait.
    """

    def __init__(
        self, cluster: Cluster, ended: Callable[[int, str | None], None], broken: Callable[[Exception], None]
    ) -> None:
        self._cluster, self._ended, self._broken = cluster, ended, broken
        self._lock = threading.Lock()
        self._stream: Messages | None = None
        self._is_closed = False
        # Jobs that are expected; an array with the ids of its tasks.
        self._expected: dict[int, Sequence[int]] = {}
        # A job may end before its submission is answered: meanwhile all ends are kept, and gaps are counted.
        self._submitting = 0
        self._early: dict[int, str] = {}
        self._gaps = 0

    @contextlib.contextmanager
    def submitting(self) -> Iterator[Callable[[int, Sequence[int]], None]]:
        """Stands around a submission, and gives the function that expects its job and the job's tasks."""
        with self._lock:
            self._start()
            self._submitting += 1
            gaps = self._gaps

        def expect(job: int, tasks: Sequence[int]) -> None:
            with self._lock:
                self._expected.update(dict.fromkeys(tasks, range(0)))
                self._expected[job] = tasks
                for id in (*tasks, job):
                    if id in self._early:
                        self._end(id, self._early[id])
                if gaps != self._gaps:
                    self._start()
                    self._doubt(tasks or [job])

        try:
            yield expect
        finally:
            with self._lock:
                self._submitting -= 1
                if not self._submitting:
                    self._early.clear()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            if self._stream:
                self._stream.close()

    def _start(self) -> None:
        if self._stream is None and not self._is_closed:
            self._stream = self._from_now()
            threading.Thread(target=self._follow, args=[self._stream], name="ares events", daemon=True).start()

    def _from_now(self) -> Messages:
        return self._cluster._changes({"prefix": "/results/"}, self._cluster.revision())

    def _follow(self, first: Messages) -> None:
        stream: Messages | None = first
        while not self._is_closed:
            try:
                stream = stream or self._anew()
                for _, change in stream:
                    with self._lock:
                        for result in filter(None, (event["value"] for event in change["events"])):
                            self._end(result["job_id"], result["outcome"])
            except Unreachable as error:
                # No end is lost by waiting, unless the replicas are no longer this cluster's.
                if error.is_lasting:
                    return self._break(error)
            except Refused as refusal:
                if refusal.status != 410:
                    return self._break(refusal)
                stream = None
            except Exception as error:
                return self._break(error)
        return None

    def _anew(self) -> Messages:
        """Goes on from now, since the cluster no longer has the events that were missed."""
        stream = self._from_now()
        with self._lock:
            self._stream = stream
            self._gaps += 1
            self._doubt([id for id, tasks in self._expected.items() if not tasks])
            if self._is_closed:
                stream.close()
        return stream

    def _break(self, error: Exception) -> None:
        with self._lock:
            self._stream = None
            self._gaps += 1
            self._expected.clear()
            self._broken(error)

    def _end(self, id: int, outcome: str) -> None:
        # Also if it is expected: a submission with a key may take it over once more.
        if self._submitting:
            self._early[id] = outcome
        tasks = self._expected.pop(id, None)
        if tasks:
            # Tasks that never started have no end of their own.
            self._doubt([task for task in tasks if self._expected.pop(task, None) is not None])
        elif tasks is not None:
            self._ended(id, outcome)

    def _doubt(self, ids: Sequence[int]) -> None:
        for id in ids:
            self._ended(id, None)
