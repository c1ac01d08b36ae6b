"""Turns an argument or a returned value into cells of a sweep's table.

This module travels in jobs, with the runner.
"""

from __future__ import annotations

from ._secrets import is_secret

MAX_CELLS = 40
MAX_CELL_CHARS = 80
MAX_DEPTH = 3
# A longer list is data, not a setting or a score.
MAX_LISTED = 8


def cells_of(name: str, value: object, depth: int = 0) -> dict[str, bool | int | float | str]:
    """Numbers, and texts other than secrets. The `repr` of other objects may be slow, huge or secret."""
    if getattr(value, "ndim", None) == 0 and hasattr(value, "item"):
        # A number of NumPy or PyTorch.
        value = value.item()
    if isinstance(value, bool):
        return {name: value}
    if isinstance(value, int):
        return {name: int(value)} if value.bit_length() < 64 else {}
    if isinstance(value, float):
        return {name: float(value)}
    if isinstance(value, str) or hasattr(value, "__fspath__"):
        return {} if any(is_secret(part, str(value)) for part in name.split(".")) else {name: _shorten(str(value))}
    cells: dict[str, bool | int | float | str] = {}
    if depth < MAX_DEPTH:
        for key, member in _members_of(value):
            cells |= cells_of(_shorten(f"{name}.{key}" if name else key), member, depth + 1)
    return dict(list(cells.items())[:MAX_CELLS])


def _members_of(value: object) -> list[tuple[str, object]]:
    if isinstance(value, dict):
        first = zip(value.items(), range(MAX_CELLS), strict=False)
        return [(key, member) for (key, member), _ in first if isinstance(key, str)]
    if names := getattr(type(value), "__dataclass_fields__", None) or getattr(type(value), "_fields", None):
        return [(name, getattr(value, name, None)) for name in list(names)[:MAX_CELLS]]
    if isinstance(value, list | tuple) and len(value) <= MAX_LISTED:
        return [(str(nth), member) for nth, member in enumerate(value)]
    return []


def has_named_members(value: object) -> bool:
    """Such a value's cells need no prefix."""
    return isinstance(value, dict) or hasattr(type(value), "__dataclass_fields__") or hasattr(type(value), "_fields")


def _shorten(text: str) -> str:
    """Keeps the end too, where paths differ. An item becomes an argument of a process, so it must have no NUL."""
    if len(text) > MAX_CELL_CHARS:
        text = f"{text[: MAX_CELL_CHARS // 2 - 3]}...{text[-MAX_CELL_CHARS // 2 :]}"
    return "".join(letter if letter.isprintable() else " " for letter in text)
