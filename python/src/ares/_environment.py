"""What a job gets of the caller's environment, as with `ares submit`."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# No pattern exports these: they would be wrong on a node.
HOST_VARIABLES = re.compile("ARES_.*|HOME|USER|LOGNAME|SHELL|PWD|OLDPWD|SHLVL|_|HOSTNAME|TMPDIR|TERM|SSH_AUTH_SOCK")
TORCHRUN_VARIABLES = ("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT")
RANK_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")
# Within a job, these belong to that job.
JOB_DEFAULTS = (*RANK_VARIABLES, *TORCHRUN_VARIABLES, "PET_RDZV_CONF", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT")
# Variables that hold the root of an activated environment.
ROOTS = ("VIRTUAL_ENV", "CONDA_PREFIX")
# Directories that the agent puts before PATH. The job fails on a node that lacks them.
PATH_PREPEND = "ARES_PATH_PREPEND"
# The entries of PATH below the home. SYSTEM_DIR marks the place of the node's PATH among them.
PATH_IN_HOME = "ARES_PATH_IN_HOME"
SYSTEM_DIR = "/usr/bin"
ACTIVATED = (*ROOTS, "CONDA_DEFAULT_ENV", PATH_PREPEND, PATH_IN_HOME)


def with_exported(options: dict[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """Adds variables of the caller, which override neither those of the job nor those of its image."""
    if not variables:
        return options
    env = options.get("env") or {}
    options = {**options, "env": {**variables, **env}}
    if options.get("image"):
        options["exported"] = sorted({*options.get("exported", ()), *(variables.keys() - env.keys())})
    return options


def exported(names: list[str]) -> dict[str, str]:
    """The variables that these names and patterns select."""
    if any("=" in name for name in names):
        raise ValueError("expected names or patterns; use env to set a value")
    # Only * is special. fnmatch's expressions don't backtrack exponentially.
    globs = ("*" if it.lower() == "all" else re.sub(r"[?\[]", r"[\g<0>]", it) for it in names)
    pattern = "|".join(map(fnmatch.translate, globs))
    outer = list(JOB_DEFAULTS) if "ARES_JOB_ID" in os.environ else []
    if outer and "ARES_GPU_SHARE" in os.environ:
        outer.append("XLA_PYTHON_CLIENT_MEM_FRACTION")
    return {
        name: value
        for name, value in os.environ.items()
        if name in names or (re.fullmatch(pattern, name) and not HOST_VARIABLES.fullmatch(name) and name not in outer)
    }


def activated() -> dict[str, str]:
    """The variables of activated environments, which are those with programs in PATH."""
    found, first = {}, []
    for directory in os.environ.get("PATH", "").split(":"):
        if name := _root_above(directory):
            found[name] = os.environ[name]
            first.append(directory)
    if "CONDA_PREFIX" in found and "CONDA_DEFAULT_ENV" in os.environ:
        found["CONDA_DEFAULT_ENV"] = os.environ["CONDA_DEFAULT_ENV"]
    if first:
        found[PATH_PREPEND] = ":".join(first)
    return found


def home_directories() -> dict[str, str]:
    """The variable for the user's own programs. Its paths are relative, since the home may be elsewhere on a node."""
    home = os.environ.get("HOME", "")
    if len(home) <= 1:
        return {}
    found: list[str] = []
    for directory in os.environ.get("PATH", "").split(":"):
        path = Path(directory)
        if _root_above(directory) or path == Path(home):
            continue
        if path.is_relative_to(home):
            found.append(str(path.relative_to(home)))
        # What precedes this machine's Python also precedes the node's.
        elif path == Path(SYSTEM_DIR) or os.path.exists(path / "python3"):
            found.append(SYSTEM_DIR)
    entries = dict.fromkeys([*found, SYSTEM_DIR])
    return {PATH_IN_HOME: ":".join(entries)} if len(entries) > 1 else {}


def _root_above(directory: str) -> str | None:
    """The variable of the environment that contains this directory."""
    for name in ROOTS:
        root = os.environ.get(name, "")
        if len(root) > 1 and os.path.isabs(root) and Path(root) in Path(directory).parents:
            return name
    return None
