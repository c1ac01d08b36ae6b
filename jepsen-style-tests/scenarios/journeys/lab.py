"""The busy cluster that all journeys share, and its users. It needs its own mount, network and PID namespaces."""

import http.client
import json
import shlex
import shutil
import ssl
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from harness import REPO, Cluster, Failure, accounts, require, until
from harness.namespaces import Host

HERE = Path(__file__).resolve().parent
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
tenants = ["*"]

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
    return until(what, probe, interval=0.3, timeout=TIMEOUT)


class Shell(accounts.Shell):
    """Adds the commands that users repeat."""

    timeout = TIMEOUT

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


class Lab(Cluster):
    """A secure cluster of three replicas and three nodes, whose queue carol and dave keep full."""

    timeout = TIMEOUT
    own_sessions = True
    replica_options = ("--election-timeout=2s",)
    agent_options = ("--gpus=sim:dgx1-v100", "--containers=off")

    def __init__(self) -> None:
        super().__init__(ROOT, "/run/bin/ares", {**ENV, "HOME": str(ROOT), "ARES_TIMEOUT": "60"})
        self.hosts: dict[str, Host] = {}
        # By name, the port for clients. The next two are for peers and services.
        self.replicas = {"r1": 7401, "r2": 7411, "r3": 7421}
        self.users: dict[str, Shell] = {}
        self.background: list[int] = []
        self.root = Shell("root", ROOT, self.env)

    @property
    def ca(self) -> Path:
        return SHARED / "ca.pem"

    def start(self) -> None:
        self.add_accounts()
        self.root.run(f"ip link add switch type bridge; ip address add {HEAD}/24 dev switch; ip link set switch up")
        self.start_replica("r1", "--bootstrap", "--secure")
        self.read_env("r1")
        # Other hosts join by invitation, and users must not have the token.
        del self.env["ARES_JOIN_TOKEN"], self.env["ARES_CLUSTER"]
        self.env["ARES_SERVER"] = ",".join(f"{HEAD}:{port}" for port in self.replicas.values())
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
        self.await_nodes(*NODES)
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
        accounts.add_accounts(SHARED, *USERS)
        self.root.run(f"mkdir -p {DISK} {SHARED}; mkdir -m 777 {SHARED}/gpus")
        for user in USERS:
            self.root.run(f"install -d -o {user} -g {user} {SHARED / user} {LAPTOPS / user}")
            # As after `pip install --user`, no directory on the nodes' own PATH has the users' tools.
            self.root.run(f"install -d -o {user} {SHARED / user}/.local; ln -s {TOOLS}/bin {SHARED / user}/.local/bin")

    def data_dir(self, name: str) -> Path:
        # The nodes' directories differ because the agents share /proc, where they find their shims by path.
        return (ROOT if name in self.replicas else DISK) / name

    def prefix(self, name: str) -> list[str]:
        return [] if name in self.replicas else self.hosts[name].enter

    def listen_options(self, name: str) -> list[str]:
        kinds = enumerate(("listen", "peer-listen", "service-listen"), self.replicas[name])
        return [f"--{kind}={HEAD}:{port}" for port, kind in kinds]

    def start_replica(self, name: str, *options: str) -> None:
        super().start_replica(name, *self.listen_options(name), *options)

    def join_command(self, *options: str) -> list[str]:
        """What `ares invite` tells an operator to run on the new host."""
        name = next(name for name in self.replicas if name in self.processes)
        invitation = self.json("invite", f"--dir={self.data_dir(name)}", *options)["invitation"]
        return [self.binary, "join", f"{HEAD}:{self.replicas[name]}", invitation]

    def join_replica(self, name: str) -> None:
        options = [*self.replica_options, *self.listen_options(name)]
        self.spawn(name, *self.join_command("--replica"), f"--dir={self.data_dir(name)}", "--", *options)

    def await_voters(self) -> None:
        eventually("three replicas vote", lambda: self.root.attempt("ares cluster status --check").returncode == 0)

    def on(self, node: str) -> str:
        """The prefix that runs a command on this node."""
        return shlex.join(self.hosts[node].enter)

    def add_host(self, node: str) -> None:
        self.hosts[node] = Host("--mount", "--net", "--uts")
        self.root.run(f"{self.on(node)} mount -t tmpfs -o size={DISK_MIB}m,mode=755 none {DISK}")
        self.root.run(f"{self.on(node)} mount -r -t tmpfs none {LAPTOPS}")
        self.connect_host(node)

    def connect_host(self, node: str) -> None:
        """Gives the node an address, the hosts file of Ubuntu's installer, and a firewall as the manual opens it."""
        link = f"ip link add {node} type veth peer name eth0 netns {self.hosts[node].pid}"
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

    def join_node(self, node: str) -> None:
        self.add_host(node)
        options = [f"--dir={self.data_dir(node)}", "--", f"--name={node}", *self.agent_options]
        self.spawn(node, *self.prefix(node), *self.join_command(), *options)

    def start_agent(self, name: str, *options: str) -> None:
        """Starts the agent of a node that has joined, and waits until it has registered."""
        epoch = self.nodes()[name]["epoch"]
        command = [self.binary, "agent", f"--dir={self.data_dir(name)}", f"--name={name}", *self.agent_options]
        self.spawn(name, *self.prefix(name), *command, *options)
        eventually(f"{name} registers again", lambda: self.nodes()[name]["epoch"] > epoch)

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
