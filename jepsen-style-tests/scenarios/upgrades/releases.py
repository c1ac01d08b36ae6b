"""The released versions, and their binaries in the test data."""

import lzma
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from harness import REPO

# Its first table lists the releases, the oldest first.
RELEASE_LIST = REPO / "docs/reference/compatibility.md"


@dataclass(frozen=True)
class ReleasedBinary:
    version: str
    archive: Path

    def unpack(self, path: Path) -> None:
        with lzma.open(self.archive) as source, path.open("wb") as target:
            shutil.copyfileobj(source, target)
        path.chmod(0o755)


def released_binaries(test_data: Path) -> list[ReleasedBinary]:
    """The last one is the previous release."""
    rows = re.findall(r"^\| ([\d.]+) \|.*\| (\w+) \|$", RELEASE_LIST.read_text(), re.MULTILINE)
    archive = f"ares-{os.uname().machine}-linux.xz"
    return [ReleasedBinary(version, test_data / "released" / commit / archive) for version, commit in rows]
