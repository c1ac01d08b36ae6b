"""Defaults from `ares.toml`."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import venv
from pathlib import Path

import pytest
from clusters import SOON

from ares import Cluster, Executor, _env_file, _environment, _job_file, _options, _parent, _project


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


def test_a_bad_or_unsafe_file_is_rejected(file: Path) -> None:
    file.write_text("gpu = 1")
    with pytest.raises(ValueError, match=r"ares\.toml: gpu: unknown key"):
        _project.find()
    file.write_text("")
    file.chmod(0o666)
    with pytest.raises(ValueError, match="project=False"):
        _project.find()


@pytest.mark.parametrize("value", ["90", '"90"', "1.5", '"1:30"'])
def test_a_time_limit_needs_a_unit(file: Path, value: str) -> None:
    file.write_text(f"time-limit = {value}")
    with pytest.raises(ValueError, match="unit"):
        _project.find()
    with pytest.raises(ValueError, match="unit"):
        _options.fields({"time_limit": value.strip('"')})


def test_nodes_never_take_away_the_projects_gpus_silently(file: Path) -> None:
    file.write_text("gpus = 2")
    with pytest.raises(ValueError, match="gpus_per_node"):
        _project.find().apply({"nodes": 2})
    assert _project.find().apply({"nodes": 2, "gpus_per_node": 0}) == {"nodes": 2, "gpus_per_node": 0}


@pytest.mark.parametrize(
    ("text", "env", "is_activated"),
    [
        ("", {}, True),
        ("", {"VIRTUAL_ENV": ""}, False),
        ('export = ["none"]', {}, False),
        ('upload = true\nexport = ["VIRTUAL_ENV"]', {}, True),
    ],
)
def test_a_command_gets_the_activated_environment(
    cluster: Cluster, file: Path, monkeypatch: pytest.MonkeyPatch, text: str, env: dict[str, str], is_activated: bool
) -> None:
    root = file.with_name("env")
    venv.create(root, symlinks=True)
    monkeypatch.setenv("VIRTUAL_ENV", str(root))
    monkeypatch.setenv("PATH", f"{root}/bin:{os.environ['PATH']}")
    file.write_text(text)
    job = cluster.submit(["python3", "-c", "import sys; print(sys.prefix)"], env=env)
    assert job.wait(SOON)["state"] == "SUCCEEDED"
    assert (list(job.logs()) == [f"{root}\n"]) == is_activated


def test_an_upload_never_swaps_the_activated_python_silently(
    cluster: Cluster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = file.with_name("env")
    venv.create(root, symlinks=True)
    monkeypatch.setenv("VIRTUAL_ENV", str(root))
    monkeypatch.setenv("PATH", f"{root}/bin:{os.environ['PATH']}")
    Path("job.sh").write_text("if true; then python3 -V; fi")
    for command in (["python3", "-V"], ["sh", "job.sh"]):
        with pytest.raises(ValueError, match="VIRTUAL_ENV"):
            cluster.preview(command, upload=".")
        cluster.preview(command, upload=".", env={"VIRTUAL_ENV": ""})
    for command in (["uv", "run", "python3"], ["true"]):
        cluster.preview(command, upload=".")


def test_a_job_gets_the_variables_that_it_reads_and_no_secret_unasked(
    cluster: Cluster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("LR", "STEPS", "UNREAD", "SET", "HF_TOKEN"):
        monkeypatch.setenv(name, "mine")
    Path("job.sh").write_text("SET=own; echo ${LR:-1} $SET $RANK ${WORLD_SIZE:-none}; printenv UNREAD; python3 a.py")
    Path("a.py").write_text("import os; print(os.environ.get('STEPS', 1))")
    job = cluster.submit(["sh", "job.sh"], directory=".")
    assert "".join(job.logs(follow=True)).split() == ["mine", "own", "0", "1", "mine"]
    with pytest.raises(ValueError, match="HF_TOKEN"):
        cluster.submit(["sh", "-c", "echo $HF_TOKEN"])

    def helper() -> object:
        os.environ["HF_TOKEN"] = "own"
        return os.getenv("STEPS")

    with Executor(cluster) as pool:
        future = pool.submit(lambda: (os.environ.get("LR", "1"), helper(), "UNREAD" in set(os.environ)))
        assert future.result(SOON) == ("mine", "mine", False)
        with pytest.raises(ValueError, match="HF_TOKEN"):
            pool.submit(lambda: os.environ["HF_TOKEN"])


def test_the_users_own_programs_keep_their_place_in_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/h/ann")
    monkeypatch.setenv("VIRTUAL_ENV", "/h/ann/p/.venv")
    monkeypatch.setenv("PATH", "/h/ann/p/.venv/bin:/h/ann/.local/bin:/usr/bin:/h/anna/bin:/h/ann:/h/ann/bin")
    assert _environment.home_directories() == {"ARES_PATH_IN_HOME": ".local/bin:/usr/bin:bin"}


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
    for text, expected_input in {
        "17@now:out:ro": {"job": 17, "path": "out", "now": True, "read_only": True},
        "20_%a:ro": {"job": 20, "path": "ro", "same_index": True},
    }.items():
        assert _options.fields({"inputs": [text, expected_input]}) == {"inputs": [expected_input] * 2}


def test_a_job_that_would_start_in_this_jobs_directory_is_its_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path.resolve() / "run"
    (root / "src").mkdir(parents=True)
    (tmp_path / "work").symlink_to(root)
    monkeypatch.setenv("ARES_ATTEMPT_DIR", str(tmp_path))
    monkeypatch.setenv("ARES_JOB_ID", "7")
    monkeypatch.chdir(root / "src")

    def fields(project: _project.Project, **given: object) -> dict[str, object]:
        return _options.fields(_parent.as_child(project.apply(given), given, project))

    child = {"parent": {"job": 7, "root": str(root), "directory": "src"}}
    plain, here = _project.Project(), _project.Project(starts_here=True)
    uploads = _project.Project(defaults={"upload": str(root)})
    assert fields(plain, directory=tmp_path / "work/src") == fields(here) == fields(uploads) == child
    assert fields(here, inputs=["7@now:out"])["parent"] == child["parent"]
    for other in (fields(plain), fields(here, directory="/"), fields(here, upload="."), fields(uploads, anywhere=True)):
        assert "parent" not in other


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
