"""Records in a temporary file, so that many calls or results take little memory."""

from __future__ import annotations

import os
import tempfile
import threading
import weakref

from ._runner import LENGTH_BYTES, frame, read_frame

IN_MEMORY = 1 << 20


class Spool:
    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(IN_MEMORY)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._lock = threading.Lock()
        self._size = 0
        self._is_at_end = True

    def append(self, data: bytes) -> int:
        """Returns the record's offset."""
        with self._lock:
            # Seeking would flush the buffer each time.
            if not self._is_at_end:
                self._file.seek(0, os.SEEK_END)
                self._is_at_end = True
            offset = self._size
            self._file.write(frame(data))
            self._size += LENGTH_BYTES + len(data)
            return offset

    def read(self, offset: int) -> bytes:
        with self._lock:
            self._is_at_end = False
            self._file.seek(offset)
            return read_frame(self._file)
