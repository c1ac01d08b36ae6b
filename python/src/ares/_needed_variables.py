"""Gives a job those of the caller's variables that it is known to read, as `ares submit` does."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from . import _environment
from ._environment import RANK_VARIABLES
from ._scripts import Scripts, read_by_shell
from ._secrets import is_secret

# The node or Ares has the right value for these, or they belong to the caller's session.
PROVIDED = re.compile(
    "PATH|LANG|TZ|SSL_CERT_FILE|(LD_)?LIBRARY_PATH|LD_PRELOAD|CPATH|PKG_CONFIG_PATH|SLURM.*"
    "|CUDA_(VISIBLE_DEVICES|DEVICE_ORDER)|NODE_RANK|MASTER_(ADDR|PORT)|JAX_COORDINATOR_ADDRESS"
    "|(WAYLAND_)?DISPLAY|XAUTHORITY|XDG_RUNTIME_DIR|SSH_(CLIENT|CONNECTION|TTY)"
    f"|{'|'.join((*RANK_VARIABLES, *_environment.ACTIVATED))}"
)
# No script names these, and without them a job still runs, but perhaps over TCP.
FABRIC_SETTING = re.compile("(NCCL|FI|UCX)_(?!(.*_)?(VERSION|HOME|ROOT|DIR)$).*")
# With these, a job chooses or makes its own environment.
MANAGERS = ("uv", "pixi", "poetry", "conda", "micromamba", "venv", "virtualenv")


def of_command(submission: Mapping[str, Any], scripts: Scripts, *, exports_none: bool) -> dict[str, str]:
    """The variables to add to a submission. Refuses one that would run without what it needs."""
    env = submission.get("env", {})
    found = {} if submission.keys() & {"rank_variables", "auto_rank_variables"} else _of_single_rank(scripts)
    if not exports_none:
        read = scripts.variables()
        if not submission.get("image"):
            if "upload" in submission:
                _check_uses_active_environment(scripts, env)
            if any(word.endswith(".py") or os.path.basename(word).startswith("python") for word in scripts.words):
                read.add("PYTHONPATH")
        # A file that a script sources may set any of them.
        if any(re.search(r"(?m)(\bsource|(^|[;&|])\s*\.)\s(?!.*/activate)", shell) for shell in scripts.shells):
            read = {name for name in read if not _needs_consent(name, submission)}
        assigned = {word.partition("=")[0] for word in map(str, submission["command"]) if "=" in word}
        found |= select(read - assigned, submission)
    return {name: value for name, value in found.items() if name not in env}


def select(read: Collection[str], submission: Mapping[str, Any]) -> dict[str, str]:
    """The caller's values of the variables that a job reads and lacks.

    The cluster stores a job's variables, and a partner cluster receives them. So a secret, or anything for a partner,
    goes only where the user has asked for it, and the job is refused otherwise.
    """
    found, withheld = {}, []
    for name, value in _environment.exported(["all"]).items():
        is_of_image = name == "PYTHONPATH" and submission.get("image")
        if name in submission.get("env", {}) or PROVIDED.fullmatch(name) or is_of_image:
            continue
        if not _needs_consent(name, submission):
            if name in read or FABRIC_SETTING.fullmatch(name):
                found[name] = value
        elif name in read and value:
            withheld.append(name)
    if withheld:
        raise ValueError(
            f"the job reads {', '.join(sorted(withheld))}, but secrets, and variables for a partner cluster, are sent "
            'only if you ask: add each to env, as "" to run without it, or to export in ares.toml'
        )
    return found


def _needs_consent(name: str, submission: Mapping[str, Any]) -> bool:
    may_leave = any(map(submission.get, ("anywhere", "clusters", "region")))
    return may_leave or is_secret(name, os.environ.get(name, ""))


def _of_single_rank(scripts: Scripts) -> dict[str, str]:
    """A job with one rank has no rank variables, and a shell would silently take one that it expects for empty."""
    for shell in scripts.shells:
        for name in read_by_shell(shell).intersection(RANK_VARIABLES):
            is_optional = re.search(rf'\$\{{{name}:?[-+=]|(\[|-[nzv]) "?\$?\{{?{name}[}}" ]*[];&|\n]', shell)
            if not is_optional:
                # Programs that find one of them expect the others.
                return {it: "1" if it.endswith("WORLD_SIZE") else "0" for it in RANK_VARIABLES}
    return {}


def _check_uses_active_environment(scripts: Scripts, env: Mapping[str, str]) -> None:
    """An upload does not get it unasked, so the job would run another Python than the caller's shell does."""
    active = _environment.activated()
    root = next((name for name in _environment.ROOTS if name in active), None)
    if root is None or root in env or "PATH" in env:
        return
    if any(word in MANAGERS or word.endswith("/activate") for word in scripts.words):
        return
    for directory in active[_environment.PATH_PREPEND].split(":"):
        for word in scripts.words:
            if "/" not in word and _is_python_program(Path(directory, word)):
                raise ValueError(
                    f"an upload does not get your active environment, so the job would run another {word}: start the "
                    f"command with uv run, add {root} to export in ares.toml if the nodes see the environment, or pass "
                    f'env={{"{root}": ""}} to use the nodes\' own'
                )


def _is_python_program(file: Path) -> bool:
    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return False
    with file.open("rb") as opened:
        line = opened.readline(256)
    return file.name.startswith("python") or (line.startswith(b"#!") and b"python" in line)
