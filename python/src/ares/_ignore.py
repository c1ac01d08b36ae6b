"""Selects the files of an upload by the same rules as `ares submit --upload`."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

ALWAYS_EXCLUDED = (".git", "__pycache__")
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
MAX_FILE_CHARS = 1 << 20
MAX_PATTERN_CHARS = 4096
ANY_DIRECTORIES, ANY_CHARACTERS = "(?:[^/]*/)*?", "[^/]*?"
TOKEN = re.compile(r"(?<![^/])\*{2,}(?:/|$)|\*+|\[[!^]?\]?[^\]]*\]|\\.|.")

# Matches absolute paths, with a slash after directories; and whether it excludes them. The last match decides.
Rule = tuple[re.Pattern[str], bool]


def git(directory: Path, *arguments: str) -> str:
    """The output of git, or nothing if it fails."""
    try:
        done = subprocess.run(["git", *arguments], cwd=directory, input=b"", capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return os.fsdecode(done.stdout).strip()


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


def walk(root: Path, env_files: Sequence[Path] = ()) -> Iterator[Path]:
    """Files, links and directories, in a fixed order."""
    found = repository(root)
    top = found or root
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    # Outside a repository, git must not find one that was skipped.
    excludes = git(found or Path(root.anchor), "config", "--path", "core.excludesFile")
    of_git = _rules(top, excludes or f"{config}/git/ignore")
    if found:
        of_git += _rules(top, git(top, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude", root)
    of_ares: list[Rule] = []
    for parent in reversed([it for it in root.parents if it.is_relative_to(top)]):
        of_git, of_ares = of_git + _rules(parent, ".gitignore", root), of_ares + _rules(parent, ".aresignore", root)
    return _walk(root, of_git, of_ares, env_files)


def _walk(directory: Path, of_git: list[Rule], of_ares: list[Rule], env_files: Sequence[Path]) -> Iterator[Path]:
    of_git, of_ares = of_git + _rules(directory, ".gitignore"), of_ares + _rules(directory, ".aresignore")
    rules = (of_git + of_ares)[::-1]
    for path in sorted(directory.iterdir()):
        is_dir = not path.is_symlink() and path.is_dir()
        name = path.as_posix() + "/" * is_dir
        if path.name in ALWAYS_EXCLUDED or next((excludes for it, excludes in rules if it.fullmatch(name)), False):
            continue
        is_secret = (path.name == ".env" or path.name.startswith(".env.") or path in env_files) and path.is_file()
        if is_secret and not any(it.fullmatch(name) for it, excludes in of_ares if not excludes):
            continue
        if path.is_symlink() or path.is_file():
            yield path
        elif is_dir and not any((path / marker).exists() for marker in ENVIRONMENT_MARKERS):
            yield path
            yield from _walk(path, of_git, of_ares, env_files)


def _read(path: Path, root: Path | None) -> str:
    if not path.is_file() or (root and not _is_trusted(path, path.stat(), root)):
        return ""
    # Check the open file as well: it may have been replaced.
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), encoding="utf-8-sig", errors="surrogateescape") as file:
        text = file.read(MAX_FILE_CHARS + 1) if not root or _is_trusted(path, os.fstat(file.fileno()), root) else ""
    if len(text) > MAX_FILE_CHARS or any(len(line) > MAX_PATTERN_CHARS for line in text.splitlines()):
        raise ValueError(f"{path}: the file or one of its lines is too long")
    return text


def _rules(directory: Path, name: str, root: Path | None = None) -> list[Rule]:
    """`root` is the uploaded directory, if the file was found by searching upwards from it."""
    file, rules = directory / name, []
    for line in _read(file, root).splitlines():
        pattern = re.sub(r"(?<!\\) +$", "", line).removeprefix("!")
        if not pattern.strip("/") or line.startswith("#"):
            continue
        start = re.escape(directory.as_posix().rstrip("/")) + "/"
        tokens = [ANY_DIRECTORIES] * ("/" not in pattern[:-1]) + list(map(_regex, TOKEN.finditer(pattern.strip("/"))))
        end = "(?<!/)/" if pattern.endswith("/") else "(?<!/)/?"
        try:
            rules.append((re.compile(start + _join(tokens, itertools.count()) + end, re.DOTALL), line[0] != "!"))
        except re.error as error:
            raise ValueError(f"{file}: invalid pattern {line!r}") from error
    return rules


def _join(tokens: list[str], groups: Iterator[int]) -> str:
    """Text between two wildcards keeps its first match, since backtracking into it takes exponential time."""
    separator = next((it for it in (ANY_DIRECTORIES, "/", ANY_CHARACTERS) if it in tokens), None)
    if separator is None:
        return "".join(tokens)
    cuts = [-1, *(at for at, token in enumerate(tokens) if token == separator), len(tokens)]
    first, *inner, last = (_join(tokens[start + 1 : end], groups) for start, end in itertools.pairwise(cuts))
    if separator == "/":
        return "/".join([first, *inner, last])
    # Python 3.10 has no atomic groups.
    atomic = (f"(?=(?P<g{n}>{separator}{part}))(?P=g{n})" for part, n in zip(inner, groups, strict=False))
    return first + "".join(atomic) + separator + last


def _regex(match: re.Match[str]) -> str:
    token, pattern = match[0], match.string
    if token[0] == "*":
        is_rest = len(token) > 1 and match.end() == len(pattern) and pattern[: match.start()][-1:] in "/"
        return ANY_DIRECTORIES if token[-1] == "/" else ".+" if is_rest else ANY_CHARACTERS
    if token[0] == "[" and len(token) > 2:
        return "(?!/)[" + re.sub("^!", "^", token[1:]).replace("[", r"\[")
    return "[^/]" if token == "?" else re.escape(token.removeprefix("\\"))
