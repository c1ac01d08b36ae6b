"""Reads what the tasks of an `Executor` have left."""

from __future__ import annotations

import functools
import linecache
import pickle
import re
import tempfile
from types import FunctionType
from typing import IO, TYPE_CHECKING, Any

from ._errors import JobFailed, NoResult, Refused, RemoteTraceback, TaskError
from ._files import Files
from ._runner import RESULT

if TYPE_CHECKING:
    from ._job import Job

# Bytes of a result that are held in memory before they are read; and of the output that an error shows.
IN_MEMORY = 16 << 20
TAIL_BYTES = 2_000


def read_values(job: Job, outcome: str, function: object) -> list[Any] | Exception:
    """The values of the calls of a task that has ended so, or why there are none."""
    with tempfile.SpooledTemporaryFile(IN_MEMORY) as file:
        if outcome in ("SUCCEEDED", "FAILED") and download(job, RESULT, file):
            trace: str | None = pickle.load(file)
            if trace is not None:
                return load_error(file, trace, job.id, function)
            # Another process than the first one may have failed.
            if outcome == "SUCCEEDED":
                values: list[Any] = pickle.load(file)
                return values
    return explain_absence(job, outcome, RESULT)


def download(job: Job, path: str, file: IO[bytes]) -> bool:
    """Fills and rewinds the file. False if the job lacks the path."""
    try:
        job.copy(path, file, rank=0)
    except Refused as refusal:
        if refusal.status not in (404, 410):
            raise
        return False
    file.seek(0)
    return True


def explain_absence(job: Job, outcome: str, path: str) -> JobFailed | NoResult:
    """Why a job that has ended so has no value in the file at `path`."""
    if outcome == "SUCCEEDED":
        was_removed = Files(job._transport, job.id).were_removed(path)
        return NoResult(job.id, was_removed)
    try:
        output = "".join(job.logs(tail=TAIL_BYTES))
    except Refused:
        output = ""
    return JobFailed(job.show(), output)


def load_error(file: IO[bytes], trace: str, job: int, function: object) -> Exception:
    """The exception that follows its traceback in the file."""
    try:
        error = pickle.load(file)
    except Exception:
        error = None
    stands = error if isinstance(error, Exception) else TaskError(trace.rstrip().rpartition("\n")[2])
    stands.__cause__ = RemoteTraceback(f"in job {job}\n{_with_sources(trace.rstrip(), function)}")
    return stands


def _with_sources(trace: str, function: object) -> str:
    """cloudpickle drops the names of files. Those of the function and of its neighbours are known here."""
    function = function.func if isinstance(function, functools.partial) else function
    near = [function, *getattr(function, "__globals__", {}).values()]
    codes = [it.__code__ for it in near if type(it) is FunctionType]

    def named(frame: re.Match[str]) -> str:
        line, name = int(frame[1]), frame[2]
        for code in codes:
            if code.co_name == name and any(line == its for _, _, its in code.co_lines()):
                source = linecache.getline(code.co_filename, line).strip()
                return f'File "{code.co_filename}", line {line}, in {name}' + (source and f"\n    {source}")
        return frame[0]

    return re.sub(r'File "<dynamic-code>", line (\d+), in (.*)', named, trace)
