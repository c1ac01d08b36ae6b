"""A cluster to measure, and what processes use."""
import json, os, pathlib, shutil, signal, subprocess, sys, tempfile, time

ROOT = pathlib.Path(__file__).resolve().parents[2]
ARES = os.environ.get("ARES_BIN", str(ROOT / "target/release/ares"))
AGENTS = 3


def say(**figure):
    print(json.dumps(figure), flush=True)


def example(name):
    """A program beside the binary, or else of the release build."""
    beside = pathlib.Path(ARES).parent / "examples" / name
    path = beside if beside.exists() else ROOT / "target/release/examples" / name
    if not path.exists():
        sys.exit(f"{path} is missing: cargo build --release --workspace --exclude workspace-hack --bin ares --example {name}")
    return path


def rss_kib(process):
    text = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    return int(text.split("VmRSS:")[1].split()[0])


def cpu_s(process):
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """Replicas, and agents with simulated GPUs."""

    def __init__(self, replicas=3, agents=AGENTS, is_secure=False):
        self.dir = pathlib.Path(tempfile.mkdtemp(prefix="ares-figures-"))
        self.replicas, self.agents, self.addresses, self.env = {}, [], [], dict(os.environ)
        found = ["--bootstrap", "--secure"] if is_secure else ["--bootstrap"]
        for at in range(replicas):
            join = found if at == 0 else ["--join", self.addresses[0]]
            self.start(at, [*join, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"])
            self.addresses.append(self.read_env(at))
            self.env["ARES_SERVER"] = self.addresses[0]
        self.env["ARES_SERVER"] = ",".join(self.addresses)
        self.until(lambda: sum(member["voter"] for member in self.leader()["members"]) == replicas, "all voters")
        for at in range(agents):
            args = ["agent", "--dir", str(self.dir / f"a{at}"), "--name", f"n{at}", "--gpus", "sim:hgx-h100", "--allow-root-jobs"]
            self.agents.append(self.spawn(args, f"a{at}"))
        self.until(lambda: len(self.ares("nodes")) == agents, "all machines")

    def spawn(self, args, name):
        log = open(self.dir / f"{name}.log", "ab")
        return subprocess.Popen([ARES, *args], env=self.env, stdout=log, stderr=log)

    def start(self, at, args=()):
        self.replicas[at] = self.spawn(["server", "--dir", str(self.dir / f"r{at}"), *args], f"r{at}")

    def read_env(self, at):
        path = self.dir / f"r{at}" / "env"
        self.until(path.exists, f"replica {at}")
        for line in path.read_text().splitlines():
            name, value = line.removeprefix("export ").split("=", 1)
            self.env[name] = value
        return self.env["ARES_SERVER"].split(",")[0]

    def until(self, holds, what, within=60):
        end = time.monotonic() + within
        while True:
            try:
                if holds():
                    return
            except (subprocess.CalledProcessError, StopIteration, KeyError):
                pass
            if time.monotonic() > end:
                sys.exit(f"not within {within} s: {what}; logs in {self.dir}")
            time.sleep(0.02)

    def ares(self, *args):
        done = subprocess.run([ARES, *args, "-o", "json"], env=self.env, check=True, capture_output=True)
        return json.loads(done.stdout)

    def leader(self):
        return next(status for status in self.ares("cluster", "status") if status["role"] == "LEADER")

    def bench(self, *args):
        return subprocess.Popen([ARES, "bench", *args, "-o", "json"], env=self.env, stdout=subprocess.PIPE)

    def fill_queue(self, jobs):
        """With jobs that never start."""
        self.bench("submit", "--no-check", "--batch", "10", "--seconds", "600", "--jobs", str(jobs)).communicate()
        time.sleep(3)

    def become(self, user):
        """Clients call as this user from now on: the waiting jobs of each are limited."""
        if self.env.get("ARES_CA"):
            self.env["ARES_TOKEN"] = ""
            self.env["ARES_TOKEN"] = self.ares("token", "create", "--user", user, "--name", user, "--expires", "1h")["token"]

    def link_slurm(self):
        self.ares("slurm-links", str(self.dir / "bin"))
        self.env["PATH"] = f"{self.dir / 'bin'}:{self.env['PATH']}"
        self.env["ARES"] = os.path.abspath(ARES)

    def shell(self, line):
        """Runs a line of bash; returns the seconds that it took, and what it printed."""
        began = time.monotonic()
        done = subprocess.run(["bash", "-o", "pipefail", "-c", line], env=self.env, cwd=self.dir, check=True, stdout=subprocess.PIPE, text=True)
        return time.monotonic() - began, done.stdout

    def cpu_all_s(self):
        return [cpu_s(self.replicas[at]) for at in self.replicas]

    def kill(self, at):
        self.replicas[at].send_signal(signal.SIGKILL)
        self.replicas[at].wait()

    def stop(self, processes):
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(timeout=60)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in [*self.agents, *self.replicas.values()]:
            process.kill()
            process.wait()
        shutil.rmtree(self.dir, ignore_errors=True)
