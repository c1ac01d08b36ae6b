"""Functions as jobs. They are defined within the tests, as in a notebook: no machine can import them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import hashlib
import importlib.util
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site, until

from ares import (
    AresError,
    Cluster,
    Executor,
    JobFailed,
    JobFuture,
    Options,
    RemoteTraceback,
    TaskError,
    TooLarge,
    _code,
    _keys,
)
from ares._transport import Messages, Request

# With ARES_TEST_TASKS=1000 it takes minutes on two cores.
TASKS = int(os.environ.get("ARES_TEST_TASKS", "40"))


@pytest.fixture
def pool(cluster: Cluster) -> Iterator[Executor]:
    pool = Executor(cluster, gpus=1, time_limit="30m")
    yield pool
    pool.shutdown(cancel_futures=True)
    until("its threads end", lambda: not any(it.name.startswith("ares ") for it in threading.enumerate()))


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_task_can_start_processes(pool: Executor, method: str) -> None:
    def call() -> int:
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(method)) as children:
            return children.submit(int, "7").result()

    assert pool.submit(call).result(SOON) == 7


def test_a_map_is_one_array_with_results_in_order(pool: Executor) -> None:
    offset = 100

    def add(a: int, b: int) -> tuple[int, str]:
        return a + b + offset, os.environ.get("ARES_ARRAY_JOB_ID", "")

    results = list(pool.map(add, range(7), range(10, 20), chunksize=3, timeout=SOON))
    assert [it for it, _ in results] == [110 + 2 * n for n in range(7)]
    (array,) = {it for _, it in results}
    shown = pool.cluster.job(int(array)).show()
    assert (shown["name"], shown["array"]["tasks"], shown["limit_ms"]) == ("add", 3, 1_800_000)
    assert list(pool.map(add, [], [])) == []
    by_id = pool.cluster.job(int(array))
    assert (by_id.results(SOON), by_id.task(2).result()) == (results, results[6])
    for several in (by_id, by_id.task(0)):
        with pytest.raises(ValueError, match=r"results\(\) has"):
            several.result()

    async def awaited() -> tuple[int, str]:
        return await asyncio.wrap_future(pool.submit(add, 1, b=2))

    assert asyncio.run(awaited()) == (103, "")


def test_tasks_that_raise_or_die_tell_how(pool: Executor) -> None:
    class Own(Exception):
        pass

    def task(how: str) -> object:
        print("about to", how)
        if how == "raise":
            raise Own("no such sample")
        if how == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        if how == "exit":
            sys.exit(3)
        if how == "raise a lock":
            raise ValueError(threading.Lock())
        return threading.Lock() if how == "return a lock" else how

    futures = pool.submit_each(task, ["raise", "die", "exit", "raise a lock", "return a lock", "work"])
    raised, died, exited, odd, returned, worked = (future.exception(SOON) for future in futures)
    assert isinstance(raised, Own)
    assert isinstance(raised.__cause__, RemoteTraceback)
    assert 'in task\n    raise Own("no such sample")' in str(raised.__cause__)
    assert (futures[0].job.show()["state"], futures[0].job.show()["attempt"]) == ("FAILED", 1)
    assert isinstance(died, JobFailed)
    assert "SIGKILL" in str(died)
    assert "about to die" in died.output
    assert repr(died).startswith(f"JobFailed('job {futures[1].job.id} ended as FAILED and left no result; SIGKILL")
    assert len(repr(died)) < 200
    with pytest.raises(Own, match="no such sample"):
        pool.cluster.job(futures[0].job.id).result()
    assert (type(exited), str(exited)) == (TaskError, "SystemExit: 3")
    assert isinstance(odd, TaskError)
    assert "cannot pickle" in str(returned)
    assert (worked, futures[5].result()) == (None, "work")


def test_a_result_of_100_mb_comes_whole(pool: Executor) -> None:
    def large() -> tuple[bytes, str]:
        data = os.urandom(100_000_000)
        return data, hashlib.sha256(data).hexdigest()

    data, digest = pool.submit(large).result(SOON)
    assert (len(data), hashlib.sha256(data).hexdigest()) == (100_000_000, digest)


def test_large_arguments_take_several_arrays_or_an_upload(pool: Executor) -> None:
    parts = [random.randbytes(120_000) for _ in range(3)]
    assert list(pool.map(bytes, parts, timeout=SOON)) == parts
    whole = b"".join(parts)
    assert list(pool.map(bytes, [b"", whole], timeout=SOON)) == [b"", whole]
    with Executor(pool.cluster, directory="/usr") as elsewhere:
        assert elsewhere.submit(lambda: (whole, os.getcwd())).result(SOON) == (whole, "/usr")
    pool.cluster.request("PUT", "/v1/policy", {"upload_size_mib": 1})
    with Executor(pool.cluster) as limited, pytest.raises(TooLarge, match=r"an upload has room for 1\.0 MiB"):
        limited.map(len, [b"", whole * 3])
    pool.cluster.request("PUT", "/v1/policy", {"upload_size_mib": 256})
    until("nothing was submitted", lambda: not list(pool.cluster.jobs()))


def test_a_machine_needs_no_package(cluster: Cluster, tmp_path: Path) -> None:
    bare = tmp_path / "bare python"
    bare.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "$@"\n')
    bare.chmod(0o755)
    with Executor(cluster, python=str(bare)) as pool:
        future: JobFuture[Any] = pool.submit(lambda: (importlib.util.find_spec("cloudpickle"), lambda: 7))
        installed, function = future.result(SOON)
        # These imports would be most of a short task's time.
        slow = {"cloudpickle", "re", "typing", "traceback"}
        assert list(pool.map(lambda n: (n, slow & sys.modules.keys()), [1], timeout=SOON)) == [(1, set())]
    assert (installed, function()) == (None, 7)
    with Executor(cluster, python="python0.1") as pool, pytest.raises(JobFailed, match=r"python0\.1.*No such file"):
        pool.submit(int).result(SOON)
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


def test_a_task_never_runs_with_another_python_unasked(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="python="):
        Executor(cluster, env={"VIRTUAL_ENV": "/elsewhere"})
    # The node has the directory of the program's interpreter, and finds another one of its name in PATH.
    for name, value in {"executable": "/usr/sbin/python3", "prefix": "/elsewhere", "base_prefix": "/elsewhere"}.items():
        monkeypatch.setattr(sys, name, value)
    with Executor(cluster) as pool, pytest.raises(JobFailed):
        pool.submit(int).result(SOON)


def test_a_machine_may_have_an_old_cloudpickle(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "cloudpickle").mkdir()
    for name in ("__init__.py", "cloudpickle.py"):
        (tmp_path / "cloudpickle" / name).touch()
    old = tmp_path / "old python"
    old.write_text(f'#!/bin/sh\nPYTHONPATH="{tmp_path}" exec "{sys.executable}" -S "$@"\n')
    old.chmod(0o755)
    with Executor(cluster, python=str(old)) as pool:
        assert pool.submit(lambda: lambda: 7).result(SOON)() == 7


def test_a_map_with_a_limit_stays_one_array(cluster: Cluster) -> None:
    with Executor(cluster, array_limit=1) as pool:
        futures = pool.submit_each(len, [os.urandom(100_000) for _ in range(4)])
        assert cluster.job(futures[0].job.id - 1).show()["array"]["tasks"] == 4
        assert [future.result(SOON) for future in futures] == [100_000] * 4


def test_futures_and_their_jobs_are_cancelled_together(cluster: Cluster) -> None:
    with Executor(cluster, array_limit=1, kill_grace_ms=100) as pool:
        running, waiting, *others = pool.submit_each(time.sleep, [3600] * 4)
        until("the first one runs", running.running)
        assert waiting.cancel()
        assert running.cancel()
        assert running.job.wait(SOON)["state"] == waiting.job.show()["state"] == "CANCELLED"
        # As by ares cancel: the last task never starts, and has no event.
        cluster.job(running.job.id - 1).cancel()
        assert not concurrent.futures.wait([running, waiting, *others], SOON).not_done
        assert all(future.cancelled() for future in others)

        with pytest.raises(concurrent.futures.TimeoutError):
            next(pool.map(time.sleep, [3600] * 100, timeout=0))

    with pytest.raises(KeyboardInterrupt), Executor(cluster, hold=True) as pool:  # noqa: PT012
        held = pool.submit(int)
        raise KeyboardInterrupt
    assert held.cancelled()
    until("no job is left", lambda: not list(cluster.jobs()))


@pytest.mark.parametrize("has_arrived", [True, False])
def test_ctrl_c_within_a_submission_leaves_no_job(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, has_arrived: bool
) -> None:
    send = cluster._transport.json

    def interrupted(request: Request) -> object:
        if request.method != "POST":
            return send(request)
        monkeypatch.undo()
        if has_arrived:
            send(request)
        raise KeyboardInterrupt

    monkeypatch.setattr(cluster._transport, "json", interrupted)
    with pytest.raises(KeyboardInterrupt), Executor(cluster, hold=True) as pool:
        pool.map(int, range(3))
    until("no job is left", lambda: not list(cluster.jobs()))


def test_a_job_that_no_node_can_run_is_refused(cluster: Cluster) -> None:
    with Executor(cluster, gpus=1, gpu_types=["h1000"]) as pool, pytest.raises(AresError, match="h1000"):
        pool.submit(int)
    with Executor(cluster, gpus=1, gpu_types=["h1000"], partition="main", wait_for_nodes=True) as pool:
        assert pool.submit(int).cancel()


# Task 1 fails once, and task 3 waits for a file `go`. The class and the set are pickled otherwise in each run.
DRIVER = """
import dataclasses, os, sys, time
from ares import Cluster, Executor

