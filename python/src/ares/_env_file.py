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
REFERENCE = r"\$\{([^}]*\})?"
# Of all references in a file together, since each line can double a value.
MAX_EXPANSION = 1 << 20


def parse(text: str, env: dict[str, str]) -> None:
    """Adds the file's variables to `env`."""
    at = expanded = 0

    def error(cause: str) -> ValueError:
        line = 1 + text.count("\n", 0, at)
        return ValueError(f"line {line}: {cause}")

    def expand(match: re.Match[str]) -> str:
        nonlocal expanded
        if match[0].startswith("\\"):
            return match[0][1].replace("n", "\n")
        name = (match[1] or "")[:-1]
        value = env.get(name, os.environ.get(name))
        if value is None:
            shown = name if re.fullmatch(r"\w+", name, re.ASCII) else "..."
            raise error(f"${{{shown}}} must name a variable that is set; use single quotes for literal text")
        expanded += len(value)
        if expanded > MAX_EXPANSION:
            raise error(f"variables expand to more than {MAX_EXPANSION >> 20} MiB")
        return value

    while (skipped := SKIPPED.match(text, at)) and (at := skipped.end()) < len(text):
        entry = ENTRY.match(text, at)
        if not entry:
            raise error("expected NAME=VALUE, with any quotes straight and closed")
        if entry["single"] is not None:
            env[entry["name"]] = entry["single"]
        elif entry["double"] is not None:
            env[entry["name"]] = re.sub(rf'{REFERENCE}|\\[n"\\$]', expand, entry["double"])
        else:
            env[entry["name"]] = re.sub(REFERENCE, expand, entry["bare"].strip())
        at = entry.end()
