"""Accounts that exist only in the script's mount namespace, and command lines that run as one of them."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from .waiting import Failure, require

FIRST_UID = 52001


def add_accounts(homes: Path, *users: str) -> None:
    """Needs a private /run. Each user has a group of the same name. The caller creates the home directories."""
    # A mount on /etc/passwd alone would vanish when the host replaces that file.
    subprocess.run(["cp", "-a", "/etc", "/run/etc"], check=True)
    for file, line in (("passwd", "{0}:x:{1}:{1}::{2}/{0}:/bin/bash\n"), ("group", "{0}:x:{1}:\n")):
        others = [it for it in Path("/etc", file).read_text().splitlines(True) if it.split(":")[0] not in users]
        ours = [line.format(user, uid, homes) for uid, user in enumerate(users, FIRST_UID)]
        Path("/run/etc", file).write_text("".join(others + ours))
    subprocess.run(["mount", "--bind", "/run/etc", "/etc"], check=True)


@dataclass(frozen=True)
class Shell:
    """Runs command lines as one account, in one directory. `prefix` enters another host."""

    timeout: ClassVar[int] = 300

    user: str
    cwd: Path
    env: dict[str, str]
    prefix: tuple[str, ...] = ()

    def start(self, command: str, **options: Any) -> "subprocess.Popen[str]":
        account = ["setpriv", f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
        argv = [*self.prefix, *account, "env", f"--chdir={self.cwd}", "bash", "-euo", "pipefail", "-c", command]
        options = {"stdin": subprocess.DEVNULL, **options}
        return subprocess.Popen(argv, env=self.env, text=True, start_new_session=True, **options)

    def attempt(self, command: str) -> "subprocess.CompletedProcess[str]":
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            stdout, stderr = process.communicate(timeout=self.timeout)
        except subprocess.TimeoutExpired as error:
            os.killpg(process.pid, signal.SIGKILL)
            raise Failure(f"{command}: still runs after {self.timeout} s: {error.stdout!r} {error.stderr!r}") from None
        return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)

    def succeeds(self, command: str) -> bool:
        return self.attempt(command).returncode == 0

    def run(self, command: str, code: int = 0) -> str:
        done = self.attempt(command)
        require(done.returncode == code, f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    @contextlib.contextmanager
    def running(self, command: str, **options: Any) -> Iterator["subprocess.Popen[str]"]:
        process = self.start(f"exec {command}", **options)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(self.timeout)
