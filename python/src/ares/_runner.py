"""Makes the calls of one task on its machine, and leaves their results in a file.

This text travels in each job, so it imports nothing but Python's own modules.
"""

from __future__ import annotations

import base64
import importlib
import io
import os
import pickle
import sys
import traceback
import types
import zlib
from typing import Any

# It has two pickles: None or the traceback of an exception, and then the results or that exception.
RESULT = "ares-result.pickle"
# In the upload, if the calls do not fit into the script.
CALLS = ".ares-calls.pickle"


def main(version: str, prefix: str, packed: str | None, directory: str = ".") -> None:
    own = "{}.{}".format(*sys.version_info)
    if own != version:
        sys.exit(f"the function comes from Python {version}, and {sys.executable} is {own}: name another with python=")
    if prefix and os.path.realpath(prefix) != os.path.realpath(sys.prefix):
        sys.exit(f"this node lacks the Python in {prefix}: to use its {sys.executable}, name that with python=")
    work = os.path.join(os.environ["ARES_ATTEMPT_DIR"], "work")
    # A container shows that directory only as the one in which it starts.
    work = work if os.path.isdir(work) else os.getcwd()
    with io.BytesIO(zlib.decompress(base64.b85decode(packed))) if packed else open(f"{work}/{CALLS}", "rb") as file:
        pickler_source, paths, function, tasks = pickle.load(file)
    if directory != ".":
        os.chdir(directory)
    # The upload goes before an editable installation of the same project.
    sys.path[:0] = [os.path.normpath(os.path.join(work, path)) for path in paths if not os.path.isabs(path)]
    sys.path.extend(path for path in paths if os.path.isabs(path) and path not in sys.path)
    pickler, path = _pickler(pickler_source), os.path.join(work, RESULT)
    is_first = os.environ.get("RANK", "0") == "0"
    try:
        call = pickle.loads(function)
        calls = pickle.loads(tasks[int(os.environ["ARES_TASK_INDEX"])])
        results = [call(*args, **kwargs) for args, kwargs in calls]
        if is_first:
            _leave(path, pickler, None, results)
    except BaseException as error:
        # Without the lines of this file, which tell a user nothing.
        frames = error.__traceback__
        while frames and frames.tb_frame.f_globals is globals():
            frames = frames.tb_next
        text = "".join(traceback.format_exception(type(error), error, frames))
        print(text, end="", file=sys.stderr)
        if is_first:
            try:
                _leave(path, pickler, text, error)
            except Exception:
                _leave(path, pickler, text, None)
        sys.exit(1)


def _pickler(source: str) -> Any:
    """The machine's cloudpickle, or else the caller's. Before version 3 that module had only a part of the work."""
    try:
        module = importlib.import_module("cloudpickle.cloudpickle")
        if hasattr(module, "dump"):
            return module
    except ImportError:
        pass
    module = sys.modules["cloudpickle.cloudpickle"] = types.ModuleType("cloudpickle.cloudpickle")
    sys.modules.setdefault("cloudpickle", module)
    exec(compile(source, "cloudpickle.py", "exec"), vars(module))
    return module


def _leave(path: str, pickler: Any, raised: str | None, value: object) -> None:
    """The file is there whole or not at all."""
    part = f"{path}.{os.getpid()}"
    with open(part, "wb") as file:
        pickle.dump(raised, file)
        pickler.dump(value, file)
    os.replace(part, path)
