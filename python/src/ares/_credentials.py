"""Recognises private keys and the files in which common tools store a login, as `ares submit --upload` does."""

from __future__ import annotations

import re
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
# Other files are not opened, because a data set may have very many.
KEY_EXTENSIONS = {"asc", "json", "key", "p8", "pem", "ppk"}
# Binary stores of private keys, which have no header to look for.
KEY_STORE_SUFFIXES = (".jks", ".p12", ".pfx")
MAX_KEY_BYTES = 16 << 10
# PEM, which OpenSSH and the keys of cloud service accounts use too, OpenPGP and PuTTY. A text that only mentions a
# header has no line break after it.
KEY_HEADER = re.compile(rb"PRIVATE KEY( BLOCK)?-----(\n|\r|\\n)|\APuTTY-User-Key-File-")


def is_credential(path: Path) -> bool:
    is_key_store = path.suffix.lower() in KEY_STORE_SUFFIXES
    return is_key_store or path.as_posix().endswith(LOGIN_FILES) or _is_private_key(path)


def _is_named_like_a_key(path: Path) -> bool:
    """Also a name such as `id_ed25519.old` or `tls.key.orig`."""
    name = path.name.lower()
    return not KEY_EXTENSIONS.isdisjoint(name.split(".")[1:]) or name.startswith("id_") or not path.suffix


def _is_private_key(path: Path) -> bool:
    """A link is sent without what it leads to, so it is no key."""
    if not _is_named_like_a_key(path) or path.is_symlink() or not path.is_file():
        return False
    try:
        return path.stat().st_size <= MAX_KEY_BYTES and bool(KEY_HEADER.search(path.read_bytes()))
    except OSError:
        # The archive reports a file that cannot be read.
        return False
