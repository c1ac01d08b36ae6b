"""One rank of a gang that trains the digits model, records checkpoints and deletes older ones.

Usage: worker.py DIR [STEPS]. Without STEPS it trains slowly until DIR/stop exists. Like any real rank, it crashes when
it loses a peer. Rank 0 appends its events to DIR/events.
"""

import hashlib
import importlib
import importlib.util
import os
import pickle
import random
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

STEP_INTERVAL = 0.25
CHECKPOINT_STEPS = 8
BATCH_SIZE = 16
PEER_TIMEOUT = 300


def connect(rank: int, size: int) -> tuple[str, Callable[[list[float]], list[float]]]:
    """Returns the backend's name and its all-reduce."""
    if importlib.util.find_spec("torch") is None:
        master = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        identity = {"token": os.environ["ARES_FENCING_TOKEN"]}
        ring = importlib.import_module("ring").join(rank, size, master, identity, PEER_TIMEOUT, PEER_TIMEOUT)
        return "ring", ring.all_reduce
    torch = importlib.import_module("torch")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo")

    def all_reduce(values: list[float]) -> list[float]:
        tensor = torch.tensor(values, dtype=torch.float64)
        torch.distributed.all_reduce(tensor)
        return list(tensor.tolist())

    return "gloo", all_reduce


def log(directory: Path, kind: str, step: int) -> None:
    if os.environ["RANK"] == "0":
        with (directory / "events").open("a") as events:
            events.write(f"{kind} {step} {os.environ['ARES_FENCING_TOKEN']} {time.monotonic()}\n")


def save(directory: Path, step: int, model: object) -> None:
    path = directory / f"{step}-{os.environ['ARES_FENCING_TOKEN']}.ckpt"
    path.write_bytes(pickle.dumps((step, model)))
    notice = subprocess.run(["ares", "checkpoint", "done", path], check=True, capture_output=True).stderr
    log(directory, "recorded" if notice else "replicated", step)
    if not notice:
        for older in set(directory.glob("*.ckpt")) - {path}:
            older.unlink()


def main(directory: Path, steps: int) -> None:
    sys.path.append(str(Path(__file__).resolve().parents[2] / "examples/digits"))
    digits = importlib.import_module("train")
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    shard = digits.read_shard(digits.DATA, rank, size)
    restore = os.environ.get("ARES_RESTORE_FROM")
    step, model = pickle.loads(Path(restore).read_bytes()) if restore else (0, digits.Model(random.Random(1)))
    backend, all_reduce = connect(rank, size)
    log(directory, "resumed", step)
    stop = 0.0
    while not stop:
        step += 1
        batch = random.Random(step).sample(range(shard.train_total), BATCH_SIZE)
        gradient, _ = model.gradient([shard.train[image] for image in batch if image in shard.train])
        *gradient, stop = all_reduce([*gradient, float(step == steps or (directory / "stop").exists())])
        model.step([value / BATCH_SIZE for value in gradient], 0.03)
        log(directory, "step", step)
        if rank == 0 and not steps:
            time.sleep(STEP_INTERVAL)
            if step % CHECKPOINT_STEPS == 0:
                save(directory, step, model)
    if rank == 0:
        weights = hashlib.sha256(repr((model.hidden, model.output)).encode()).hexdigest()
        (directory / "result").write_text(f"{step} {backend} {weights}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 0)
