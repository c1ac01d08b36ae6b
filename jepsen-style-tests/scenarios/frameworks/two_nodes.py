"""A replica and two simulated GPU nodes, each with its own address, ports and host name, and no route to elsewhere."""

from harness import Cluster
from harness.network import BRIDGE_ADDRESS, Network, ip

NODES = ("n1", "n2")


class TwoNodes(Cluster):
    """It needs the namespaces of `UNSHARE`."""

    timeout = 120
    replica_options = ("--insecure",)
    agent_options = ("--gpus=sim:hgx-h100", "--containers=off", "--insecure")

    def start(self) -> None:
        self.network = Network(NODES)
        # With forwarding, other destinations are rejected at once.
        self.run("sh", "-ec", "mount -t tmpfs tmpfs /run; echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.add_replicas("replica", host=BRIDGE_ADDRESS)
        for node, address in self.network.addresses.items():
            ip(f"route add default via {BRIDGE_ADDRESS}", prefix=self.network.enter(node))
            # As on Debian and Ubuntu, a node's own name resolves to loopback.
            hosts = {"localhost": "127.0.0.1", **self.network.addresses, node: "127.0.1.1"}
            (self.dir / f"{node}.hosts").write_text("".join(f"{it} {name}\n" for name, it in hosts.items()))
            self.start_agent(node, f"--listen={address}:0")
        self.await_nodes(*NODES)

    def prefix(self, name: str) -> list[str]:
        if name not in NODES:
            return []
        script = f"""hostname {name}
            mount --bind {self.dir}/{name}.hosts /etc/hosts
            mount --bind /dev/null /etc/resolv.conf || true
            exec "$@" """
        return [*self.network.enter(name), "unshare", "--mount", "--uts", "sh", "-ec", script, "sh"]
