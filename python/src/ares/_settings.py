"""Finds the cluster and the caller's token in the places where the command `ares` looks."""

from __future__ import annotations

import getpass
import os
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ._errors import AresError

PORT = 7401
GATE = "/run/ares/gate"
# A token or a pass begins with the fingerprint of its cluster's CA.
TOKEN = re.compile(r"ares-[tp]-([0-9a-f]{32})[!-~]+")
FINGERPRINT = re.compile(r"[0-9a-f]{32}")


@dataclass(frozen=True)
class Settings:
    servers: tuple[tuple[str, int], ...]
    # A fingerprint, or the file of a certificate; None in an open cluster.
    ca: str | Path | None
    # Asked for each request: passes are renewed.
    token: Callable[[], str | None]
    user: str
    cluster_id: str
    # Within a job: where its agent lists the replicas once they have changed.
    replicas_file: Path | None
    # A lent task has its home's array ID, but calls the partner, where that number is an unrelated job.
    home_array: str | None

    def current_servers(self) -> tuple[tuple[str, int], ...]:
        """The configured replicas, then those that the job's agent has last seen."""
        if self.replicas_file is None:
            return self.servers
        try:
            published = self.replicas_file.read_text(encoding="utf-8").split()[2].split(",")
            return tuple(dict.fromkeys([*self.servers, *map(_address, published)]))
        except (OSError, ValueError, IndexError, AresError):
            return self.servers


def calls_own_cluster() -> bool:
    """Whether this process belongs to a job, and ARES_SERVER still names that job's replicas."""
    initial = os.environ.get("ARES_INITIAL_SERVER")
    return bool(initial) and initial == os.environ.get("ARES_SERVER")


def find(
    servers: str | Sequence[str] | None, token: str | None, ca: str | os.PathLike[str] | None, user: str | None
) -> Settings:
    """What is not given comes from the variables, then from the files of `ares config` and `ares login`."""
    named = servers or os.environ.get("ARES_SERVER") or _configured("server") or _of_gate()[0] or "127.0.0.1"
    names = named.split(",") if isinstance(named, str) else named
    addresses = tuple(dict.fromkeys(map(_address, names)))
    if ca is None and token is None:
        ca = os.environ.get("ARES_CA", _configured("ca"))
    trusted = (ca if isinstance(ca, str) and FINGERPRINT.fullmatch(ca) else Path(ca)) if ca else None

    def proof() -> str | None:
        found = token if token is not None else _given()
        if found is None:
            found = _meant(_login(), addresses, trusted) or _meant(_of_gate(), addresses, trusted)
        return found.strip() if found else None

    if first := proof():
        of_token = _fingerprint(first)
        if isinstance(trusted, str) and trusted != of_token:
            raise AresError(f"the access token is for the cluster with the CA {of_token}, and ARES_CA is {trusted}")
        trusted = trusted or of_token
    if trusted is None and "https://" in str(named):
        raise AresError("https:// requires a token or a CA: run ares login, or set ARES_TOKEN")
    # Without TLS no token is sent, also if one appears later.
    shown = proof if trusted else lambda: None
    cluster_id = "" if servers else os.environ.get("ARES_CLUSTER", "")
    job_env: Mapping[str, str] = os.environ if ",".join(names) == os.environ.get("ARES_INITIAL_SERVER") else {}
    return Settings(
        addresses, trusted, shown, user or _account(), cluster_id, _replicas_file(job_env), _home_array(job_env)
    )


def _replicas_file(job_env: Mapping[str, str]) -> Path | None:
    attempt_dir = job_env.get("ARES_ATTEMPT_DIR")
    # The job's own ARES_SERVER may name another cluster.
    return Path(attempt_dir, "replicas") if attempt_dir and "ARES_CUSTOM_SERVER" not in job_env else None


def _home_array(job_env: Mapping[str, str]) -> str | None:
    array = job_env.get("ARES_ARRAY_JOB_ID")
    return array if "ARES_HOME_JOB" in job_env and array != job_env.get("ARES_JOB_ID") else None


def _account() -> str:
    """Within a job, its owner, unless the job has changed USER."""
    if (owner := os.environ.get("ARES_OWNER")) and os.environ.get("USER") == os.environ.get("ARES_INITIAL_USER"):
        return owner
    try:
        return os.environ.get("USER") or getpass.getuser()
    except (KeyError, OSError):
        return ""


def _address(text: str) -> tuple[str, int]:
    found = re.fullmatch(r"(?:https?://)?(?:\[([^]]+)\]|([^:/\s]+))(?::(\d{1,5}))?/?", text.strip())
    if not found or int(found[3] or PORT) > 65_535:
        raise AresError(f"{text!r} is not a replica address: use host:port")
    return found[1] or found[2], int(found[3] or PORT)


def _fingerprint(token: str) -> str:
    found = TOKEN.fullmatch(token)
    if not found:
        # The text may be a secret.
        raise AresError("invalid access token: expected ares-t-...; see ares token create")
    return found[1]


def _given() -> str | None:
    """An empty ARES_TOKEN says that there is none."""
    if "ARES_TOKEN" in os.environ:
        return os.environ["ARES_TOKEN"]
    path = os.environ.get("ARES_TOKEN_FILE")
    try:
        return Path(path).read_text(encoding="utf-8") if path else None
    except OSError as error:
        raise AresError(f"ARES_TOKEN_FILE can't be read: {error}") from error


def _meant(kept: tuple[str, str], servers: Sequence[tuple[str, int]], ca: str | Path | None) -> str | None:
    """A kept token is shown to its own cluster alone."""
    theirs, token = kept
    found = TOKEN.fullmatch(token)
    if not found:
        return None
    is_meant = ca == found[1] if isinstance(ca, str) else any(_address(it) in servers for it in theirs.split(","))
    return token if is_meant else None


def _own_file(name: str) -> str:
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    try:
        return Path(home, "ares", name).read_text(encoding="utf-8")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def _configured(key: str) -> str | None:
    found = re.search(rf"""^\s*{key}\s*=\s*["']([^"'\n]*)["']""", _own_file("config.toml"), re.MULTILINE)
    return found[1] if found else None


def _login() -> tuple[str, str]:
    servers, _, token = _own_file("login").strip().partition(" ")
    return servers, token


def _of_gate() -> tuple[str, str]:
    """The replicas that this machine's `ares gate` names, and its pass for this account."""
    path = os.environ.get("ARES_GATE") or GATE
    if not os.path.exists(path):
        return "", ""
    try:
        with socket.socket(socket.AF_UNIX) as gate:
            gate.settimeout(15)
            gate.connect(path)
            with gate.makefile(encoding="utf-8") as answer:
                servers, _, token = answer.read().strip().partition(" ")
    except OSError as error:
        raise AresError(f"ares gate does not answer at {path}: {error}") from error
    return servers, token
