"""Decodes the files that users edit, as `ares submit` does."""

from __future__ import annotations

import codecs


def decode(data: bytes, errors: str = "strict") -> str:
    """Accepts UTF-8 and UTF-16, and normalizes line ends."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    else:
        encoding = {0: "utf-16-be", 1: "utf-16-le"}.get(data[:2].find(0), "utf-8-sig")
    text = data.decode(encoding, errors)
    return text.replace("\r\n" if "\n" in text else "\r", "\n")
