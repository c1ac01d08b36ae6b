"""Translates the keys of a job file, which follow the command line, into the fields of a submission."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import _options

UNLIMITED_LEASE_MS = 3_155_760_000_000
_OFF = ("off", "unlimited", "0", 0)
# The nodes run Linux, whatever the client does.
SIGNALS = {"HUP": 1, "INT": 2, "QUIT": 3, "USR1": 10, "USR2": 12, "ALRM": 14, "TERM": 15, "CONT": 18, "URG": 23}


def translate(key: str, value: Any, root: Path) -> dict[str, Any]:
    """The fields for one key. Relative paths start at `root`."""
    match key:
        case "gpus":
            return _gpus(text(value))
        case "rank_variables":
            return _rank_variables(value)
        case "chdir":
            return {"directory": path(value, root)}
        case "upload" | "persist" if _options.is_boolean_word(value):
            raise ValueError(f'write {key} = {value.lower()} without quotes, or "./{value}" for a directory')
        case "upload":
            return {"upload": path("." if value is True else value, root)} if value else {}
        case "persist":
            return {"persist": value if isinstance(value, bool) else text(value)}
        case "mount":
            return {"mounts": [_mount(it, root) for it in texts(value)]}
    if key not in FIELDS:
        raise ValueError("unknown key, or one that only the command line supports")
    field, parse = FIELDS[key]
    return {field: parse(value)}


def text(value: Any) -> str:
    if not isinstance(value, str | int | float):
        raise ValueError("expected a single value")
    return str(value).lower() if isinstance(value, bool) else str(value)


def texts(value: Any) -> list[str]:
    return [text(it) for it in (value if isinstance(value, list) else [value])]


def names(value: Any) -> list[str]:
    return [name.strip() for it in texts(value) for name in it.split(",") if name.strip()]


def path(value: Any, root: Path) -> str:
    return str(root / os.path.expanduser(text(value)))


def _pairs(value: Any) -> dict[str, str]:
    if isinstance(value, dict):
        return {name: text(it) for name, it in value.items()}
    if not all("=" in it for it in texts(value)):
        raise ValueError("expected NAME=VALUE")
    return dict(it.split("=", 1) for it in texts(value))


def _env(value: Any) -> dict[str, str]:
    if isinstance(value, dict):
        return _pairs(value)
    return _pairs([f"{it}={os.environ[it]}" if it in os.environ else it for it in texts(value)])


def _match(pattern: str, value: Any, example: str) -> re.Match[str]:
    found = re.fullmatch(pattern, text(value), re.IGNORECASE)
    if not found:
        raise ValueError(f"expected a value such as {example}")
    return found


def _integer(value: Any) -> int:
    return int(_match(r"-?\d+", value, "2")[0])


def _boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("expected true or false, without quotes")
    return value


def _ms_with_unit(value: object) -> int:
    if str(value).isdigit() and int(str(value)):
        raise ValueError("a unit is required, as in 10m")
    return _ms(value)


def _ms(value: Any) -> int:
    given = text(value)
    if clock := re.fullmatch(r"(?:(\d+)-|(?=.*:.*:))(\d+)(?::(\d+))?(?::(\d+))?", given):
        given = "{}d{}h{}m{}s".format(*clock.groups("0"))
    given = re.sub(r"(?<=[wdhms])(?:eek|ay|our|r|inute|in|econd|ec)s?", "", given)
    given = re.sub(r"(?<!\d)(\d+)\s*w", lambda weeks: f"{7 * int(weeks[1])}d", given)
    return _options.duration_ms(int(given) if given.isdigit() else given)


def _mib(value: Any) -> int:
    return int(value) if text(value).isdigit() else _options._mib(value)


def _mbps(value: Any) -> int:
    rate = _match(rf"({_options.NUMBER})\s*(?:(gb/s)|mb/s)?", value, "100GB/s")
    return round(float(rate[1]) * (1000 if rate[2] else 1))


def _signal(value: Any) -> int:
    name = _match(rf"(?:B:)?(?:SIG)?(\d+|{'|'.join(SIGNALS)})", value, "USR1 or 10")[1]
    return SIGNALS.get(name.upper()) or int(name)


def _warning(value: Any) -> dict[str, int]:
    name, _, before = text(value).partition("@")
    batch = {"batch": True} if name.startswith("B:") else {}
    return {"signal": _signal(name), "before_ms": _ms(before or "1m"), **batch}


def _rank_variables(value: Any) -> dict[str, bool]:
    choice = _match("(on)|off|(auto)", value, "on, off or auto")
    return {"auto_rank_variables": True} if choice[2] else {"rank_variables": bool(choice[1])}


def _gpus(value: str) -> dict[str, Any]:
    choices = [it.strip().rpartition(":") for it in value.removeprefix("gpu:").split("|")]
    counts = {float(count) if re.fullmatch(r"0?\.\d+", count) else _integer(count) for _, _, count in choices}
    types = [name for name, _, _ in choices if name]
    if len(counts) > 1:
        raise ValueError("all GPU types must have the same count")
    return {"gpus": counts.pop(), **({"gpu_types": types} if types else {})}


def _mount(value: str, root: Path) -> dict[str, Any]:
    mount = _match(r"([^:]+)(?::(/[^:]*))?(?::(ro|rw))?", value, "/data:/d:ro")
    source = path(mount[1], root)
    return {"source": source, "target": mount[2] or source, "read_only": mount[3] == "ro"}


def _amounts(value: Any, parse: Callable[[str], int], default: str) -> dict[str, int]:
    return {name: parse(amount or default) for name, _, amount in (it.partition(":") for it in names(value))}


def _mail_types(value: Any) -> list[str]:
    given = {it.upper() for it in names(value)}
    if "ALL" in given:
        given |= {"BEGIN", "END", "FAIL"}
    return [] if "NONE" in given else sorted(given - {"ALL"})


def _same(parse: Callable[[Any], Any], *keys: str, suffix: str = "") -> dict[str, tuple[str, Callable[[Any], Any]]]:
    return {key: (key + suffix, parse) for key in keys}


# The field and the parser for each key.
FIELDS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    **_same(text, "name", "gpu_ids", "topology", "constraint", "priority_class", "tenant", "reservation"),
    **_same(text, "mail_user", "stdout", "stderr", "workdir", "region", "begin", "deadline", "signal_scope"),
    **_same(text, "stall_pattern", "stall_file", "ready"),
    **_same(_integer, "nodes", "gpus_per_node", "ranks_per_node", "priority", "nice", "retries"),
    **_same(_boolean, "mix_types", "hold", "anywhere", "no_requeue", "wait_for_nodes"),
    **_same(names, "nodelist", "exclude"),
    **_same(_ms, "kill_grace", "retry_initial", "retry_max", "return_after", suffix="_ms"),
    "checkpoint_signal": ("checkpoint_signal", _signal),
    "cluster": ("clusters", names),
    "cores": ("cores_per_rank", _integer),
    "data": ("data_mib", lambda value: _amounts(value, _mib, "")),
    "device": ("devices", lambda value: _amounts(value, _integer, "1")),
    "env": ("env", _env),
    "gpu_mem": ("gpu_mem_mib", _options._mib),
    "gpu_type": ("gpu_types", names),
    "image": ("image", lambda value: text(value).removeprefix("docker://")),
    "input": ("inputs", lambda value: [_options.job_input(it) for it in texts(value)]),
    "label": ("labels", _pairs),
    "lease_ttl": ("lease_ttl_ms", lambda value: UNLIMITED_LEASE_MS if value == "unlimited" else _ms(value)),
    "stall_timeout": ("stall_timeout_ms", lambda value: UNLIMITED_LEASE_MS if value in _OFF else _ms_with_unit(value)),
    "stall_startup": ("stall_startup_ms", _ms_with_unit),
    "mail_type": ("mail_types", _mail_types),
    "partition": ("partitions", names),
    "max_price": ("max_price", lambda value: float(text(value))),
    "mem": ("mem_mib_per_rank", _mib),
    "min_bandwidth": ("min_bandwidth_mbps", _mbps),
    "min_gpu_mem": ("min_gpu_mem_mib", _options._mib),
    "output": ("stdout", text),
    "retry_on": ("retry_on", lambda value: [_integer(it) for it in names(value)]),
    "signal": ("warning", _warning),
    "time_limit": ("limit_ms", _ms_with_unit),
}
