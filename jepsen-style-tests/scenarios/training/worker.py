"""One of two ranks that train with data loader workers and record checkpoints. Usage: worker.py BACKEND ARES

It saves on SIGUSR1, and saves and exits on SIGTERM. Like any real rank, it crashes when it loses its peer. It logs to
TOKEN-RANK.events in the working directory, where the test controls it with these files:

  save       record a checkpoint
  crash      rank 1 kills itself
  finish     exit successfully
  save-time  seconds from SIGTERM until the checkpoint is complete
  linger     after that checkpoint, stay alive until killed

These variables select variants:

  MANAGED_CHECKPOINTS  each rank saves a shard in its attempt's own directory
  PERSISTENT_DIR       each rank saves a shard and a log there, and the files above are in TRAINING_DIR
  SPAWN_WORKER         the rank is a child with faulthandler, as with torch's mp.spawn and @record
  CHILD_ENGINE         each step needs a child that exits on SIGTERM, like vLLM's engine
  COMPUTES             the rank uses enough CPU time for Ares to tell it from a launcher that forwards warnings
"""

import dataclasses
import faulthandler
import fcntl
import importlib
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TextIO

from model import WORLD_SIZE, Model, Shard

STEP_INTERVAL = 0.5
MIN_CPU_SECONDS = 1.2
MAX_STEPS = 1_000_000
LOADER_WORKERS = 2
PEER_TIMEOUT = 600
COPY_TIMEOUT = 30
# torchrun's own store listens on MASTER_PORT.
RING_PORT_OFFSET = -10_000
ENGINE = """
import pathlib, signal, sys
pathlib.Path("/proc/self/comm").write_text("VLLM::EngineCore")
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
for line in sys.stdin:
    print(line, end="", flush=True)
"""

if "OMPI_COMM_WORLD_RANK" in os.environ:
    RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK")
elif "SLURM_STEP_ID" in os.environ and "TORCHELASTIC_RUN_ID" not in os.environ:
    RANK_VARIABLES = ("SLURM_PROCID", "SLURM_LOCALID")
else:
    RANK_VARIABLES = ("RANK", "LOCAL_RANK")
RANK, LOCAL_RANK = (int(os.environ[name]) for name in RANK_VARIABLES)
TOKEN = int(os.environ["ARES_FENCING_TOKEN"])
MANAGED = "MANAGED_CHECKPOINTS" in os.environ
PERSISTENT_DIR = Path(os.environ["PERSISTENT_DIR"]).resolve() if "PERSISTENT_DIR" in os.environ else None

AllReduce = Callable[[list[float]], list[float]]


def log(kind: str, step: int = 0, detail: str = "") -> None:
    with open(f"{TOKEN}-{RANK}.events", "a") as events:
        events.write(json.dumps([time.time(), TOKEN, RANK, kind, step, detail]) + "\n")


def take_request(name: str) -> bool:
    try:
        os.unlink(name)
    except FileNotFoundError:
        return False
    return True


def handle_signals() -> dict[int, float]:
    """Returns the flags that the handlers set: the time at which each signal first arrived."""
    received: dict[int, float] = {}
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda number, _: received.setdefault(number, time.monotonic()))
    return received


