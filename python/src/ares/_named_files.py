"""Refuses a command that names a file which its upload lacks, as `ares submit --upload` does."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ._listing import Listing, is_always_excluded, is_dotenv
from ._scripts import simple_commands, typed_scripts

INTERPRETERS = ("python", "python3", "torchrun", "bash", "sh")
OUTPUT_WORDS = {"out", "outfile", "output", "save", "log", "logfile"}
# Programs whose arguments need not exist.
MAKERS = ("echo", "printf", "mkdir", "touch")
COPY_ADVICE = "copy the file to an uploaded directory, or use its absolute path on the nodes"


def check(listing: Listing, start: Path, submission: Mapping[str, Any]) -> None:
    command, has_script = list(map(str, submission.get("command", []))), "script" in submission
    if not has_script and (file := _entry_point(command)) and not (os.path.isabs(file) or os.path.exists(start / file)):
        raise ValueError(f"the command names {file!r}, which is not in the upload of {start}")
    for name in (*inputs(command, has_script), *shell_inputs(command)):
        if not os.path.isfile(start / name) or is_supplied(start.relative_to(listing.root), submission, name):
            continue
        if os.path.isabs(name) and listing.locate(name):
            raise ValueError(f"the command names {name!r} instead of its copy in the upload; use a relative path")
        if advice := advice_if_missing(listing, start.relative_to(listing.root) / name):
            if is_dotenv(start / name):
                advice = f"name it as env-file in ares.toml instead; to upload its secrets, {advice}"
            else:
                advice += "; if it is an output, move the local file away"
            raise ValueError(f"the command names {name!r}, which is not in the upload; {advice}")


def is_supplied(start: Path, submission: Mapping[str, Any], name: str) -> bool:
    """Whether the job gets this path from an input, or keeps its own files there. `start` is within the upload."""
    path = start / name
    if path.is_absolute() or ".." in path.parts:
        return False
    if (persist := submission.get("persist", "")) not in ("", ".") and path.is_relative_to(start / persist):
        return True
    targets = (Path(it["path"]) for it in submission.get("inputs", ()) if it["path"] != ".")
    return any(path.is_relative_to(target) or target.is_relative_to(path) for target in targets)


def inputs(command: Sequence[str], has_script: bool) -> Iterator[str]:
    """The words that may be paths which the command reads."""
    # An attached script travels by itself, and a program without a slash is looked up in PATH.
    skipped = has_script or not command or "/" not in command[0]
    for last, word in itertools.pairwise(["", *command[skipped:]]):
        option, _, name = word.rpartition("=")
        if not option and last.startswith("-") and "=" not in last:
            option = last
        if option == "-m":
            yield name.replace(".", "/") + ".py"
        if not _is_output(option) and not last.endswith(">"):
            yield name


def shell_inputs(command: Sequence[str]) -> Iterator[str]:
    """The same for the script of `sh -c`, up to its first `cd`."""
    for script in typed_scripts(command):
        for words in simple_commands(script):
            if words[0] == "cd":
                break
            if words[0] not in MAKERS:
                yield from inputs(words, False)


def _entry_point(command: Sequence[str]) -> str | None:
    """The path that must exist for the command to start."""
    match command[2:] if list(command[:2]) == ["uv", "run"] else command:
        case [program, *_] if "/" in program and not set(program) & set(" ="):
            return program
        case [program, "-u", file, *_] | [program, file, *_] if program in INTERPRETERS:
            return file if not file.startswith("-") and file.endswith((".py", ".sh")) else None
    return None


def _is_output(option: str) -> bool:
    parts = set(re.split("[-_.]", option))
    return option == "-o" or bool(parts & OUTPUT_WORDS and not parts & {"config", "from"})


def advice_if_missing(listing: Listing, path: Path) -> str | None:
    """What to do if the upload lacks a path that exists here."""
    # An absolute path or link may lead to shared storage.
    if path.is_absolute():
        return None
    at = root = listing.root
    for index, part in enumerate(path.parts):
        if part == ".." and at == root:
            return f"the path leads outside the upload: {COPY_ADVICE}"
        if part != ".." and at / part not in listing.sizes:
            return _inclusion_advice(root, at, path.parts[index:])
        if at / part in listing.links:
            target = Path(at.relative_to(root), listing.links[at / part], *path.parts[index + 1 :])
            return advice_if_missing(listing, target)
        at = at.parent if part == ".." else at / part
    return None


def _inclusion_advice(root: Path, at: Path, parts: Iterable[str]) -> str:
    """An ignored directory must be included before a file in it can be."""
    lines = []
    for part in parts:
        at /= part
        if part == ".." or at.is_symlink() or is_always_excluded(at, at.is_dir()):
            return COPY_ADVICE
        name = re.sub(r"[\[{}]", r"\\\g<0>", at.relative_to(root).as_posix())
        lines.append(f"`!/{name}/`, `/{name}/*`" if at.is_dir() else f"`!/{name}`")
    return f"append to the upload's .aresignore, one per line: {', '.join(lines)}"
