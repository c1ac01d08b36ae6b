"""Finds what works in the directory but will not in its upload, as `ares submit --upload` does.

A submission is refused if its command shows that the job needs something that it will lack. What is only a guess from
the directory's contents is a warning.
"""

from __future__ import annotations

import itertools
import os
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ._environment import ACTIVATED
from ._listing import Listing, is_dotenv, real_path
from ._named_files import advice_if_missing, inputs, is_supplied, shell_inputs

# Tools, and the files that they look for in the working directory and above.
PROJECT_FILES = {
    "uv": ("pyproject.toml", "uv.lock", "uv.toml", ".python-version"),
    "poetry": ("pyproject.toml", "poetry.lock"),
    "pdm": ("pyproject.toml", "pdm.lock"),
    "pixi": ("pixi.toml", "pyproject.toml", "pixi.lock"),
}
GIT_QUERIES = ("rev-parse", "describe", "log", "status", "diff", "Repo")
DOTENV_READERS = {"dotenv", "load_dotenv", "dotenv_values"}
MAX_SCRIPT_BYTES = 1 << 20
MAX_NAMES_SHOWN = 4


def check(listing: Listing, start: Path, submission: Mapping[str, Any]) -> None:
    job = _Job(listing, start, submission)
    _refuse(
        "the command needs what the upload leaves out: {}; "
        "list each in .aresignore: as !PATH to send it, or as PATH if the job does not read it",
        job.omitted_needs(),
    )
    _refuse(
        "the command's package manager reads files outside the upload: {}; "
        "upload a directory that contains them, or copy them into it",
        job.outside(job.project_files),
    )
    if DOTENV_READERS.intersection(job.words):
        _refuse(
            "the command loads variables with dotenv, and the upload leaves out {}; "
            "name it as env-file in ares.toml, or list it in .aresignore if the job does not need it",
            job.omitted_dotenv(),
        )
    _warn(
        "git cannot list the tracked files of {}; those that an ignore rule matches are left out",
        listing.unreadable_repositories,
    )
    _warn(
        "the upload lacks {}; list each in .aresignore: as !PATH to send it, or as PATH if the job does not need it",
        job.omitted_inputs(),
    )
    _warn(
        "the upload leaves out these keys and logins: {}; "
        "list each in .aresignore: as !PATH to send it, or as PATH if the job does not need it",
        (it.relative_to(listing.root) for it in listing.credentials),
    )
    _warn("the job will not find {}; name it as env-file in ares.toml, or list it in .aresignore", job.omitted_dotenv())
    _warn(
        "these links will be broken in the job: {}; upload their targets, or link to absolute paths on the nodes",
        job.broken_links(),
    )
    _warn(
        "the command depends on files outside the upload: {}; upload a directory that contains them",
        job.outside(job.possible_inputs),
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


def _refuse(template: str, subjects: Iterable[str | Path]) -> None:
    if names := _names(subjects):
        raise ValueError(template.format(names))


def _warn(template: str, subjects: Iterable[str | Path]) -> None:
    if names := _names(subjects):
        warnings.warn(template.format(names), stacklevel=6)


def _names(subjects: Iterable[str | Path]) -> str:
    names = sorted({repr(str(it)) for it in subjects})
    more = f" and {len(names) - MAX_NAMES_SHOWN} more" if len(names) > MAX_NAMES_SHOWN else ""
    return ", ".join(names[:MAX_NAMES_SHOWN]) + more


def _read_script(file: Path) -> str:
    try:
        return file.read_text("utf-8") if file.is_file() and file.stat().st_size <= MAX_SCRIPT_BYTES else ""
    except (OSError, ValueError):
        return ""


class _Job:
    def __init__(self, listing: Listing, start: Path, submission: Mapping[str, Any]) -> None:
        self.listing, self.root, self.start = listing, listing.root, start
        self.submission, self.env = submission, submission.get("env", {})
        command = list(map(str, submission.get("command", [])))
        self.inputs = [*inputs(command, "script" in submission), *shell_inputs(command)]
        scripts = (_read_script(start / it) for it in self.inputs if it.endswith((".py", ".sh")))
        text = "\n".join([" ".join(command), submission.get("script", ""), *scripts])
        self.words = re.findall(r"[\w-]+", re.sub(r"(?m)^[ \t]*#.*", "", text))
        self.search_path = str(self.env.get("PYTHONPATH", "")).split(":")
        self.named_paths = [*self.inputs, *self.search_path]
        self.project_files = list(self._project_files())
        self.possible_inputs = list(self.named_paths)
        for file in self.project_files:
            named = [it for it in re.split("[\"']", _read_script(start / file)) if it.split("/")[0] == ".."]
            self.possible_inputs += [os.path.join(os.path.dirname(file), it) for it in named]

    def missing(self, paths: Iterable[str]) -> list[Path]:
        """The real paths of those that exist here, and that the job will not find."""
        start = self.start.relative_to(self.root)
        return [
            real
            for it in paths
            if (real := real_path(self.start / it))
            and advice_if_missing(self.listing, start / it)
            and not is_supplied(start, self.submission, it)
        ]

    def calls(self, tool: str, verbs: tuple[str, ...]) -> bool:
        return any(first == tool and second in verbs for first, second in itertools.pairwise(self.words))

    def _project_files(self) -> Iterator[str]:
        """The files that the command's package manager reads."""
        top, above = self.listing.repository, (self.start, *self.start.parents)
        for tool, names in PROJECT_FILES.items():
            if not self.calls(tool, ("run", "sync", "install")):
                continue
            nearest = (next((it / name for it in above if os.path.isfile(it / name)), None) for name in names)
            files = [file for file in nearest if file]
            for file in files:
                if file.parent == files[0].parent or (top and file.is_relative_to(top)):
                    yield os.path.relpath(file, self.start)

    def omitted_needs(self) -> Iterator[Path]:
        """A directory that the command names may be for its output, so that is only warned about."""
        if missing := self.missing([*self.project_files, *filter(None, self.search_path)]):
            for path in self.listing.omitted:
                if (real := real_path(path)) and any(it.is_relative_to(real) for it in missing):
                    yield path.relative_to(self.root)

    def omitted_inputs(self) -> Iterator[Path]:
        """Tracked files, parts of uploaded Python packages, and what the command reads."""
        missing = self.missing(self.possible_inputs)
        for path in set(self.listing.omitted) - self.listing.credentials:
            is_module = path.suffix in (".py", ".so") or os.path.exists(path / "__init__.py")
            if (
                (path in self.listing.tracked and path.name != "__pycache__" and not is_dotenv(path))
                or (is_module and path.with_name("__init__.py") in self.listing.sizes)
                or any(it.is_relative_to(path) for it in missing)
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

    def outside(self, paths: Iterable[str]) -> Iterator[str]:
        """Those of the paths that lie outside the upload."""
        return (os.path.relpath(it, self.start) for it in self.missing(paths) if not it.is_relative_to(self.root))

    def local_references(self) -> Iterator[str | Path]:
        """Arguments, links and the names of variables. Values may be secret."""

        def is_local(path: str) -> bool:
            return bool(os.path.isabs(path) and (real := real_path(path)) and real.is_relative_to(self.root))

        yield from filter(is_local, self.inputs)
        yield from (link.relative_to(self.root) for link, target in self.listing.links.items() if is_local(target))
        for name, value in self.env.items():
            if name not in ACTIVATED and any(map(is_local, str(value).split(":"))):
                yield name
