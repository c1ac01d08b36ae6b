"""One job of a cluster."""

from __future__ import annotations

import filecmp
import http.client
import json
import math
import os
import tempfile
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from . import _calls, _options
from ._errors import JobFailed, Refused, TooLarge, pass_on_warning
from ._options import Changes
from ._runner import RESULT
from ._transport import AGENT_ANSWERS_S, ANSWERS_S, Messages, Request, Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack

# How long one request waits for a job's end: a replica that hangs is noticed after it.
WAITS_S = 20.0
# A replica reads the output of every task before it answers with their table.
TABLE_ANSWERS_S = 120.0
# Bytes of a result that are held in memory before they are read; and of the output that an error shows.
IN_MEMORY = 16 << 20
TAIL_BYTES = 2_000
# Tasks of an array whose files are copied at a time.
PARALLEL_TASKS = 8
# The largest array whose files are listed or copied in one call.
MAX_VISITED_TASKS = 100_000


def pages(transport: Transport, path: str, name: str, query: dict[str, object]) -> Iterator[dict[str, Any]]:
    """The items of a list, page by page."""
    page = None
    while True:
        answer = transport.json(Request("GET", path, {**query, "page": page}, answers_s=AGENT_ANSWERS_S))
        yield from answer[name]
        if (page := answer["next_page"]) is None:
            return


