"""Warm workers. Their functions log to files in `tmp_path`, which the node shares."""

from __future__ import annotations

import concurrent.futures
import io
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site, until

from ares import Cluster, Executor, JobFailed, NoResult, TaskError, WorkChanged, _worker

model: int


def read_log(path: Path) -> list[str]:
    return sorted(path.read_text().split()) if path.exists() else []


def make_logger(path: Path) -> Any:
    def log(word: object) -> None:
        with open(path, "a") as file:
            print(word, file=file)

    return log


def test_each_worker_loads_once_and_results_come_in_order(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCALE", "5")
    log = make_logger(tmp_path / "log")

    def load(factor: int) -> None:
        global model
        model = factor * int(os.environ["SCALE"])
        log("load")

    def predict(a: int, b: int) -> tuple[int, str]:
        return a * model + b, os.getcwd()

    expected = [(n * 10 + 1, str(tmp_path)) for n in range(100)]
    with Executor(cluster, max_workers=3, initializer=load, initargs=[2], gpus=1, directory=tmp_path) as pool:
        assert list(pool.map(predict, iter(range(100)), [1] * 100, timeout=SOON)) == expected
        assert list(pool.map(predict, [], [])) == []
    assert read_log(tmp_path / "log") == ["load"] * 3
    array = cluster.job("last")
    assert array.results() == expected
    assert [row["values"]["done"] for row in array.tasks()] == [34, 33, 33]
    array.remove_files()
    with pytest.raises(NoResult):
        array.results()


@pytest.mark.parametrize("persist", [None, False, "out"])
def test_a_requeue_repeats_one_call(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, persist: Any
) -> None:
    log = make_logger(tmp_path / "log")

    def work(n: int, padding: bytes) -> int:
        log(n)
        if n == 2 and not (tmp_path / "go").exists():
            time.sleep(SOON)
        return n

    # The job starts below the root of its upload, which also has the calls.
    (tmp_path / "project/sub").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project/sub")
    with Executor(cluster, max_workers=1, persist=persist, upload="..") as pool:
        futures = pool.submit_each(work, range(5), (random.randbytes(60_000) for _ in range(5)))
        until("the third call runs", lambda: "2" in read_log(tmp_path / "log"))
        assert not futures[4].cancel()
        (tmp_path / "go").touch()
        futures[0].job.requeue()
    assert [it.result(0) for it in futures] == list(range(5))
    assert read_log(tmp_path / "log") == list("012234")


def test_failures_belong_to_their_calls(cluster: Cluster, tmp_path: Path) -> None:
    def work(how: str) -> object:
        if how == "raise":
            raise KeyError(how)
        if how == "crash" or (how == "crash once" and not (tmp_path / "crashed").exists()):
            (tmp_path / "crashed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if how == "fork" and not os.fork():
            sys.exit()
        return (lambda: 7) if how == "function" else how

    with Executor(cluster, max_workers=1) as pool:
        futures = pool.submit_each(work, ["raise", "crash", "ok", "fork", "function"])
    assert [type(it.exception(0)) for it in futures[:2]] == [KeyError, TaskError]
    values: list[Any] = [it.result(0) for it in futures[2:]]
    assert (values[:2], values[2](), futures[0].job.show()["state"]) == (["ok", "fork"], 7, "FAILED")
    (tmp_path / "crashed").unlink()
    with Executor(cluster, max_workers=1) as pool:
        assert list(pool.map(work, ["crash once", "ok"], timeout=SOON)) == ["crash once", "ok"]
        futures = pool.submit_each(work, ["raise"] * 25)
    assert [type(it.exception(0)) for it in futures] == [KeyError] * 20 + [JobFailed] * 5


def test_the_initializers_exception_is_raised_and_its_fix_needs_no_option(cluster: Cluster, tmp_path: Path) -> None:
    def run(body: str) -> list[int]:
        names: dict[str, Any] = {"__name__": "__main__"}
        exec(f"def load(): {body}", names)
        with Executor(cluster, max_workers=2, initializer=names["load"], key=tmp_path.name) as pool:
            return list(pool.map(abs, [-1, -2, -3], timeout=SOON))

    with pytest.raises(ZeroDivisionError):
        run("1 / 0")
    assert run("pass") == [1, 2, 3]


def test_a_key_continues_with_the_journals(cluster: Cluster, tmp_path: Path) -> None:
    def run(body: str, **options: Any) -> list[Any]:
        names: dict[str, Any] = {"__name__": "__main__", "log": make_logger(tmp_path / "log"), "os": os}
        exec(f"def work(n): log(n); {body}", names)
        with Executor(cluster, max_workers=2, key=tmp_path.name, **options) as pool:
            futures = pool.submit_each(names["work"], range(6))
        return [type(it.exception(0)) if it.exception(0) else it.result(0) for it in futures]

    # Each worker has a call that fails until the file is there, and call 4 always fails.
    old = f"assert n != 4 and (n > 1 or os.path.exists({str(tmp_path / 'fixed')!r})); return n"
    assert run(old) == [AssertionError, AssertionError, 2, 3, AssertionError, 5]
    with pytest.raises(WorkChanged):
        run("return -n")
    (tmp_path / "fixed").touch()
    assert run(old) == [0, 1, 2, 3, AssertionError, 5]
    assert run("return -n", resume=True) == [0, 1, 2, 3, -4, 5]
    assert read_log(tmp_path / "log") == list("0011234445")
    assert cluster.job("work").results() == [0, 1, 2, 3, -4, 5]


def test_a_key_continues_workers_that_timed_out_or_never_started(cluster: Cluster, tmp_path: Path) -> None:
    log = make_logger(tmp_path / "log")

    def work(n: int) -> int:
        log(n)
        time.sleep(SOON * (n == 1 and not (tmp_path / "go").exists()))
        return n

    def submit(pool: Executor) -> Any:
        return pool.submit_each(work, range(3), key=tmp_path.name)

    pool = Executor(cluster, max_workers=1, hold=True)
    futures = submit(pool)
    pool.shutdown(cancel_futures=True)
    assert not concurrent.futures.wait(futures, SOON).not_done
    with Executor(cluster, max_workers=1) as pool:
        futures = submit(pool)
        until("the second call runs", lambda: "1" in read_log(tmp_path / "log"))
        futures[0].job.update(time_limit="1s")
    assert (futures[0].result(0), futures[2].exception(0).job["state"]) == (0, "TIMED_OUT")
    (tmp_path / "go").touch()
    with Executor(cluster, max_workers=1) as pool:
        assert [it.result(SOON) for it in submit(pool)] == [0, 1, 2]
    assert read_log(tmp_path / "log") == list("0112")


# Prints by how many bytes its peak memory has grown. The arguments and the results each have 100 MB.
DRIVER = """
import os, resource, sys
from ares import Cluster, Executor

def work(n, padding):
    if n == 0:
        with open(LOG, "a") as log:
            print("first", file=log)
    return n, padding

LOG = sys.argv[2]
COUNT = 20_000
peak = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
before = peak()
with Executor(Cluster(sys.argv[3:], patience=600), max_workers=2, key="survives") as pool:
    results = pool.map(work, range(COUNT), (bytes(5_000) for _ in range(COUNT)))
    if sys.argv[1] == "die":
        os._exit(9)
    assert all(n == nth for nth, (n, _) in zip(range(COUNT), results, strict=True))
print(peak() - before)
"""


def test_the_work_survives_a_driver_that_holds_little_of_it(site: Site, tmp_path: Path) -> None:
    def run(how: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-c", DRIVER, how, str(tmp_path / "log"), *site.servers]
        return subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, timeout=3 * SOON)

    assert run("die").returncode == 9
    assert int(run("live").stdout) < 50_000_000
    assert read_log(tmp_path / "log") == ["first"]


def test_a_torn_journal_keeps_its_whole_records(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = _worker.JournalWriter(str(path), 3, "sweep", 0)
    journal.append(_worker.VALUE, 0, b"first")
    whole = path.stat().st_size
    journal.append(_worker.VALUE, 1, b"second")
    journal.close()
    data = path.read_bytes()
    torn = [data[:size] for size in range(whole, len(data))]
    for damaged in (*torn, *(it.ljust(len(data) + 20, fill) for it in torn for fill in (b"\0", b"\xff"))):
        path.write_bytes(damaged)
        journal = _worker.JournalWriter(str(path), 3, "sweep", 0)
        journal.append(_worker.VALUE, 2, b"third")
        journal.close()
        _, *records = _worker.read_journal(io.BytesIO(path.read_bytes()))
        assert [it[1:] for it in records] == [(0, b"first"), (2, b"third")]


def test_a_journal_that_an_upload_or_an_input_brings_along_gives_no_results(cluster: Cluster, tmp_path: Path) -> None:
    def multiply(factor: int, **options: Any) -> list[Any]:
        with Executor(cluster, max_workers=2, **options) as pool:
            return list(pool.submit_each(lambda n: factor * n, range(6)))

    earlier = multiply(1)[0].job
    earlier.fetch(_worker.JOURNAL, tmp_path / _worker.JOURNAL)
    for options in ({"upload": tmp_path}, {"inputs": [f"{earlier.id}:."]}):
        assert [it.result(0) for it in multiply(100, **options)] == [0, 100, 200, 300, 400, 500]
    never_ran = multiply(100, upload=tmp_path, python="false")
    assert all(it.exception(0) for it in never_ran)


def test_what_workers_cannot_do_is_refused(cluster: Cluster) -> None:
    refused: list[dict[str, Any]] = [{"max_workers": 0}, {"initializer": print}, {"initargs": [1]}]
    refused += [{"max_workers": 2, name: it} for name, it in [("nodes", 2), ("ranks_per_node", 2), ("anywhere", True)]]
    for options in refused:
        with pytest.raises(ValueError, match="max_workers"):
            Executor(cluster, **options)
    like_a_pool: Any = Executor
    for first in (4, "a:7401"):
        with pytest.raises(TypeError, match="Cluster"):
            like_a_pool(first)
    with Executor(cluster, max_workers=2, initializer=print) as pool:
        with pytest.raises(ValueError, match="initializer"):
            pool.submit(int)
        with pytest.raises(ValueError, match="chunksize"):
            pool.map(int, [1], chunksize=2)
