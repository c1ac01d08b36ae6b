"""Digests of code that are the same in each run of a program, and that ignore comments and the places of lines."""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import hashlib
import importlib.metadata
import importlib.util
import json
import os
import pickle
import random
import site
import sys
import sysconfig
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle

# The other special attributes of a class are Python's or a library's bookkeeping, unless they are methods.
CLASS_DATA = ("__annotations__", "__slots__", "__pydantic_fields__")
# The flags of a code object that change how it is called.
CALL_FLAGS = 0x2AC
# Their number depends on how the code is spread over lines.
FILLERS = ("NOP", "EXTENDED_ARG")
MAPPING_READERS = ("get", "setdefault", "pop")
SOURCE_SUFFIXES = (".py", ".ipynb")


class _Hasher:
    """A file for a pickler to write to."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()

    def write(self, data: bytes) -> None:
        self.hash.update(data)

    def hexdigest(self) -> str:
        return self.hash.hexdigest()[:32]


def _make_pickler(stand_in: Any) -> tuple[Any, _Hasher]:
    """`stand_in` gives what to pickle in place of an object, or None."""
    file = _Hasher()
    methods = {"persistent_id": staticmethod(stand_in)}
    return type("Steady", (cloudpickle.Pickler,), methods)(file, pickle.DEFAULT_PROTOCOL), file


def _pickled_digest(value: object, stand_in: Any) -> str:
    pickler, file = _make_pickler(stand_in)
    pickler.dump(value)
    return file.hexdigest()


def identity(value: object) -> str:
    """Tells calls apart. A function counts by its name and the values that it encloses, so a bug fix keeps it."""
    return _pickled_digest(value, _make_namer())


def _make_namer() -> Callable[[Any], object]:
    """The `stand_in` for an identity."""
    functions: dict[FunctionType, int] = {}

    def stand_in(it: Any) -> object:
        if type(it) is str:
            return _unshared(it)
        if type(it) in (set, frozenset):
            return sorted(_pickled_digest(member, stand_in) for member in it)
        if isinstance(it, type):
            return (it.__module__, it.__qualname__)
        if isinstance(it, ModuleType):
            return (it.__name__,)
        if isinstance(it, CodeType):
            return (it.co_code, it.co_names, it.co_consts)
        if not isinstance(it, FunctionType):
            return None
        if it in functions:
            return functions[it]
        functions[it] = len(functions)
        code = it.__code__ if it.__name__ == "<lambda>" else None
        # What a function encloses need not be picklable if the task imports it.
        values = () if _is_imported(it) else (it.__defaults__, it.__kwdefaults__, _enclosed(it))
        return (it.__module__, it.__qualname__, code, values)

    return stand_in


def digest(value: object) -> str:
    """Covers the functions and classes in the value, the globals that they use and the modules that they import."""
    walk = _Walk()
    return walk.complete_digest(_pickled_digest(value, walk.stand_in))


class Digests:
    """The `identity` and the `digest` of a series of values, which it does not keep."""

    def __init__(self) -> None:
        self._walk = _Walk()
        self._namer, self._names = _make_pickler(_make_namer())
        self._walker, self._sent = _make_pickler(self._walk.stand_in)

    def add(self, value: object) -> None:
        for pickler in (self._namer, self._walker):
            pickler.dump(value)
            pickler.clear_memo()

    def identity(self) -> str:
        return self._names.hexdigest()

    def digest(self) -> str:
        return self._walk.complete_digest(self._sent.hexdigest())


def variables_read(function: object) -> set[str]:
    """The names of the environment variables that a function and the code that is sent with it may read."""
    codes: list[CodeType] = []

    def note(it: object) -> None:
        if isinstance(it, CodeType):
            codes.append(it)

    _pickled_digest(function, note)
    while isinstance(function, functools.partial):
        function = function.func
    note(getattr(function, "__code__", None))
    names = set()
    for code in codes:
        steps = [it for it in all_instructions(code) if it.opname != "PUSH_NULL" and it.argval not in MAPPING_READERS]
        for reader, name, following in zip(steps, steps[1:], steps[2:], strict=False):
            is_read = reader.argval in ("environ", "getenv") and following.opname != "STORE_SUBSCR"
            if is_read and name.opname == "LOAD_CONST" and isinstance(name.argval, str):
                names.add(name.argval)
    return names


class _Walk:
    """Follows what cloudpickle sends, and notes the modules that a task imports instead."""

    def __init__(self) -> None:
        self.modules: set[str] = set()
        # By the ids of the definitions that were visited, which are kept alive: their numbers.
        self._visited: dict[int, tuple[int, object]] = {}
        self._sent_packages: set[str] = cloudpickle.list_registry_pickle_by_value()

    def complete_digest(self, sent: str) -> str:
        """Adds what a task imports to the digest of what is sent."""
        return identity((sys.version_info[:2], sent, _module_digests(self.modules)))

    def stand_in(self, it: Any) -> object:
        if type(it) is str:
            return _unshared(it)
        if isinstance(it, set | frozenset):
            return (type(it), sorted(it, key=identity))
        if isinstance(it, CodeType):
            return _instructions(it)
        if it is getattr(random.random, "__self__", None):
            # The functions of `random` are methods of this generator, which each run seeds anew.
            return ("random",)
        if (torch := sys.modules.get("torch")) and isinstance(it, torch.Tensor) and it.layout == torch.strided:
            # Its pickle has its address.
            data = it.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
            return (str(it.dtype), tuple(it.shape), it.requires_grad, hashlib.sha256(data).digest())
        if isinstance(it, ModuleType | FunctionType | type):
            return self._definition(it)
        # Such as a function of an extension, or one behind a decorator's object.
        if callable(it) and isinstance(module := getattr(it, "__module__", None), str):
            self.modules.add(module)
        return None

    def _definition(self, it: ModuleType | FunctionType | type) -> object:
        module = it.__name__ if isinstance(it, ModuleType) else str(it.__module__)
        name = (module, getattr(it, "__qualname__", ""))
        is_sent = any(f"{module}.".startswith(f"{package}.") for package in self._sent_packages)
        if not is_sent and (module == "builtins" or _is_imported(it)):
            self.modules.add(module)
            return name
        if id(it) in self._visited:
            return self._visited[id(it)][0]
        self._visited[id(it)] = (len(self._visited), it)
        if isinstance(it, FunctionType):
            return (name, self._function(it))
        members = [(key, value) for key, value in vars(it).items() if _is_content(key, value)]
        bases = (type(it), it.__bases__) if isinstance(it, type) else ()
        return (name, bases, sorted(members, key=lambda member: member[0]))

    def _function(self, it: FunctionType) -> object:
        names = set()
        for instruction in all_instructions(it.__code__):
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                names.add(instruction.argval)
            elif instruction.opname == "IMPORT_NAME":
                # The import may be relative.
                self.modules |= {instruction.argval, it.__globals__.get("__package__") or ""}
        used = [(name, it.__globals__[name]) for name in sorted(names) if name in it.__globals__]
        return (it.__code__, it.__defaults__, it.__kwdefaults__, _enclosed(it), vars(it), used)


def _unshared(text: str) -> bytes:
    """Pickle would tell two equal texts from one that is used twice."""
    return text.encode(errors="surrogatepass")


def _is_imported(it: ModuleType | FunctionType | type) -> bool:
    """Whether cloudpickle sends only its name."""
    if isinstance(it, ModuleType):
        return sys.modules.get(it.__name__) is it
    named: object = sys.modules.get(it.__module__)
    for name in it.__qualname__.split("."):
        named = getattr(named, name, None)
    return it.__module__ != "__main__" and named is it


def _is_content(name: str, value: object) -> bool:
    # Such a function encloses all of its class.
    if name.startswith("__annotate"):
        return False
    if name.startswith("__") and name.endswith("__"):
        return name in CLASS_DATA or isinstance(value, FunctionType | classmethod | staticmethod | property)
    return name != "_abc_impl"


def _enclosed(function: FunctionType) -> list[object]:
    values = []
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):
            values.append(cell.cell_contents)
    return values


def all_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from all_instructions(constant)


def _instructions(code: CodeType) -> object:
    """With positions in place of offsets, and constants in place of their indexes, which a docstring shifts."""
    bytecode = dis.Bytecode(code)
    kept: list[dis.Instruction] = []
    positions = {}
    for instruction in bytecode:
        positions[instruction.offset] = len(kept)
        if instruction.opname == "STORE_NAME" and instruction.argval in ("__firstlineno__", "__doc__"):
            kept.pop()
        elif instruction.opname not in FILLERS:
            kept.append(instruction)
    steps: list[tuple[str, object]] = []
    for it in kept:
        if it.opcode in dis.hasconst and it.arg is not None:
            steps.append((it.opname, code.co_consts[it.arg]))
        elif it.opcode in dis.hasjrel or it.opcode in dis.hasjabs:
            steps.append((it.opname, positions[it.argval]))
        else:
            steps.append((it.opname, it.argrepr or it.arg))
    handlers = [
        (positions.get(it.start), positions.get(it.end), positions.get(it.target))
        for it in getattr(bytecode, "exception_entries", ())
    ]
    counts = (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount)
    return (counts, code.co_flags & CALL_FLAGS, code.co_varnames, steps, handlers)


def _module_digests(modules: set[str]) -> list[tuple[str, object]]:
    """The sources of the user's own packages and of those that they import, and the versions of installed ones."""
    found: dict[str, object] = {}
    waiting = [name.partition(".")[0] for name in modules]
    while waiting:
        name = waiting.pop()
        if name in found or name in ("", "__main__"):
            continue
        places = _places(name)
        if all(map(_is_installed, places)):
            found[name] = _versions(name) if places else []
            continue
        digests = []
        for place in places:
            for file in sorted(place.rglob("*.py")) if place.is_dir() else [place]:
                with contextlib.suppress(OSError):
                    stat = file.stat()
                    file_digest, imports = _read_module(file, stat.st_size, stat.st_ctime_ns)
                    digests.append((str(file.relative_to(place)), file_digest))
                    waiting += imports
        found[name] = digests
    return sorted(found.items())


