"""What a job asks for, and how that becomes a submission."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

from ._fields import Fields

if TYPE_CHECKING:
    from ._job import Job

# A job to wait for. Alone it must succeed; otherwise {"job": job, "kind": "afterany"}.
Parent: TypeAlias = "Job | int | Mapping[str, Job | str | int]"

DURATIONS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
SIZES_MIB = {"m": 1, "g": 1 << 10, "t": 1 << 20}
NUMBER = r"\d+(?:\.\d+)?"


class Options(Fields, total=False):
    """What a job can ask for. Defaults come from ares.toml, or else are those of `ares submit`.

        gpus=2            GPUs in all; gpu_types=["h100", "a100"] names acceptable types, the best first
        gpus=0.25         a share of one GPU; gpu_mem="10GiB" sizes it by memory
        cores=8           for each process
        mem="16GiB"       for each process, which fails if it needs more
        time_limit="30m"  or "1h30m", seconds, or a timedelta
        env={"A": "b"}    its variables: it also gets those of yours that it is seen to read or ares.toml exports
        directory="/d"    where it starts, on its machine; by default in a fresh directory
        upload="."        runs in a copy of this directory, without what .gitignore and .aresignore exclude
        persist="out"     the only part of its own directory that the next attempt finds; by default all, False for none
        after=[job]       once these have succeeded; or [{"job": job, "kind": "afterany"}]
        ready="/health"   a server on $PORT; its clients have after=[{"job": job, "kind": "ready"}]
        inputs=[(job, "out")]  once that job has succeeded, with a copy of its file or directory; or "17:out", or
                          "17@now:out" as it is now, "17:out:ro" read-only, "17:%a.tar" and "20_%a:out" by task index
        name, tenant, partition, priority_class, retries, image, labels, hold, wait_for_nodes
        begin, deadline   a datetime; without a zone it is local time

    The others are the fields of a submission, which /docs of each replica describes.
    """

    time_limit: str | float | timedelta
    gpus: float
    gpu_mem: str
    partition: str
    cores: int
    mem: str
    begin: str | datetime
    deadline: str | datetime
    after: Sequence[Parent]
    inputs: Sequence[tuple[Job | int, str | os.PathLike[str]] | str | Mapping[str, Job | int | str]]
    array: range | Sequence[tuple[int, int]]
    directory: str | os.PathLike[str]
    stdout: str | os.PathLike[str]
    stderr: str | os.PathLike[str]
    upload: str | os.PathLike[str]
    persist: bool | str | os.PathLike[str]


class Changes(TypedDict, total=False):
    """What `Job.update` can change, written as in `Options`.

    A job that runs takes only the first ten. `labels` are set beside the others, and an empty value removes one.
    `after` replaces all jobs that it waits for.
    """

    time_limit: str | float | timedelta
    limit_ms: int
    limit_change_ms: int
    priority: int
    priority_class: str
    nice: int
    top: bool
    array_limit: int
    name: str
    labels: Mapping[str, str]
    gpus: int
    most_gpus: int
    gpus_per_node: int
    ranks_per_node: int
    gpu_types: Sequence[str]
    cores: int
    cores_per_rank: int
    mem: str
    mem_mib_per_rank: int
    constraint: str
    after: Sequence[Parent]
    nodes: int
    nodelist: Sequence[str]
    exclude: Sequence[str]
    partition: str
    partitions: Sequence[str]
    wait_for_nodes: bool
    topology: str
    mix_types: bool
    min_gpu_mem_mib: int
    min_bandwidth_mbps: int
    devices: Mapping[str, int]
    tenant: str
    reservation: str
    begin: str | datetime
    deadline: str | datetime
    kill_grace_ms: int
    checkpoint_signal: int
    stall_timeout_ms: int
    stall_startup_ms: int
    no_requeue: bool
    retries: int
    retry_initial_ms: int
    retry_max_ms: int
    retry_on: Sequence[int]
    mail_types: Sequence[str]
    mail_user: str


def moment(time: str | datetime | timedelta | None) -> str | None:
    """A timedelta means so long ago."""
    told: str | None = _plain(datetime.now(timezone.utc) - time if isinstance(time, timedelta) else time)
    return told


def is_boolean_word(value: object) -> bool:
    """Whether a string in place of a directory is a boolean that was quoted by mistake."""
    return isinstance(value, str) and value.lower() in ("true", "false")


def fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options as JSON. The cluster judges them."""
    found = {name: value for name, value in options.items() if value is not None}
    if isinstance(gpus := found.get("gpus"), float) and 0 < gpus < 1 and "gpu_share" not in found:
        found["gpu_share"] = found.pop("gpus")
    if isinstance(indexes := found.get("array"), range):
        if not indexes:
            raise ValueError(f"array={indexes!r}: expected at least one index")
        found["array"] = [(indexes[0], indexes[-1])] if indexes.step == 1 else [(it, it) for it in sorted(indexes)]
    for name, (field, read) in SHORT.items():
        if name in found:
            if field in found:
                raise ValueError(f"{name} beside {field}: name either")
            found[field] = read(found.pop(name))
    if "after" in found:
        is_list = isinstance(found["after"], Iterable) and not isinstance(found["after"], Mapping | str)
        found["after"] = [_parent(it) for it in (found["after"] if is_list else [found["after"]])]
    if "inputs" in found:
        found["inputs"] = [job_input(it) for it in found["inputs"]]
    if is_boolean_word(word := found.get("persist")):
        raise ValueError(f'persist={word!r}: write {str(word).title()} without quotes, or "./{word}" for a directory')
    if is_boolean_word(word := found.get("upload")):
        raise ValueError(f'upload={word!r}: write "." for this directory, None for no upload, or "./{word}"')
    if isinstance(persist := found.get("persist"), bool):
        found["persist"] = "." if persist else ""
    elif persist is not None:
        found["persist"] = os.fspath(persist)
    for name in ("directory", "stdout", "stderr", "upload"):
        if name in found:
            found[name] = os.path.abspath(found[name])
    return {name: _plain(value) for name, value in found.items()}


