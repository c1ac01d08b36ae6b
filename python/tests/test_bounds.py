"""Input that would take exponential time or memory without the parsers' bounds."""

import contextlib
import random
from pathlib import Path

import pytest

from ares import _env_file, _environment, _options, _project
from ares._listing import Listing


def test_wildcards_do_not_backtrack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.joinpath(*"a" * 50, "a" * 100).mkdir(parents=True)
    (tmp_path / ".aresignore").write_text("*a" * 30 + "b\n" + "**/a/" * 25 + "b")
    assert len(Listing(tmp_path).sizes) == 52
    monkeypatch.setenv("A" * 100, "1")
    assert _environment.exported(["*A" * 30 + "B"]) == {}
    assert _environment.exported(["*A" * 30]) == {"A" * 100: "1"}
    with pytest.raises(ValueError, match="time_limit"):
        _options.duration_ms("1s  " * 50 + "x")


def test_random_env_files_have_bounded_values() -> None:
    rng, pieces = random.Random(1), ["\nA=${A}${A}${A}${A}" * 4, "\nB=", "${A}", "${", '"', "'", "\\", " #"]
    for _ in range(300):
        env, text = {"A": "x"}, "".join(rng.choices(pieces, k=6))
        with contextlib.suppress(ValueError):
            _env_file.parse(text, env)
        assert sum(map(len, env.values())) <= _env_file.MAX_EXPANSION + len(text)
    with pytest.raises(ValueError, match="MiB"):
        _env_file.parse("A=${A}${A}\n" * 21, {"A": "x"})
    with pytest.raises(ValueError, match="MiB"):
        _project._read_env_file("/dev/zero", {})
