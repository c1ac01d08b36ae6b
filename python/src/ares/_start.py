"""The text of the script of an `Executor`'s job. It starts the runner, which comes as bytecode to save compiling it."""

import binascii
import marshal
import os
import sys
import zlib


def main(version: str, prefix: str, runner: str, entry: str, packed: str, directory: str) -> None:
    own = "{}.{}".format(*sys.version_info)
    if own != version:
        sys.exit(f"the function comes from Python {version}, and {sys.executable} is {own}: name another with python=")
    if prefix and os.path.realpath(prefix) != os.path.realpath(sys.prefix):
        sys.exit(f"this node lacks the Python in {prefix}: to use its {sys.executable}, name that with python=")
    # The task's item is only for the table, and would confuse a function that parses the command line.
    del sys.argv[1:]
    module = type(sys)("ares_runner")
    exec(marshal.loads(unpack(runner)), vars(module))
    getattr(module, entry)(module.Task(unpack(packed) if packed else b"", directory))


def unpack(text: str) -> bytes:
    return zlib.decompress(binascii.a2b_base64(text))
