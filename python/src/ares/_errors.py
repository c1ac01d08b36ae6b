"""What can go wrong."""

from __future__ import annotations

import signal
import warnings
from typing import Any

from ._advice import reword_advice, reword_detail


class AresError(Exception):
    """The base of all errors of this package."""


class Refused(AresError):
    """The cluster refused a request: `reason` is a stable code, and `fields` has what is wrong with each field."""

    def __init__(self, problem: dict[str, Any]) -> None:
        super().__init__(problem)
        self.status: int = problem["status"]
        self.reason: str = problem["reason"]
        self.detail = reword_detail(problem["detail"])
        self.advice = reword_advice(problem.get("advice"))
        self.fields: dict[str, str] = {wrong["field"]: wrong["detail"] for wrong in problem.get("fields", ())}
        self.retry_after_ms: int | None = problem.get("retry_after_ms")

    def __str__(self) -> str:
        advice = f": {self.advice}" if self.advice and not self.fields else ""
        return f"{self.detail} [{self.reason}]{advice}"

    def __repr__(self) -> str:
        return f"Refused({str(self)!r})"


class Unreachable(AresError):
    """No replica answered in time. A change may have taken effect: repeat it with its key.

    `is_lasting`: waiting won't help, as when the replicas' certificates are another cluster's.
    """

    is_lasting = False


class TooLarge(AresError):
    """A call, a request or an array is larger than the limit. Nothing was done."""


class WorkChanged(AresError):
    """A key's earlier tasks have other code, uploaded files or exported variables. Nothing was submitted."""


class JobFailed(AresError):
    """A task ended without a result or an exception: it was killed, ran out of time or memory, or could not start.

    `job` is the job as `Job.show` returns it, and `output` the end of what it printed.
    """

    def __init__(self, job: dict[str, Any], output: str) -> None:
        super().__init__(job, output)
        self.job = job
        self.output = output
        self.advice = ""

    def __repr__(self) -> str:
        return f"JobFailed({self._summary()!r})"

    def __str__(self) -> str:
        output = self.output and f"Its output ends with:\n{self.output.rstrip()}"
        return ". ".join(filter(None, (self._summary(), self.advice, output)))

    def _summary(self) -> str:
        result = self.job["result"]
        told = [f"job {self.job['id']} ended as {result['outcome']} and left no result"]
        if result["cause"]:
            told.append(result["cause"])
        if result["exit"] and result["exit"]["signal"]:
            number = result["exit"]["signal"]
            told.append(next((it.name for it in signal.Signals if it == number), f"signal {number}"))
        told.extend(attempt["text"] for attempt in self.job["attempts"][-1:] if attempt["text"])
        return "; ".join(told)


class NoResult(AresError):
    """A job succeeded, but its value is not on its node. `was_removed`: `remove_files` or `ares rm` has deleted it."""

    def __init__(self, job_id: int, was_removed: bool) -> None:
        super().__init__(job_id, was_removed)
        self.job_id = job_id
        self.was_removed = was_removed

    def __str__(self) -> str:
        if self.was_removed:
            return f"job {self.job_id} succeeded, but its value was removed with its files"
        return f"job {self.job_id} succeeded, but has no value: its files have expired, or no function returned one"


class TaskError(AresError):
    """Stands for an exception of a task that can't be raised here: one that pickle can't carry, or `SystemExit`.

    Also for a call that has crashed its worker twice.
    """


class RemoteTraceback(AresError):
    """The `__cause__` of an exception that a task raised: its traceback there, as text."""


class CannotRunWarning(UserWarning):
    """A service was deployed with `wait_for_nodes`, and no present node can run it."""


def pass_on_warning(answer: dict[str, Any], depth: int = 1) -> None:
    """`depth`: so many functions of this package stand between this one and the user's line."""
    if answer.get("warning"):
        warnings.warn(answer["warning"], stacklevel=depth + 2)
