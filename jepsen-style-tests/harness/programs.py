"""Runs a module of the packages `benchmarks` and `scenarios` as a program."""

import importlib
import sys
from pathlib import Path
from typing import NoReturn

PACKAGE_ROOT = Path(__file__).resolve().parents[1]


def run_subcommand(module: str) -> NoReturn:
    """Calls the module's `main`, which sees the first argument as part of the program's name.

    The module is imported only now, because some need packages that the others do without.
    """
    sys.argv[:2] = [f"{sys.argv[0]} {sys.argv[1]}"]
    sys.exit(importlib.import_module(module).main())


def own_command() -> list[str]:
    """The command that started this process, with which it can start again in new namespaces."""
    return [sys.executable, *sys.orig_argv[1:]]
