from __future__ import annotations

import hashlib
import importlib
import itertools
import os
import random
import shutil
from pathlib import Path

import pytest
from clusters import SOON

from ares import Cluster, Executor, Refused, _git
from ares._listing import Listing


@pytest.mark.filterwarnings("ignore:the upload lacks", "ignore:the job will not find")
def test_jobs_and_tasks_run_in_a_snapshot(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".gitignore").write_bytes(b"\xef\xbb\xbfsecret\r\n")
    (tmp_path / "secret").touch()
    (tmp_path / "weights").write_bytes(random.randbytes(1_500_000))
    (tmp_path / "uploaded.py").write_text("def size(data): return len(data) + len(open('weights', 'rb').read())")
    with pytest.raises(ValueError, match=r"names 'secret', which is not in the upload.*`!/secret`"):
        cluster.submit(["cat", "secret"], upload=tmp_path)
    (tmp_path / ".aresignore").write_text("!.env.kept")
    (tmp_path / ".env").touch()
    (tmp_path / ".env.kept").touch()
    assert {it.name for it in Listing(tmp_path, [tmp_path / "weights"]).sizes}.isdisjoint({".env", "weights"})
    command = ["sh", "-c", "test -s weights && test -e .env.kept && ! test -e secre[t]", "--out", "secret"]
    job = cluster.submit(command, upload=tmp_path, key="snapshot")
    (tmp_path / "weights").touch()
    assert cluster.submit(command, upload=tmp_path, key="snapshot").id == job.id
    job.wait(SOON)
    assert job.show()["state"] == "SUCCEEDED"

    monkeypatch.syspath_prepend(tmp_path)
    size = importlib.import_module("uploaded").size
    with Executor(cluster, upload=tmp_path) as pool:
        small = pool.submit(size, b"1")
        (tmp_path / "uploaded.py").unlink()
        with pytest.warns(UserWarning, match="uploaded.py"):
            large = pool.submit(size, random.randbytes(320_000))
        assert (small.result(SOON), large.result(SOON)) == (1_500_001, 1_820_000)


def test_a_call_gets_a_changed_file_that_it_names_or_has_reloaded(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "reloaded.py").write_text("def read(name): return 'old ' + open(name).read()")
    (tmp_path / "trial.yaml").write_text("1")
    module = importlib.import_module("reloaded")
    with Executor(cluster, upload=tmp_path) as pool:
        futures = [pool.submit(module.read, "trial.yaml")]
        (tmp_path / "trial.yaml").write_text("22")
        futures.append(pool.submit(module.read, "trial.yaml"))
        (tmp_path / "reloaded.py").write_text("def read(name): return 'newer ' + open(name).read()")
        futures.append(pool.submit(importlib.reload(module).read, "trial.yaml"))
    assert [future.result() for future in futures] == ["old 1", "old 22", "newer 22"]


def test_an_archive_must_match_its_digest_and_belong_to_the_user(cluster: Cluster) -> None:
    data = random.randbytes(1_100_000)
    digest = hashlib.sha256(data).hexdigest()
    with pytest.raises(Refused, match="does not match"):
        cluster.request("PUT", f"/v1/uploads/{digest}", data[::-1])
    with pytest.raises(Refused, match="has no upload"):
        cluster.request("POST", "/v1/preview", {"command": ["true"], "upload": digest})
    assert cluster.request("PUT", f"/v1/uploads/{digest}", data) == {"received": len(data), "durable": True}
    cluster.request("POST", "/v1/preview", {"command": ["true"], "upload": digest})
    other = Cluster([f"{host}:{port}" for host, port in cluster._transport._settings.servers], user="other")
    assert other.request("PUT", f"/v1/uploads/{digest}", b"", query={"size": len(data)})["received"] == 0
    with pytest.raises(Refused, match="other has no upload"):
        other.request("POST", "/v1/jobs", {"command": ["true"], "upload": digest})


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_random_patterns_exclude_what_git_excludes(tmp_path: Path) -> None:
    for parts in itertools.product(["", "a", "b"], ["", "a", "b"], ["ab", "c", "c.x"]):
        tmp_path.joinpath(*parts[:2]).mkdir(parents=True, exist_ok=True)
        tmp_path.joinpath(*parts).touch()
    _git.run(tmp_path, "init")
    rng, names = random.Random(1), ["a", "b", "c", "*", "**", "?", "*.x", "a*", "[ab]", "[!a]", "[a-c]b", r"\c"]
    names += ["*a*", "*?*b", "**/a/**", "***", "a\\", "{a", "a}", "{a,c}", "[c-a]", "[a", r"[\]a]", "[[:lower:]]"]

    def pattern() -> str:
        path = "/".join(rng.choices(names, k=rng.randint(1, 3)))
        return rng.choice(["", "", "/", "!", "!/", "#"]) + path + rng.choice(["", "", "/", " "])

    for _ in range(150):
        texts = {name: "\n".join(pattern() for _ in range(3)) for name in (".gitignore", "a/.gitignore")}
        for name, text in texts.items():
            (tmp_path / name).write_text(text)
        selected = {str(path.relative_to(tmp_path)) for path in Listing(tmp_path).sizes if path.is_file()}
        assert selected == set(str(_git.run(tmp_path, "ls-files", "--others", "--exclude-standard")).split()), texts


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change a file's owner")
@pytest.mark.parametrize("foreign", [".git", ".aresignore"])
def test_another_users_file_above_adds_no_secret(tmp_path: Path, foreign: str) -> None:
    root = tmp_path / "code"
    root.mkdir()
    (root / ".env").touch()
    (tmp_path / ".git").mkdir()
    (tmp_path / ".aresignore").write_text("!.env")
    os.chown(tmp_path / foreign, 12345, -1)
    with pytest.warns(UserWarning, match=foreign):
        assert list(Listing(root).sizes) == []
    os.chown(root, 12345, -1)
    assert list(Listing(root).sizes) == [root / ".env"]