def _places(name: str) -> list[Path]:
    """The file or the directories of a top-level module, without importing it. Empty for Python's own."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    files = [spec.origin] if spec.has_location and spec.origin else []
    places = [Path(it).resolve() for it in spec.submodule_search_locations or files]
    return [it for it in places if name not in sys.stdlib_module_names or not _is_installed(it)]


def _is_installed(path: Path) -> bool:
    roots = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return any(path.is_relative_to(os.path.realpath(root)) for root in roots)


@functools.cache
def _distributions() -> dict[str, list[str]]:
    return dict(importlib.metadata.packages_distributions())


@functools.cache
def _versions(package: str) -> list[str]:
    return sorted({importlib.metadata.version(name) for name in _distributions().get(package, ()) if name})


@functools.cache
def _read_module(file: Path, _size: int, _changed_ns: int) -> tuple[str, list[str]]:
    """Its digest, and the top-level modules that it imports."""
    data = file.read_bytes()
    tree = _parse(data) if file.suffix == ".py" else None
    if tree is None:
        return hashlib.sha256(data).hexdigest(), []
    imports = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports += [it.name.partition(".")[0] for it in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            imports.append(node.module.partition(".")[0])
    return hashlib.sha256(essence(file.name, data)).hexdigest(), imports


def essence(name: str, data: bytes) -> bytes:
    """A file with one of the SOURCE_SUFFIXES, without a module's comments and layout, or a notebook's output."""
    with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
        if name.endswith(".ipynb"):
            return json.dumps([it["source"] for it in json.loads(data)["cells"] if it["cell_type"] == "code"]).encode()
        if tree := _parse(data):
            return ast.dump(tree).encode()
    return data


def _parse(data: bytes) -> ast.Module | None:
    with warnings.catch_warnings():
        # Such as those about invalid escapes, in files that the program may never import.
        warnings.simplefilter("ignore")
        try:
            return ast.parse(data)
        except (SyntaxError, ValueError, RecursionError):
            return None
