"""Reads the files of one job that is not an array."""

from __future__ import annotations

import collections
import filecmp
import http.client
import os
import re
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import takewhile
from pathlib import Path, PurePosixPath
from typing import IO, Any
from urllib.parse import quote

from . import _glob
from ._errors import AresError, Refused
from ._pages import pages
from ._transport import AGENT_ANSWERS_S, Request, Transport

# The bits of a mode that copies keep: never setuid, setgid or sticky, whatever the node sends.
PERMISSIONS = 0o777
WILDCARD = re.compile(r"[*?\[{]")


@dataclass(frozen=True)
class Files:
    transport: Transport
    job: int
    rank: int | None = None
    attempt: int | None = None
    allow_stale: bool = False

    def _query(self) -> dict[str, object]:
        return {"rank": self.rank, "attempt": self.attempt, "allow_stale": self.allow_stale}

    def list_below(self, path: str = "") -> list[dict[str, Any]]:
        query = {**self._query(), "path": None if path in ("", ".") else path}
        return list(pages(self.transport, f"/v1/jobs/{self.job}/files", "files", query))

    def were_removed(self, path: str) -> bool:
        covering = {PurePosixPath(path), *PurePosixPath(path).parents}
        removals = self.transport.json(Request("GET", f"/v1/jobs/{self.job}")).get("removals", ())
        return any(PurePosixPath(removed) in covering for removal in removals for removed in removal["paths"])

    def copy(self, path: str, into: IO[bytes]) -> None:
        start = into.tell()

        def take(response: http.client.HTTPResponse) -> OSError | None:
            into.seek(start)
            while data := response.read(1 << 20):
                try:
                    into.write(data)
                except OSError as error:
                    # A full disk is no fault of the replica.
                    return error
            if response.length:
                raise http.client.IncompleteRead(b"", response.length)
            into.truncate()
            return None

        route = f"/v1/jobs/{self.job}/files/{quote(path, safe='')}"
        if error := self.transport.read(Request("GET", route, self._query(), answers_s=AGENT_ANSWERS_S), take):
            raise error

    def fetch(self, path: str, to: str | os.PathLike[str]) -> Path:
        """As `Job.fetch`."""
        wanted = PurePosixPath(path)
        if pattern := _compile_pattern(wanted):
            base = PurePosixPath(*takewhile(lambda part: not WILDCARD.search(part), wanted.parts))
            files = self.list_below(str(base))
            # A file whose name looks like the pattern goes first.
            if not any(PurePosixPath(file["path"]).is_relative_to(wanted) for file in files):
                matches = [file for file in files if _is_match(pattern, PurePosixPath(file["path"]), base)]
                if not matches:
                    detail = f"no file of job {self.job} matches {path}"
                    raise Refused({"status": 404, "reason": "NOT_FOUND", "detail": detail})
                self._save_all(matches, base, Path(to))
                return Path(to)
        files = self.list_below(str(wanted))
        if not files or not _is_named(files[0], wanted):
            self._save_all(files, wanted.parent, Path(to))
            return Path(to, wanted.name)
        is_directory = os.path.isdir(to) or os.fspath(to).endswith(os.sep)
        target = Path(to, wanted.name) if is_directory else Path(to)
        self._save({**files[0], "path": path}, target, may_replace=not is_directory)
        return target

    def _save_all(self, files: Sequence[dict[str, Any]], above: PurePosixPath, to: Path) -> None:
        versions = collections.defaultdict(list)
        for file in files:
            versions[_target_of(file["path"], above, to)].append(file)
        for target, same_path in versions.items():
            _create_directories(target.parent, to, same_path[0]["directory_modes"])
            try:
                self._save(same_path[0], target)
            except Refused as refusal:
                if refusal.reason != "CONFLICT" or len(same_path) == 1:
                    raise
                # The job's nodes wrote different files there.
                for file in same_path:
                    replace(self, rank=file["rank"])._save(file, Path(f"{target}.rank{file['rank']}"))

    def _save(self, file: dict[str, Any], target: Path, may_replace: bool = False) -> None:
        """The copy gets its name only when it is complete."""
        target.parent.mkdir(parents=True, exist_ok=True)
        part = target.with_name(f".ares-fetch-{uuid.uuid4().hex}")
        try:
            part.touch(0o600, exist_ok=False)
            with part.open("wb") as into:
                self.copy(file["path"], into)
            if not may_replace and os.path.lexists(target) and not _are_equal(part, target):
                advice = "remove it, choose another directory, or name the file itself as `to` to replace it"
                raise FileExistsError(f"{target} exists and differs from {file['path']} of job {self.job}: {advice}")
            if file["modified"]:
                modified = datetime.fromisoformat(file["modified"].replace("Z", "+00:00")).timestamp()
                os.utime(part, (modified, modified))
            part.chmod(file["mode"] & PERMISSIONS)
            part.replace(target)
        finally:
            part.unlink(missing_ok=True)


def _create_directories(directory: Path, to: Path, modes: Sequence[int]) -> None:
    """The last of `modes` is that of `directory`. Those below `to` are no more open to others than their originals."""
    if directory == to or not modes:
        directory.mkdir(parents=True, exist_ok=True)
    elif not directory.is_dir():
        _create_directories(directory.parent, to, modes[:-1])
        directory.mkdir(modes[-1] & PERMISSIONS | 0o700, exist_ok=True)


def _compile_pattern(path: PurePosixPath) -> re.Pattern[str] | None:
    """Text that is no valid pattern is a name."""
    if not WILDCARD.search(str(path)):
        return None
    try:
        return re.compile(_glob.translate(f"/{path}", is_aresignore=True), re.DOTALL)
    except ValueError:
        return None


def _is_match(pattern: re.Pattern[str], path: PurePosixPath, base: PurePosixPath) -> bool:
    """A directory that matches brings all of its files."""
    below_base: Iterator[PurePosixPath] = takewhile(lambda it: it != base, (path, *path.parents))
    return any(pattern.fullmatch(str(it)) for it in below_base)


def _is_named(file: dict[str, Any], wanted: PurePosixPath) -> bool:
    # The node lists relative paths, also for an absolute one.
    parts = PurePosixPath(file["path"]).parts
    return bool(parts) and wanted.parts[-len(parts) :] == parts


def _target_of(name: str, above: PurePosixPath, to: Path) -> Path:
    """It stays below `to`, whatever name the node sends."""
    path = PurePosixPath(name)
    parts = (path.relative_to(above) if path.is_relative_to(above) else path).parts
    # On Windows, a part may also hold a drive or a backslash.
    if not parts or any(part == ".." or Path(part).name != part for part in parts):
        raise AresError(f"the node sent an invalid file path: {name!r}")
    return to.joinpath(*parts)


def _are_equal(one: Path, other: Path) -> bool:
    # filecmp remembers its results by the sizes and times of the files.
    filecmp.clear_cache()
    return other.is_file() and filecmp.cmp(one, other, shallow=False)
