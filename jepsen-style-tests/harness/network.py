"""A private network: this process has a bridge, and each node has a namespace with a link to it."""

import ctypes
import subprocess
from collections.abc import Sequence

from .namespaces import Host

CLONE_NEWNET = 0x40000000
SUBNET = "192.0.2"
BRIDGE_ADDRESS = f"{SUBNET}.1"
INTERFACE = "eth0"


def ip(*commands: str, prefix: Sequence[str] = ()) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network:
    def __init__(self, nodes: Sequence[str]) -> None:
        """Moves the calling thread, and whatever it starts from now on, off the host's network."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        # Without a MAC address of its own, a bridge borrows a port's and changes it when that port is removed.
        ip("link set lo up", "link add br0 address 02:00:00:00:00:01 type bridge")
        ip(f"address add {BRIDGE_ADDRESS}/24 dev br0", "link set br0 up")
        self.addresses = {node: f"{SUBNET}.{host}" for host, node in enumerate(nodes, 11)}
        self.hosts = {node: Host("--net") for node in nodes}
        for node in nodes:
            self.add(node)

    def add(self, node: str) -> None:
        ip(f"link add {node} type veth peer name {INTERFACE} netns {self.hosts[node].pid}")
        address = f"address add {self.addresses[node]}/24 dev {INTERFACE}"
        ip("link set lo up", address, f"link set {INTERFACE} up", prefix=self.enter(node))
        self.connect(node)

    def enter(self, node: str) -> list[str]:
        return self.hosts[node].enter

    def connect(self, node: str) -> None:
        ip(f"link set {node} master br0 up")

    def cut(self, node: str) -> None:
        ip(f"link set {node} nomaster")

    def close(self) -> None:
        for host in self.hosts.values():
            host.close()
