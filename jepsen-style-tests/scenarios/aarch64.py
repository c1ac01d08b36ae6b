"""Runs a replica, an agent and jobs of an aarch64 build under QEMU, in turns with ARES_BIN on the same directories.

Needs Debian's qemu-user and libc6-arm64-cross, and Linux 6.7 or later with user namespaces.
"""

import argparse
import shutil
import subprocess
import tempfile
from pathlib import Path

from harness import Cluster, find_binary, namespaces, require
from harness.programs import own_command

EMULATOR = "qemu-aarch64"
LIBRARIES = "/usr/aarch64-linux-gnu"
ISOLATE = (*namespaces.UNSHARE, "--user", "--map-root-user")
MOUNT_BINFMT = "mount --types=binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc"
# Ares starts itself, so the kernel must know the emulator. In a user namespace, that changes nothing for the host.
# The rule matches the machine in an ELF header, and its flag P keeps the name by which a program was called.
# An agent that stayed root would set a job's groups, which this user namespace forbids.
PREPARE = rf"""
ip link set lo up
{MOUNT_BINFMT}
printf %s ":aarch64:M:18:\\xb7\\x00::$(command -v {EMULATOR}):P" >/proc/sys/fs/binfmt_misc/register
USER=nobody unshare --map-user=nobody --map-group=nogroup "$@"
exit
"""

REPLICA = "replica"
NODE = "node"


class Testbed(Cluster):
    timeout = 180
    client_options = ("--timeout=120",)
    agent_options = ("--gpus=sim:hgx-h100", "--containers=off")

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, find_binary())
        self.cwd = directory
        self.env["QEMU_LD_PREFIX"] = LIBRARIES
        # What each job so far has printed.
        self.outputs: dict[str, str] = {}

    def take_turn(self, binary: Path, is_emulated: bool) -> None:
        """Starts the daemons, checks the earlier turns' jobs, runs another and stops."""
        self.binary = str(binary)
        if self.addresses:
            # The replica writes this file again once it is up.
            (self.dir / REPLICA / "env").unlink()
            self.start_replica(REPLICA)
            self.read_env(REPLICA)
            self.leader_status()
        else:
            # Secure, since the cryptography has assembly code for each processor.
            self.add_replicas(REPLICA, secure=True)
        self.add_agents(NODE)
        for name, process in self.processes.items():
            program = Path(f"/proc/{process.pid}/exe").readlink()
            require(program.name.startswith(EMULATOR) == is_emulated, f"{name} runs as {program}")

        text = f"turn {len(self.outputs)}"
        job = self.ares("-o", "name", "submit", "--gpus=2", "--", "echo", text)
        self.ares("wait", job)
        self.outputs[job] = text
        for job, text in self.outputs.items():
            shown = self.json("show", job)
            require((shown["state"], shown["attempt"]) == ("SUCCEEDED", 1), f"job {job}: {shown}")
            require(self.ares("logs", job) == text, f"job {job} has lost its output")
        failed = self.attempt(self.binary, *self.client_options, "run", "--retries=0", "--", "sh", "-c", "exit 7")
        require(failed.returncode == 7, f"a job that exits with 7: {failed}")
        require(list(self.nodes()) == [NODE], "the agent did not keep its identity")
        self.stop(NODE)
        self.stop(REPLICA)


def check(emulated: Path) -> None:
    native = find_binary()
    for turns in ((native, emulated, native), (emulated, native)):
        with tempfile.TemporaryDirectory() as temporary, Testbed(Path(temporary)) as bed:
            for binary in turns:
                bed.take_turn(binary, binary == emulated)
        print("ok      " + ", then ".join("aarch64" if binary == emulated else "native" for binary in turns))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="ares, built for aarch64-unknown-linux-gnu")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.in_namespaces:
        check(args.binary.resolve())
        return 0
    if not shutil.which(EMULATOR) or not Path(LIBRARIES).is_dir():
        print("SKIPPED: running on aarch64, which needs qemu-user and libc6-arm64-cross")
        return 0
    if subprocess.run([*ISOLATE, *MOUNT_BINFMT.split()], capture_output=True).returncode != 0:
        print("SKIPPED: running on aarch64, which needs binfmt_misc in a user namespace (Linux 6.7)")
        return 0
    return subprocess.call([*ISOLATE, "bash", "-ec", PREPARE, "init", *own_command(), "--in-namespaces"])
