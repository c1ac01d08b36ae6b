"""The busy cluster that all journeys share, and its users. It needs its own mount, network and PID namespaces."""

import contextlib
import http.client
import json
import os
import shlex
import shutil
import signal
import ssl
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from testbed import Failure, require, until

HERE = Path(__file__).resolve().parent
REPO = HERE.parents[1]
ROOT = Path("/run/lab")
# All hosts see SHARED and TOOLS. The nodes cannot see LAPTOPS, and each has its own DISK.
SHARED, TOOLS, LAPTOPS, DISK = (ROOT / name for name in ("shared", "tools", "laptops", "disk"))
# Where all hosts see ARES_TRAINING_ENV, if that is set.
ENVIRONMENT = Path("/run/training")
DISK_MIB = 256
NODES = ("n1", "n2", "n3")
NODE_GPUS = 8
# The network of the manual's firewall rules. Replicas and users are at HEAD, and each node has its own namespace.
NETWORK = "10.0.0"
HEAD = f"{NETWORK}.254"
USERS = ("ann", "bob", "carol", "dave", "erin", "olga")
FIRST_UID = 52001
TIMEOUT = 180
ENV = {"PATH": "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8", "TZ": "UTC"}
SITE = """
[tenants.vision]
members = ["ann", "erin"]
default-for = ["ann", "erin"]

[tenants.speech]
members = ["bob"]
default-for = ["bob"]

[tenants.crowd]
members = ["carol", "dave"]
default-for = ["carol", "dave"]
default-priority-class = "low"

[priorities.low]
value = 0
preemptible = true

[priorities.urgent]
value = 100
preempts = true

[roles]
olga = "admin"
root = "admin"
"""
# It fails if another background task still uses one of its GPUs.
BACKGROUND_TASK = f"""
umask 0
for gpu in ${{CUDA_VISIBLE_DEVICES//,/ }}; do exec {{lock}}>>{SHARED}/gpus/$gpu && flock -n $lock || exit 9; done
exec sleep $((3 + ARES_TASK_INDEX % 5))
"""

T = TypeVar("T")


class Skipped(Exception):
    """This machine lacks something that a step needs."""


def equal(actual: object, expected: object, what: str) -> None:
    require(actual == expected, f"{what}: expected {expected!r}, got {actual!r}")


def contains(text: str, part: str) -> None:
    require(part in text, f"{part!r} is not in {text!r}")


def manual_block(page: str, tag: str) -> str:
    """The commands of a page's code block that begins with ```sh TAG."""
    return (REPO / "docs" / page).read_text().split(f"```sh {tag}\n")[1].split("```")[0]


def eventually(what: str, probe: Callable[[], T | None]) -> T:
    """Returns the first true value of `probe`."""
    found: list[T] = []

    def holds() -> bool:
        if value := probe():
            found.append(value)
        return bool(found)

    until(what, holds, interval=0.3, timeout=TIMEOUT)
    return found[0]


