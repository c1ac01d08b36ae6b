"""Finds, measures and kills processes through /proc."""

import contextlib
import os
import signal
from pathlib import Path

from .waiting import until

# Beside the nodes' directories. A node with its own mount namespace has its directory there.
MOUNT_POINT = "disk"


def stat(pid: int) -> list[str]:
    """The fields after the name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(pid: int, with_children: bool = False) -> float:
    """Children count once they have exited."""
    return sum(map(int, stat(pid)[11 : 15 if with_children else 13])) / os.sysconf("SC_CLK_TCK")


def resident_kib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0])


def power_off(node_dir: Path) -> None:
    """Kills the agent, shims and ranks of the node."""

    def is_on_node(process: Path) -> bool:
        if any(bytes(node_dir) in (process / file).read_bytes() for file in ("cmdline", "environ")):
            return True
        return node_dir.samefile(f"{process}/root{node_dir.with_name(MOUNT_POINT)}")

    def send(number: signal.Signals) -> bool:
        found = False
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if is_on_node(process):
                    os.kill(int(process.name), number)
                    found = True
        return found

    # No process may see another one die.
    send(signal.SIGSTOP)
    until("the node is off", lambda: not send(signal.SIGKILL), interval=0.1)
