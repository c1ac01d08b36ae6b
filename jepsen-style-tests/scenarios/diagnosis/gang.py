"""Trains with gloo until one rank fails. All ranks print the same, so the output does not reveal which."""

import ctypes
import importlib
import itertools
import os
import signal
import sys
import time

# Imported by name, because the type checker runs without torch.
torch = importlib.import_module("torch")


def fail(fault: str) -> None:
    if fault == "exception":
        torch.ones(2, 3) @ torch.ones(2, 3)
    elif fault == "exit":
        sys.exit(1)
    elif fault == "sigkill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "segfault":
        ctypes.string_at(0)
    elif fault == "sleep":
        time.sleep(3600)
    elif fault == "read":
        os.read(os.pipe()[0], 1)
    elif fault == "sigstop":
        os.kill(os.getpid(), signal.SIGSTOP)
    while fault == "spin":
        pass


def main(fault: str, faulty_rank: int, faulty_step: int, cleans_up: bool) -> None:
    torch.distributed.init_process_group("gloo")
    weights = torch.zeros(16, requires_grad=True)
    try:
        for step in itertools.count():
            (weights - torch.randn(16)).square().sum().backward()
            if (torch.distributed.get_rank(), step) == (faulty_rank, faulty_step):
                fail(fault)
            torch.distributed.all_reduce(weights.grad)
            weights.data -= 0.01 * weights.grad
            weights.grad = None
            print(f"step {step}")
    finally:
        # The peers then lose their connections before the faulty rank prints its error.
        if cleans_up:
            torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4] == "True")
