"""Functions as jobs. They are defined within the tests, as in a notebook: no machine can import them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import hashlib
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site, until

from ares import Cluster, Executor, JobFailed, JobFuture, RemoteTraceback, TaskError, TooLarge
from ares._transport import Messages

# With ARES_TEST_TASKS=1000 it takes minutes on two cores.
TASKS = int(os.environ.get("ARES_TEST_TASKS", "40"))


@pytest.fixture
def pool(cluster: Cluster) -> Iterator[Executor]:
    pool = Executor(cluster, gpus=1, time_limit="30m")
    yield pool
    pool.shutdown(cancel_futures=True)
    until("its threads end", lambda: not any(it.name.startswith("ares ") for it in threading.enumerate()))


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


def test_large_arguments_take_several_arrays_or_are_refused(pool: Executor) -> None:
    parts = [random.randbytes(120_000) for _ in range(3)]
    assert list(pool.map(bytes, parts, timeout=SOON)) == parts
    whole = b"".join(parts)
    with pytest.raises(TooLarge, match=r"the arguments of task 1 have 360\d+ bytes .* a job holds \d+"):
        pool.map(len, [b"", whole])
    with pytest.raises(TooLarge, match="the function, with the variables that it uses"):
        pool.submit(lambda: len(whole))
    until("nothing was submitted", lambda: not list(pool.cluster.jobs()))


def test_a_machine_needs_no_package(cluster: Cluster, tmp_path: Path) -> None:
    bare = tmp_path / "bare python"
    bare.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "$@"\n')
    bare.chmod(0o755)
    with Executor(cluster, python=str(bare)) as pool:
        future: JobFuture[Any] = pool.submit(lambda: (hasattr(sys.modules["cloudpickle"], "__file__"), lambda: 7))
        is_installed, function = future.result(SOON)
    assert (is_installed, function()) == (False, 7)
    with Executor(cluster, python="python0.1") as pool, pytest.raises(JobFailed, match=r"python0\.1.*No such file"):
        pool.submit(int).result(SOON)
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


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
