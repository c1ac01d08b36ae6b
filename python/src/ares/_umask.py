"""The submitter's umask, which travels in one of the job's variables."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

VARIABLE = "ARES_UMASK"


def added(submission: Mapping[str, Any]) -> dict[str, Any]:
    """The submission with this process's umask, unless its variables name one."""
    env = submission.get("env", {})
    # Windows has no umask for groups and others. The cluster reports an `env` of the wrong type.
    if os.name != "posix" or not isinstance(env, Mapping):
        return dict(submission)
    return {**submission, "env": {VARIABLE: _current(), **env}}


def _current() -> str:
    status = Path("/proc/self/status")
    if status.exists() and (found := re.search(rb"^Umask:\s*(\d+)", status.read_bytes(), re.MULTILINE)):
        return found[1].decode()
    # This changes it for all threads for a moment, so to a strict value.
    mask = os.umask(0o077)
    os.umask(mask)
    return f"{mask:04o}"
