"""What an upload needs from git, since the repository itself stays behind."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

# Where setuptools-scm and hatch-vcs find the version of a tree without .git.
ARCHIVAL_FILE = ".git_archival.txt"
PACKAGING_FILES = ("pyproject.toml", "setup.py", "setup.cfg")
VERSION_PLUGINS = (b"setuptools_scm", b"setuptools-scm", b"use_scm_version", b"hatch-vcs")


def run(top: Path, *arguments: str) -> str | None:
    """Runs git on the repository at `top` and no other, even from a hook. None if it fails."""
    env = {name: it for name, it in os.environ.items() if name not in ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")}
    env["GIT_CEILING_DIRECTORIES"] = str(top.parent)
    command = ["git", "-c", "core.fsmonitor=", *arguments]
    try:
        done = subprocess.run(command, cwd=top, env=env, input=b"", capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return None
    return os.fsdecode(done.stdout).rstrip("\n")


def commit(top: Path) -> str:
    return run(top, "describe", "--always", "--dirty", "--abbrev=64", "--exclude=*") or ""


def uses_version_plugin(file: Path) -> bool:
    """Whether this file configures a package to take its version from git."""
    text = file.read_bytes() if file.name in PACKAGING_FILES and file.is_file() else b""
    return any(name in text for name in VERSION_PLUGINS)


def archival(top: Path) -> bytes | None:
    """The content of ARCHIVAL_FILE."""
    head = run(top, "log", "-1", "--no-show-signature", "--format=node: %H%nnode-date: %cI")
    name = run(top, "describe", "--tags", "--long", "--abbrev=40", "--match=*[0-9]*")
    # Without a tag, setuptools-scm counts the commits from version 0.0.
    name = name or f"0.0-{run(top, 'rev-list', '--count', 'HEAD')}-g{run(top, 'rev-parse', 'HEAD')}"
    return os.fsencode(f"{head}\ndescribe-name: {name}\n") if head else None
