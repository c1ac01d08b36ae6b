"""Packs the ares binary and the Python package into one wheel, offline and reproducibly."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import re
import stat
import time
import zipfile
from pathlib import Path
from typing import Any

REPO = Path(__file__).resolve().parent.parent
OLDEST_MANYLINUX_GLIBC = (2, 17)
OLDEST_ZIP_TIME = (1980, 1, 1, 0, 0, 0)


def project_value(key: str) -> Any:
    """Reads a value of pyproject.toml that is also JSON. The old distributions that we build on lack tomllib."""
    _, rest = re.split(rf"(?m)^{key} = ", (REPO / "python/pyproject.toml").read_text(), maxsplit=1)
    return json.JSONDecoder().raw_decode(rest)[0]


def metadata(version: str) -> str:
    fields = [
        ("Metadata-Version", "2.4"),
        ("Name", project_value("name")),
        ("Version", version),
        ("Summary", project_value("description")),
        ("License-Expression", project_value("license")),
        ("License-File", "LICENSE"),
        ("Requires-Python", project_value("requires-python")),
        *(("Requires-Dist", dependency) for dependency in project_value("dependencies")),
    ]
    return "".join(f"{name}: {value}\n" for name, value in fields)


def record_line(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{path},sha256={digest},{len(content)}\n"


def build(binary: bytes, version: str, machine: str, glibc: tuple[int, int] | None, mtime: int) -> tuple[str, bytes]:
    """Returns the wheel's file name and contents. `glibc` is None for a static binary."""
    major, minor = max(glibc or (0, 0), OLDEST_MANYLINUX_GLIBC)
    tag = f"py3-none-manylinux_{major}_{minor}_{machine}"
    stem = f"{project_value('name').replace('-', '_')}-{version}"
    info, script = f"{stem}.dist-info", f"{stem}.data/scripts/ares"
    source = REPO / "python/src"
    modules = sorted([*source.glob("ares/**/*.py"), source / "ares/py.typed"])
    files = {str(path.relative_to(source)): path.read_bytes() for path in modules}
    files[script] = binary
    files[f"{info}/licenses/LICENSE"] = (REPO / "LICENSE").read_bytes()
    files[f"{info}/METADATA"] = metadata(version).encode()
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: ares\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    record = "".join(record_line(path, content) for path, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    wheel = io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path, max(time.gmtime(mtime)[:6], OLDEST_ZIP_TIME))
            entry.external_attr = (stat.S_IFREG | (0o755 if path == script else 0o644)) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return f"{stem}-{tag}.whl", wheel.getvalue()
