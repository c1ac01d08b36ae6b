"""A new user works on a secure cluster from a laptop that shares no files with the nodes and reaches only the replicas.

She runs a uv project on two nodes, fetches the model, opens Jupyter, and copies files with rsync over OpenSSH. Each
host is a mount and network namespace. Needs root, iproute2, curl, rsync, OpenSSH with sshd, and PyPI.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

TIMEOUT = 300
UID = 52001
SERVERS = [f"10.77.0.1:{port}" for port in (7401, 7411, 7421)]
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


class Shell:
    """Runs scripts as one account of one host."""

    def __init__(self, *prefix: str) -> None:
        self.prefix = prefix

    def run(self, script: str) -> str:
        command = [*self.prefix, "sh", "-ec", script]
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT).strip()

    def succeeds(self, script: str) -> bool:
        return self.run(f"if ({script}) >/dev/null 2>&1; then echo yes; fi") == "yes"

    def expect(self, script: str, expected: str) -> None:
        if (output := self.run(script)) != expected:
            raise RuntimeError(f"{script}: expected {expected!r}, got {output!r}")

    def start(self, command: str) -> "subprocess.Popen[bytes]":
        return subprocess.Popen([*self.prefix, "sh", "-ec", f"exec {command}"], stdin=subprocess.DEVNULL)


HEAD = Shell()


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(1)


@contextmanager
def step(name: str) -> Iterator[None]:
    start = time.monotonic()
    yield
    print(f"ok: {name} ({time.monotonic() - start:.1f} s)", flush=True)


def add_host(name: str, subnet: int) -> Shell:
    """A host with its own /home and /tmp, connected to the replicas' host."""
    pid = HEAD.start("unshare --mount --net sleep infinity").pid
    until(f"{name} exists", lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
    HEAD.run(f"""ip link add {name} type veth peer name eth0 netns {pid}
        ip address add 10.77.{subnet}.1/24 dev {name}; ip link set {name} up""")
    host = Shell("nsenter", f"--target={pid}", "--mount", "--net")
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
    os.environ.clear()
    os.environ.update(PATH="/run/bin:/run/tools/bin:/run/openssh/sbin:/usr/sbin:/usr/bin:/sbin:/bin", HOME="/home")
    os.environ.update(ARES_LOG="error,audit=off", ARES_TIMEOUT=str(TIMEOUT))
    os.chdir("/")
    HEAD.run(f"""(grep -v ^alice: /etc/passwd; echo alice:x:{UID}:{UID}::/home/alice:/bin/bash) >/run/passwd
        mount --bind /run/passwd /etc/passwd; mount -t tmpfs none /home
        ip link set lo up; ip address add 10.77.0.1/32 dev lo; echo 1 >/proc/sys/net/ipv4/ip_forward""")


def start_cluster() -> "list[subprocess.Popen[bytes]]":
    """Starts three replicas and two nodes, and returns the replicas."""
    replicas = []
    for number, server in enumerate(SERVERS):
        role = f"--join {SERVERS[0]}" if number else "--bootstrap --secure"
        flags = f"--dir /home/r{number} --listen {server} --peer-listen 10.77.0.1:0"
        replicas.append(HEAD.start(f"ares server {role} {flags}"))
        env = Path(f"/home/r{number}/env")
        until("the replica starts", env.exists)
        for name in ("ARES_SERVER", "ARES_CA", "ARES_JOIN_TOKEN"):
            os.environ[name] = HEAD.run(f". {env}; echo ${name}")
    for number in (1, 2):
        flags = f"--name n{number} --dir /home/agent --listen 10.77.{number}.2:7402 --gpus sim:dgx1-v100"
        add_host(f"n{number}", number).start(f"ares agent {flags} --containers off")
    until("the nodes are ready", lambda: HEAD.run("ares nodes").count("READY") == 2)
    members = "ares cluster members -o json"
    until("all replicas vote", lambda: sum(it["voter"] for it in json.loads(HEAD.run(members))) == 3)
    return replicas


def add_laptop() -> Shell:
    host = add_host("laptop", 3)
    # Packets from the laptop to the nodes are dropped, as by a firewall.
    HEAD.run("echo 0 >/proc/sys/net/ipv4/conf/laptop/forwarding")
    host.expect("curl -s -m 2 -w '%{num_connects}' http://10.77.1.2:7402 || true", "0")
    host.run("install -d -o alice /home/alice/fit")
    token = HEAD.run("ares token create --user alice --expires 1d")
    account = ["setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups", "env", "-i", "-C", "/home/alice/fit"]
    inherited = [f"{name}={os.environ[name]}" for name in ("PATH", "ARES_TIMEOUT")]
    return Shell(*host.prefix, *account, *inherited, "HOME=/home/alice", f"ARES_TOKEN={token}")


def story(laptop: Shell, replicas: "list[subprocess.Popen[bytes]]") -> None:
    laptop.run(f"ares config server {SERVERS[0]}; ares init --upload")
    laptop.run(f"printf %s {shlex.quote(PYPROJECT)} >pyproject.toml; printf %s {shlex.quote(TRAIN)} >train.py")
    with step("train a uv project on two nodes"):
        laptop.run("ares run --nodes 2 --gpus-per-node 1 -- uv run --no-index --find-links /run/tools/wheels train.py")
    with step("fetch the model"):
        laptop.run("ares fetch last model.txt")
        laptop.expect("cat model.txt", "3.000")
    with step("open Jupyter and run a cell"):
        jupyter = "python -m jupyterlab --no-browser --log-level=ERROR --IdentityProvider.token=secret"
        notebook = laptop.start(f"ares run --gpus 1 --forward 8888 -- {jupyter}")
        until("Jupyter responds", lambda: laptop.succeeds(f"{JUPYTER}/lab | grep JupyterLab"))
        job = laptop.run("ares exec last -- printenv ARES_JOB_ID")
        laptop.expect(f"{JUPYTER}/api/kernels -X POST | python -c {shlex.quote(CELL)}", job)
    with step("log in"):
        laptop.run("mkdir ~/.ssh; ares ssh-config >>~/.ssh/config")
        for probe in ("printenv CUDA_VISIBLE_DEVICES", "cat /proc/self/cgroup", "pwd"):
            laptop.expect(f"ssh {job}.ares {probe}", laptop.run(f"ares exec {job} -- {probe}"))
    laptop.run(f"head -c {TRANSFER_MB}MB /dev/urandom >~/data")
    with step(f"send {TRANSFER_MB} MB with rsync"):
        laptop.run(f"rsync ~/data {job}.ares:")
    with step("read it back with scp"):
        laptop.run(f"scp {job}.ares:data ~/copy; cmp ~/data ~/copy")
    with step("read it back through the forward"):
        laptop.run(f"{JUPYTER}/files/data | cmp - ~/data")
    with step("start a server from stdin and reach it by SOCKS, as VS Code does"):
        laptop.run(f"echo 'nohup python -m http.server -b 127.0.0.1 8000 >/dev/null 2>&1 &' | ssh -T {job}.ares bash")
        tunnel = laptop.start(f"ssh -N -D 1080 {job}.ares")
        request = "curl -fsS -m 120 --socks5 127.0.0.1:1080 http://127.0.0.1:8000/train.py | cmp - train.py"
        until("the server outlives its login", lambda: laptop.succeeds(request))
    with step("keep the login and the forward while each replica restarts"):
        for number, replica in enumerate(replicas):
            replica.kill()
            replica.wait()
            laptop.run(request)
            until("Jupyter responds", lambda: laptop.succeeds(f"{JUPYTER}/api/status"))
            HEAD.start(f"ares server --dir /home/r{number}")
            ready = f"http://{SERVERS[number]}/readyz"
            HEAD.run(f"curl -fs --retry {TIMEOUT} --retry-delay 1 --retry-all-errors {ready}")
    with step("follow the job to the other node"):
        HEAD.run(f"ares node drain {laptop.run(f'ares ssh {job} printenv ARES_NODE')}")
        laptop.run(f"ares requeue {job}")
        tunnel.wait(TIMEOUT)
        until("attempt 2 runs", lambda: laptop.succeeds(f"ares exec {job} -- printenv ARES_ATTEMPT | grep 2"))
        HEAD.expect("grep -ls 'http[.]server' /proc/*/cmdline || true", "")
        until("Jupyter responds again", lambda: laptop.succeeds(f"{JUPYTER}/api/status"))
    notebook.terminate()
    notebook.wait(TIMEOUT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ares", type=Path, default=os.environ.get("ARES_BIN", "target/debug/ares"))
    parser.add_argument("--tools", type=Path, help="keep the Python packages in this directory")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    os.umask(0o022)
    if args.in_namespaces:
        # This process is init, so all others end with it.
        install(args.tools, args.ares)
        replicas = start_cluster()
        story(add_laptop(), replicas)
        return
    missing = [name for name in ("ip", "curl", "rsync", "ssh", "sshd", "setpriv") if not shutil.which(name)]
    unshare = "unshare --mount --net --pid --kill-child --mount-proc"
    if missing or not HEAD.succeeds(f"{unshare} ip link add type veth"):
        print(f"SKIPPED: the laptop test needs {', '.join(missing) or 'root and network namespaces'}.")
        return
    with tempfile.TemporaryDirectory() as temporary:
        tools = (args.tools or Path(temporary, "tools")).absolute()
        if not (tools / "wheels").exists():
            subprocess.check_call(["/usr/bin/python3", "-m", "venv", tools])
            subprocess.check_call([tools / "bin/pip", "-q", "install", *PACKAGES])
            subprocess.check_call([tools / "bin/pip", "-q", "download", "-d", tools / "wheels", "msgpack"])
        sys.exit(subprocess.call([*unshare.split(), sys.executable, *sys.argv, f"--tools={tools}", "--in-namespaces"]))


if __name__ == "__main__":
    main()
