"""A testbed whose nodes cannot see each other's files. As on real nodes, the agents' directories have the same path."""

import contextlib
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness import Failure, namespaces
from harness.processes import MOUNT_POINT

from .testbed import NODES, Testbed


class SeparateDisks(Testbed):
    def data_dir(self, name: str) -> Path:
        return self.dir / MOUNT_POINT if name in NODES else super().data_dir(name)

    def prefix(self, name: str) -> list[str]:
        if name not in NODES:
            return []
        hidden = [self.data, *(self.dir / node for node in NODES if node != name)]
        own = [self.dir / name, self.data_dir(name)]
        for path in (*hidden, *own):
            path.mkdir(exist_ok=True)
        mounts = "".join(f"mount -r -t tmpfs none {shlex.quote(str(path))}; " for path in hidden)
        mounts += f"mount --bind {shlex.join(map(str, own))}; "
        return ["unshare", "--mount", "sh", "-ec", f'{mounts}exec "$@"', "sh", *super().prefix(name)]


@contextlib.contextmanager
def open_testbed() -> Iterator[Testbed]:
    """Runs ARES_BIN, or else the debug build. All three nodes accept jobs."""
    if not namespaces.are_available():
        print("SKIPPED: nodes with separate disks, which need root, iproute2 and network namespaces")
        sys.exit()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = Path(tempfile.mkdtemp(prefix="ares-training-")).resolve()
    try:
        with SeparateDisks(root / "cluster", fence_after=30) as bed:
            bed.ares("node", "resume", bed.spare)
            yield bed
            bed.ares("verify")
    except Failure as failure:
        sys.exit(f"INVALID: {failure}. Logs are in {root}")
    shutil.rmtree(root)
