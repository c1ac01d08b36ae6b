"""Packs a directory, and sends it to the replicas."""

from __future__ import annotations

import bisect
import collections
import contextlib
import functools
import gzip
import hashlib
import inspect
import io
import itertools
import os
import sys
import tarfile
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import IO, Any

from . import _code, _differences, _git, _named_files
from ._errors import TooLarge
from ._listing import Listing
from ._transport import Request, Transport

CHUNK_BYTES = 1_000_000
CHUNK_TIMEOUT_S = 60.0
# Their entries follow the code into the upload. The agent makes those with the prefix absolute.
SEARCH_PATHS = {"PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "LIBRARY_PATH", "CPATH", "PKG_CONFIG_PATH"}
START_DIR_PREFIX = "././"
# Names and extensions of the files of tools that rebuild what is older than its source.
BUILD_FILES = ("Makefile", "makefile", "GNUmakefile", "Snakefile", "mk", "smk", "ninja", "pyx")
# Between consecutive archived times. Agents turn it into a microsecond.
TIME_STEP_S = 1000


class Upload:
    """The directory that a submission's `upload` names, as of now. Without that field it is empty."""

    def __init__(self, transport: Transport, submission: Mapping[str, Any], env_files: Sequence[Path]) -> None:
        policy = transport.json(Request("GET", "/v1/policy"))
        self._transport, self._lock = transport, threading.Lock()
        self._fields: dict[str, str] = {}
        # The relocated search paths in `env`.
        self._search_paths: dict[str, str] = {}
        # Bytes that can still be added.
        self.room: int = policy["upload_size_mib"] << 20
        self.root = Path(submission.get("upload", "")).resolve()
        listing = self._select(submission, env_files, policy["upload_files"]) if "upload" in submission else None
        # Taken before the files are read, so that an edit in between counts as a change.
        self._stamps = {path: _stamp(path) for path in listing.sizes if path.is_file()} if listing else {}
        # The program's own log always changes, and decides no result.
        self._logs = {path for path in self._stamps if _is_own_output(path)}
        self._module_specs = _module_specs()
        self.has_warned = False
        self._archive = tempfile.TemporaryFile()  # noqa: SIM115
        weakref.finalize(self, self._archive.close)
        with gzip.GzipFile("", "wb", 1, self._archive, mtime=0) as packed, tarfile.TarFile(None, "w", packed) as tar:
            if listing:
                _pack(tar, listing)
        self._size = self._archive.tell()

    def changed_files(self) -> list[Path]:
        """The packed files that have been changed or deleted since."""
        return [path for path, stamp in self._stamps.items() if _stamp(path) != stamp and path not in self._logs]

    def has_reloaded(self, files: Sequence[Path]) -> bool:
        """Whether this program has imported or reloaded one of these files since."""
        loaded = (origin for origin, spec in _module_specs().items() if spec is not self._module_specs.get(origin))
        return any(Path(origin).resolve() in files for origin in loaded)

    @functools.cached_property
    def content_digest(self) -> str:
        """Unlike the archive's, it ignores comments in modules, the output of notebooks and the program's log."""
        digest = hashlib.sha256()
        with self._lock:
            self._archive.seek(0)
            with tarfile.open(fileobj=self._archive, mode="r|gz") as tar:
                for info in tar:
                    # The version file changes with each commit.
                    if info.isdir() or self.root / info.name in self._logs or info.name.endswith(_git.ARCHIVAL_FILE):
                        continue
                    file = tar.extractfile(info) if info.isfile() else None
                    data = file.read() if file else b""
                    if info.name.endswith(_code.SOURCE_SUFFIXES):
                        data = _code.essence(info.name, data)
                    digest.update(repr((info.name, info.mode, info.linkname, len(data))).encode())
                    digest.update(data)
        return digest.hexdigest()

    def _select(self, submission: Mapping[str, Any], env_files: Sequence[Path], max_files: int) -> Listing:
        if not self.root.is_dir():
            raise ValueError(f"upload={submission['upload']!r} is not a directory")
        listing = Listing(self.root, env_files, max_files + 1)
        sizes = listing.sizes
        self._check_limit(dict.fromkeys(sizes, 1), max_files, lambda count: f"{count} files")
        self._check_limit(sizes, self.room, lambda size: f"{size / 2**20:.1f} MiB")
        self.room -= sum(sizes.values())

        start = Path(submission.get("directory", "")).resolve()
        if "upload_directory" in submission or not ("directory" in submission or start.is_relative_to(self.root)):
            start = self.root / submission.get("upload_directory", "")
        if start != self.root and start not in sizes:
            raise ValueError(f"the job would start in {start}, which is not part of the upload")
        if not submission.get("workdir"):
            _named_files.check(listing, start, submission)
        self._search_paths = _relocate_search_paths(listing, start, submission.get("env", {}))
        _differences.check(listing, start, self._with_search_paths(submission))
        commit = _git.commit(listing.repository) if listing.repository else ""
        self._fields = {"upload_directory": "/".join(start.relative_to(self.root).parts), "git_commit": commit}
        return listing

    def _with_search_paths(self, submission: Mapping[str, Any]) -> dict[str, Any]:
        if not self._search_paths:
            return dict(submission)
        return {**submission, "env": {**submission["env"], **self._search_paths}}

    def _check_limit(self, weights: Mapping[Path, int], limit: int, show: Callable[[int], str]) -> None:
        if sum(weights.values()) > limit:
            totals: collections.Counter[str] = collections.Counter()
            for path, weight in weights.items():
                totals[path.relative_to(self.root).parts[0]] += weight
            largest = ", ".join(f"{name!r} ({show(total)})" for name, total in totals.most_common(4))
            raise TooLarge(f"the upload exceeds {show(limit)}; exclude some of {largest} in .aresignore")

    def send(
        self, submission: Mapping[str, Any], extra: tuple[str, int, Iterable[bytes]] | None = None
    ) -> dict[str, Any]:
        """Makes it durable, and returns the submission that names it. `extra` is a file's name, size and content."""
        if extra is None:
            digest = self._digest
            self._transfer(digest, self._size, self._read)
        else:
            with tempfile.TemporaryFile() as file:
                # Both tar and gzip allow concatenation.
                _write_member(file, *extra)
                for offset in range(0, self._size, CHUNK_BYTES):
                    file.write(self._read(offset))
                size = file.tell()
                read = functools.partial(_read_chunk, file)
                digest = _hash(size, read)
                self._transfer(digest, size, read)
        return {**self._fields, **without_upload(self._with_search_paths(submission)), "upload": digest}

    def _transfer(self, digest: str, size: int, read: Callable[[int], bytes]) -> None:
        offset = 0
        data = b""
        while True:
            query = {"size": size, "offset": offset}
            reply = self._transport.json(
                Request("PUT", f"/v1/uploads/{digest}", query, data, answers_s=CHUNK_TIMEOUT_S)
            )
            if reply["durable"]:
                return
            offset = reply["received"]
            data = read(offset)

    @functools.cached_property
    def _digest(self) -> str:
        return _hash(self._size, self._read)

    def _read(self, offset: int) -> bytes:
        with self._lock:
            return _read_chunk(self._archive, offset)


def _read_chunk(file: IO[bytes], offset: int) -> bytes:
    file.seek(offset)
    return file.read(CHUNK_BYTES)


def _hash(size: int, read: Callable[[int], bytes]) -> str:
    digest = hashlib.sha256()
    for offset in range(0, size, CHUNK_BYTES):
        digest.update(read(offset))
    return digest.hexdigest()


def without_upload(submission: Mapping[str, Any]) -> dict[str, Any]:
    """Without the paths that exist only on this machine."""
    return {name: it for name, it in submission.items() if name not in ("upload", "upload_directory", "directory")}


def _relocate_search_paths(listing: Listing, start: Path, env: Mapping[str, Any]) -> dict[str, str]:
    def relocate(entry: str) -> str:
        copy = listing.locate(entry) if os.path.isabs(entry) else None
        return START_DIR_PREFIX + os.path.relpath(copy, start) if copy else entry

    return {name: ":".join(map(relocate, str(env[name]).split(":"))) for name in SEARCH_PATHS & env.keys()}


def _stamp(path: Path) -> tuple[int, int] | None:
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_size, stat.st_mtime_ns


def _is_own_output(path: Path) -> bool:
    for descriptor in (1, 2):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                return True
    return False


def _module_specs() -> dict[str, object]:
    """By their files. Each import and each reload makes a new one."""
    # Reading an attribute would load a lazy module.
    specs = (inspect.getattr_static(module, "__spec__", None) for module in list(sys.modules.values()))
    return {spec.origin: spec for spec in specs if isinstance(spec, ModuleSpec) and spec.origin}


def _ordered_times(listing: Listing) -> list[int]:
    """Empty without a build file, so that touching a file does not change the digest."""
    if not any(path.name.rpartition(".")[2] in BUILD_FILES for path in listing.sizes):
        return []
    paths = listing.sizes.keys() - listing.links.keys() - listing.generated.keys()
    return sorted(path.stat().st_mtime_ns for path in paths if path.is_file())


def _pack(tar: tarfile.TarFile, listing: Listing) -> None:
    """Leaves out owners and actual times, so that the same content has the same digest."""
    times = _ordered_times(listing)
    for path, size in listing.sizes.items():
        info = tarfile.TarInfo(path.relative_to(listing.root).as_posix())
        if path in listing.generated:
            info.size = size
            tar.addfile(info, io.BytesIO(listing.generated[path]))
        elif path in listing.links:
            info.type, info.linkname = tarfile.SYMTYPE, listing.links[path]
            tar.addfile(info)
        elif path.is_dir():
            info.type, info.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(info)
        else:
            with path.open("rb") as file:
                stat = os.fstat(file.fileno())
                info.size, info.mode = stat.st_size, 0o755 if stat.st_mode & 0o100 else 0o644
                info.mtime = bisect.bisect_left(times, stat.st_mtime_ns) * TIME_STEP_S
                tar.addfile(info, file)


def _write_member(file: IO[bytes], name: str, size: int, pieces: Iterable[bytes]) -> None:
    info = tarfile.TarInfo(name)
    info.size = size
    with gzip.GzipFile("", "wb", 1, file, mtime=0) as packed, io.BufferedWriter(packed) as buffered:
        buffered.writelines(itertools.chain([info.tobuf()], pieces, [bytes(-size % tarfile.BLOCKSIZE)]))
