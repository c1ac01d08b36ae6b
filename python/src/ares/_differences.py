"""Warns about what works in the directory but will not in its upload, as `ares submit --upload` does."""

from __future__ import annotations

import itertools
import os
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ._listing import Listing, is_dotenv, real_path
from ._named_files import advice_if_missing, inputs, shell_inputs

# Tools, and the files that they look for in the working directory and above.
PROJECT_FILES = {
    "uv": ("pyproject.toml", "uv.lock", "uv.toml", ".python-version"),
    "poetry": ("pyproject.toml", "poetry.lock"),
    "pdm": ("pyproject.toml", "pdm.lock"),
    "pixi": ("pixi.toml", "pyproject.toml", "pixi.lock"),
}
GIT_QUERIES = ("rev-parse", "describe", "log", "status", "diff", "Repo")
ACTIVATED = ("VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV", "ARES_PATH_PREPEND")
MAX_SCRIPT_BYTES = 1 << 20
MAX_NAMES_SHOWN = 4


def warn(listing: Listing, start: Path, submission: Mapping[str, Any]) -> None:
    job = _Job(listing, start, submission)
    _warn(
        "git cannot list the tracked files of {}; those that an ignore rule matches are left out",
        listing.unreadable_repositories,
    )
    _warn(
        "the upload lacks {}; list each in .aresignore: as !PATH to send it, or as PATH if the job does not need it",
        job.omitted_inputs(),
    )
    _warn("the job will not find {}; name it as env-file in ares.toml, or list it in .aresignore", job.omitted_dotenv())
    _warn(
        "these links will be broken in the job: {}; upload their targets, or link to absolute paths on the nodes",
        job.broken_links(),
    )
    _warn(
        "the command depends on files outside the upload: {}; upload a directory that contains them",
        job.outside_inputs(),
    )
    _warn(
        "these refer to the original directory, not to the job's copy: {}; use relative paths unless nodes share it",
        job.local_references(),
    )
    # An Executor has no command, and passes on sys.path.
    own = os.environ.get("PYTHONPATH", "") if "command" in submission and "PYTHONPATH" not in job.env else ""
    if any(map(listing.locate, own.split(":"))):
        _warn("the job will not get your {}; add it to env to import from the upload", ["PYTHONPATH"])
    if listing.repository and job.calls("git", GIT_QUERIES) and "ARES_GIT_COMMIT" not in job.words:
        _warn("the command queries git, but the job has no {}; read the commit from ARES_GIT_COMMIT", [".git"])


def _warn(template: str, subjects: Iterable[str | Path]) -> None:
    if names := sorted({repr(str(it)) for it in subjects}):
        more = f" and {len(names) - MAX_NAMES_SHOWN} more" if len(names) > MAX_NAMES_SHOWN else ""
        warnings.warn(template.format(", ".join(names[:MAX_NAMES_SHOWN]) + more), stacklevel=6)


def _read_script(file: Path) -> str:
    try:
        return file.read_text("utf-8") if file.is_file() and file.stat().st_size <= MAX_SCRIPT_BYTES else ""
    except (OSError, ValueError):
        return ""


class _Job:
    def __init__(self, listing: Listing, start: Path, submission: Mapping[str, Any]) -> None:
        self.listing, self.root, self.start = listing, listing.root, start
        self.env = submission.get("env", {})
        command = list(map(str, submission.get("command", [])))
        self.inputs = [*inputs(command, "script" in submission), *shell_inputs(command)]
        scripts = (_read_script(start / it) for it in self.inputs if it.endswith((".py", ".sh")))
        text = "\n".join([" ".join(command), submission.get("script", ""), *scripts])
        self.words = re.findall(r"[\w-]+", re.sub(r"(?m)^[ \t]*#.*", "", text))
        named = (*self.inputs, *str(self.env.get("PYTHONPATH", "")).split(":"), *self._project_files())
        # What the job reads by a relative path, and will not find.
        self.missing = [
            real
            for it in named
            if (real := real_path(start / it)) and advice_if_missing(listing, start.relative_to(self.root) / it)
        ]

    def calls(self, tool: str, verbs: tuple[str, ...]) -> bool:
        return any(first == tool and second in verbs for first, second in itertools.pairwise(self.words))

    def _project_files(self) -> Iterator[str]:
        """The files that the command's package manager reads, and the paths above them that they name."""
        top, above = self.listing.repository, (self.start, *self.start.parents)
        for tool, names in PROJECT_FILES.items():
            if not self.calls(tool, ("run", "sync", "install")):
                continue
            nearest = (next((it / name for it in above if os.path.isfile(it / name)), None) for name in names)
            files = [file for file in nearest if file]
            for file in files:
                if file.parent == files[0].parent or (top and file.is_relative_to(top)):
                    named = [it for it in re.split("[\"']", _read_script(file)) if it.split("/")[0] == ".."]
                    yield from (os.path.relpath(file.parent / it, self.start) for it in (file.name, *named))

    def omitted_inputs(self) -> Iterator[Path]:
        """Tracked files, parts of uploaded Python packages, and what the command reads."""
        for path in self.listing.omitted:
            is_module = path.suffix in (".py", ".so") or os.path.exists(path / "__init__.py")
            if (
                (path in self.listing.tracked and path.name != "__pycache__" and not is_dotenv(path))
                or (is_module and path.with_name("__init__.py") in self.listing.sizes)
                or any(it.is_relative_to(path) for it in self.missing)
            ):
                yield path.relative_to(self.root)

    def omitted_dotenv(self) -> Iterator[Path]:
        """Those that git tracks, or that python-dotenv would load."""
        for path in filter(is_dotenv, self.listing.omitted):
            if path in self.listing.tracked or (path.name == ".env" and self.start.is_relative_to(path.parent)):
                yield path.relative_to(self.root)

    def broken_links(self) -> Iterator[Path]:
        working = (link.relative_to(self.root) for link in self.listing.links if os.path.exists(link))
        return (link for link in working if advice_if_missing(self.listing, link))

    def outside_inputs(self) -> Iterator[str]:
        return (os.path.relpath(it, self.start) for it in self.missing if not it.is_relative_to(self.root))

    def local_references(self) -> Iterator[str | Path]:
        """Arguments, links and the names of variables. Values may be secret."""

        def is_local(path: str) -> bool:
            return bool(os.path.isabs(path) and (real := real_path(path)) and real.is_relative_to(self.root))

        yield from filter(is_local, self.inputs)
        yield from (link.relative_to(self.root) for link, target in self.listing.links.items() if is_local(target))
        for name, value in self.env.items():
            if name not in ACTIVATED and any(map(is_local, str(value).split(":"))):
                yield name