def log_signals() -> None:
    """Logs every delivery. A Python handler would run only once for all that arrive during a collective."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)

    def read() -> None:
        while True:
            log(signal.Signals(os.read(reader, 1)[0]).name)

    threading.Thread(target=read, daemon=True).start()


def fork_loader(steps: range) -> TextIO:
    reader, writer = os.pipe()
    if os.fork() == 0:
        try:
            os.close(reader)
            for step in steps:
                os.write(writer, f"{Shard(RANK)[step]}\n".encode())
        finally:
            os._exit(0)
    os.close(writer)
    return os.fdopen(reader)


def load_samples(backend: str, steps: range) -> Iterator[list[float]]:
    if backend == "ring":
        pipes = [fork_loader(steps[worker::LOADER_WORKERS]) for worker in range(LOADER_WORKERS)]
        return (json.loads(pipe.readline()) for pipe in itertools.cycle(pipes))
    data = importlib.import_module("torch.utils.data")
    loader: Iterable[list[float]] = data.DataLoader(
        Shard(RANK), batch_size=None, sampler=steps, num_workers=LOADER_WORKERS
    )
    return iter(loader)


def pass_through_engine(samples: Iterator[list[float]]) -> Iterator[list[float]]:
    engine = subprocess.Popen([sys.executable, "-c", ENGINE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert engine.stdin
    assert engine.stdout
    for sample in samples:
        print(json.dumps(sample), file=engine.stdin, flush=True)
        yield json.loads(engine.stdout.readline())


def connect_ring() -> AllReduce:
    master = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]) + RING_PORT_OFFSET)
    ring = importlib.import_module("ring").join(RANK, WORLD_SIZE, master, {"token": TOKEN}, PEER_TIMEOUT, PEER_TIMEOUT)
    all_reduce: AllReduce = ring.all_reduce
    return all_reduce


def connect_torch(backend: str) -> AllReduce:
    torch = importlib.import_module("torch")
    if backend == "nccl":
        torch.cuda.set_device(LOCAL_RANK)
    torch.distributed.init_process_group(backend, rank=RANK, world_size=WORLD_SIZE)

    def all_reduce(values: list[float]) -> list[float]:
        tensor = torch.tensor(values, dtype=torch.float64, device="cuda" if backend == "nccl" else "cpu")
        torch.distributed.all_reduce(tensor)
        return list(tensor.tolist())

    return all_reduce


def save_shared(model: Model, ares: str, not_before: float) -> None:
    """Every rank writes and renames a file. Rank 0 records its own, and deletes older ones once that is replicated."""
    path = Path(f"{TOKEN}-{model.step}.ckpt{RANK}").resolve()
    partial = Path(f"{path}.partial")
    partial.write_text(json.dumps(dataclasses.asdict(model)))
    time.sleep(max(0, not_before - time.monotonic()))
    partial.rename(path)
    if RANK == 0:
        done = subprocess.run([ares, "checkpoint", "done", path], capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"ares checkpoint done exited with {done.returncode}: {done.stderr}")
        log("recorded" if done.stderr else "replicated", model.step)
        if not done.stderr:
            for older in set(path.parent.glob("*.ckpt0")) - {path}:
                older.unlink()


def save_managed(model: Model, ares: str, not_before: float, all_reduce: AllReduce) -> None:
    """Waits for the second copy, except on termination. Then only rank 0 stays for the snapshot."""
    path = Path(os.environ["ARES_ATTEMPT_DIR"], f"work/step-{model.step}")
    path.mkdir(exist_ok=True)
    (path / str(RANK)).write_text(json.dumps(dataclasses.asdict(model)))
    time.sleep(max(0, not_before - time.monotonic()))
    all_reduce([0.0] * WORLD_SIZE)
    if RANK == 0:
        options = [] if not_before else ["--wait", f"--timeout={COPY_TIMEOUT}"]
        done = subprocess.run([ares, "checkpoint", "done", path, *options])
        # A gang cannot take a snapshot during an outage.
        log("not saved" if done.returncode else "replicated" if options else "recorded", model.step)
        shutil.rmtree(path)


class PersistentDirectory:
    """Used as a script would use shared storage, without calling Ares."""

    def __init__(self, path: Path) -> None:
        path.mkdir(exist_ok=True)
        self.path, self.journal = path, path / f"log-{RANK}"

    def load(self) -> Model:
        steps = self.journal.read_text().split() if self.journal.exists() else []
        log("found", int(steps[-1]) if steps else 0, str(self.path))
        saves = list(self.path.glob("step-*"))
        if not saves:
            return Model()
        shards = {(save / str(rank)).read_text() for save in saves for rank in range(WORLD_SIZE)}
        if len(shards) > 1:
            sys.exit(f"{saves} have shards of different steps, so a deleted save is back")
        return Model(**json.loads(shards.pop()))

    def append(self, step: int) -> None:
        with self.journal.open("a") as journal:
            journal.write(f"{step}\n")

    def save(self, model: Model, not_before: float, all_reduce: AllReduce) -> None:
        path = self.path / f"step-{model.step}"
        time.sleep(max(0, not_before - time.monotonic()))
        path.mkdir(exist_ok=True)
        (path / str(RANK)).write_text(json.dumps(dataclasses.asdict(model)))
        all_reduce([0.0] * WORLD_SIZE)
        if LOCAL_RANK == 0:
            for older in set(self.path.glob("step-*")) - {path}:
                shutil.rmtree(older)
        all_reduce([0.0] * WORLD_SIZE)
        if RANK == 0:
            log("written", model.step)


def load(path: Path) -> Model:
    if not MANAGED:
        return Model(**json.loads(path.read_text()))
    shards = {(path / str(rank)).read_text() for rank in range(WORLD_SIZE)}
    if len(shards) > 1 or not path.is_relative_to(os.environ["ARES_ATTEMPT_DIR"]):
        sys.exit(f"{path} has shards of different steps, or belongs to another attempt")
    return Model(**json.loads(shards.pop()))


def main(backend: str, ares: str) -> None:
    persistent = PersistentDirectory(PERSISTENT_DIR) if PERSISTENT_DIR else None
    if persistent:
        os.chdir(os.environ["TRAINING_DIR"])
    # Loader workers inherit the lock, so the test can detect survivors on other hosts.
    fcntl.flock(os.open(f"{TOKEN}-{RANK}.lock", os.O_CREAT | os.O_RDWR, 0o666), fcntl.LOCK_EX)
    restore = os.environ.get("ARES_RESTORE_FROM")
    model = persistent.load() if persistent else load(Path(restore)) if restore else Model()
    received = handle_signals()
    samples = load_samples(backend, range(model.step, MAX_STEPS))
    if "CHILD_ENGINE" in os.environ:
        samples = pass_through_engine(samples)
    log_signals()
    all_reduce = connect_ring() if backend == "ring" else connect_torch(backend)

    def save(not_before: float = 0) -> None:
        if persistent:
            persistent.save(model, not_before, all_reduce)
        elif MANAGED:
            save_managed(model, ares, not_before, all_reduce)
        else:
            save_shared(model, ares, not_before)

    while "COMPUTES" in os.environ and time.process_time() < MIN_CPU_SECONDS:
        model.digest()
    log("resumed", model.step, os.environ["ARES_NODE"])
    for sample in samples:
        requests = (RANK == 0 and take_request(name) for name in ("finish", "save"))
        flags = (signal.SIGTERM in received, signal.SIGUSR1 in received, *requests)
        *gradient, terminated, warned, finished, requested = all_reduce([*model.gradient(sample), *map(float, flags)])
        model.update(gradient)
        if persistent:
            persistent.append(model.step)
        log("step", model.step, model.digest())
        if finished:
            return
        if terminated == WORLD_SIZE:
            save(received[signal.SIGTERM] + float(Path("save-time").read_text()))
            log("saved", model.step)
            while Path("linger").exists():
                log("lingering")
                time.sleep(STEP_INTERVAL)
            return
        if warned == WORLD_SIZE:
            del received[signal.SIGUSR1]
            save()
            log("warned", model.step)
        elif requested:
            save()
        elif RANK == 1 and take_request("crash"):
            signal.raise_signal(signal.SIGKILL)
        time.sleep(STEP_INTERVAL)


def spawned_main() -> None:
    faulthandler.enable()
    # Otherwise each loader worker would import torch again.
    multiprocessing.set_start_method("fork", force=True)
    main(*sys.argv[1:])


def spawn() -> None:
    child = multiprocessing.get_context("spawn").Process(target=spawned_main)
    child.start()
    child.join()
    if child.exitcode and child.exitcode < 0:
        signal.raise_signal(-child.exitcode)
    sys.exit(child.exitcode)


if __name__ == "__main__":
    if "SPAWN_WORKER" in os.environ:
        spawn()
    else:
        main(*sys.argv[1:])
