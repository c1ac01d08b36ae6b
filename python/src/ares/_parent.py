"""A job that is submitted from another job's own directory does not run there, but gets a version of its files."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ._project import Project, current_directory

FEDERATED = ("anywhere", "clusters", "region")


def as_child(merged: dict[str, Any], given: Mapping[str, Any], project: Project) -> dict[str, Any]:
    """Names a `parent` in place of a directory within this job's own, as `ares submit` does.

    `merged` are the `given` options on top of the project's.
    """
    starts_here = project.starts_here and "directory" not in given
    if upload := merged.get("upload"):
        # The project's file came with the parent's upload. Another one would hold the parent's results too.
        if "upload" in given or any(map(merged.get, FEDERATED)) or not _parent_at(upload):
            return merged
        starts_here = True
    start = merged.get("directory") or (current_directory() if starts_here else None)
    if not (parent := start and _parent_at(start)):
        return merged
    return {**merged, "directory": None, "upload": None, "parent": parent}


def _parent_at(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """The job that this process belongs to, if the path lies in its own directory."""
    try:
        job, own = int(os.environ["ARES_JOB_ID"]), Path(os.environ["ARES_ATTEMPT_DIR"], "work").stat()
    except (KeyError, ValueError, OSError):
        return None
    # The job may see the directory through a link or a mount, under another name than the agent.
    for named in (Path(os.path.abspath(path)), Path(path).resolve()):
        for root in (named, *named.parents):
            if os.path.isdir(root) and not root.is_symlink() and os.path.samestat(root.stat(), own):
                return {"job": job, "root": str(root), "directory": "/".join(named.relative_to(root).parts)}
    return None
