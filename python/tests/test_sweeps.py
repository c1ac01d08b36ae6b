"""An `Executor`'s array is a sweep like any other: it has reruns and a table."""

from __future__ import annotations

import argparse
import concurrent.futures
import dataclasses
import os
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site

from ares import Cluster, Executor, Job, JobFuture, _code, _items, _keys, _launcher


class Sweep:
    """Calls that fail while a file has their number."""

    def __init__(self, cluster: Cluster, directory: Path, padding: int = 0) -> None:
        self.cluster = cluster
        self.directory = directory
        self.name = directory.name
        self.arguments = [(n, random.Random(n).randbytes(padding)) for n in range(4)]

        def work(n: int, padding: bytes) -> int:
            assert not os.path.exists(f"{directory}/broken{n}")
            with open("model", "w") as model, open(f"{directory}/ran", "a") as ran:
                model.write(str(n))
                ran.write(str(n))
            return n

        self.work = work

    def run(self, broken: Iterable[int]) -> list[JobFuture[int]]:
        for old in self.directory.glob("broken*"):
            old.unlink()
        for n in broken:
            (self.directory / f"broken{n}").touch()
        with Executor(self.cluster, key=self.name, name=self.name) as pool:
            return pool.submit_each(self.work, *zip(*self.arguments, strict=True))

    def calls_made(self) -> str:
        return "".join(sorted((self.directory / "ran").read_text()))


def array_of(future: JobFuture[Any], cluster: Cluster) -> Job:
    return cluster.job(future.job.show()["array"]["job"])


def test_a_keyed_rerun_mends_its_sweep(site: Site, cluster: Cluster, tmp_path: Path) -> None:
    sweep = Sweep(cluster, tmp_path)
    first = sweep.run(broken=[0, 2, 3])
    array = array_of(first[0], cluster)
    # This one fails again, as an ordinary job.
    first[3].job.resubmit()[0].wait(SOON)
    assert [it.exception() is None for it in sweep.run(broken=[2])] == [True, True, False, True]
    assert (array.show()["state"], array.ended_tasks("FAILED")) == ("FAILED", [2])
    assert [it.result() for it in sweep.run(broken=[])] == array.results() == [0, 1, 2, 3]
    assert (array.show()["state"], sweep.calls_made()) == ("SUCCEEDED", "0123")
    assert [(row["parameters"], row["values"]) for row in array.tasks()] == [({"n": n}, {"value": n}) for n in range(4)]
    site.ares("fetch", sweep.name, "model", "--to", tmp_path / "out")
    assert [(tmp_path / f"out/{n}/model").read_text() for n in range(4)] == list("0123")

    # A success has no rerun, so a value that is gone takes a new array.
    first[1].job.remove_files()
    again = sweep.run(broken=[])[1]
    assert (again.result(), again.job.show()["array"]["index"], sweep.calls_made()) == (1, 1, "01123")


def test_tasks_of_several_arrays_keep_the_numbers_of_their_calls(cluster: Cluster, tmp_path: Path) -> None:
    sweep = Sweep(cluster, tmp_path, padding=60_000)
    arrays = {it.id: it for it in (array_of(future, cluster) for future in sweep.run(broken=[1, 3]))}
    assert len(arrays) == 2
    assert [it.result() for it in sweep.run(broken=[])] == [0, 1, 2, 3]
    rows = [row for array in arrays.values() for row in array.tasks()]
    assert [(it["index"], it["parameters"]["n"], it["values"]["value"]) for it in rows] == [(n, n, n) for n in range(4)]


def test_stored_arrays_that_number_their_tasks_from_0_are_taken_over(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack = _launcher.Launch._pack

    def pack_from_0(launch: _launcher.Launch, places: dict[int, int]) -> Any:
        return [batch for part in ({0: 0, 1: 1}, {0: 2, 1: 3}) for batch in pack(launch, part)]

    sweep = Sweep(cluster, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(_launcher.Launch, "_pack", pack_from_0)
        second = array_of(sweep.run(broken=[3])[3], cluster)
    assert [it.result() for it in sweep.run(broken=[])] == [0, 1, 2, 3]
    assert (second.results(), sweep.calls_made()) == ([2, 3], "0123")


def test_the_name_of_calls_is_that_of_stored_jobs(cluster: Cluster) -> None:
    with Executor(cluster, hold=True, python="python3", key="stored") as pool:
        (future,) = pool.submit_each(abs, [1])
        label = future.job.show()["labels"][_keys.CALLS]
        future.cancel()
    name = _code.identity(("stored", '{"python": "python3"}', (abs, [[((1,), {})]], True, False)))
    assert label == f"{name}-1:0"


def test_a_rerun_waits_for_cancelled_tasks_to_end(cluster: Cluster, tmp_path: Path) -> None:
    def linger(n: int) -> int:
        if not os.path.exists(f"{tmp_path}/started"):
            os.execlp("sh", "sh", "-c", f"trap '' TERM; touch '{tmp_path}/started'; echo started; sleep 600")
        return n

    with Executor(cluster, kill_grace_ms=2_000) as pool:
        (first,) = pool.submit_each(linger, [7], key="lingers")
        next(first.job.logs(follow=True))
        array = array_of(first, cluster)
        array.cancel()
        assert pool.submit_each(linger, [7], key="lingers")[0].result(SOON) == 7
        assert array.results(SOON) == [7]


def test_the_table_has_arguments_and_values(cluster: Cluster) -> None:
    def train(lr: float, data: str, weights: bytes) -> object:
        argparse.ArgumentParser().parse_args()
        print("train_loss=9\nno line break", end="")
        assert lr < 3
        return {"loss": lr / 2, "eval": {"note": "x" * 10**5}, "weights": weights, "hf_token": "t"} if lr else None

    with Executor(cluster) as pool:
        futures = pool.submit_each(train, [0, 2.0, 1.0, float("inf")], ["a", "b", "c\0", "d\udc80"], [b"w"] * 4)
        concurrent.futures.wait(futures, SOON)
    rows = array_of(futures[0], cluster).tasks(sort="loss")
    assert [(row["state"], row["parameters"], row["values"].get("loss")) for row in rows] == [
        ("SUCCEEDED", {"lr": 1.0, "data": "c "}, 0.5),
        ("SUCCEEDED", {"lr": 2.0, "data": "b"}, 1.0),
        ("SUCCEEDED", {"lr": 0, "data": "a"}, None),
        ("FAILED", {"lr": "inf", "data": "d "}, None),
    ]
    assert (len(rows[0]["values"]["eval.note"]), len(rows[0]["values"])) == (80, 2)
    assert rows[2]["values"] == {"train_loss": 9}


def test_items_are_bounded_and_have_no_secrets() -> None:
    @dataclasses.dataclass
    class Trial:
        seed: int
        api_key: str
        url: str

    def train(trial: object, token: object, shared: object, other: object) -> None: ...

    calls = [
        (Trial(n, f"k{n}", f"https://me:{n}{'x' * 99}@host/{'x' * 99}"), {"a": f"t{n}"}, "same", list(range(100)))
        for n in range(2)
    ]
    assert _items.describe_calls(train, calls) == [{"trial.seed": 0}, {"trial.seed": 1}]
    (wide,) = _items.describe_calls(abs, [({f"k{n}": n for n in range(1_000)},)])
    assert list(wide) == [f"k{n}" for n in range(40)]
    assert _items.fit_items({2: {"n": 1}}, 100) == [{}, {}, {"n": 1}]
    assert _items.fit_items({200: {"n": 1}}, 100) is None
