"""The scripts that a command runs, as far as this machine can read them."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

MAX_SCANNED_BYTES = 1 << 18
MAX_CALLED_SCRIPTS = 100
# Words after which another command follows.
KEYWORDS = {"if", "then", "else", "elif", "while", "until", "do", "!", "{", "exec", "time", "nice"}
SHELL = re.compile(r"(.*/)?(ba|da|z|k)?sh")
PYTHON_READ = re.compile(
    r"""(?:environ(?:\[|\.get\(|\.setdefault\(|\.pop\()|getenv\()\s*["'](\w+)["'](?![)\]]*\s*=[^=])"""
)


class Scripts:
    """The text after `sh -c`, the script files that the command names, and those that its shell scripts name."""

    def __init__(self, submission: Mapping[str, Any]) -> None:
        self._directory = _local_directory(submission)
        command = list(map(str, submission["command"]))
        # The texts that a shell runs, and all others.
        self.shells = list(typed_scripts(command))
        self.others = list(command)
        # Of the command, its shell scripts and its program's #! line.
        self.words = list(command)
        if "script" in submission:
            self._add(command[0] if command else "", submission["script"])
        # A later script would be an argument of the first.
        self._add_files(command, most=1)
        for shell in list(self.shells):
            words = [word for simple in simple_commands(shell) for word in simple]
            self.words += words
            self._add_files(words)

    def _add_files(self, words: Sequence[str], most: int = MAX_CALLED_SCRIPTS) -> None:
        for before, word in itertools.pairwise(["", *words]):
            file, is_shell_argument = self._directory / word, bool(SHELL.fullmatch(before))
            if is_shell_argument or word.endswith((".py", ".sh", ".bash")) or _beginning(file, 2) == "#!":
                text = _beginning(file, MAX_SCANNED_BYTES)
                if not text:
                    continue
                self._add(".sh" if is_shell_argument else word, text)
                if not before and text.startswith("#!"):
                    self.words += text[2:].partition("\n")[0].split()
                most -= 1
                if not most:
                    return

    def _add(self, name: str, text: str) -> None:
        is_shell = name.endswith((".sh", ".bash"))
        if text.startswith("#!"):
            is_shell = any(map(SHELL.fullmatch, text[2:].partition("\n")[0].split()))
        (self.shells if is_shell else self.others).append(text)

    def variables(self) -> set[str]:
        """Those that the scripts read. A shell script may contain Python too."""
        by_python = {name for text in (*self.shells, *self.others) for name in PYTHON_READ.findall(text)}
        return by_python.union(*map(read_by_shell, self.shells))


def typed_scripts(command: Sequence[str]) -> Iterator[str]:
    """The TEXT of each `sh -c TEXT`."""
    for shell, option, script in zip(command, command[1:], command[2:], strict=False):
        if SHELL.fullmatch(shell) and re.fullmatch(r"-[a-z]*c", option):
            yield script


def simple_commands(script: str) -> Iterator[list[str]]:
    """The words of each command, up to the first quote that is not closed."""
    words = shlex.shlex(script.replace("\\\n", " ").replace("\n", "\n; "), posix=True, punctuation_chars=True)
    words.whitespace_split = True
    with contextlib.suppress(ValueError):
        for is_separator, group in itertools.groupby(words, lambda word: bool(re.fullmatch("[;&|()]+", word))):
            if not is_separator and (command := list(itertools.dropwhile(KEYWORDS.__contains__, group))):
                yield command


def without_comments(text: str) -> str:
    return re.sub(r"(?m)(^|\s)#.*", "", text)


def read_by_shell(text: str) -> set[str]:
    """The variables that a script reads before it sets them. `LR=${LR:-0.1}` reads the user's own value."""
    read: set[str] = set()
    assigned: set[str] = set()
    for before, word in itertools.pairwise(["", *re.split(r"[\s;&|]+", without_comments(text))]):
        read |= set(re.findall(r"(?<!\\)\$\{?([A-Za-z_]\w*)", word)) - assigned
        if "=" in word or before in ("for", "read", "-r", "unset"):
            assigned.add(word.partition("=")[0])
    return read


def _local_directory(submission: Mapping[str, Any]) -> Path:
    """The directory of this machine that corresponds to the one in which the job starts."""
    if "directory" in submission:
        return Path(submission["directory"])
    if parent := submission.get("parent"):
        return Path(parent["root"], parent.get("directory", ""))
    if "upload" in submission and not Path.cwd().is_relative_to(Path(submission["upload"]).resolve()):
        return Path(submission["upload"])
    return Path()


def _beginning(path: Path, size: int) -> str:
    """Empty unless it is a regular file: opening a pipe would wait for its writer."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):
            with path.open("rb") as file:
                return file.read(size).decode(errors="replace")
    return ""
