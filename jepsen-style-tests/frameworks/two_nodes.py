"""A replica and two simulated GPU nodes, each with its own address, ports and host name, and no route to elsewhere."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

# The caller of start() runs under this command. It is then init, so all other processes end with it.
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc"]
REPLICA = "10.99.0.254"
NODES = {"n1": "10.99.0.1", "n2": "10.99.0.2"}


def shell(script: str) -> str:
    return subprocess.check_output(["bash", "-ec", script], text=True).strip()


def query(command: str) -> Any:
    return json.loads(shell(f"ares {command} -o json"))


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(0.5)


def start(directory: Path) -> None:
    def spawn(name: str, *command: str) -> None:
        with (directory / f"{name}.log").open("w") as log:
            subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)

    shell(f"""mount -t tmpfs tmpfs /run
        ip link set lo up
        echo 1 >/proc/sys/net/ipv4/ip_forward  # to reject other destinations at once
        ip link add switch up type bridge
        ip address add {REPLICA}/24 dev switch""")
    spawn("replica", "ares", "server", "--dir=replica", "--bootstrap", "--insecure", f"--listen={REPLICA}:7401")
    variables = directory / "replica/env"
    wait_until("the replica is up", variables.exists)
    os.environ.update(word.partition("=")[::2] for word in variables.read_text().split() if "=" in word)
    for node, address in NODES.items():
        shell(f"""ip netns add {node}
            ip link add {node} up master switch type veth peer name eth0 netns {node}
            ip -n {node} address add {address}/24 dev eth0
            ip -n {node} link set eth0 up
            ip -n {node} link set lo up
            ip -n {node} route add default via {REPLICA}""")
        # As on Debian and Ubuntu, a node's own name resolves to loopback.
        hosts = {"localhost": "127.0.0.1", **NODES, node: "127.0.1.1"}
        (directory / f"{node}.hosts").write_text("".join(f"{ip} {name}\n" for name, ip in hosts.items()))
        agent = f"""hostname {node}
            mount --bind {node}.hosts /etc/hosts
            mount --bind /dev/null /etc/resolv.conf || true
            exec ares agent --dir={node} --name={node} --listen={address}:0 --insecure \
                --gpus=sim:hgx-h100 --allow-root-jobs --containers=off"""
        spawn(node, "nsenter", f"--net=/run/netns/{node}", "unshare", "--mount", "--uts", "sh", "-ec", agent)
    wait_until("the nodes are ready", lambda: [node["state"] for node in query("nodes")] == ["READY"] * len(NODES))
