"""Maps a function under a key, and prints the results. With --broken, the last call fails; --resume repeats it."""

import json
import os
import sys

from ares import Executor  # type: ignore[import-not-found, unused-ignore]

IS_BROKEN = "--broken" in sys.argv


def square(x: int) -> tuple[int, bool, int]:
    if IS_BROKEN and x == 3:
        raise ValueError("three")
    return x * x, IS_BROKEN, len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))


with Executor(gpus=1, key="squares", resume="--resume" in sys.argv) as pool:
    try:
        print(json.dumps(list(pool.map(square, range(4)))))
    except ValueError as error:
        print(repr(error))
