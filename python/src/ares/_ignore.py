"""Reads the ignore files of an upload, as `ares submit --upload` does."""

from __future__ import annotations

import os
import re
import warnings
from dataclasses import dataclass, field
from pathlib import Path

from . import _git, _glob, _text

MAX_FILE_BYTES = 1 << 20
MAX_PATTERN_CHARS = 4096

# Matches absolute paths, with a slash after directories; and whether it excludes them.
Rule = tuple[re.Pattern[str], bool]


@dataclass(frozen=True)
class Rules:
    """The rules that apply in one directory."""

    root: Path
    is_in_repository: bool
    of_user: list[Rule]
    of_git: list[Rule]
    of_ares: list[Rule] = field(default_factory=list)

    def enter(self, directory: Path, is_repository: bool) -> Rules:
        # A submodule does not inherit git's rules.
        of_git = list(self.of_user if is_repository and self.is_in_repository else self.of_git)
        if is_repository:
            exclude = _git.run(directory, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"
            of_git += _rules(directory, exclude, self.root)
        of_git += _rules(directory, ".gitignore", self.root)
        of_ares = self.of_ares + _rules(directory, ".aresignore", self.root)
        return Rules(self.root, self.is_in_repository, self.of_user, of_git, of_ares)


def inherited(root: Path, repository: Path | None) -> Rules:
    """The rules from above the uploaded directory."""
    top = repository or root
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    of_user = _rules(top, _git.run(top, "config", "--path", "core.excludesFile") or f"{config}/git/ignore", None)
    rules = Rules(root, repository is not None, of_user, of_user)
    for parent in reversed([it for it in root.parents if it.is_relative_to(top)]):
        rules = rules.enter(parent, parent == top)
    return rules


def excludes(rules: list[Rule], path: Path, is_dir: bool) -> bool | None:
    """The last match decides. None if there is none."""
    name = path.as_posix() + "/" * is_dir
    return next((verdict for pattern, verdict in reversed(rules) if pattern.fullmatch(name)), None)


def repository(root: Path) -> Path | None:
    """The top of the git repository that contains the uploaded directory."""
    found = (it / ".git" for it in (root, *root.parents) if os.path.exists(it / ".git"))
    return next((it.parent for it in found if _is_trusted(it, it.stat(), root)), None)


def _is_trusted(path: Path, target: os.stat_result, root: Path) -> bool:
    """Above the uploaded directory, only files of the user and of its owner count: anyone can write to /tmp."""
    if path.is_relative_to(root) or {path.lstat().st_uid, target.st_uid} <= {os.geteuid(), root.stat().st_uid}:
        return True
    warnings.warn(f"ignoring {path}: neither you nor the uploaded directory's owner owns it", stacklevel=1)
    return False


def _read(path: Path, root: Path | None) -> str:
    if not path.is_file() or (root and not _is_trusted(path, path.stat(), root)):
        return ""
    # Check the open file as well: it may have been replaced.
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        data = file.read(MAX_FILE_BYTES + 1) if not root or _is_trusted(path, os.fstat(file.fileno()), root) else b""
    text = _text.decode(data, "replace")
    if len(data) > MAX_FILE_BYTES or any(len(line) > MAX_PATTERN_CHARS for line in text.split("\n")):
        raise ValueError(f"{path}: the file or one of its lines is too long")
    return text


def _rules(directory: Path, name: str, root: Path | None) -> list[Rule]:
    """`root` is the uploaded directory, unless the user's settings name the file."""
    file, rules, is_aresignore = directory / name, [], name == ".aresignore"
    start = re.escape(directory.as_posix().rstrip("/")) + "/"
    # Concatenated files have a byte order mark each.
    for number, line in enumerate((it.lstrip("\ufeff") for it in _read(file, root).split("\n")), 1):
        if is_aresignore and ("\0" in line or ("\ufffd" in line and not line.startswith("#"))):
            raise ValueError(f"{file}: line {number} is not UTF-8")
        # File names are decoded by the locale, which may not be UTF-8.
        pattern = re.sub(r"(\\.)| +$", r"\1", os.fsdecode(line.encode())).removeprefix("!")
        if not pattern.strip("/") or line.startswith("#"):
            continue
        try:
            rules.append((re.compile(start + _glob.translate(pattern, is_aresignore), re.DOTALL), line[0] != "!"))
        except ValueError as error:
            raise ValueError(f"{file}: line {number}: invalid pattern {line!r}: {error}") from None
    return rules
