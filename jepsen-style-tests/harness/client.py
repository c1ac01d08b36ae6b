"""Runs commands against a cluster."""

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

from .waiting import TIMEOUT, Failure, require

REPO = Path(__file__).resolve().parents[2]


def find_binary(profile: str = "debug") -> Path:
    """ARES_BIN, or else the build with this profile."""
    built = REPO / os.environ.get("CARGO_TARGET_DIR", "target") / profile / "ares"
    return Path(os.environ.get("ARES_BIN") or built).resolve()


def without_settings() -> dict[str, str]:
    """The environment without the variables that select the user's own cluster or job."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ARES_", "SLURM_"))}


class Client:
    """Uses the cluster that `env` selects."""

    # Seconds for one command or wait.
    timeout: float = TIMEOUT
    # The global options of `ares`.
    client_options: tuple[str, ...] = ()
    cwd: Path | None = None

    def __init__(self, binary: str | Path, env: dict[str, str]) -> None:
        self.binary, self.env = str(binary), env

    def attempt(self, *command: str | Path, **options: Any) -> "subprocess.CompletedProcess[str]":
        """`options` are those of `subprocess.run`."""
        options = {"env": self.env, "cwd": self.cwd, "stdin": subprocess.DEVNULL, "timeout": self.timeout, **options}
        try:
            return subprocess.run(command, capture_output=True, encoding="utf-8", **options)
        except subprocess.TimeoutExpired as error:
            raise Failure(str(error)) from None

    def output(self, *command: str | Path, **options: Any) -> str:
        """The exact output of a command that must succeed."""
        done = self.attempt(*command, **options)
        line = shlex.join(map(str, command))
        require(done.returncode == 0, f"{line}: exit code {done.returncode}: {(done.stdout + done.stderr).strip()}")
        return done.stdout

    def run(self, *command: str | Path, **options: Any) -> str:
        return self.output(*command, **options).strip()

    def ares(self, *args: str | Path, **options: Any) -> str:
        return self.run(self.binary, *self.client_options, *args, **options)

    def json(self, *args: str | Path) -> Any:
        return json.loads(self.ares("-o", "json", *args))

    def nodes(self) -> dict[str, Any]:
        return {node["name"]: node for node in self.json("nodes")}
