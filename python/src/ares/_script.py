"""Makes the script of an `Executor`'s job from the modules that travel in it."""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import NamedTuple

import cloudpickle

from . import _code, _environment
from ._runner import Task

VERSION = "{}.{}".format(*sys.version_info)
# What a pickle of a plain function calls in cloudpickle.
BUILDERS = ("_make_function", "_function_setstate", "_builtin_type", "_make_cell", "_make_empty_cell", "subimport")
# And what those use.
HELPERS = ("instance", "_empty_cell_value")


class Interpreter(NamedTuple):
    """The Python that makes the calls."""

    # An absolute path, or a name in PATH.
    name: str
    # What its sys.prefix must be. Empty if the user has chosen it.
    prefix: str = ""


def make_script(python: Interpreter, run: Callable[[Task], object], packed: str | None, directory: str = ".") -> str:
    arguments = f"{run.__name__}, {VERSION!r}, {python.prefix!r}, {packed!r}, {directory!r}"
    # multiprocessing imports the script again in each child that it does not fork.
    call = f"if __name__ == '__main__': main({arguments})"
    return f"#!/usr/bin/env {python.name}\n{_join_modules(run.__module__)}\n{call}\n"


@functools.cache
def _join_modules(name: str) -> str:
    """A module of this package as one text, after the others that it imports."""
    statements: list[ast.stmt] = []
    seen: set[str] = set()

    def add(module: ModuleType) -> None:
        for statement in _parse(module).body:
            if not isinstance(statement, ast.ImportFrom):
                statements.append(statement)
            elif statement.level and statement.module not in seen:
                seen.add(str(statement.module))
                add(importlib.import_module(f".{statement.module}", __package__))
            elif not statement.level and statement.module != "__future__":
                statements.append(statement)

    add(sys.modules[name])
    return "from __future__ import annotations\n" + ast.unparse(ast.Module(statements, []))


@functools.cache
def pickler_sources() -> tuple[str, str]:
    """The source of cloudpickle, and that of its BUILDERS. Empty if these need more than the runner gives them."""
    tree = _parse(cloudpickle.cloudpickle)
    builders = ast.Module([it for it in tree.body if getattr(it, "name", None) in BUILDERS + HELPERS], [])
    steps = _code.all_instructions(compile(builders, "builders", "exec"))
    used = {it.argval for it in steps if it.opname == "LOAD_GLOBAL"} & vars(cloudpickle.cloudpickle).keys()
    needs_more = used - {*BUILDERS, *HELPERS, "sys", "types", "__builtins__"}
    return ast.unparse(tree), "" if needs_more else ast.unparse(builders)


def _parse(module: ModuleType) -> ast.Module:
    """Without comments and documentation: each job carries it."""
    tree = ast.parse(inspect.getsource(module))
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Module) and ast.get_docstring(node):
            node.body = node.body[1:] or [ast.Pass()]
    return tree


def environment() -> dict[str, str]:
    """Variables with which a job starts on a machine that has this Python, as with `ares submit`."""
    found = {_environment.PATH_PREPEND: os.path.dirname(sys.executable)}
    if sys.prefix != sys.base_prefix:
        found["VIRTUAL_ENV"] = sys.prefix
    elif os.path.isdir(os.path.join(sys.prefix, "conda-meta")):
        found["CONDA_PREFIX"] = sys.prefix
    return found
