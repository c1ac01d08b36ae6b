"""Makes the script of an `Executor`'s job from the modules that travel in it."""

from __future__ import annotations

import ast
import binascii
import functools
import importlib
import inspect
import marshal
import os
import sys
import zlib
from collections.abc import Callable
from types import CodeType, ModuleType
from typing import NamedTuple

import cloudpickle

from . import _code, _environment, _start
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


def make_script(python: Interpreter, run: Callable[[Task], object], packed: bytes, directory: str) -> str:
    """`packed` are the compressed calls, or empty if they are in the upload."""
    arguments = (VERSION, python.prefix, _pack_module(run.__module__), run.__name__, _encode(packed), directory)
    # multiprocessing imports the script again in each child that it does not fork.
    return f"#!/usr/bin/env {python.name}\n{_start_source()}\nif __name__ == '__main__': main{arguments!r}\n"


def _encode(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()


@functools.cache
def _start_source() -> str:
    return ast.unparse(_parse(_start))


def _compile(statements: list[ast.stmt]) -> CodeType:
    tree = ast.fix_missing_locations(ast.Module(statements, []))
    # Like those of this module, its annotations are not evaluated.
    code: CodeType = compile(tree, "<ares>", "exec")
    return code


@functools.cache
def _pack_module(name: str) -> str:
    """The bytecode of a module of this package, with the others that it imports."""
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
    return _encode(zlib.compress(marshal.dumps(_compile(statements))))


@functools.cache
def pack_pickler() -> tuple[str, bytes]:
    """The source of cloudpickle, and the bytecode of its BUILDERS, unless they need more than the runner gives them."""
    tree = _parse(cloudpickle.cloudpickle)
    builders = _compile([it for it in tree.body if getattr(it, "name", None) in BUILDERS + HELPERS])
    used = {it.argval for it in _code.all_instructions(builders) if it.opname == "LOAD_GLOBAL"}
    needs_more = (used & vars(cloudpickle.cloudpickle).keys()) - {*BUILDERS, *HELPERS, "sys", "types", "__builtins__"}
    return ast.unparse(tree), marshal.dumps(_compile([]) if needs_more else builders)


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