def once(jobs: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Without repetitions: a job that goes to history between two pages is listed again there."""
    seen: set[int] = set()
    for job in jobs:
        if job["id"] not in seen:
            seen.add(job["id"])
            yield job


class Job:
    """A job, an array or one of its tasks. `Cluster.submit` and `Cluster.job` return one."""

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
        if "tasks" in (self.show()["array"] or {}):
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
        if "tasks" in (job["array"] or {}):
            own = (Job(self._transport, self.id + 1 + nth) for nth in range(job["array"]["tasks"]))
            reruns = self._reruns(job["array"])
            tasks = (reruns.get(task.id, task) for task in own)
            return [value for task in tasks for value in task.results()]
        left = self._left(job["result"]["outcome"], None)
        if isinstance(left, Exception):
            raise left
        return left

    def _left(self, outcome: str, function: object) -> list[Any] | Exception:
        """The values of the calls of a task that has ended so, or why there are none."""
        if outcome in ("SUCCEEDED", "FAILED"):
            with tempfile.SpooledTemporaryFile(IN_MEMORY) as file:
                try:
                    self.copy(RESULT, file, rank=0)
                except Refused as refusal:
                    if refusal.status != 404:
                        raise
                else:
                    file.seek(0)
                    left = _calls.outcome(file, self.id, function)
                    # Another process than the first one may have failed.
                    if outcome == "SUCCEEDED" or isinstance(left, Exception):
                        return left
        try:
            output = "".join(self.logs(tail=TAIL_BYTES))
        except Refused as refusal:
            output = "" if outcome != "SUCCEEDED" else f"({refusal.detail})"
        return JobFailed(self.show(), output)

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
        return [index for first, last in answer["indexes"] for index in range(first, last + 1)]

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
        query = {"rank": rank, "attempt": attempt, "allow_stale": allow_stale}
        tasks = self._array_tasks()
        if tasks is None:
            return self._files(query)
        listings = _read_tasks(tasks, ".", lambda index: tasks[index]._files(query))
        return [{**file, "index": index} for index, files in listings.items() for file in files]

    def _files(self, query: dict[str, Any]) -> list[dict[str, Any]]:
        return list(pages(self._transport, f"{self._path}/files", "files", query))

    def fetch(
        self,
        path: str,
        to: str | os.PathLike[str] = ".",
        *,
        rank: int | None = None,
        attempt: int | None = None,
        allow_stale: bool = False,
    ) -> Path:
        """Copies one of these files to a file, which it replaces, or into a directory. Returns the copy's path.

        Raises `FileExistsError` if the directory has another file of that name, and `Refused` with the reason CONFLICT
        if the job's nodes wrote different files at the path and no `rank` chooses one.

        Missing directories are created. End `to` with a slash to name a directory that does not exist yet.

        For an array, copies the file of each task to `to/INDEX/`, and returns `to`. All tasks are tried before the
        first error is raised.
        """
        tasks = self._array_tasks()
        if tasks is None:
            return self._fetch_file(path, to, rank, attempt, allow_stale)

        def fetch_task(index: int) -> None:
            directory = Path(to, str(index))
            directory.mkdir(parents=True, exist_ok=True)
            tasks[index]._fetch_file(path, directory, rank, attempt, allow_stale)

        _read_tasks(tasks, path, fetch_task)
        return Path(to)

    def _has_removed(self, path: str) -> bool:
        covering = {PurePosixPath(path), *PurePosixPath(path).parents}
        removals = self.show().get("removals", ())
        return any(PurePosixPath(removed) in covering for removal in removals for removed in removal["paths"])

    def _array_tasks(self) -> dict[int, Job] | None:
        """An array's tasks, or their reruns, by index. None for another job."""
        array = self.show()["array"] or {}
        # A task has this key too, without the indexes.
        if "indexes" not in array:
            return None
        if sum(last - first + 1 for first, last in array["indexes"]) > MAX_VISITED_TASKS:
            raise TooLarge(f"array {self.id} has more than {MAX_VISITED_TASKS} tasks: use task(index) for each one")
        indexes = (index for first, last in array["indexes"] for index in range(first, last + 1))
        reruns = self._reruns(array)
        return {index: reruns.get(id) or Job(self._transport, id) for id, index in enumerate(indexes, self.id + 1)}

    def _reruns(self, array: dict[str, Any]) -> dict[int, Job]:
        """By a task's ID, the rerun that replaces it. `array` is that key of `show()`."""
        if not any(array[outcome] for outcome in ("failed", "timed_out", "cancelled", "skipped")):
            return {}
        reruns = self._get("/reruns")["reruns"]
        first_id, jobs = self.id + 1, {}
        for first, last in array["indexes"]:
            for rerun in reruns:
                if first <= rerun["index"] <= last:
                    jobs[first_id + rerun["index"] - first] = Job(self._transport, rerun["id"])
            first_id += last - first + 1
        return jobs

    def _fetch_file(
        self, path: str, to: str | os.PathLike[str], rank: int | None, attempt: int | None, allow_stale: bool
    ) -> Path:
        is_directory = os.path.isdir(to) or os.fspath(to).endswith(os.sep)
        target = Path(to, PurePosixPath(path).name) if is_directory else Path(to)
        target.parent.mkdir(parents=True, exist_ok=True)
        part = target.with_name(f".{target.name}.{os.getpid()}.part")
        try:
            with part.open("wb") as into:
                self.copy(path, into, rank=rank, attempt=attempt, allow_stale=allow_stale)
            if is_directory and target.exists() and not _are_equal(part, target):
                advice = "remove it, choose another directory, or name the file itself as `to` to replace it"
                raise FileExistsError(f"{target} exists and differs from {path} of job {self.id}: {advice}")
            part.replace(target)
        finally:
            part.unlink(missing_ok=True)
        return target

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
        start = into.tell()

        def take(response: http.client.HTTPResponse) -> OSError | None:
            into.seek(start)
            while data := response.read(1 << 20):
                try:
                    into.write(data)
                except OSError as error:
                    # A full disk is no fault of the replica.
                    return error
            if response.length:
                raise http.client.IncompleteRead(b"", response.length)
            into.truncate()
            return None

        query = {"rank": rank, "attempt": attempt, "allow_stale": allow_stale}
        request = Request("GET", f"{self._path}/files/{quote(path, safe='')}", query, answers_s=AGENT_ANSWERS_S)
        if error := self._transport.read(request, take):
            raise error

    def remove_files(self, *paths: str) -> dict[str, list[str]]:
        """Deletes these files or directories of the job on all nodes. Without a path, deletes all of its files.

        For an array, deletes those of all its tasks. The job must have ended or be held, and must not be an input.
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


def _read_tasks(tasks: dict[int, Job], path: str, read: Callable[[int], _T]) -> dict[int, _T]:
    """Calls `read` with each index. Skips the tasks whose `path` has been removed, unless no other is left."""
    with ThreadPoolExecutor(PARALLEL_TASKS) as pool:
        futures = {index: pool.submit(read, index) for index in tasks}
        kept = {
            index: future
            for index, future in futures.items()
            if not (isinstance(future.exception(), Refused) and tasks[index]._has_removed(path))
        }
    return {index: future.result() for index, future in (kept or futures).items()}


def _are_equal(one: Path, other: Path) -> bool:
    # filecmp remembers its results by the sizes and times of the files.
    filecmp.clear_cache()
    return filecmp.cmp(one, other, shallow=False)


def _reason_field(reason: str | None) -> dict[str, str]:
    return {} if reason is None else {"reason": reason}