@dataclass(frozen=True)
class Shell:
    """Runs command lines as one account, in one directory."""

    user: str
    cwd: Path
    env: dict[str, str]

    def start(self, command: str, **options: Any) -> "subprocess.Popen[str]":
        options = {"stdin": subprocess.DEVNULL, "user": self.user, "group": self.user, "extra_groups": [], **options}
        argv = ["bash", "-euo", "pipefail", "-c", command]
        return subprocess.Popen(argv, cwd=self.cwd, env=self.env, text=True, start_new_session=True, **options)

    def attempt(self, command: str) -> "subprocess.CompletedProcess[str]":
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        try:
            stdout, stderr = process.communicate(timeout=TIMEOUT)
        except subprocess.TimeoutExpired as error:
            os.killpg(process.pid, signal.SIGKILL)
            raise Failure(f"{command}: still runs after {TIMEOUT} s: {error.stdout!r} {error.stderr!r}") from None
        return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)

    def run(self, command: str, code: int = 0) -> str:
        done = self.attempt(command)
        require(done.returncode == code, f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    @contextlib.contextmanager
    def running(self, command: str, **options: Any) -> Iterator["subprocess.Popen[str]"]:
        process = self.start(f"exec {command}", **options)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(TIMEOUT)

    def json(self, arguments: str, code: int = 0) -> Any:
        return json.loads(self.run(f"ares -o json {arguments}", code))

    def error(self, arguments: str) -> Any:
        """The JSON error of a command that must fail."""
        done = self.attempt(f"ares -o json {arguments}")
        errors = [json.loads(line) for line in done.stderr.splitlines() if line.startswith("{")]
        require(done.returncode and errors, f"ares {arguments}: no JSON error: {done}")
        equal(errors[0]["exit_code"], done.returncode, f"the exit code of ares {arguments}")
        return errors[0]

    def submit(self, arguments: str) -> int:
        return int(self.run(f"ares submit {arguments}"))

    def job(self, job: int | str) -> Any:
        return self.json(f"show {job}")

    def await_start(self, job: int, attempt: int = 1) -> list[str]:
        """Returns the attempt's nodes."""

        def nodes() -> list[str] | None:
            status = self.job(job)
            require(not status["result"], f"job {job} has ended: {status['result']}")
            is_running = (status["state"], status["attempt"]) == ("RUNNING", attempt)
            return [it["node"] for it in status["placement"]] if is_running else None

        return eventually(f"attempt {attempt} of job {job} runs", nodes)

    def await_output(self, job: int, text: str) -> None:
        eventually(f"job {job} prints {text!r}", lambda: text in self.attempt(f"ares logs {job}").stdout)

    def await_reason(self, job: int, reason: str) -> None:
        eventually(f"job {job} waits as {reason}", lambda: self.json(f"why {job}")["code"] == reason)

    def await_end(self, job: int, outcome: str = "SUCCEEDED") -> Any:
        self.attempt(f"ares wait {job} --patience {TIMEOUT - 10}s")
        status = self.job(job)
        if status["state"] != outcome:
            raise Failure(f"job {job} is not {outcome}: {self.run(f'ares why {job}')}")
        return status

    def write(self, name: str, text: str) -> None:
        path = self.cwd / name
        path.write_text(text)
        shutil.chown(path, self.user, self.user)

    def read(self, name: str) -> str:
        return (self.cwd / name).read_text()

    def with_env(self, **variables: str) -> "Shell":
        return replace(self, env={**self.env, **variables})

    def project(self, name: str, shared: bool = False) -> "Shell":
        """A new directory with the programs. The nodes see it only if it is `shared`."""
        path = (SHARED if shared else LAPTOPS) / self.user / name
        self.run(f"mkdir {path}; cp {TOOLS}/programs/*.py {path}")
        return replace(self, cwd=path)


class Lab:
    """A secure cluster of three replicas and three nodes, whose queue carol and dave keep full."""

    def __init__(self) -> None:
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.hosts: dict[str, int] = {}
        # By name, the port for clients. The next two are for peers and services.
        self.replicas = {"r1": 7401, "r2": 7411, "r3": 7421}
        self.users: dict[str, Shell] = {}
        self.background: list[int] = []
        self.root = Shell("root", ROOT, {**ENV, "HOME": str(ROOT), "ARES_TIMEOUT": "60"})

    @property
    def ca(self) -> Path:
        return SHARED / "ca.pem"

    def start(self) -> None:
        self.add_accounts()
        self.root.run(f"ip link add switch type bridge; ip address add {HEAD}/24 dev switch; ip link set switch up")
        servers = ",".join(f"{HEAD}:{port}" for port in self.replicas.values())
        self.root = self.root.with_env(ARES_SERVER=servers)
        self.start_replica("r1", "--bootstrap --secure")
        eventually("the first replica serves", (ROOT / "r1/env").exists)
        self.root = self.root.with_env(ARES_CA=self.root.run(". r1/env; echo $ARES_CA"))
        shutil.copyfile(ROOT / "r1/ca.pem", self.ca)
        for name in ("r2", "r3"):
            self.join_replica(name)
        self.await_voters()
        self.root.write("site.toml", SITE)
        self.root.run("ares site apply site.toml")
        for user in USERS:
            token = self.root.run(f"ares token create --user {user} --expires 1d")
            env = {**self.root.env, "HOME": str(SHARED / user), "USER": user, "ARES_TOKEN": token}
            env["PATH"] = f"{SHARED / user}/.local/bin:{env['PATH']}"
            self.users[user] = Shell(user, SHARED / user, env)
        for node in NODES:
            self.join_node(node)
        for node in NODES:
            self.await_node(node)
        for user, gpus in (("carol", 4), ("dave", 2)):
            options = f"--name background --array 0-99999 --gpus {gpus} --time-limit 10m --retries 0"
            self.background.append(self.users[user].submit(f"{options} -- bash -c {shlex.quote(BACKGROUND_TASK)}"))

    def https(self, port: int, method: str, path: str, token: str, body: object = None) -> http.client.HTTPResponse:
        """One request, without retries."""
        trust = ssl.create_default_context(cafile=self.ca)
        connection = http.client.HTTPSConnection(HEAD, port, context=trust, timeout=TIMEOUT)
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json", "Connection": "close"}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        return connection.getresponse()

    def get(self, path: str, token: str) -> str:
        response = self.https(next(iter(self.replicas.values())), "GET", path, token)
        text = response.read().decode()
        equal(response.status, 200, f"the status of {path} ({text[:200]})")
        return text

    def add_accounts(self) -> None:
        # A mount on /etc/passwd alone would vanish when the host replaces that file.
        self.root.run("cp -a /etc /run/etc")
        for file, line in (("passwd", "{0}:x:{1}:{1}::{2}/{0}:/bin/bash\n"), ("group", "{0}:x:{1}:\n")):
            others = [it for it in Path("/etc", file).read_text().splitlines(True) if it.split(":")[0] not in USERS]
            ours = [line.format(user, uid, SHARED) for uid, user in enumerate(USERS, FIRST_UID)]
            Path("/run/etc", file).write_text("".join(others + ours))
        self.root.run("mount --bind /run/etc /etc")
        self.root.run(f"mkdir -p {DISK} {SHARED} logs; mkdir -m 777 {SHARED}/gpus")
        for user in USERS:
            self.root.run(f"install -d -o {user} -g {user} {SHARED / user} {LAPTOPS / user}")
            # As after `pip install --user`, no directory on the nodes' own PATH has the users' tools.
            self.root.run(f"install -d -o {user} {SHARED / user}/.local; ln -s {TOOLS}/bin {SHARED / user}/.local/bin")

    def spawn(self, name: str, command: str) -> None:
        with (ROOT / f"logs/{name}.log").open("a") as log:
            self.processes[name] = self.root.start(f"exec {command}", stdout=log, stderr=log)

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        equal(self.processes.pop(name).wait(TIMEOUT), 0, f"the exit code of {name}")

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes.pop(name).wait()

    def replica_options(self, name: str) -> str:
        port = self.replicas[name]
        listen = f"--listen {HEAD}:{port} --peer-listen {HEAD}:{port + 1} --service-listen {HEAD}:{port + 2}"
        return f"{listen} --election-timeout 2s"

    def start_replica(self, name: str, options: str = "") -> None:
        self.spawn(name, f"ares server --dir {ROOT / name} {self.replica_options(name)} {options}")

    def join_command(self, options: str = "") -> str:
        """What `ares invite` tells an operator to run on the new host."""
        name = next(name for name in self.replicas if name in self.processes)
        invitation = self.root.json(f"invite --dir {name} {options}")["invitation"]
        return f"ares join {HEAD}:{self.replicas[name]} {invitation}"

    def join_replica(self, name: str) -> None:
        self.spawn(name, f"{self.join_command('--replica')} --dir {ROOT / name} -- {self.replica_options(name)}")

    def await_voters(self) -> None:
        eventually("three replicas vote", lambda: self.root.attempt("ares cluster status --check").returncode == 0)

    def on(self, node: str) -> str:
        """The prefix that runs a command on this node."""
        return f"nsenter --target {self.hosts[node]} --mount --net --uts"

    def add_host(self, node: str) -> None:
        mounts = f"mount -t tmpfs -o size={DISK_MIB}m,mode=755 none {DISK}; mount -r -t tmpfs none {LAPTOPS}"
        host = self.root.start(f"exec unshare --mount --net --uts sh -ec '{mounts}; exec sleep infinity'")
        eventually(f"{node} has its disk", lambda: Path(f"/proc/{host.pid}/comm").read_text() == "sleep\n")
        self.hosts[node] = host.pid
        self.connect_host(node)

    def connect_host(self, node: str) -> None:
        """Gives the node an address, the hosts file of Ubuntu's installer, and a firewall as the manual opens it."""
        link = f"ip link add {node} type veth peer name eth0 netns {self.hosts[node]}"
        self.root.run(f"{link}; ip link set {node} master switch up")
        names = "".join(f"{NETWORK}.{other[1:]} {other}\\n" for other in NODES if other != node)
        script = f"""ip link set lo up; ip address add {NETWORK}.{node[1:]}/24 dev eth0; ip link set eth0 up
            hostname {node}; printf '127.0.0.1 localhost\\n127.0.1.1 {node}\\n{names}' >/run/hosts-{node}
            mount --bind /run/hosts-{node} /etc/hosts
            """
        if shutil.which("ufw", path=ENV["PATH"]):
            script += f"cp -a /etc/ufw /run/ufw-{node}; mount --bind /run/ufw-{node} /etc/ufw; ufw --force enable\n"
            script += manual_block("admin/security.md", "ufw").replace("sudo ", "")
        self.root.run(f"{self.on(node)} bash -ec {shlex.quote(script)}")

    def agent_options(self, node: str) -> str:
        return f"--name {node} --gpus sim:dgx1-v100 --containers off"

    def join_node(self, node: str) -> None:
        self.add_host(node)
        # The directories' names differ because the agents share /proc, where they find their shims by path.
        self.spawn(node, f"{self.on(node)} {self.join_command()} --dir {DISK / node} -- {self.agent_options(node)}")

    def start_agent(self, node: str, options: str = "") -> None:
        epoch = self.nodes()[node]["epoch"]
        self.spawn(node, f"{self.on(node)} ares agent --dir {DISK / node} {self.agent_options(node)} {options}")
        eventually(f"{node} registers again", lambda: self.nodes()[node]["epoch"] > epoch)

    def nodes(self) -> dict[str, Any]:
        return {node["name"]: node for node in self.root.json("nodes")}

    def await_node(self, node: str, state: str = "READY") -> None:
        eventually(f"{node} is {state}", lambda: self.nodes().get(node, {}).get("state") == state)

    def await_full_queue(self) -> None:
        def is_full() -> bool:
            jobs = self.root.json("queue")
            running = [it for it in jobs if it["state"] == "RUNNING" and it["name"] == "background"]
            gpus = sum(it["gpus_per_rank"] for it in running)
            return gpus > (len(NODES) - 1) * NODE_GPUS and set(self.background) <= {it["id"] for it in jobs}

        eventually("background tasks run on every node, and more wait", is_full)

    def tidy(self) -> None:
        """Removes what a step has left, so that its failure does not spread."""
        for service in self.root.json("service list"):
            self.root.run(f"ares service remove {service['name']}")
        for job in self.root.json("queue"):
            if job["name"] != "background":
                # It may just have ended.
                self.root.attempt(f"ares cancel {job['id']}")
        for reservation in self.root.json("reservation list"):
            self.root.run(f"ares reservation delete {reservation['name']}")
        self.root.run("ares site apply --prune site.toml")


class Journey:
    """Steps in the order of their definition. Each starts with a full queue, and needs no other step."""

    def __init__(self) -> None:
        self.steps: dict[str, Callable[[Lab], None]] = {}

    def step(self, function: Callable[[Lab], None]) -> Callable[[Lab], None]:
        self.steps[function.__name__.replace("_", "-")] = function
        return function
