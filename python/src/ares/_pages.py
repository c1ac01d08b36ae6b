"""Lists that come in several responses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ._transport import AGENT_ANSWERS_S, Request, Transport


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
