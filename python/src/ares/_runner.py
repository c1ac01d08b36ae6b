"""Makes the calls of one task on its machine, and leaves their results in a file.

This module travels in each job, so it imports nothing but Python's own modules. Imports are most of a short task's
time, and cloudpickle's take several times as long as the interpreter's start. So each waits until it is needed.
"""

from __future__ import annotations

# The package `pickle` would import `re`.
import _pickle
import io
import marshal
import os
import sys
import types

from ._cells import cells_of, has_named_members

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import IO, Any

# It has two pickles: None or the traceback of an exception, and then the results or that exception.
RESULT = "ares-result.pickle"
# In the upload, if the calls do not fit into the script.
CALLS = ".ares-calls.pickle"
PICKLER = "cloudpickle.cloudpickle"
LENGTH_BYTES = 8
# A table takes no values from a longer line.
MAX_LINE_BYTES = 4_000


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(LENGTH_BYTES, "little") + data


def read_frame(file: IO[bytes]) -> bytes:
    return file.read(int.from_bytes(file.read(LENGTH_BYTES), "little"))


class Pickles:
    """Reads and writes pickles, if possible without cloudpickle.

    `source` is that of the caller's cloudpickle, and `builders` the bytecode of its part that rebuilds functions.
    """

    def __init__(self, source: str, builders: bytes) -> None:
        self._source = source
        self._builders: dict[str, Any] = {"sys": sys, "types": types}
        exec(marshal.loads(builders), self._builders)
        find_builder = self._find_builder

        class Unpickler(_pickle.Unpickler):
            def find_class(self, module: str, name: str, /) -> Any:
                return find_builder(name) if module == PICKLER else super().find_class(module, name)

        self._unpickler = Unpickler

    def _find_builder(self, name: str) -> Any:
        return self._builders.get(name) or getattr(self._import_cloudpickle(), name)

    def _import_cloudpickle(self) -> Any:
        """The machine's, or else the caller's. Before version 3 that module had only a part of the work."""
        try:
            if PICKLER not in sys.modules:
                __import__(PICKLER)
            if hasattr(sys.modules[PICKLER], "dump"):
                return sys.modules[PICKLER]
        except ImportError:
            pass
        module = sys.modules[PICKLER] = types.ModuleType(PICKLER)
        sys.modules.setdefault("cloudpickle", module)
        exec(compile(self._source, "cloudpickle.py", "exec"), vars(module))
        return module

    def loads(self, data: bytes) -> Any:
        return self._unpickler(io.BytesIO(data)).load()

    def dump(self, value: object, file: IO[bytes]) -> None:
        # Once it is imported, the task may have told it which modules to send.
        if PICKLER not in sys.modules:
            start = file.tell()
            try:
                return _pickle.dump(value, file, -1)
            except Exception:
                file.seek(start)
                file.truncate()
        self._import_cloudpickle().dump(value, file)
        return None

    def dump_values(self, values: list[object], file: IO[bytes]) -> None:
        _pickle.dump(None, file)
        self.dump(values, file)

    def dump_error(self, error: BaseException, file: IO[bytes]) -> None:
        """Prints and writes its traceback, and then writes the exception, or None if it has no pickle."""
        import traceback

        # Without the lines of this file, which tell a user nothing.
        frames = error.__traceback__
        while frames and frames.tb_frame.f_globals is globals():
            frames = frames.tb_next
        trace = "".join(traceback.format_exception(type(error), error, frames))
        print(trace, end="", file=sys.stderr)
        _pickle.dump(trace, file)
        start = file.tell()
        try:
            self.dump(error, file)
        except Exception:
            file.seek(start)
            file.truncate()
            _pickle.dump(None, file)


class Task:
    """What the job has brought for this task. Its calls are `count` frames."""

    def __init__(self, inline: bytes, directory: str) -> None:
        """Without `inline`, the calls are in the upload."""
        work = os.path.join(os.environ["ARES_ATTEMPT_DIR"], "work")
        self.start = os.getcwd()
        # A container shows that directory only as the one in which it starts.
        self.work = work if os.path.isdir(work) else self.start
        self._inline = inline
        self._offset = 0
        with self.open_calls() as file:
            source, builders, paths, self.function, extents = _pickle.loads(read_frame(file))
            offset, self.count = extents[int(os.environ["ARES_TASK_INDEX"])]
            self._offset = file.tell() + offset
        self.pickles = Pickles(source, builders)
        if directory != ".":
            os.chdir(directory)
        # The upload goes before an editable installation of the same project.
        sys.path[:0] = [os.path.normpath(os.path.join(self.work, path)) for path in paths if not os.path.isabs(path)]
        sys.path.extend(path for path in paths if os.path.isabs(path) and path not in sys.path)

    def open_calls(self) -> IO[bytes]:
        file: IO[bytes] = io.BytesIO(self._inline) if self._inline else open(f"{self.work}/{CALLS}", "rb")  # noqa: SIM115
        file.seek(self._offset)
        return file


def run_job(task: Task) -> list[object]:
    """Returns the values of the calls in the first process, which alone leaves a result."""
    path = os.path.join(task.work, RESULT)
    is_first = os.environ.get("RANK", "0") == "0"
    # An earlier attempt's exception must not pass for this one's.
    if is_first and os.path.exists(path):
        os.remove(path)
    try:
        function = task.pickles.loads(task.function)
        with task.open_calls() as file:
            calls = task.pickles.loads(read_frame(file))
        values = [function(*args, **kwargs) for args, kwargs in calls]
        if not is_first:
            return []
        _leave(path, lambda file: task.pickles.dump_values(values, file))
        return values
    except BaseException as error:
        raised = error
    if is_first:
        _leave(path, lambda file: task.pickles.dump_error(raised, file))
    else:
        task.pickles.dump_error(raised, io.BytesIO())
    sys.exit(1)


def run_array_task(task: Task) -> None:
    """The last line of its output is its row in the sweep's table."""
    values = run_job(task)
    if len(values) != 1:
        return
    # The result is safe by now, and nothing about its row may fail the task.
    try:  # noqa: SIM105
        _print_cells(values[0])
    except Exception:
        pass


def _print_cells(value: object) -> None:
    cells = cells_of("" if has_named_members(value) else "value", value)
    while len(repr(cells).encode()) > MAX_LINE_BYTES:
        cells.popitem()
    if cells:
        sys.stdout.flush()
        sys.stderr.flush()
        # The function's last line may be unfinished.
        os.write(1, f"\n{cells!r}\n".encode())


def _leave(path: str, write: Callable[[IO[bytes]], object]) -> None:
    """The file is there whole or not at all."""
    part = f"{path}.{os.getpid()}"
    with open(part, "wb") as file:
        write(file)
    os.replace(part, path)