@dataclasses.dataclass
class Trial:
    n: int
    tags: set

def work(trial, place=os.getcwd()):
    with open(f"{place}/ran", "a") as file:
        print(trial.n, file=file)
    while trial.n == 3 and not os.path.exists(f"{place}/go"):
        time.sleep(0.05)
    assert trial.n != 1 or open(f"{place}/ran").read().split().count("1") > 1
    return trial.n**2

with Executor(Cluster(sys.argv[2:], patience=600), key="night 7") as pool:
    futures = pool.submit_each(work, [Trial(n, set("abcdef")) for n in range(4)])
    futures += [pool.submit(work, Trial(9, set())) for _ in range(2)]
    if sys.argv[1] == "die":
        for future in futures[:3] + futures[4:]:
            future.exception()
        os._exit(9)
    futures[0].result()
    open("go", "w").close()
    print([future.result() for future in futures])
"""


def test_a_program_that_died_gets_its_results_and_runs_only_the_rest(site: Site, tmp_path: Path) -> None:
    def run(how: str) -> tuple[int, str]:
        command = [sys.executable, "-c", DRIVER, how, *site.servers]
        done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=3 * SOON)
        return done.returncode, done.stdout

    assert run("die") == (9, "")
    assert run("live") == run("live") == (0, "[0, 1, 4, 9, 81, 81]\n")
    assert sorted(map(int, (tmp_path / "ran").read_text().split())) == [0, 1, 1, 2, 3, 9, 9]


def test_a_key_finds_only_the_same_calls_of_the_same_user(site: Site, pool: Executor) -> None:
    def ids(pool: Executor, factor: int, numbers: list[int]) -> list[int]:
        futures = pool.submit_each(lambda n: n * factor, numbers, key="k")
        assert [future.result(SOON) for future in futures] == [n * factor for n in numbers]
        return [future.job.id for future in futures]

    first = ids(pool, 2, [1])
    assert ids(pool, 2, [1]) == first
    with Executor(Cluster(site.servers, user="another", patience=SOON)) as other:
        assert first < ids(pool, 3, [1]) < ids(pool, 2, [5]) < ids(other, 2, [1])
    drawn = [list(pool.map(os.urandom, [8, 8, 8], chunksize=2, key="k", timeout=SOON)) for _ in range(2)]
    assert drawn[0] == drawn[1]
    with pytest.raises(ValueError, match="1 to 128 bytes"):
        pool.map(int, [1], key="")


def test_a_key_finds_no_results_of_other_variables_but_those_of_other_limits(cluster: Cluster) -> None:
    def run(**options: Any) -> tuple[str | None, int]:
        with Executor(cluster, key="env", **options) as pool:
            future: JobFuture[Any] = pool.submit(os.getenv, "LR")
            return future.result(SOON), future.job.id

    first = run(env={"LR": "1", "A": "b"}, array_limit=3)
    assert (first[0], run(env={"LR": "2", "A": "b"})[0]) == ("1", "2")
    assert run(env={"A": "b", "LR": "1"}, time_limit="1h", mem="1GiB", retries=2) == first
    changed: list[dict[str, Any]] = [{}, {"image": "a"}, {"directory": "/a"}, {"python": "a"}, {"gpus": 1}]
    assert len(set(map(_keys.setting, changed))) == len(changed)
    assert _keys.INCIDENTAL.issubset(Options.__annotations__)


def test_calls_that_differ_have_other_digests() -> None:
    def scaled(factor: int) -> object:
        return functools.wraps(os.path.join)(lambda n: n * factor)

    def again(n: int) -> int:
        return n and again(n - 1)

    def calls() -> list[object]:
        plain = ["1", b"1", 1, 1.0, {1}, [1], {"1": {"a", "b"}}, functools.partial(pow, 2), functools.partial(pow, 3)]
        return [*plain, scaled(2), scaled(3), again, lambda: 1, lambda: 2, os.path.join, os, Path("1")]

    digests = [_code.identity(it) for it in calls()]
    assert len(set(digests)) == len(digests)
    assert digests == [_code.identity(it) for it in calls()]


def test_a_failed_repetition_leaves_the_earlier_tasks(cluster: Cluster) -> None:
    with Executor(cluster, hold=True) as pool:
        first = pool.submit_each(abs, range(2), key="refused")
        assert first[1].cancel()
        with Executor(cluster, tenant="no-such") as other, pytest.raises(AresError):
            other.submit_each(abs, range(2), key="refused")
        assert first[0].job.show()["state"] == "PENDING"
        assert first[0].cancel()


def test_cancelled_tasks_of_a_key_are_submitted_again(cluster: Cluster) -> None:
    with Executor(cluster, hold=True) as pool:
        first = pool.submit_each(abs, range(4), key="held")
        assert first[1].cancel()
        assert first[2].cancel()
        second = pool.submit_each(abs, range(4), key="held")
        assert [it in first for it in second] == [True, False, False, True]
        for future in second[:2]:
            cluster.job(future.job.show()["array"]["job"]).release()
        assert [future.result(SOON) for future in second] == [0, 1, 2, 3]


def test_ends_are_found_though_their_events_are_gone(site: Site) -> None:
    ended = threading.Event()

    class Away(Cluster):
        """Its first stream is refused, as after a long absence, once the job has ended."""

        streams = 0

        def _changes(self, query: Mapping[str, object], after: int) -> Messages:
            self.streams += 1
            return (Late if self.streams == 1 else Messages)(
                self._transport, "/v1/events", query, str(after + (10**9 if self.streams == 1 else 0)), True
            )

    class Late(Messages):
        def __iter__(self) -> Iterator[tuple[str, Any]]:
            ended.wait(SOON)
            return super().__iter__()

    away = Away(site.servers, patience=SOON)
    with Executor(away) as pool:
        future = pool.submit(abs, -3)
        future.job.wait(SOON)
        ended.set()
        assert (future.result(SOON), pool.submit(abs, -4).result(SOON), away.streams) == (3, 4, 2)


def test_each_result_comes_once_while_leaders_die(site: Site, pool: Executor, tmp_path: Path) -> None:
    ran = tmp_path / "ran"

    def square(n: int) -> int:
        with open(ran, "a") as file:
            print(n, file=file)
        return n * n

    futures, told = pool.submit_each(square, range(TASKS)), []
    for future in futures:
        future.add_done_callback(lambda done: told.append(done.result()))
    for quarter in range(3):
        futures[quarter * TASKS // 4].result(10 * SOON)
        killed = site.kill_leader()
        futures.append(pool.submit(square, TASKS + quarter))
        site.restart(killed)
    assert [future.result(10 * SOON) for future in futures] == [n * n for n in range(TASKS + 3)]
    pool.shutdown()
    assert sorted(told) == [n * n for n in range(TASKS)]
    assert sorted(map(int, ran.read_text().split())) == list(range(TASKS + 3))
