"""Defaults from `ares.toml`."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
from pathlib import Path

import pytest

from ares import Cluster, Executor, _env_file, _job_file, _options, _project


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "src").mkdir()
    monkeypatch.chdir(tmp_path / "src")
    return tmp_path / "ares.toml"


def test_jobs_and_tasks_get_the_defaults(cluster: Cluster, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", "/cache")
    file.with_name(".env").write_text("A=file\nB=file\n")
    text = '\ufeffstart = "here"\r\nexport = ["HF_*"]\r\nenv-file = ".env"\r\nenv = { LR = 1e-4 }\r\n'
    file.write_bytes(text.encode())
    job = cluster.submit(["sh", "-c", "echo $HF_HOME $A $B $LR; pwd"], env={"B": "call"})
    assert "".join(job.logs(follow=True)) == f"/cache file call 1e-4\n{Path.cwd()}\n"
    with Executor(cluster) as pool:
        assert pool.submit(os.getenv, "HF_HOME").result() == "/cache"


def test_options_override_defaults(file: Path) -> None:
    file.write_text('gpus = "h100:2"\ntime-limit = "1-12:00:00"\nmem = 512\nchdir = "run"\nsignal = "USR1@5min"')
    kept = {"gpu_types": ["h100"], "limit_ms": 129_600_000, "warning": {"signal": 10, "before_ms": 300_000}}
    project = _project.find()
    assert project.apply({}) == {**kept, "gpus": 2, "mem_mib_per_rank": 512, "directory": str(file.with_name("run"))}
    changed = _options.fields(project.apply({"gpus_per_node": 8, "mem": "1G", "directory": None}))
    assert changed == {**kept, "gpus_per_node": 8, "mem_mib_per_rank": 1024}


def test_a_gpu_share_and_a_count_override_each_other(file: Path) -> None:
    file.write_text("gpus = 0.25")
    assert _options.fields(_project.find().apply({})) == {"gpu_share": 0.25}
    assert _options.fields(_project.find().apply({"gpu_mem": "2G"})) == {"gpu_mem_mib": 2048}
    file.write_text('gpu-mem = "10G"')
    assert _options.fields(_project.find().apply({})) == {"gpu_mem_mib": 10240}
    assert _options.fields(_project.find().apply({"gpus": 2})) == {"gpus": 2}


def test_a_bad_file_is_rejected_and_an_unsafe_one_ignored(file: Path) -> None:
    file.write_text("gpu = 1")
    with pytest.raises(ValueError, match=r"ares\.toml: gpu: unknown key"):
        _project.find()
    file.chmod(0o666)
    with pytest.warns(UserWarning, match="world-writable"):
        assert _project.find() == _project.Project()


def test_each_key_is_supported_or_documented_as_unsupported() -> None:
    docs = Path(__file__).parents[2] / "docs"
    keys = json.loads((docs / "job.schema.json").read_text())["properties"]
    special = {"gpus", "chdir", "upload", "persist", "mount", "start", "export", "env-file", "rank-variables"}
    section = (docs / "guide/projects.md").read_text().partition("## Python")[2]
    missing = {key for key in keys if key.replace("-", "_") not in _job_file.FIELDS} - special
    assert missing <= set(re.findall("`(.*?)`", section))


@pytest.mark.parametrize("key", ["upload", "persist"])
@pytest.mark.parametrize("word", ["true", "false", "True"])
def test_a_quoted_boolean_is_no_directory(file: Path, key: str, word: str) -> None:
    file.write_text(f'{key} = "{word}"')
    with pytest.raises(ValueError, match=f"{key} = {word.lower()} without quotes"):
        _project.find()
    with pytest.raises(ValueError, match=f"./{word}"):
        _options.fields({key: word})
    assert _options.fields({key: f"./{word}"})[key].endswith(f"/{word}")


def test_inputs() -> None:
    expected = {"inputs": [{"job": 17, "path": "a:b"}]}
    assert _job_file.translate("input", "17:a:b", Path()) == expected
    for given in ("17:a:b", (17, Path("a:b")), *expected["inputs"]):
        assert _options.fields({"inputs": [given]}) == expected
    with pytest.raises(ValueError, match="inputs"):
        _options.fields({"inputs": ["model.pt"]})


def test_env_files() -> None:
    env: dict[str, str] = {}
    _env_file.parse("# note\nexport A = a b # note\nB=x#y\nC= # note\nD='${A}\n'\nE=${B}/z", env)
    assert env == {"A": "a b", "B": "x#y", "C": "", "D": "${A}\n", "E": "x#y/z"}
    with pytest.raises(ValueError, match=r"^line 2: (?!.*secret)"):
        _env_file.parse("A=1\nB= 'secret", env)
    with pytest.raises(ValueError, match="NOT_SET"):
        _env_file.parse("A=${NOT_SET}", env)
    for seed in range(2000):
        pieces = ["A", "A=", " ", "#", "'", '"', "\\", "${", "}", "\n", "n"]
        text = "".join(random.Random(seed).choices(pieces, k=seed % 12))
        with contextlib.suppress(ValueError):
            _env_file.parse(text, env)
        _env_file.parse('A="' + re.sub(r'["\\$]', r"\\\g<0>", text) + '"', env)
        assert env["A"] == text, seed
