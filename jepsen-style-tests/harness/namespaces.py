"""Namespaces for a whole script, and for one simulated host."""

import atexit
import shutil
import subprocess

from .waiting import require

# A script that runs itself again under this command is init, so all other processes end with it.
UNSHARE = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc")
# Put it between UNSHARE and a script whose programs leave orphans: a shell reaps them, and Python does not.
INIT = ("bash", "-c", '"$@"; exit', "init")


def are_available() -> bool:
    """They need root and iproute2."""
    if not shutil.which("unshare"):
        return False
    links = "ip link add type bridge && ip link add type veth"
    probe = [*UNSHARE, "nsenter", "--net=/proc/self/ns/net", "sh", "-c", links]
    return subprocess.run(probe, capture_output=True).returncode == 0


class Host:
    """New namespaces of these kinds, such as `--net`. They last until `close`, or until this script ends."""

    def __init__(self, *kinds: str) -> None:
        command = ["unshare", *kinds, "sh", "-c", "echo; exec cat"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        require(self.holder.stdout and self.holder.stdout.readline(), f"cannot create the namespaces {kinds}")
        self.pid = self.holder.pid
        # The prefix that runs a command there.
        self.enter = ["nsenter", f"--target={self.pid}", *kinds]
        # This also keeps the holder's pipe open if the caller drops the host.
        atexit.register(self.close)

    def close(self) -> None:
        self.holder.kill()
        self.holder.wait()
