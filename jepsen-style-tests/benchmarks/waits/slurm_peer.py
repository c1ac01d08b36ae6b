"""A Slurm cluster of one node with 8 stand-ins for GPUs, and with neither accounting nor cgroups."""

import os
import shutil
import socket
import tempfile
from pathlib import Path

import harness

GPUS = 8
# By default Slurm waits up to 3 s before it starts a batch job, and spaces its scheduling passes.
WITHOUT_DELAYS = "batch_sched_delay=0,sched_min_interval=0"


class Slurm(harness.Cluster):
    """It uses `port` and the next one."""

    def __init__(self, port: int, scheduler_parameters: str = "") -> None:
        super().__init__(Path(tempfile.mkdtemp(prefix="slurm-figures-")), "slurmctld")
        self.port = port
        self.scheduler_parameters = scheduler_parameters
        self.env["SLURM_CONF"] = str(self.dir / "slurm.conf")

    def settings(self) -> dict[str, object]:
        host = socket.gethostname()
        return {
            "ClusterName": "figures",
            "SlurmctldHost": f"{host}(127.0.0.1)",
            "SlurmctldPort": self.port,
            "SlurmdPort": self.port + 1,
            "AuthInfo": f"socket={self.dir}/munge.socket",
            "StateSaveLocation": self.dir / "state",
            "SlurmdSpoolDir": self.dir / "spool",
            "SlurmctldPidFile": self.dir / "slurmctld.pid",
            "SlurmdPidFile": self.dir / "slurmd.pid",
            "ProctrackType": "proctrack/linuxproc",
            "SelectType": "select/cons_tres",
            "SelectTypeParameters": "CR_CPU",
            "SchedulerParameters": self.scheduler_parameters,
            # The node claims more cores than the machine has, as Ares's simulated one does.
            "SlurmdParameters": "config_overrides",
            "MaxJobCount": 100_000,
            "GresTypes": "gpu",
            "NodeName": f"{host} NodeAddr=127.0.0.1 CPUs=64 RealMemory=20000 Gres=gpu:{GPUS}",
            "PartitionName": "main Nodes=ALL Default=YES",
        }

    def start(self) -> None:
        self.dir.chmod(0o755)
        for name in ("state", "spool"):
            (self.dir / name).mkdir()
        for number in range(GPUS):
            (self.dir / f"gpu{number}").touch()
        (self.dir / "gres.conf").write_text(f"Name=gpu File={self.dir}/gpu[0-{GPUS - 1}]\n")
        # Otherwise slurmd asks systemd for a scope.
        (self.dir / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        lines = [f"{name}={value}\n" for name, value in self.settings().items() if value]
        (self.dir / "slurm.conf").write_text("".join(lines))
        key = self.dir / "munge.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(128))
        files = [f"--{kind}-file={self.dir}/munge.{kind}" for kind in ("key", "pid", "seed", "log")]
        self.spawn("munged", "munged", "--foreground", "--force", f"--socket={self.dir}/munge.socket", *files)
        self.until("munged is up", (self.dir / "munge.socket").exists)
        for daemon in ("slurmctld", "slurmd"):
            self.spawn(daemon, daemon, "-D")
        self.until("the node is idle", lambda: self.run("sinfo", "-h", "-o", "%t") == "idle", retry=True)

    def close(self) -> None:
        # These stop their helper processes only if they may shut down.
        for process in reversed(self.processes.values()):
            process.terminate()
            process.wait()
        shutil.rmtree(self.dir, ignore_errors=True)
