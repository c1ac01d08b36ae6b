"""The tasks of a sweep, which is an array with the reruns of its unsuccessful tasks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ._errors import TooLarge
from ._transport import Request, Transport

# The largest array whose tasks are visited in one call.
MAX_VISITED_TASKS = 100_000


class Task(NamedTuple):
    id: int
    # Its array, or else its own ID.
    whole: int


def is_array(job: Mapping[str, Any]) -> bool:
    # A task has the key `array` too, without the indexes.
    return "indexes" in (job["array"] or {})


def indexes_in(ranges: Iterable[Sequence[int]]) -> Iterator[int]:
    return (index for first, last in ranges for index in range(first, last + 1))


def ranges_of(indexes: Iterable[int]) -> list[list[int]]:
    """Inclusive ranges of ascending indexes."""
    ranges: list[list[int]] = []
    for index in indexes:
        if ranges and ranges[-1][1] + 1 == index:
            ranges[-1][1] = index
        else:
            ranges.append([index, index])
    return ranges


def check_task_count(array: Mapping[str, Any]) -> None:
    if array["array"]["tasks"] > MAX_VISITED_TASKS:
        raise TooLarge(f"array {array['id']} has more than {MAX_VISITED_TASKS} tasks: use task(index) for each one")


def standing_tasks(transport: Transport, array: Mapping[str, Any]) -> dict[int, Task]:
    """By ascending index, the array's own task or the rerun that replaces it. `array` is what `Job.show` returns."""
    whole = array["id"]
    indexes = indexes_in(array["array"]["indexes"])
    tasks = {index: Task(id, whole) for id, index in enumerate(indexes, whole + 1)}
    if "reruns" in array["array"]:
        for rerun in transport.json(Request("GET", f"/v1/jobs/{whole}/reruns"))["reruns"]:
            is_alone = rerun["array"] == whole
            tasks[rerun["index"]] = Task(rerun["id"], rerun["id"] if is_alone else rerun["array"])
    return tasks
