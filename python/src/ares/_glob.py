"""Translates the patterns of ignore files into regular expressions."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator

MAX_ALTERNATIVES = 1024
ANY_DIRECTORIES, ANY_CHARACTERS, NOTHING = "(?:[^/]*/)*?", "[^/]*?", "(?!)"
TOKEN = re.compile(r"(?<![^/])\*{2,}(?:/|$)|\*+|\[(?:[!^]|(?![!^]))(?:\]|(?!\]))(?:\[:\w+:\]|\\.|[^\]\\])*\]|\\.|.")
CLASS_MEMBER = re.compile(r"\[:(\w+):\]|\\?(.)(?:-\\?(.))?")
NAMED_CLASSES = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r" \t-\r",
    "upper": "A-Z",
    "xdigit": "0-9A-Fa-f",
}


def translate(pattern: str, is_aresignore: bool) -> str:
    """Matches relative paths, with a slash after directories.

    Unlike git, .aresignore expands braces and raises ValueError for a malformed pattern.
    """
    tokens = [_regex(match, is_aresignore) for match in TOKEN.finditer(pattern.removeprefix("/").removesuffix("/"))]
    tokens = [ANY_DIRECTORIES] * ("/" not in pattern[:-1]) + tokens
    groups = itertools.count()
    alternatives = "|".join(_join(it, groups) for it in (_expand_braces(tokens) if is_aresignore else [tokens]))
    return f"(?:{alternatives})(?<!/)/" + "?" * (not pattern.endswith("/"))


def _expand_braces(tokens: list[str]) -> list[list[str]]:
    current: list[list[str]] = [[]]
    # For each open brace: what precedes it, and its finished alternatives.
    stack: list[tuple[list[list[str]], list[list[str]]]] = []
    for token in tokens:
        if token == "{":
            stack.append((current, []))
        elif token == "," and stack:
            stack[-1][1].extend(current)
            current = stack[-1][0]
        elif token == "}":
            if not stack:
                raise ValueError("unbalanced braces")
            current = stack.pop()[1] + current
            if len(current) > MAX_ALTERNATIVES:
                raise ValueError(f"more than {MAX_ALTERNATIVES} alternatives")
        else:
            current = [[*it, token] for it in current]
    if stack:
        raise ValueError("unbalanced braces")
    return current


def _join(tokens: list[str], groups: Iterator[int]) -> str:
    """Text between two wildcards keeps its first match, since backtracking into it takes exponential time."""
    separator = next((it for it in (ANY_DIRECTORIES, "/", ANY_CHARACTERS) if it in tokens), None)
    if separator is None:
        return "".join(tokens)
    cuts = [-1, *(at for at, token in enumerate(tokens) if token == separator), len(tokens)]
    first, *inner, last = (_join(tokens[start + 1 : end], groups) for start, end in itertools.pairwise(cuts))
    if separator == "/":
        return "/".join([first, *inner, last])
    # Python 3.10 has no atomic groups.
    atomic = (f"(?=(?P<g{n}>{separator}{part}))(?P=g{n})" for part, n in zip(inner, groups, strict=False))
    return first + "".join(atomic) + separator + last


def _regex(match: re.Match[str], is_aresignore: bool) -> str:
    token, pattern = match[0], match.string
    if token[0] == "*":
        is_rest = len(token) > 1 and match.end() == len(pattern) and pattern[: match.start()][-1:] in "/"
        return ANY_DIRECTORIES if token[-1] == "/" else ".+" if is_rest else ANY_CHARACTERS
    if token[0] == "[" and len(token) > 1:
        return _class(token[1:-1], is_aresignore)
    if token in ("\\", "[") and not is_aresignore:
        return NOTHING
    if token == "\\":
        raise ValueError("it ends with a backslash")
    if token in ("{", "}") and is_aresignore:
        return token
    return {"?": "[^/]", r"\,": token}.get(token, re.escape(token[-1]))


def _class(body: str, is_aresignore: bool) -> str:
    is_negated, members = body[0] in "!^", ""
    for name, low, high in CLASS_MEMBER.findall(body[is_negated:]):
        if is_aresignore and high and high < low:
            raise ValueError("a range is reversed")
        members += NAMED_CLASSES.get(name, "/") if name else f"{re.escape(low)}-{re.escape(max(low, high))}"
    return f"(?!/)[{'^' * is_negated}{members}]"
