"""One job of a cluster."""

from __future__ import annotations

import itertools
import json
import math
import os
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from . import _options, _results, _tasks
from ._errors import Refused, TooLarge, pass_on_warning
from ._files import Files
from ._journal import Journal, journal_path
from ._options import Changes
from ._spool import Spool
from ._transport import AGENT_ANSWERS_S, ANSWERS_S, Messages, Request, Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack

# How long one request waits for a job's end: a replica that hangs is noticed after it.
WAITS_S = 20.0
# A replica reads the output of every task before it answers with their table.
TABLE_ANSWERS_S = 120.0
# Tasks of an array whose files are copied at a time.
PARALLEL_TASKS = 8


class Job:
    """A job, an array or one of its tasks. `Cluster.submit` and `Cluster.job` return one.

    An array stands for its sweep: a task that did not succeed is replaced by its rerun.
    """

    def __init__(self, transport: Transport, id: int) -> None:
        self.id = id
        self._transport = transport
        self._path = f"/v1/jobs/{id}"

    def __repr__(self) -> str:
        return f"<ares.Job {self.id}>"

    def _get(self, path: str = "") -> dict[str, Any]:
        answer: dict[str, Any] = self._transport.json(Request("GET", self._path + path))
        return answer

    def show(self) -> dict[str, Any]:
        """The job as it is now, as the replicas know it: `state`, `result`, `attempts` and more."""
        return self._get()

    def usage(self) -> list[dict[str, Any]]:
        """What it uses now on each of its machines, with `ranks` and `gpus`. Empty unless it runs."""
        return list(self._get("/usage")["usage"])

    def why(self) -> dict[str, Any]:
        """Why it waits (`reason`), when it starts (`latest`), what starts it sooner (`changes`), or how it `ended`."""
        return self._get("/why")

    def wait(self, timeout: float | None = None) -> dict[str, Any]:
        """The job once it has ended, however it did. Raises `TimeoutError` after `timeout` seconds."""
        until = time.monotonic() + (math.inf if timeout is None else timeout)
        job = self.show()
        while job["result"] is None:
            left_s = until - time.monotonic()
            if left_s <= 0:
                raise TimeoutError(f"job {self.id} is {job['state']} after {timeout} s")
            wait_s = min(left_s, WAITS_S)
            request = Request("GET", self._path, {"wait_ms": math.ceil(wait_s * 1000)}, answers_s=wait_s + ANSWERS_S)
            job = self._transport.json(request, left_s)
        return job

    def result(self, timeout: float | None = None) -> Any:
        """The value of a job or task that an `Executor` submitted for one call, as its future would have it."""
        if _tasks.is_array(self.show()):
            raise ValueError(f"job {self.id} is an array: results() has all its values, task(INDEX).result() one")
        values = self.results(timeout)
        if len(values) != 1:
            raise ValueError(f"job {self.id} made {len(values)} calls: results() has their values")
        return values[0]

    def results(self, timeout: float | None = None) -> list[Any]:
        """The values of all calls of an `Executor`'s job or array, in order, once it has ended.

        Raises the first exception. Reading a result can run code: ask only for jobs that you trust.
        """
        job = self.wait(timeout)
        if _tasks.is_array(job):
            tasks = _tasks.standing_tasks(self._transport, job).values()
            shares = [Job(self._transport, task.id).results() for task in tasks]
            if not journal_path(job):
                return [value for share in shares for value in share]
            # Workers got their calls in turn.
            absent = object()
            return [it for turn in itertools.zip_longest(*shares, fillvalue=absent) for it in turn if it is not absent]
        if journal_path(job):
            return list(Journal(self, job["result"]["outcome"], None, Spool()).results())
        values = _results.read_values(self, job["result"]["outcome"], None)
        if isinstance(values, Exception):
            raise values
        return values

    def item(self) -> Any:
        """What this task of a sweep is about: its value of `items`, or its line. None for other jobs."""
        array = self.show()["array"] or {}
        # In `item` long integers are rounded.
        return json.loads(text) if (text := array.get("item_json")) else array.get("item")

    def ended_tasks(self, outcome: str | None = None) -> list[int]:
        """The indexes of this array's tasks that have ended, or have ended so: "FAILED"."""
        answer = self._transport.json(Request("GET", f"{self._path}/tasks", {"outcome": outcome}))
        if answer["more"]:
            raise TooLarge(f"these tasks of array {self.id} lie in more than {len(answer['indexes'])} ranges")
        return list(_tasks.indexes_in(answer["indexes"]))

    def tasks(self, sort: str | None = None) -> list[dict[str, Any]]:
        """The rows of `ares show ARRAY --tasks -o json`: `index`, `state`, `parameters`, `values` and more.

        `values` are the last ones in the task's output. `sort` names a column, such as "loss", or "-accuracy" for the
        highest first. Warns if the output of a task cannot be read, since the first row may not be the best.

        A task that did not succeed is replaced by its rerun, so get a row's job with `cluster.job(row["id"])`.
        """
        request = Request("GET", f"{self._path}/table", {"sort": sort}, answers_s=TABLE_ANSWERS_S)
        rows: list[dict[str, Any]] = self._transport.json(request)["tasks"]
        if unread := [row for row in rows if row["unavailable"]]:
            first = f"{unread[0]['task']}: {unread[0]['unavailable']}"
            warnings.warn(f"cannot read the output of {len(unread)} of {len(rows)} tasks; {first}", stacklevel=2)
        return rows

    def task(self, index: int) -> Job:
        """The task of this array that has the index, even if it was rerun."""
        return Job(self._transport, self._get(f"/tasks/{index}")["id"])

    def cancel(self, *, reason: str | None = None) -> bool:
        """Ends the job. False if it had ended before. Its user sees the `reason`."""
        try:
            self._steer("cancel", _reason_field(reason) or None)
        except Refused as refusal:
            if refusal.reason != "ALREADY_ENDED":
                raise
            return False
        return True

    def cancel_tasks(self, first: int, last: int | None = None, *, reason: str | None = None) -> None:
        """Ends the tasks of this array from index `first` to `last`, started or not."""
        self._steer("cancel-tasks", {"indexes": [[first, first if last is None else last]], **_reason_field(reason)})

    def kill(self, *, reason: str | None = None) -> bool:
        """Cancels the job and sends SIGKILL at once, even during its grace period. False if it had already ended."""
        try:
            self._kill("kill", _reason_field(reason) or None)
        except Refused as refusal:
            if refusal.reason != "ALREADY_ENDED":
                raise
            return False
        return True

    def kill_tasks(self, first: int, last: int | None = None, *, reason: str | None = None) -> None:
        """Like `cancel_tasks`, without a grace period."""
        self._kill("kill-tasks", {"indexes": [[first, first if last is None else last]], **_reason_field(reason)})

    def _kill(self, operation: str, body: object = None) -> None:
        if warning := self._transport.json(Request("POST", f"{self._path}/{operation}", body=body))["warning"]:
            warnings.warn(warning, stacklevel=3)

    def hold(self, *, reason: str | None = None) -> None:
        """Keeps it from starting. If an operator gives a `reason`, only an operator can release it."""
        self._steer("hold", _reason_field(reason) or None)

    def release(self) -> None:
        """Ends a hold."""
        self._steer("release")

    def requeue(self, *, reason: str | None = None) -> None:
        """Ends its attempt, and puts it back into the queue."""
        self._steer("requeue", _reason_field(reason) or None)

    def update(self, **changes: Unpack[Changes]) -> None:
        """Changes its time limit or priority, or while it waits its options: `update(gpus=4, tenant="lab")`."""
        pass_on_warning(self._transport.json(Request("POST", f"{self._path}/update", body=_options.fields(changes))))

    def resubmit(
        self,
        *,
        failed: bool = False,
        cancelled: bool = False,
        indexes: Iterable[int] | None = None,
        time_limit: str | float | timedelta | None = None,
        mem: str | None = None,
        after: Iterable[_options.Parent] = (),
        afresh: bool = False,
        resume: bool = False,
        key: str | None = None,
    ) -> list[Job]:
        """Runs it again as a new job; of an array the tasks that have ended, or those of them in `indexes`.

        `failed` and `cancelled` choose what ended so. Returns the new jobs: none if nothing is chosen, and an array
        for each 64 ranges of indexes. What did not succeed goes on from its newest checkpoint, unless `afresh` is set.
        If `after` gives it other inputs, that takes `resume`, which is refused if there is nothing to go on from.
        """
        body = _options.fields(
            {"failed": failed, "cancelled": cancelled, "time_limit": time_limit, "mem": mem, "after": list(after)}
        )
        if afresh:
            body["afresh"] = True
        if resume:
            body["resume"] = True
        if indexes is not None:
            body["indexes"] = [(index, index) for index in indexes]
            if not body["indexes"]:
                return []
        answer = self._transport.json(Request("POST", f"{self._path}/resubmit", body=body, key=key))
        return [Job(self._transport, id) for id in answer["submitted"]]

    def _steer(self, how: str, body: object = None) -> None:
        self._transport.json(Request("POST", f"{self._path}/{how}", body=body))

    def logs(
        self, *, follow: bool = False, rank: int = 0, attempt: int | None = None, tail: int | None = None
    ) -> Iterator[str]:
        """The lines that one process printed in the newest attempt, each with its line break.

        With `follow` it waits for the start, and goes on through later attempts until the job has ended. `tail`: only
        so many of the last bytes.
        """
        query = {"follow": follow, "rank": rank, "attempt": attempt, "tail": tail}
        begun: list[str] = []
        for name, data in Messages(self._transport, f"{self._path}/logs", query, "", endless=follow):
            if name == "refused":
                raise Refused(data)
            if begun and (name == "end" or data["attempt"] != attempt):
                yield "".join(begun)
                begun = []
            if name == "end":
                return
            attempt = data["attempt"]
            *lines, rest = data["text"].split("\n")
            for line in lines:
                yield "".join([*begun, line, "\n"])
                begun = []
            begun += [rest] if rest else []

    def files(
        self, *, rank: int | None = None, attempt: int | None = None, allow_stale: bool = False
    ) -> list[dict[str, Any]]:
        """The files that it left in its fresh directory, each with `path`, `size` and `modified`.

        For an array, those of all its tasks or their reruns, each with the task's `index`. Without `rank`, those of all
        its nodes: a path is listed for each one that wrote it, with that node's `rank`.

        If the final files of its persistent directory are unreachable, `allow_stale` reads a copy from before its end.
        """
        files = Files(self._transport, self.id, rank, attempt, allow_stale)
        if not _tasks.is_array(job := self.show()):
            return files.list_below()
        listings = _read_tasks(files, job, ".", lambda _, of_task: of_task.list_below())
        return [{**file, "index": index} for index, listing in listings.items() for file in listing]

    def fetch(
        self,
        path: str,
        to: str | os.PathLike[str] = ".",
        *,
        rank: int | None = None,
        attempt: int | None = None,
        allow_stale: bool = False,
    ) -> Path:
        """Copies a file, a directory, or the matches of a pattern such as "out/*.pt" into the directory `to`.

        Returns the path of the copy, or `to` for a pattern. One file can also be copied to a file, which it replaces.
        So for one file, end `to` with a slash to name a directory that does not exist yet.

        Raises `FileExistsError` if the directory has another file of a copy's name. Where the job's nodes wrote
        different files at one path, each is copied as NAME.rankN; naming that file itself needs a `rank`.

        For an array, copies from each task to `to/INDEX/`, and returns `to`. All tasks are tried before the first
        error is raised.
        """
        files = Files(self._transport, self.id, rank, attempt, allow_stale)
        if not _tasks.is_array(job := self.show()):
            return files.fetch(path, to)
        _read_tasks(files, job, path, lambda index, of_task: of_task.fetch(path, os.path.join(to, str(index), "")))
        return Path(to)

    def copy(
        self,
        path: str,
        into: IO[bytes],
        *,
        rank: int | None = None,
        attempt: int | None = None,
        allow_stale: bool = False,
    ) -> None:
        """Writes one of these files into an open file that can seek, such as an `io.BytesIO`."""
        Files(self._transport, self.id, rank, attempt, allow_stale).copy(path, into)

    def remove_files(self, *paths: str) -> dict[str, list[str]]:
        """Deletes these files or directories of the job on all nodes. Without a path, deletes all of its files.

        For an array, deletes those of all its tasks and reruns. The job must have ended or be held, and must not be an
        input. The value of an `Executor`'s task is one of its files.
        Waits up to 10 s for the nodes, and returns those that are still `deleting` or `unreachable`.
        """
        for path in paths:
            # A URL cannot express these, and must not turn into that of all files.
            if not path or path.startswith("/") or ".." in path.split("/"):
                raise ValueError(f"{path!r} is not a relative path in the job's own directory")
        remainder: dict[str, list[str]] = {"warnings": [], "deleting": [], "unreachable": []}
        for suffix in [f"/{quote(path, safe='')}" for path in paths] or [""]:
            answer = self._transport.json(Request("DELETE", f"{self._path}/files{suffix}", answers_s=AGENT_ANSWERS_S))
            # A node that confirms a removal has carried out the earlier ones.
            remainder |= {**answer, "warnings": list(dict.fromkeys(remainder["warnings"] + answer["warnings"]))}
        warn_of_remainder(remainder)
        return remainder


