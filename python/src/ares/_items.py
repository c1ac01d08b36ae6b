"""Describes the arguments of a map's calls as the items of its array, which are the parameters in its table."""

from __future__ import annotations

import contextlib
import inspect
import json
import math
from collections.abc import Callable, Mapping, Sequence

from ._cells import MAX_CELLS, cells_of, has_named_members

Item = dict[str, bool | int | float | str]


def describe_calls(function: Callable[..., object], calls: Sequence[Sequence[object]]) -> list[Item]:
    """Items are shown like a command, so they omit text that all calls share, as they would share a token."""
    names = _parameter_names(function)
    items = [_describe_call(names, args) for args in calls]
    texts = {name: it for item in items[:1] for name, it in item.items() if isinstance(it, str)}
    shared = {name for name, text in texts.items() if all(item.get(name) == text for item in items)}
    return [{name: it for name, it in item.items() if name not in shared} for item in items]


def fit_items(items: Mapping[int, Item], room: int) -> list[Item] | None:
    """The field `items` of an array whose tasks have these indexes. None if it needs more than `room` bytes."""
    if not any(items.values()):
        return None
    listed = [items.get(index, {}) for index in range(max(items) + 1)]
    return listed if len(json.dumps(listed, separators=(",", ":"))) <= room else None


def _parameter_names(function: Callable[..., object]) -> list[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return []
    return [it.name for it in parameters if it.kind in (it.POSITIONAL_ONLY, it.POSITIONAL_OR_KEYWORD)]


def _describe_call(names: Sequence[str], args: Sequence[object]) -> Item:
    item: Item = {}
    for nth, value in enumerate(args[:MAX_CELLS]):
        name = names[nth] if nth < len(names) else f"arg{nth}"
        # An object's attributes can run any code, and a table is no reason to fail a call.
        with contextlib.suppress(Exception):
            item |= cells_of("" if len(args) == 1 and has_named_members(value) else name, value)
    kept = list(item.items())[:MAX_CELLS]
    return {name: it if isinstance(it, str) or math.isfinite(it) else str(it) for name, it in kept}