def _parent(parent: Any) -> dict[str, Any]:
    found = dict(parent) if isinstance(parent, Mapping) else {"job": parent, "kind": "afterok"}
    id = getattr(found.get("job"), "id", found.get("job"))
    if not isinstance(id, int):
        raise TypeError(f'after has {parent!r}: expected a Job, its id, or such as {{"job": 17, "kind": "afterany"}}')
    return {**found, "job": id}


def job_input(given: Any) -> dict[str, Any]:
    match given:
        case str() if parts := re.fullmatch(r"([0-9]+)(_%a)?(@now)?:(.+?)(:ro)?", given):
            switches = {"same_index": parts[2], "now": parts[3], "read_only": parts[5]}
            return {"job": int(parts[1]), "path": parts[4], **{name: True for name, it in switches.items() if it}}
        case (job, path) | {"job": job, "path": path} if isinstance(id := getattr(job, "id", job), int):
            return {**(given if isinstance(given, Mapping) else {}), "job": id, "path": path}
    raise ValueError(f'inputs has {given!r}: expected a list of (job, path) or "ID:PATH"')


def _plain(value: Any) -> Any:
    if isinstance(value, datetime):
        return value.astimezone().isoformat()
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return {name: _plain(inner) for name, inner in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [_plain(inner) for inner in value]
    return value


def duration_ms(duration: str | float | timedelta, name: str = "time_limit") -> int:
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    if not isinstance(duration, str):
        # Rounded up, since 0 is no limit at all.
        return math.ceil(duration * 1000)
    part = rf"({NUMBER})\s*(ms|[dhms])\s*"
    if not re.fullmatch(f"(?:{part})+", duration.lstrip()):
        raise ValueError(f"{name}={duration!r}: expected a duration with units, such as 90s, 30m, 1h30m or 2d")
    return math.ceil(sum(float(number) * DURATIONS_MS[unit] for number, unit in re.findall(part, duration)))


def _mib(size: object) -> int:
    found = re.fullmatch(rf"\s*({NUMBER})\s*([mgt])(?:i?b)?\s*", str(size).lower())
    if not found:
        raise ValueError(f"mem={size!r}: expected a size with a unit, such as 500MiB or 16GiB")
    return math.ceil(float(found[1]) * SIZES_MIB[found[2]])


# Options with the names of `ares submit`: the field of each, and how its value is read.
SHORT: dict[str, tuple[str, Any]] = {
    "time_limit": ("limit_ms", duration_ms),
    "cores": ("cores_per_rank", _plain),
    "mem": ("mem_mib_per_rank", _mib),
    "gpu_mem": ("gpu_mem_mib", _mib),
    "partition": ("partitions", lambda names: names.split(",") if isinstance(names, str) else names),
}