def warn_of_remainder(removal: dict[str, list[Any]]) -> None:
    """Tells the caller's caller what a removal has not deleted yet."""
    for warning in removal["warnings"]:
        warnings.warn(warning, stacklevel=3)
    for key, what in (("deleting", "have not finished deleting yet"), ("unreachable", "delete when they return")):
        if removal[key]:
            warnings.warn(f"these nodes {what}: {', '.join(removal[key])}", stacklevel=3)


_T = TypeVar("_T")


def _read_tasks(files: Files, array: dict[str, Any], path: str, read: Callable[[int, Files], _T]) -> dict[int, _T]:
    """Calls `read` for each task. Skips those whose `path` has been removed, unless no other is left."""
    _tasks.check_task_count(array)
    tasks = {index: replace(files, job=it.id) for index, it in _tasks.standing_tasks(files.transport, array).items()}
    with ThreadPoolExecutor(PARALLEL_TASKS) as pool:
        futures = {index: pool.submit(read, index, task) for index, task in tasks.items()}
        kept = {
            index: future
            for index, future in futures.items()
            if not (isinstance(future.exception(), Refused) and tasks[index].were_removed(path))
        }
    return {index: future.result() for index, future in (kept or futures).items()}


def _reason_field(reason: str | None) -> dict[str, str]:
    return {} if reason is None else {"reason": reason}
