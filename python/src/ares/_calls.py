"""Packs calls of a function into the scripts of jobs, and reads what these leave."""

from __future__ import annotations

import ast
import base64
import functools
import inspect
import linecache
import os
import pickle
import re
import site
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FunctionType, ModuleType
from typing import IO, Any, NamedTuple

import cloudpickle

from . import _environment, _runner
from ._errors import RemoteTraceback, TaskError

Call = tuple[Sequence[object], Mapping[str, object]]

# The most that a job's command, variables and script may have together.
JOB_BYTES = 256 << 10
# Arguments that share an upload. Each of their tasks unpacks all of them.
BATCH_BYTES = 8 << 20
VERSION = "{}.{}".format(*sys.version_info)


class Interpreter(NamedTuple):
    """The Python that makes the calls."""

    # An absolute path, or a name in PATH.
    name: str
    # What its sys.prefix must be. Empty if the user has chosen it.
    prefix: str = ""


class Batch(NamedTuple):
    """The tasks of one job."""

    script: str
    tasks: int
    # For its upload, if the calls do not fit into the script.
    calls: bytes = b""


def batches(
    function: Callable[..., object],
    tasks: Sequence[Sequence[Call]],
    python: Interpreter,
    room: int,
    fields: Mapping[str, Any],
) -> list[Batch]:
    """As few jobs as hold the tasks, with scripts of at most `room` bytes."""
    # multiprocessing imports the script again in each child that it does not fork.
    head = f"#!/usr/bin/env {python.name}\n{_source(_runner)}\nif __name__ == '__main__': "
    head += f"main({VERSION!r}, {python.prefix!r}, "
    # Four bytes become five characters.
    most = (room - len(head.encode()) - 64) * 4 // 5
    shared = (_source(cloudpickle.cloudpickle), _paths(fields.get("upload")), cloudpickle.dumps(function))
    pickled = [cloudpickle.dumps(calls) for calls in tasks]

    def inline(part: list[bytes]) -> list[Batch]:
        if packed := _packed(pickle.dumps((*shared, part)), most):
            return [Batch(f"{head}{base64.b85encode(packed).decode()!r})\n", len(part))]
        if len(part) == 1:
            raise OverflowError
        return inline(part[: len(part) // 2]) + inline(part[len(part) // 2 :])

    def uploaded(part: list[bytes]) -> list[Batch]:
        if len(part) > 1 and sum(map(len, part)) > BATCH_BYTES:
            return uploaded(part[: len(part) // 2]) + uploaded(part[len(part) // 2 :])
        # A job with an upload starts in it, so the runner changes to the directory itself.
        directory = "." if "upload" in fields else fields.get("directory", ".")
        return [Batch(f"{head}None, {directory!r})\n", len(part), pickle.dumps((*shared, part)))]

    try:
        return inline(pickled) if pickled else []
    except OverflowError:
        return uploaded(pickled)


def _packed(data: bytes, most: int) -> bytes | None:
    """None as soon as it is clear that they don't fit."""
    packer, packed = zlib.compressobj(), b""
    for at in range(0, len(data), JOB_BYTES):
        packed += packer.compress(data[at : at + JOB_BYTES])
        if len(packed) > most:
            return None
    packed += packer.flush()
    return packed if len(packed) <= most else None


@functools.cache
def _source(module: ModuleType) -> str:
    """Without comments and documentation: each job carries it."""
    tree = ast.parse(inspect.getsource(module))
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Module) and ast.get_docstring(node):
            node.body = node.body[1:] or [ast.Pass()]
    return ast.unparse(tree)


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


def environment() -> dict[str, str]:
    """Variables with which a job starts on a machine that has this Python, as with `ares submit`."""
    found = {_environment.PATH_PREPEND: os.path.dirname(sys.executable)}
    if sys.prefix != sys.base_prefix:
        found["VIRTUAL_ENV"] = sys.prefix
    elif os.path.isdir(os.path.join(sys.prefix, "conda-meta")):
        found["CONDA_PREFIX"] = sys.prefix
    return found


def outcome(file: IO[bytes], job: int, function: object) -> list[Any] | Exception:
    """The results of a task's calls, or the exception that one of them raised."""
    raised: str | None = pickle.load(file)
    if raised is None:
        results: list[Any] = pickle.load(file)
        return results
    try:
        error = pickle.load(file)
    except Exception:
        error = None
    stands = error if isinstance(error, Exception) else TaskError(raised.rstrip().rpartition("\n")[2])
    stands.__cause__ = RemoteTraceback(f"in job {job}\n{_with_sources(raised.rstrip(), function)}")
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
