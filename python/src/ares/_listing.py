"""Selects the files of an upload by the same rules as `ares submit --upload`."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from . import _git, _ignore
from ._credentials import is_credential

ALWAYS_EXCLUDED = (".git", "__pycache__")
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
# A tracked .env.example holds no secrets.
TEMPLATE_SUFFIXES = (".example", ".sample", ".template")


def is_dotenv(path: Path) -> bool:
    return (path.name == ".env" or path.name.startswith(".env.")) and os.path.isfile(path)


def is_always_excluded(path: Path, is_dir: bool) -> bool:
    return path.name in ALWAYS_EXCLUDED or (is_dir and any(os.path.exists(path / it) for it in ENVIRONMENT_MARKERS))


def real_path(path: str | Path) -> Path | None:
    """None if it does not exist."""
    return Path(path).resolve() if os.path.exists(path) else None


class Listing:
    """All paths are absolute. The search stops after `limit` entries."""

    def __init__(self, root: Path, env_files: Sequence[Path] = (), limit: int | None = None) -> None:
        self.root, self.repository, self._env_files = root, _ignore.repository(root), env_files
        # What is left out although the user did not ask for that.
        self.omitted: list[Path] = []
        # Those of `omitted` that only their being a key or a login keeps out.
        self.credentials: set[Path] = set()
        # With their directories.
        self.tracked: set[Path] = set()
        self.unreadable_repositories: list[Path] = []
        if self.repository:
            self._read_index(self.repository)
        paths = itertools.islice(self._walk(root, _ignore.inherited(root, self.repository), False), limit)
        # Of all files, links and directories, in a fixed order.
        self.sizes = {path: 0 if path.is_symlink() or path.is_dir() else path.stat().st_size for path in paths}
        self.links = {path: self._target(path) for path in self.sizes if path.is_symlink()}
        self.generated = self._version_files()
        self.sizes.update({path: len(content) for path, content in self.generated.items()})

    def locate(self, path: str | Path) -> Path | None:
        """The uploaded entry that a path leads to."""
        real = real_path(path)
        return real if real == self.root or real in self.sizes else None

    def _read_index(self, top: Path) -> None:
        if (names := _git.run(top, "ls-files", "-z")) is None:
            self.unreadable_repositories.append(top)
            return
        for path in map(top.joinpath, names.split("\0")):
            while path not in self.tracked:
                self.tracked.add(path)
                path = path.parent

    def _walk(self, directory: Path, rules: _ignore.Rules, is_dir_ignored: bool) -> Iterator[Path]:
        is_repository = (directory / ".git").exists()
        rules = rules.enter(directory, is_repository)
        if is_repository and directory != self.root:
            self._read_index(directory)
            is_dir_ignored = False
        for path in sorted(directory.iterdir()):
            is_dir = not path.is_symlink() and path.is_dir()
            excluded = _ignore.excludes(rules.of_ares, path, is_dir)
            is_unlisted, is_tracked = excluded is None, path in self.tracked
            if excluded or (is_unlisted and path in self._env_files):
                continue
            is_ignored = is_unlisted and bool(is_dir_ignored or _ignore.excludes(rules.of_git, path, is_dir))
            is_secret = is_unlisted and is_dotenv(path) and not (is_tracked and path.name.endswith(TEMPLATE_SUFFIXES))
            if (is_ignored and not is_tracked) or is_secret or is_always_excluded(path, is_dir):
                self.omitted.append(path)
            elif is_unlisted and is_credential(path):
                self.omitted.append(path)
                self.credentials.add(path)
            elif is_dir:
                yield path
                yield from self._walk(path, rules, is_ignored)
            elif path.is_symlink() or path.is_file():
                yield path

    def _target(self, link: Path) -> str:
        """A link that reaches an uploaded file by way of this machine's directories must lead to the copy."""
        target = os.readlink(link)
        escapes = os.path.normpath(link.parent.relative_to(self.root) / target).split("/")[0] in ("", "..")
        return os.path.relpath(copy, link.parent) if escapes and (copy := self.locate(link)) else target

    def _version_files(self) -> dict[Path, bytes]:
        """For each uploaded repository with a package that takes its version from git."""
        files = filter(_git.uses_version_plugin, self.sizes)
        tops = {next((it for it in file.parents if os.path.exists(it / ".git")), None) for file in files}
        uploaded = sorted(top for top in tops if top and top.is_relative_to(self.root))
        return {top / _git.ARCHIVAL_FILE: content for top in uploaded if (content := _git.archival(top))}
