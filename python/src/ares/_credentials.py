"""Recognises private keys and the files in which common tools store a login, as `ares submit --upload` does."""

from __future__ import annotations

from pathlib import Path

# The ends of their paths.
LOGIN_FILES = (
    "/.aws/credentials",
    "/.aws/sso",
    "/.config/ares",
    "/.config/gcloud",
    "/.config/gh/hosts.yml",
    "/.docker/config.json",
    "/.git-credentials",
    "/.gnupg",
    "/.kube/config",
    "/.netrc",
    "/.pgpass",
    "/.pypirc",
    "/.s3cfg",
    "/.vault-token",
    "/huggingface/stored_tokens",
    "/huggingface/token",
    "/kaggle.json",
    "/rclone.conf",
)
# Other files are not opened: source code may mention a key, and a data set may have very many files.
KEY_SUFFIXES = ("", ".json", ".key", ".pem", ".ppk")
MAX_KEY_BYTES = 16 << 10
# PEM, which OpenSSH and the keys of cloud service accounts use too, and PuTTY's format.
KEY_MARKERS = ("PRIVATE KEY-----", "PuTTY-User-Key-File-")


def is_credential(path: Path) -> bool:
    return path.as_posix().endswith(LOGIN_FILES) or _is_private_key(path)


def _is_private_key(path: Path) -> bool:
    """A link is sent without what it leads to, so it is no key."""
    if path.suffix not in KEY_SUFFIXES or path.is_symlink() or not path.is_file():
        return False
    if path.stat().st_size > MAX_KEY_BYTES:
        return False
    try:
        text = path.read_text("utf-8")
    except (OSError, ValueError):
        return False
    return any(marker in text for marker in KEY_MARKERS)
