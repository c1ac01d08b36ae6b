"""A key notices every change of the work, and nothing else. Each version of a program runs in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import SOON, Site, until

PROGRAM = """
import abc, collections, dataclasses, enum, functools, re, typing
import cloudpickle, sent, tools
from package.model import Model

cloudpickle.register_pickle_by_value(sent)
sent.SCALE = 11
RATE, UNUSED = 0.1, 12
NAMES = {"a", "b", "c", "d"}
PATTERN = re.compile("x+")
Point = collections.namedtuple("Point", "x y", defaults=[13])

class Color(enum.Enum):
    RED = 14
    BLUE = 15
    GREEN = 16

COLORS = set(Color)

class Base(abc.ABC):
    __slots__ = ("size",)
    LIMIT = 17

    @property
    def half(self): return 18

    @staticmethod
    def make(): return 19

@dataclasses.dataclass
class Trial(Base, typing.Generic[typing.AnyStr]):
    seed: int = 20
    tags: list = dataclasses.field(default_factory=lambda: [21])

def logged(function):
    @functools.wraps(function)
    def wrapper(x): return function(x) + 22
    return wrapper

@logged
def helper(x): return x and helper(x - 1) + 23

def unused(): return 24

def argument(): return 25

def score(x):
    import lazy
    class Local:
        pass
    try:
        if x in {"p", "q", "r"}:
            pass
        total = [helper(it) * RATE for it in range(26)]
    except KeyError:
        total = round(x, ndigits=27)
    return total, NAMES, PATTERN, Point, COLORS, Trial(), tools.clean, Model, sent.scaled

from ares import _code
print(_code.digest((score, [argument])))
"""
FILES = {
    "program.py": PROGRAM,
    "tools.py": "import threading, deep\nLOCK = threading.Lock()\ndef clean(): return 31",
    "deep.py": "LIMIT = 32",
    "lazy.py": "LIMIT = 33",
    "sent.py": "def scaled(x): return x * SCALE",
    "other.py": "LIMIT = 34",
    "package/__init__.py": "",
    "package/model.py": "from . import layers\nclass Model: pass",
    "package/layers.py": "WIDTH = 35",
}
CHANGES = [
    *((str(number), "99") for number in (11, *range(13, 24), 25, 26, 27, 31, 32, 33, 35)),
    ("0.1", "0.2"),
    ('"d"', '"e"'),
    ('"r"', '"s"'),
    ("x+", "y+"),
    ("* RATE", "/ RATE"),
    ("KeyError", "ValueError"),
    ("ndigits", "digits"),
    ("x in {", "x not in {"),
    ("        total = [helper", "            total = [helper"),
]
NO_CHANGES = [
    ("", ""),
    ("12", "99"),
    ("24", "99"),
    ("34", "99"),
    ("import abc", "# A comment\n\n\nimport abc"),
    ("    import lazy", '    """A docstring."""\n    # A comment\n\n    import lazy'),
    (":\n            pass", ": pass"),
    ("round(x, ", "round(\n x,\n "),
    ("LIMIT = 32", "\nLIMIT = (32)  # A comment"),
]


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def test_the_digest_of_code_changes_only_with_what_a_task_would_run(tmp_path: Path) -> None:
    def digest(old: str, new: str, seed: int) -> str:
        assert any(old in text for text in FILES.values())
        directory = tmp_path / str(seed)
        write(directory, {name: text.replace(old, new) for name, text in FILES.items()})
        env = {**os.environ, "PYTHONHASHSEED": str(seed)}
        return subprocess.check_output([sys.executable, directory / "program.py"], env=env, text=True)

    original = digest("", "", 1)
    edits = enumerate([*CHANGES, *NO_CHANGES], 2)
    assert [edit for seed, edit in edits if digest(*edit, seed) != original] == CHANGES


# Task 0 succeeds, and task 1 fails while the factor is 10. Task 2 then never ends.
SWEEP = """
import os, sys, time
from ares import Cluster, Executor, WorkChanged

def score(n):
    factor = 10 * int(open("factor").read()) * int(os.environ["FACTOR"])
    assert (n, factor) != (1, 10)
    time.sleep(3600 * ((n, factor) == (2, 10)))
    return factor

pool = Executor(Cluster(sys.argv[2:], patience=600), key=os.getcwd()[-100:], resume=sys.argv[1] == "resume")
try:
    futures = pool.submit_each(score, range(3))
    if sys.argv[1] == "die":
        print(futures[0].result(), futures[1].exception() is not None, futures[2].job.id)
    else:
        print(*(future.result() for future in futures))
except WorkChanged:
    print("refused")
sys.stdout.flush()
os._exit(0)
"""


@pytest.mark.parametrize("change", ["code", "upload", "variable"])
def test_a_key_refuses_changed_work_unless_it_resumes(site: Site, tmp_path: Path, change: str) -> None:
    env = {**os.environ, "FACTOR": "1"}

    def run(how: str) -> list[str]:
        # Its own log is part of the upload.
        with open(tmp_path / "log", "a") as log:
            command = [sys.executable, "sweep.py", how, *site.servers]
            subprocess.run(command, cwd=tmp_path, env=env, stdout=log, check=True, timeout=3 * SOON)
        return (tmp_path / "log").read_text().splitlines()[-1].split()

    write(tmp_path, {"sweep.py": SWEEP, "factor": "1", "ares.toml": 'upload = true\nexport = ["FACTOR"]'})
    first = run("die")
    assert first[:2] == ["10", "True"]
    write(tmp_path, {"sweep.py": f"# A comment\n{SWEEP}"})
    assert run("die") == first

    if change == "code":
        write(tmp_path, {"sweep.py": SWEEP.replace("10 *", "20 *")})
    elif change == "upload":
        write(tmp_path, {"factor": "2"})
    else:
        env["FACTOR"] = "2"
    assert run("again") == ["refused"]
    endless = site.client().job(int(first[2]))
    assert endless.show()["result"] is None
    assert run("resume") == ["10", "20", "20"]
    until("the task with the old code is cancelled", lambda: endless.show()["state"] == "CANCELLED")
    assert run("again") == ["refused"]
