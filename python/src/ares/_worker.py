"""A warm worker: it runs the initializer once, and then records the outcome of each call of its share in a journal.

This module travels in jobs, with the runner.
"""

from __future__ import annotations

import _pickle
import io
import mmap
import os
import sys
import time
import zlib

from ._runner import LENGTH_BYTES, Task, frame, read_frame

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import IO, Any, NoReturn

# In the job's persistent directory. A record is a frame: a checksum, a kind, the call's number in the share, and data.
JOURNAL = "ares-journal"
# Names that directory, relative to where the job starts.
JOURNAL_DIRECTORY = "ARES_PYTHON_JOURNAL_DIR"
# Tells the journals of one sweep from others, which an upload or an input may bring along.
SWEEP = "ARES_PYTHON_SWEEP"
# An attempt begins. It repeats the calls that have no value, so earlier errors no longer count.
ATTEMPT = 0
VALUE = 1
ERROR = 2
INITIALIZER_ERROR = 3
# The first record. It has the sweep, and the task's index as its number.
OWNER = 4
MAX_FAILURES_IN_A_ROW = 20
MAX_CRASHES_PER_CALL = 2
PROGRESS_INTERVAL_S = 60
# The signals of a program's own faults, and SIGKILL for the lack of memory. Others ask it to stop.
CRASH_SIGNALS = {4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 9: "SIGKILL", 11: "SIGSEGV"}
# The indexes of what the two processes share: the number of the call under way, and the failures in a row.
CURRENT, FAILURES = 0, 1
NO_CALL = -1


def read_journal(file: IO[bytes]) -> Iterator[tuple[int, int, bytes]]:
    """The kind, number and data of each record. Leaves the file after the last whole one: a crash may tear the next."""
    size = file.seek(0, os.SEEK_END)
    end = file.seek(0)
    while True:
        length = int.from_bytes(file.read(LENGTH_BYTES), "little")
        record = file.read(length) if end + LENGTH_BYTES + length <= size else b""
        if len(record) < 13 or int.from_bytes(record[:4], "little") != zlib.crc32(record[4:]):
            file.seek(end)
            return
        end += LENGTH_BYTES + length
        yield record[4], int.from_bytes(record[5:13], "little"), record[13:]


class JournalWriter:
    def __init__(self, path: str, count: int, sweep: str, index: int) -> None:
        # For each call, VALUE, ERROR, or 0 without an outcome.
        self.outcomes = bytearray(count)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        self._file = open(path, "a+b")  # noqa: SIM115
        records = read_journal(self._file)
        owner = (OWNER, index, sweep.encode())
        if next(records, None) == owner:
            for kind, number, _ in records:
                self._note(kind, number)
            self._file.truncate(self._file.tell())
        else:
            self._file.truncate(0)
            self.append(*owner)

    def _note(self, kind: int, number: int) -> None:
        if kind == ATTEMPT:
            self.outcomes = self.outcomes.replace(bytes([ERROR]), b"\0")
        elif kind in (VALUE, ERROR):
            self.outcomes[number] = kind

    def append(self, kind: int, number: int = 0, data: bytes = b"") -> None:
        """The record outlives this process."""
        content = (number << 8 | kind).to_bytes(9, "little") + data
        self._file.write(frame(zlib.crc32(content).to_bytes(4, "little") + content))
        self._file.flush()
        self._note(kind, number)

    def print_progress(self) -> None:
        """In a form that gives the sweep's table its values."""
        counts = f"done={self.outcomes.count(VALUE)} failed={self.outcomes.count(ERROR)} calls={len(self.outcomes)}"
        os.write(1, f"\n{counts}\n".encode())

    def close(self) -> None:
        self._file.close()


def run_worker(task: Task) -> None:
    """Makes the calls in a child, so that a call which crashes it costs the others only another load."""
    if os.environ.get("WORLD_SIZE", "1") != "1":
        sys.exit("a worker is one process, but its GPUs are on several nodes: ask for fewer")
    path = os.path.join(task.start, os.environ.pop(JOURNAL_DIRECTORY), JOURNAL)
    shared = memoryview(mmap.mmap(-1, 16)).cast("q")
    sweep = os.environ.pop(SWEEP)
    index = int(os.environ["ARES_TASK_INDEX"])
    journal = JournalWriter(path, task.count, sweep, index)
    journal.append(ATTEMPT)
    crashed: list[int] = []
    while True:
        shared[CURRENT] = NO_CALL
        if not (child := os.fork()):
            _make_calls(task, journal, shared)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        number = shared[CURRENT]
        if number == NO_CALL or (code < 0 and -code not in CRASH_SIGNALS):
            sys.exit(128 - code if code < 0 else code)
        journal.close()
        journal = JournalWriter(path, task.count, sweep, index)
        cause = f"a call ended this worker's process with {CRASH_SIGNALS.get(-code, f'exit code {code}')}"
        print(cause, file=sys.stderr, flush=True)
        crashed.append(number)
        if crashed.count(number) == MAX_CRASHES_PER_CALL and not journal.outcomes[number]:
            journal.append(ERROR, number, _pickle.dumps(f"{cause}, twice") + _pickle.dumps(None))
            shared[FAILURES] += 1


def _make_calls(task: Task, journal: JournalWriter, shared: memoryview) -> NoReturn:
    try:
        # In one pickle, so that they have the same globals.
        function, initializer, initargs = task.pickles.loads(task.function)
        if initializer is not None and 0 in journal.outcomes:
            initializer(*initargs)
    except BaseException as error:
        journal.append(INITIALIZER_ERROR, 0, _pickle_error(task, error))
        sys.exit(1)
    pid = os.getpid()
    report_at = time.monotonic() + PROGRESS_INTERVAL_S
    file = task.open_calls()
    for number in range(task.count):
        arguments = read_frame(file)
        if journal.outcomes[number]:
            continue
        if shared[FAILURES] >= MAX_FAILURES_IN_A_ROW:
            sys.exit(f"this worker stops, since {MAX_FAILURES_IN_A_ROW} calls in a row have failed")
        shared[CURRENT] = number
        kind, data = _make_call(task, function, arguments)
        if os.getpid() != pid:
            # A process that the function has forked must not go on as a second worker.
            os._exit(0 if kind == VALUE else 1)
        shared[CURRENT] = NO_CALL
        journal.append(kind, number, data)
        shared[FAILURES] = 0 if kind == VALUE else shared[FAILURES] + 1
        if time.monotonic() > report_at:
            journal.print_progress()
            report_at = time.monotonic() + PROGRESS_INTERVAL_S
    journal.print_progress()
    sys.exit(1 if ERROR in journal.outcomes else 0)


def _make_call(task: Task, function: Any, arguments: bytes) -> tuple[int, bytes]:
    try:
        file = io.BytesIO()
        task.pickles.dump(function(*task.pickles.loads(arguments)), file)
        return VALUE, file.getvalue()
    except BaseException as error:
        return ERROR, _pickle_error(task, error)


def _pickle_error(task: Task, error: BaseException) -> bytes:
    file = io.BytesIO()
    task.pickles.dump_error(error, file)
    return file.getvalue()
