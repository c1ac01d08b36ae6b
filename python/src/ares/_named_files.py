"""Refuses a command that names a file which its snapshot lacks, as `ares submit --upload` does."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Container, Iterable
from pathlib import Path

from ._ignore import ALWAYS_EXCLUDED, ENVIRONMENT_MARKERS

OUTPUT_WORDS = {"out", "outfile", "output", "save", "log", "logfile"}
COPY_ADVICE = "copy the file to an uploaded directory, or use its absolute path on the nodes"


def check(root: Path, included: Container[Path], start: Path, words: Iterable[str]) -> None:
    for last, word in itertools.pairwise(["", *words]):
        option, _, name = word.rpartition("=")
        if not option and last.startswith("-") and "=" not in last:
            option = last
        if _is_output(option) or not os.path.isfile(start / name):
            continue
        if advice := _advice_if_missing(root, included, start.relative_to(root) / name):
            raise ValueError(
                f"the command names {name!r}, which is not in the upload; {advice}; "
                "if it is an output, move the local file away"
            )


def _is_output(option: str) -> bool:
    parts = set(re.split("[-_.]", option))
    return option == "-o" or bool(parts & OUTPUT_WORDS and not parts & {"config", "from"})


def _advice_if_missing(root: Path, included: Container[Path], path: Path) -> str | None:
    # An absolute path or link may lead to shared storage.
    if path.is_absolute():
        return None
    at = root
    for index, part in enumerate(path.parts):
        if part == ".." and at == root:
            return f"the path leads outside the upload: {COPY_ADVICE}"
        if part != ".." and at / part not in included:
            return _inclusion_advice(root, at, path.parts[index:])
        if (at / part).is_symlink():
            target = Path(at.relative_to(root), os.readlink(at / part), *path.parts[index + 1 :])
            return _advice_if_missing(root, included, target)
        at = at.parent if part == ".." else at / part
    return None


def _inclusion_advice(root: Path, at: Path, parts: Iterable[str]) -> str:
    """An ignored directory must be included before a file in it can be."""
    lines = []
    for part in parts:
        at /= part
        if part in ("..", *ALWAYS_EXCLUDED) or at.is_symlink() or any((at / it).exists() for it in ENVIRONMENT_MARKERS):
            return COPY_ADVICE
        name = re.sub(r"[\[{}]", r"\\\g<0>", at.relative_to(root).as_posix())
        lines.append(f"`!/{name}/`, `/{name}/*`" if at.is_dir() else f"`!/{name}`")
    return f"append to the upload's .aresignore, one per line: {', '.join(lines)}"
