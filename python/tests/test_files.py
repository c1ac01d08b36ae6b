"""`Job.fetch` beside `ares fetch`, and jobs by their names."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site

from ares import AresError, Cluster, Executor, NoResult, Refused
from ares._files import Files

TREE = """
mkdir -p out/model/model runs/1 runs/2/deep
for file in top.pt 'odd[1].txt' out/a.pt out/b.json out/model/config out/model/model/weights runs/1/best.pt \
    runs/2/best.pt runs/2/deep/.hidden; do echo "$file $ARES_TASK_INDEX" >"$file"; done
chmod +x out/a.pt; chmod 600 top.pt out/b.json; chmod 700 out/model runs/2
"""
PATHS = [".", "top.pt", "out/model", "./out/model/", "out/*.pt", "*.pt", "runs/*/best.pt", "**/best.pt", "runs/?"]
PATHS += ["out/*.{pt,json}", "runs/[2-9]/**", "odd[1].txt"]


def read_tree(root: Path) -> dict[Path, tuple[int, tuple[str, int] | None]]:
    """The mode of each entry, and a file's text and time."""
    return {
        it.relative_to(root): (it.stat().st_mode, (it.read_text(), int(it.stat().st_mtime)) if it.is_file() else None)
        for it in root.rglob("*")
    }


@pytest.mark.parametrize("array", [None, range(3, 5)])
def test_fetch_gives_what_the_command_gives(site: Site, cluster: Cluster, tmp_path: Path, array: Any) -> None:
    job = cluster.submit(["sh", "-c", TREE], array=array)
    job.wait(SOON)
    for nth, path in enumerate(PATHS):
        site.ares("fetch", str(job.id), path, "--to", tmp_path / f"command{nth}")
        job.fetch(path, f"{tmp_path}/python{nth}/")
        assert read_tree(tmp_path / f"python{nth}") == read_tree(tmp_path / f"command{nth}") != {}, path
    assert job.fetch("out/model", tmp_path / "new") == tmp_path / ("new" if array else "new/model")
    for missing in ("*.csv", "no/*.pt", "no"):
        with pytest.raises(Refused) as refused:
            job.fetch(missing, tmp_path / "none")
        assert refused.value.reason == "NOT_FOUND"
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize("name", ["../escaped", "out/../../escaped", "{tmp_path}/escaped", "/", ""])
def test_no_path_from_a_node_leaves_the_target(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    listed = {"path": name.format(tmp_path=tmp_path), "mode": 0o644, "directory_modes": [], "modified": None}
    monkeypatch.setattr(Files, "list_below", lambda *_: [listed])
    monkeypatch.setattr(Files, "copy", lambda *_: None)
    for path in (".", "out", "**"):
        with pytest.raises(AresError):
            Files(cluster._transport, 1).fetch(path, tmp_path / "target")
    assert list(tmp_path.iterdir()) == []


def test_different_files_of_several_nodes_are_all_copied(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy(files: Files, path: str, into: io.BytesIO) -> None:
        if path == "out/shard" and files.rank is None:
            raise Refused({"status": 409, "reason": "CONFLICT", "detail": ""})
        into.write(b"")

    file = {"mode": 0o644, "directory_modes": [], "modified": None}
    listing = [{**file, "path": path, "rank": rank} for path in ("out/same", "out/shard") for rank in (0, 4)]
    monkeypatch.setattr(Files, "list_below", lambda *_: listing)
    monkeypatch.setattr(Files, "copy", copy)
    copied = Files(cluster._transport, 1).fetch("out", tmp_path)
    assert sorted(it.name for it in copied.iterdir()) == ["same", "shard.rank0", "shard.rank4"]


def test_a_job_is_found_by_the_words_that_commands_take(cluster: Cluster) -> None:
    sweep = cluster.submit(["true"], array=range(2, 4), name="by a/name", hold=True)
    assert {cluster.job(word).id for word in (sweep.id, str(sweep.id), "last", "by a/name")} == {sweep.id}
    assert cluster.job(f"{sweep.id}_3").id == cluster.job("by a/name_3").id == cluster.job(sweep.id + 2).id
    for unknown in (10**9, "nobody", f"{sweep.id}_1", "by a/name_9", "by*"):
        with pytest.raises(Refused) as refused:
            cluster.job(unknown)
        assert refused.value.reason == "NOT_FOUND"
    sweep.cancel()


def test_errors_advise_no_routes(cluster: Cluster) -> None:
    held = cluster.submit(["true"], array=range(1), hold=True)
    ended = cluster.submit(["sh", "-c", "mkdir d; touch d/f"])
    ended.wait(SOON)
    for call in (
        lambda: cluster.job(10**9),
        lambda: cluster.submit(["true"], tenant="no-such"),
        lambda: cluster.service("no-such").show(),
        lambda: list(held.logs()),
        held.files,
        ended.hold,
        lambda: ended.copy("d", io.BytesIO()),
        lambda: ended.fetch("missing"),
    ):
        with pytest.raises(Refused) as refused:
            call()
        assert "/v1/" not in str(refused.value)
    held.cancel()


def test_a_removed_value_is_no_failure(cluster: Cluster) -> None:
    with Executor(cluster) as pool:
        job = pool.submit(abs, -1).job
    job.remove_files()
    with pytest.raises(NoResult) as error:
        job.result()
    assert (error.value.job_id, error.value.was_removed) == (job.id, True)
