"""Reads the outcomes of a warm worker's calls."""

from __future__ import annotations

import array
import io
import pickle
import posixpath
import tempfile
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from . import _results
from ._errors import JobFailed
from ._spool import Spool
from ._worker import ATTEMPT, ERROR, INITIALIZER_ERROR, JOURNAL, OWNER, SWEEP, VALUE, read_journal

if TYPE_CHECKING:
    from ._job import Job

# Marks the jobs of workers. Its value is the sweep that their journals name.
LABEL = "python-workers"
NO_VALUE = -1


def with_sweep(fields: Mapping[str, Any], sweep: str) -> dict[str, Any]:
    """The fields of workers that write, and continue, only the journals of this sweep."""
    return {**fields, "env": {**fields["env"], SWEEP: sweep}, "labels": {**fields["labels"], LABEL: sweep}}


def journal_path(job: Mapping[str, Any]) -> str | None:
    """Among the files of a worker or of their array. None for other jobs. `job` is what `Job.show` returns."""
    if LABEL not in (job["labels"] or {}):
        return None
    return posixpath.normpath(posixpath.join(job["upload_directory"] or "", job["persist"] or "", JOURNAL))


class Journal:
    """Of a worker that has ended with `outcome`. Its data stay in `spool`, and each call takes 8 bytes of memory."""

    def __init__(self, job: Job, outcome: str, function: object, spool: Spool) -> None:
        self._job = job
        self._function = function
        self._spool = spool
        # Offsets in the spool, by the numbers of the calls.
        self._values = array.array("q")
        self._errors: dict[int, int] = {}
        self._initializer_error: int | None = None
        shown = job.show()
        path = journal_path(shown) or JOURNAL
        with tempfile.TemporaryFile() as file:
            records = read_journal(file) if _results.download(job, path, file) else iter(())
            # A worker that failed early may not have replaced the journal that its upload brought along.
            kind, _, sweep = next(records, (None, 0, b""))
            is_there = kind == OWNER and sweep == shown["labels"].get(LABEL, "").encode()
            for record in records if is_there else ():
                self._add(*record)
        self.is_complete = is_there and outcome == "SUCCEEDED"
        # Why a call has no record.
        self._absence = None if self.is_complete else _results.explain_absence(job, outcome, path)
        if isinstance(self._absence, JobFailed) and self.has_values():
            self._absence.advice = (
                "An Executor with a key continues after the calls that have a value, if it runs again"
            )

    def _add(self, kind: int, number: int, data: bytes) -> None:
        if kind == VALUE:
            self._values.extend([NO_VALUE] * (number + 1 - len(self._values)))
            self._values[number] = self._spool.append(data)
        elif kind == ERROR:
            self._errors[number] = self._spool.append(data)
        elif kind == INITIALIZER_ERROR:
            self._initializer_error = self._spool.append(data)
        elif kind == ATTEMPT:
            self._errors.clear()
            self._initializer_error = None

    def has_values(self) -> bool:
        return bool(self._values)

    def result(self, number: int) -> Any:
        """The value of this call of the share, or else its exception is raised."""
        if number < len(self._values) and self._values[number] != NO_VALUE:
            return pickle.loads(self._spool.read(self._values[number]))
        if (offset := self._errors.get(number, self._initializer_error)) is not None:
            file = io.BytesIO(self._spool.read(offset))
            raise _results.load_error(file, pickle.load(file), self._job.id, self._function)
        # Each raise would make its traceback longer.
        raise (self._absence or _results.explain_absence(self._job, "SUCCEEDED", JOURNAL)).with_traceback(None)

    def results(self) -> Iterator[Any]:
        """Raises at the first call that has no value."""
        return map(self.result, range(len(self._values) + (not self.is_complete)))
