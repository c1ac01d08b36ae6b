"""Refuses a sweep whose items cannot reach its program, as `ares submit` does."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ._scripts import Scripts, typed_scripts, without_comments

# Also `getopts`, `for word; do` and `${!i}`.
READS_ARGUMENTS = re.compile(r"\$\{?[@*1-9]|\$\{!|\bgetopts\b|\bfor\s+\w+[\s;]+do\b")


def check_items(submission: Mapping[str, Any], scripts: Scripts) -> None:
    """A task's item is appended to its command as arguments, which a shell drops unless its script passes them on."""
    if not submission.get("items"):
        return
    command = list(map(str, submission["command"]))
    typed = list(typed_scripts(command))
    if any("{}" in word and not set(word) & set(" \n(:") for word in command if word not in typed):
        raise ValueError("{} is not a placeholder: remove it, since each task gets its item as extra arguments")
    if not scripts.shells:
        return
    text = without_comments(scripts.shells[0])
    # After `sh -c SCRIPT`, the first word is the name of the script.
    lacks_name = command[-1:] == typed[:1]
    add_name = 'add a dummy argument, such as "sh", after the script'
    if lacks_name and re.search(r"\$\{?0", text):
        return
    if READS_ARGUMENTS.search(text):
        if lacks_name:
            raise ValueError(f"each task would lose its first argument, which becomes the shell's $0: {add_name}")
    elif not any("ARES_TASK_" in it or "ARRAY_TASK_ID" in it for it in (*scripts.shells, *scripts.others)):
        raise ValueError(
            'the script reads neither "$@" nor ARES_TASK_ITEM, so all tasks would do the same work: '
            f'pass "$@" to your program{f", and {add_name}" if lacks_name else ""}. '
            "If the program reads the variable itself, add export ARES_TASK_ITEM to the script"
        )
