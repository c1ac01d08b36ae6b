"""Pickles the calls of a function, and packs them into jobs."""

from __future__ import annotations

import array
import io
import os
import pickle
import site
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cloudpickle

from . import _script
from ._runner import LENGTH_BYTES, Task, frame
from ._spool import Spool
from ._worker import run_worker

Call = tuple[Sequence[object], Mapping[str, object]]

# The most that a job's command, variables, script and items may have together.
JOB_BYTES = 256 << 10


class Calls:
    """Pickles that are dealt to tasks in turn. A task's number is its *place*.

    `run` is the function that a task executes, and `function` what all tasks get.
    """

    def __init__(
        self, run: Callable[[Task], object], function: object, records: Iterable[object], most_tasks: int = sys.maxsize
    ) -> None:
        self.run = run
        self.function: bytes = cloudpickle.dumps(function)
        self._spool = Spool()
        self._offsets = array.array("q")
        # The bytes of each task's frames.
        self.sizes: list[int] = []
        buffer = io.BytesIO()
        pickler = cloudpickle.Pickler(buffer)
        for nth, record in enumerate(records):
            buffer.seek(0)
            buffer.truncate()
            pickler.clear_memo()
            pickler.dump(record)
            self._offsets.append(self._spool.append(buffer.getvalue()))
            if nth < most_tasks:
                self.sizes.append(0)
            self.sizes[nth % most_tasks] += LENGTH_BYTES + buffer.tell()
        self.tasks = len(self.sizes)
        self.records = len(self._offsets)

    def share_of(self, place: int) -> range:
        return range(place, self.records, self.tasks)

    def all_pickles(self) -> Iterator[bytes]:
        yield self.function
        yield from map(self._spool.read, self._offsets)

    def frames_of(self, place: int) -> Iterator[bytes]:
        return (frame(self._spool.read(self._offsets[nth])) for nth in self.share_of(place))


@dataclass(frozen=True)
class Batch:
    """The tasks of one job."""

    # By their indexes.
    places: Mapping[int, int]
    script: str
    # What its upload must have, in pieces, if the calls do not fit into the script.
    upload: Iterable[bytes] = ()
    upload_bytes: int = 0


class Packer:
    def __init__(self, calls: Calls, python: _script.Interpreter, fields: Mapping[str, Any], room: int) -> None:
        """`room` is the most bytes of a script."""
        self._calls = calls
        self._python = python
        self._shared = (*_script.pack_pickler(), _paths(fields.get("upload")), calls.function)
        self._fields = fields
        # Three bytes become four characters.
        self._most_packed = (room - len(self._make_script(b"").encode())) * 3 // 4

    def changes_directory(self, is_uploaded: bool) -> bool:
        """Whether the runner goes to `directory` itself: a job with an upload or persistent files starts in its own."""
        if "upload" in self._fields or "directory" not in self._fields:
            return False
        return is_uploaded or self._calls.run is run_worker

    def _make_script(self, packed: bytes) -> str:
        directory = self._fields["directory"] if self.changes_directory(is_uploaded=not packed) else "."
        return _script.make_script(self._python, self._calls.run, packed, directory)

    def pack_scripts(self, places: Mapping[int, int]) -> list[Batch] | None:
        """As few jobs as hold the tasks in their scripts. None if one task is too large for that."""
        if batch := self.pack_script(places):
            return [batch]
        if len(places) == 1:
            return None
        first, second = _halves(places)
        batches = self.pack_scripts(first)
        rest = batches and self.pack_scripts(second)
        return batches + rest if batches and rest else None

    def pack_script(self, places: Mapping[int, int]) -> Batch | None:
        packer = zlib.compressobj()
        packed = bytearray()
        for piece in self._pieces(places):
            for at in range(0, len(piece), JOB_BYTES):
                packed += packer.compress(piece[at : at + JOB_BYTES])
                if len(packed) > self._most_packed:
                    return None
        packed += packer.flush()
        return Batch(places, self._make_script(bytes(packed))) if len(packed) <= self._most_packed else None

    def pack_uploads(self, places: Mapping[int, int], most_bytes: int) -> list[Batch]:
        """Only the upload of a single task has more than `most_bytes`."""
        size = self.upload_bytes(places)
        if len(places) > 1 and size > most_bytes:
            return [batch for half in _halves(places) for batch in self.pack_uploads(half, most_bytes)]
        return [Batch(places, self._make_script(b""), self._pieces(places), size)]

    def upload_bytes(self, places: Mapping[int, int]) -> int:
        return len(self._header(places)) + sum(self._calls.sizes[place] for place in places.values())

    def _header(self, places: Mapping[int, int]) -> bytes:
        extents = {}
        offset = 0
        for index, place in places.items():
            extents[index] = (offset, len(self._calls.share_of(place)))
            offset += self._calls.sizes[place]
        return frame(pickle.dumps((*self._shared, extents)))

    def _pieces(self, places: Mapping[int, int]) -> Iterator[bytes]:
        yield self._header(places)
        for place in places.values():
            yield from self._calls.frames_of(place)


def _halves(places: Mapping[int, int]) -> tuple[dict[int, int], dict[int, int]]:
    pairs = list(places.items())
    return dict(pairs[: len(pairs) // 2]), dict(pairs[len(pairs) // 2 :])


def _paths(upload: str | None) -> list[str]:
    """Where this program finds the user's own modules: machines that share the disk find them there, too."""
    installed = tuple(os.path.join(root, "lib") for root in (sys.prefix, sys.base_prefix))
    paths = (os.path.abspath(path) for path in sys.path)
    own = [path for path in paths if not path.startswith(installed) and path not in site.getsitepackages()]
    if upload is None:
        return own
    # Relative paths are within the upload.
    root, real = Path(upload).resolve(), [Path(path).resolve() for path in own]
    return [*(str(path.relative_to(root) if path.is_relative_to(root) else path) for path in real), "."]
