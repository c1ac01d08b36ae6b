"""Parses dotenv files like `ares submit --env-file`. Errors never quote the file, since it may hold secrets."""

from __future__ import annotations

import os
import re

ENTRY = re.compile(
    r"""(?:export[ \t]+)? (?P<name>[A-Za-z0-9_.-]+) [^\S\n]* = [^\S\n]*
    (?: '(?P<single>[^']*)' [^\S\n]* (?:\#.*)?
      | "(?P<double>(?:[^"\\]|\\[\s\S])*)" [^\S\n]* (?:\#.*)?
      | (?![^\S\n]|['"\u201c\u2018\u201e]) (?P<bare>.*?) (?:(?<=[ \t])\#.*)?
    )$""",
    re.VERBOSE | re.MULTILINE,
)
SKIPPED = re.compile(r"(?:[\s\ufeff]|#.*)*")
TOKEN = r"\$\{(?P<name>[^:}]*)(?P<end>:-|\})?|[^$\\}]+|[\s\S]"
QUOTED_TOKEN = rf'\\(?P<escaped>[n"\\$])|\\\}}|{TOKEN}'
# Of all references in a file together, since each line can double a value.
MAX_EXPANSION = 1 << 20


def parse(text: str, env: dict[str, str]) -> None:
    """Adds the file's variables to `env`."""
    at = expanded = 0

    def error(cause: str) -> ValueError:
        line = 1 + text.count("\n", 0, at)
        return ValueError(f"line {line}: {cause}")

    def look_up(name: str, is_optional: bool) -> str:
        nonlocal expanded
        value = env.get(name, os.environ.get(name, "" if is_optional else None))
        if value is None:
            shown = name if re.fullmatch(r"\w+", name, re.ASCII) else "..."
            raise error(f"${{{shown}}} must name a variable that is set; use single quotes for literal text")
        expanded += len(value)
        if expanded > MAX_EXPANSION:
            raise error(f"variables expand to more than {MAX_EXPANSION >> 20} MiB")
        return value

    def expand(raw: str, token: str) -> str:
        parts: list[str] = []
        # For each open `${NAME:-`, the number of parts to keep if its default is unused.
        defaults: list[int | None] = []
        for match in re.finditer(token, raw):
            if match["name"] is not None:
                has_default, is_unused = match["end"] == ":-", bool(defaults and defaults[-1])
                parts.append(look_up(match["name"] if match["end"] else "", has_default or is_unused))
                if has_default:
                    defaults.append(len(parts) if is_unused or parts[-1] else None)
            elif match[0] == "}" and defaults:
                del parts[defaults.pop() or len(parts) :]
            else:
                parts.append(match["escaped"].replace("n", "\n") if match.lastgroup == "escaped" else match[0])
        if defaults:
            raise error("missing closing brace")
        return "".join(parts)

    while (skipped := SKIPPED.match(text, at)) and (at := skipped.end()) < len(text):
        entry = ENTRY.match(text, at)
        if not entry:
            raise error("expected NAME=VALUE, with any quotes straight and closed")
        if entry["single"] is not None:
            env[entry["name"]] = entry["single"]
        elif entry["double"] is not None:
            env[entry["name"]] = expand(entry["double"], QUOTED_TOKEN)
        else:
            env[entry["name"]] = expand(entry["bare"].strip(), TOKEN)
        at = entry.end()
