"""Selects the files of an upload by the same rules as `ares submit --upload`."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

ALWAYS_EXCLUDED = (".git", "__pycache__")
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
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


def walk(root: Path, env_files: Sequence[Path] = ()) -> Iterator[Path]:
    """Files, links and directories, in a fixed order."""
    top = next((it for it in (root, *root.parents) if (it / ".git").exists()), root)
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    of_git = _rules(top, git(top, "config", "--path", "core.excludesFile") or f"{config}/git/ignore")
    of_git += _rules(top, git(top, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude")
    of_ares: list[Rule] = []
    for parent in reversed([it for it in root.parents if it.is_relative_to(top)]):
        of_git, of_ares = of_git + _rules(parent, ".gitignore"), of_ares + _rules(parent, ".aresignore")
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


def _rules(directory: Path, name: str) -> list[Rule]:
    file, rules = directory / name, []
    for line in file.read_text("utf-8-sig", "surrogateescape").splitlines() if file.is_file() else []:
        pattern = re.sub(r"(?<!\\) +$", "", line).removeprefix("!")
        if not pattern.strip("/") or line.startswith("#"):
            continue
        start = re.escape(directory.as_posix().rstrip("/")) + ("/" if "/" in pattern[:-1] else "/(?:.*/)?")
        end = "(?<!/)/" if pattern.endswith("/") else "(?<!/)/?"
        try:
            rules.append((re.compile(start + TOKEN.sub(_regex, pattern.strip("/")) + end, re.DOTALL), line[0] != "!"))
        except re.error as error:
            raise ValueError(f"{file}: invalid pattern {line!r}") from error
    return rules


def _regex(match: re.Match[str]) -> str:
    token, pattern = match[0], match.string
    if token[0] == "*":
        is_rest = len(token) > 1 and match.end() == len(pattern) and pattern[: match.start()][-1:] in "/"
        return "(?:.*/)?" if token[-1] == "/" else ".+" if is_rest else "[^/]*"
    if token[0] == "[" and len(token) > 2:
        return "(?!/)[" + re.sub("^!", "^", token[1:]).replace("[", r"\[")
    return "[^/]" if token == "?" else re.escape(token.removeprefix("\\"))
