"""Reads a project's defaults from the nearest `ares.toml`, as `ares submit` does."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from . import _env_file, _environment, _job_file, _options, _text

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

FILE_NAME = "ares.toml"
MAX_FILE_BYTES = 16 << 20
GPU_COUNTS = {"gpus", "gpus_per_node", "gpus_per_rank"}
GPU_SHARES = {"gpu_share", "gpu_mem", "gpu_mem_mib"}
# An option on one side overrides the defaults on the other.
ALTERNATIVES = (
    ({"gpus"}, {"nodes", "gpus_per_node", "gpus_per_rank"}),
    ({"gpus_per_node"}, {"gpus_per_rank"}),
    (GPU_SHARES, GPU_COUNTS),
    ({"gpu_share"}, {"gpu_mem", "gpu_mem_mib"}),
    ({"priority"}, {"priority_class"}),
    ({"anywhere"}, {"clusters", "region"}),
    ({"directory"}, {"upload"}),
    ({"rank_variables"}, {"auto_rank_variables"}),
)


@dataclass
class Project:
    defaults: dict[str, Any] = field(default_factory=dict)
    starts_here: bool = False
    # The caller's variables that `export` selects.
    exported: dict[str, str] = field(default_factory=dict)
    exports_none: bool = False
    env_files: list[Path] = field(default_factory=list)

    def apply(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """The options on top of the defaults, without the exported variables. `None` removes a default."""
        overridden = {name for short, (name, _) in _options.SHORT.items() if short in options}
        given = {name for name, value in options.items() if value is not None}
        for left, right in ALTERNATIVES:
            overridden |= (right if given & left else set()) | (left if given & right else set())
        # A relative directory is one within the upload.
        if "directory" in given and not os.path.isabs(options["directory"]):
            overridden.discard("upload")
        merged = {name: value for name, value in self.defaults.items() if name not in overridden} | dict(options)
        # Files in a shared directory persist anyway, and a job cannot take its own to a partner cluster.
        is_shared = "upload" in self.defaults and not merged.get("upload")
        is_lent = given & {"anywhere", "clusters", "region"}
        if merged.get("persist") and "persist" not in given and (is_shared or is_lent):
            merged.pop("persist", None)
        if self.defaults.get("gpus") and not merged.keys() & (GPU_COUNTS | GPU_SHARES):
            raise ValueError(
                f"nodes overrides gpus in {FILE_NAME}, so the job would get no GPUs: add gpus_per_node, as 0 for none"
            )
        for name in {"env", "labels"} & given & self.defaults.keys():
            merged[name] = {**self.defaults[name], **options[name]}
        if self.starts_here and not merged.get("upload") and not merged.get("inputs"):
            merged.setdefault("directory", current_directory())
        for name in {"stdout", "stderr"} & self.defaults.keys() - options.keys():
            merged[name] = _job_file.path(merged[name], Path(merged.get("directory") or "."))
        return merged

    def export(self, options: dict[str, Any], *, has_own_python: bool = False) -> dict[str, Any]:
        """Adds the caller's variables.

        `has_own_python`: the job names its interpreter, so it needs the activated environment only if that is exported.
        """
        env, exported = options.get("env") or {}, dict(self.exported)
        gets_own_tools = not (self.exports_none or has_own_python or options.get("image") or "PATH" in env)
        if gets_own_tools:
            exported |= _environment.home_directories()
        # An editable installation in the activated environment would import the original instead of the upload.
        is_passed_on = gets_own_tools and not _leaves_environment_behind(options)
        is_activated = is_passed_on or exported.keys() & _environment.ROOTS
        if is_activated and not env.keys() & _environment.ROOTS:
            exported |= _environment.activated()
        return _environment.with_exported(options, exported)


def _leaves_environment_behind(options: Mapping[str, Any]) -> bool:
    """A child's copy of its parent's directory lacks an environment that lies there."""
    if parent := options.get("parent"):
        return any(Path(os.environ.get(name, "")).is_relative_to(parent["root"]) for name in _environment.ROOTS)
    return bool(options.get("upload"))


def find() -> Project:
    """The project of the current directory, which is empty without a file. One that others control is refused."""
    try:
        here = current_directory()
    except FileNotFoundError:
        return Project()
    for path in (it / FILE_NAME for it in (here, *here.parents) if os.path.isfile(it / FILE_NAME)):
        if path.lstat().st_uid == os.geteuid():
            # Check the open file as well: the path may be a link, or have been replaced.
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                status = os.fstat(file.fileno())
                if status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWOTH:
                    try:
                        return _parse(_read(file), path.parent)
                    except ValueError as error:
                        raise ValueError(f"{path}: {error}") from None
        raise ValueError(f"{path} must be owned by you and not be world-writable: Cluster(project=False) ignores it")
    return Project()


def current_directory() -> Path:
    """Prefers the shell's name for it, since the nodes may know shared storage only by that link."""
    real, named = Path.cwd(), Path(os.environ.get("PWD", ""))
    return named if named.is_absolute() and named.resolve() == real else real


def _read(file: BinaryIO) -> str:
    data = file.read(MAX_FILE_BYTES + 1)
    if len(data) > MAX_FILE_BYTES:
        raise ValueError(f"larger than {MAX_FILE_BYTES >> 20} MiB")
    return _text.decode(data)


def _parse(text: str, root: Path) -> Project:
    project = Project()
    env: dict[str, str] = {}
    # Floats stay as written, as on the command line: 1e-4 in a variable does not become 0.0001.
    for key, value in tomllib.loads(text, parse_float=lambda number: number.replace("_", "")).items():
        try:
            match key.replace("-", "_"):
                case "command" | "script":
                    # The caller always gives a command.
                    pass
                case "start":
                    if value not in ("here", "fresh"):
                        raise ValueError('expected "here" or "fresh"')
                    project.starts_here = (os.environ.get("ARES_START") or value) == "here"
                case "export":
                    project.exported = _environment.exported(_job_file.names(value))
                    project.exports_none = "none" in map(str.lower, _job_file.names(value))
                case "env_file":
                    for name in _job_file.texts(value):
                        _read_env_file(_job_file.path(name, root), env)
                        project.env_files.append(Path(_job_file.path(name, root)).resolve())
                case name:
                    project.defaults |= _job_file.translate(name, value, root)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
    if env:
        project.defaults["env"] = env | project.defaults.get("env", {})
    return project


def _read_env_file(path: str, env: dict[str, str]) -> None:
    try:
        with open(path, "rb") as file:
            _env_file.parse(_read(file), env)
    except ValueError as error:
        raise ValueError(f"{path}, {error}") from None
