"""A new user works on a secure cluster from a laptop that shares no files with the nodes and reaches only the replicas.

She runs a uv project on two nodes, fetches the model, opens Jupyter, and copies files with rsync over OpenSSH. Each
host is a mount and network namespace. Needs root, iproute2, curl, rsync, OpenSSH with sshd, and PyPI.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from harness import Cluster, find_binary, namespaces, require
from harness.accounts import Shell, add_accounts
from harness.programs import own_command

TIMEOUT = 300
HEAD_ADDRESS = "10.77.0.1"
REPLICAS = ("r1", "r2", "r3")
ENV = {"PATH": "/run/bin:/run/tools/bin:/run/openssh/sbin:/usr/sbin:/usr/bin:/sbin:/bin", "ARES_TIMEOUT": str(TIMEOUT)}
HEAD = Shell("root", Path("/"), {**ENV, "HOME": "/home"})
PACKAGES = ["uv", "jupyterlab"]
TRANSFER_MB = 20
JUPYTER = "curl -fsS -m 30 -H 'Authorization: token secret' http://localhost:8888"
PYPROJECT = '[project]\nname = "fit"\nversion = "1"\ndependencies = ["msgpack"]\n'
# Fits y = w * x. The ranks' data alone would give 2 and 4, so only shared gradients give 3.
TRAIN = """
import os, socket, time, msgpack
rank, address = int(os.environ["RANK"]), (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
if rank == 0:
    peer = socket.create_server(address).accept()[0]
else:
    while (peer := socket.socket()).connect_ex(address):
        time.sleep(0.1)
weight = 0.0
for _ in range(50):
    gradient = weight - (2, 4)[rank]
    peer.sendall(msgpack.packb(gradient))
    weight -= 0.25 * (gradient + msgpack.unpackb(peer.recv(9, socket.MSG_WAITALL)))
open("model.txt", "w").write(f"{weight:.3f}")
"""
# Runs a cell as a browser does.
CELL = """
import json, sys, websocket
kernel = json.load(sys.stdin)["id"]
channel = websocket.create_connection(f"ws://localhost:8888/api/kernels/{kernel}/channels?token=secret")
header = dict(msg_id="1", msg_type="execute_request", session="1", username="", version="5.3")
content = dict(code="import os; print(os.environ['ARES_JOB_ID'])", silent=False)
channel.send(json.dumps(dict(header=header, parent_header={}, metadata={}, content=content, channel="shell")))
while (message := json.loads(channel.recv()))["msg_type"] != "stream":
    pass
print(message["content"]["text"])
"""


def expect(shell: Shell, script: str, expected: str) -> None:
    output = shell.run(script)
    require(output == expected, f"{script}: expected {expected!r}, got {output!r}")


@contextmanager
def step(name: str) -> Iterator[None]:
    start = time.monotonic()
    yield
    print(f"ok: {name} ({time.monotonic() - start:.1f} s)", flush=True)


def add_host(name: str, subnet: int) -> Shell:
    """A host with its own /home and /tmp, connected to the replicas' host."""
    holder = namespaces.Host("--mount", "--net")
    HEAD.run(f"""ip link add {name} type veth peer name eth0 netns {holder.pid}
        ip address add 10.77.{subnet}.1/24 dev {name}; ip link set {name} up""")
    host = replace(HEAD, prefix=tuple(holder.enter))
    host.run(f"""mount -t tmpfs -o mode=755 none /home; mount -t tmpfs none /tmp; install -d -o alice /home/alice
        ip link set lo up; ip link set eth0 up; ip address add 10.77.{subnet}.2/24 dev eth0
        ip route add default via 10.77.{subnet}.1""")
    return host


def install(tools: Path, ares: Path) -> None:
    """Gives all hosts the same software under /run, and an account for alice."""
    source = {"tools": tools, "openssh": Path(shutil.which("sshd") or "").resolve().parent.parent}
    HEAD.run("mount -t tmpfs -o mode=755 none /run; mkdir /run/bin")
    shutil.copy(ares, "/run/bin/ares")
    for name, path in source.items():
        HEAD.run(f"mkdir /run/{name}; mount --bind -o ro {shlex.quote(str(path))} /run/{name}")
    os.chdir("/")
    add_accounts(Path("/home"), "alice")
    HEAD.run("""mount -t tmpfs none /home
        ip link set lo up; ip address add 10.77.0.1/32 dev lo; echo 1 >/proc/sys/net/ipv4/ip_forward""")


class Site(Cluster):
    """Three replicas on this host, and two nodes."""

    timeout = TIMEOUT
    interval = 1
    agent_options = ("--gpus=sim:dgx1-v100", "--containers=off")

    def start(self) -> None:
        self.add_replicas(*REPLICAS, secure=True, host=HEAD_ADDRESS)
        self.hosts = {f"n{number}": add_host(f"n{number}", number) for number in (1, 2)}
        for name in self.hosts:
            self.start_agent(name, f"--listen=10.77.{name[1:]}.2:7402")
        self.await_nodes(*self.hosts)

    def prefix(self, name: str) -> list[str]:
        return [] if name in REPLICAS else list(self.hosts[name].prefix)


def add_laptop(site: Site) -> Shell:
    host = add_host("laptop", 3)
    # Packets from the laptop to the nodes are dropped, as by a firewall.
    HEAD.run("echo 0 >/proc/sys/net/ipv4/conf/laptop/forwarding")
    expect(host, "curl -s -m 2 -w '%{num_connects}' http://10.77.1.2:7402 || true", "0")
    host.run("install -d -o alice /home/alice/fit")
    token = site.ares("token", "create", "--user=alice", "--expires=1d")
    return Shell("alice", Path("/home/alice/fit"), {**ENV, "HOME": "/home/alice", "ARES_TOKEN": token}, host.prefix)


def story(site: Site, laptop: Shell) -> None:
    laptop.run(f"ares config server {site.addresses['r1']}; ares init --upload")
    laptop.run(f"printf %s {shlex.quote(PYPROJECT)} >pyproject.toml; printf %s {shlex.quote(TRAIN)} >train.py")
    with step("train a uv project on two nodes"):
        laptop.run("ares run --nodes 2 --gpus-per-node 1 -- uv run --no-index --find-links /run/tools/wheels train.py")
    with step("fetch the model"):
        laptop.run("ares fetch last model.txt")
        expect(laptop, "cat model.txt", "3.000")
    with step("open Jupyter and run a cell"):
        jupyter = "python -m jupyterlab --no-browser --log-level=ERROR --IdentityProvider.token=secret"
        notebook = laptop.start(f"exec ares run --gpus 1 --forward 8888 -- {jupyter}")
        site.until("Jupyter responds", lambda: laptop.succeeds(f"{JUPYTER}/lab | grep JupyterLab"))
        job = laptop.run("ares exec last -- printenv ARES_JOB_ID")
        expect(laptop, f"{JUPYTER}/api/kernels -X POST | python -c {shlex.quote(CELL)}", job)
    with step("log in"):
        laptop.run("mkdir ~/.ssh; ares ssh-config >>~/.ssh/config")
        for probe in ("printenv CUDA_VISIBLE_DEVICES", "cat /proc/self/cgroup", "pwd"):
            expect(laptop, f"ssh {job}.ares {probe}", laptop.run(f"ares exec {job} -- {probe}"))
    laptop.run(f"head -c {TRANSFER_MB}MB /dev/urandom >~/data")
    with step(f"send {TRANSFER_MB} MB with rsync"):
        laptop.run(f"rsync ~/data {job}.ares:")
    with step("read it back with scp"):
        laptop.run(f"scp {job}.ares:data ~/copy; cmp ~/data ~/copy")
    with step("read it back through the forward"):
        laptop.run(f"{JUPYTER}/files/data | cmp - ~/data")
    with step("start a server from stdin and reach it by SOCKS, as VS Code does"):
        laptop.run(f"echo 'nohup python -m http.server -b 127.0.0.1 8000 >/dev/null 2>&1 &' | ssh -T {job}.ares bash")
        tunnel = laptop.start(f"exec ssh -N -D 1080 {job}.ares")
        request = "curl -fsS -m 120 --socks5 127.0.0.1:1080 http://127.0.0.1:8000/train.py | cmp - train.py"
        site.until("the server outlives its login", lambda: laptop.succeeds(request))
    with step("keep the login and the forward while each replica restarts"):
        for name in REPLICAS:
            site.kill(name)
            laptop.run(request)
            site.until("Jupyter responds", lambda: laptop.succeeds(f"{JUPYTER}/api/status"))
            site.start_replica(name)
            ready = f"http://{site.addresses[name]}/readyz"
            HEAD.run(f"curl -fs --retry {TIMEOUT} --retry-delay 1 --retry-all-errors {ready}")
    with step("follow the job to the other node"):
        site.ares("node", "drain", laptop.run(f"ares ssh {job} printenv ARES_NODE"))
        laptop.run(f"ares requeue {job}")
        tunnel.wait(TIMEOUT)
        site.until("attempt 2 runs", lambda: laptop.succeeds(f"ares exec {job} -- printenv ARES_ATTEMPT | grep 2"))
        expect(HEAD, "grep -ls 'http[.]server' /proc/*/cmdline || true", "")
        site.until("Jupyter responds again", lambda: laptop.succeeds(f"{JUPYTER}/api/status"))
    notebook.terminate()
    notebook.wait(TIMEOUT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ares", type=Path, default=find_binary())
    parser.add_argument("--tools", type=Path, help="keep the Python packages in this directory")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    os.umask(0o022)
    if args.in_namespaces:
        # This process is init, so all others end with it.
        install(args.tools, args.ares)
        with Site(Path("/home"), "/run/bin/ares", dict(HEAD.env)) as site:
            story(site, add_laptop(site))
        return
    missing = [name for name in ("ip", "curl", "rsync", "ssh", "sshd", "setpriv") if not shutil.which(name)]
    if missing or not namespaces.are_available():
        print(f"SKIPPED: the laptop test needs {', '.join(missing) or 'root and network namespaces'}.")
        return
    with tempfile.TemporaryDirectory() as temporary:
        tools = (args.tools or Path(temporary, "tools")).absolute()
        if not (tools / "wheels").exists():
            subprocess.check_call(["/usr/bin/python3", "-m", "venv", tools])
            subprocess.check_call([tools / "bin/pip", "-q", "install", *PACKAGES])
            subprocess.check_call([tools / "bin/pip", "-q", "download", "-d", tools / "wheels", "msgpack"])
        sys.exit(subprocess.call([*namespaces.UNSHARE, *own_command(), f"--tools={tools}", "--in-namespaces"]))
