"""The rows of the matrix: how each launcher starts the two ranks of worker.py."""

import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .model import WORLD_SIZE

LOCAL_IMAGE = "localhost/ares-training:latest"
SYSTEM_DIRS = [Path("/", name) for name in ("usr", "bin", "lib", "lib64")]

# The loop lets the test start a second step during an outage.
BATCH_SCRIPT = """#!/bin/bash
#SBATCH --requeue
while sleep 1; do
  [[ -e start-step ]] || continue
  rm start-step
  srun --overlap true
  echo $? >step-status
done &
"""


@dataclass(frozen=True)
class Launcher:
    name: str
    # The fields in braces are those of `Workload.expand`.
    command: str
    programs: tuple[str, ...] = ()
    # It starts the ranks of a node itself.
    spawns_ranks: bool = False
    # Its output says which of them failed.
    names_failed_rank: bool = True
    single_node: bool = False
    # Each rank saves a shard in its attempt's own directory.
    managed: bool = False
    # Each rank saves a shard in the directory of --persist, and never calls Ares.
    persists: bool = False
    in_image: bool = False

    @property
    def uses_steps(self) -> bool:
        return self.command.startswith("srun ")

    @property
    def is_direct(self) -> bool:
        return self.command.startswith("{python} ")


UV_RUN = "uv run --no-project --offline --python {python}"
TORCHRUN = "torchrun --nproc-per-node {ranks_per_node}"
LAUNCHERS = (
    Launcher("none", "{python} {worker}"),
    Launcher("tee", "bash tee.sh"),
    Launcher("make", "make train", ("make",)),
    Launcher("uv", UV_RUN + " {worker}", ("uv",)),
    Launcher("micromamba", "micromamba run --prefix {prefix} {python} {worker}", ("micromamba",)),
    Launcher("torchrun", TORCHRUN + " {standalone} {worker}", ("torchrun",), spawns_ranks=True),
    Launcher(
        "uv-torchrun",
        f"env COMPUTES=1 {UV_RUN} {TORCHRUN} {{standalone}} {{worker}}",
        ("uv", "torchrun"),
        spawns_ranks=True,
    ),
    Launcher(
        "accelerate",
        "sh -c 'accelerate launch --multi_gpu --num_machines $ARES_NODES --machine_rank $NODE_RANK --num_processes 2"
        """ --main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT "$@"' sh {worker}""",
        ("accelerate",),
        spawns_ranks=True,
    ),
    Launcher("srun", "srun {python} {worker}"),
    Launcher(
        "srun-torchrun",
        f"srun bash -c 'exec {TORCHRUN} --nnodes $SLURM_NNODES --node-rank $SLURM_NODEID"
        """ --master-addr $MASTER_ADDR --master-port $MASTER_PORT "$@"' bash {worker}""",
        ("torchrun",),
        spawns_ranks=True,
    ),
    Launcher(
        "step-container",
        'srun --container-image={step_image} --container-mounts={mounts} --container-workdir="$PWD" {python} {worker}',
    ),
    Launcher("image", "{python} {worker}", in_image=True),
    Launcher(
        "mpirun",
        "mpirun --allow-run-as-root --oversubscribe --bind-to none -n 2 {python} {worker}",
        ("mpirun", "ompi_info"),
        spawns_ranks=True,
        single_node=True,
    ),
    Launcher(
        "deepspeed",
        # Without GPUs, LOCAL_SIZE is its number of devices.
        """sh -c 'LOCAL_SIZE=2 deepspeed --master_port $MASTER_PORT --no_local_rank "$@"' sh {worker}""",
        ("deepspeed",),
        spawns_ranks=True,
        names_failed_rank=False,
        single_node=True,
    ),
    Launcher("spawn", "env SPAWN_WORKER=1 {python} {worker}"),
    Launcher("engine", "env CHILD_ENGINE=1 {python} {worker}"),
    Launcher("managed", "{python} {worker}", managed=True),
    Launcher("managed-srun", "srun {python} {worker}", managed=True),
    Launcher("persist", "{python} {worker}", persists=True),
    Launcher("persist-image", "{python} {worker}", persists=True, in_image=True),
)


@dataclass
class Workload:
    """What the jobs of all launchers have in common."""

    dir: Path
    ares: str
    python: str
    prefix: str
    path: str
    backend: str
    nodes: int
    gpus: bool
    grace: int
    mounts: list[str]
    image: str | None
    step_image: str | None
    options: list[str]
    batch_options: list[str]

    def install(self) -> None:
        here = Path(__file__).resolve().parent
        for source in (here / "worker.py", here / "model.py", here.parents[2] / "examples/digits/ring.py"):
            shutil.copy(source, self.dir)
        subprocess.run([self.ares, "slurm-links", self.dir / "bin"], check=True, capture_output=True)

    def build_images(self) -> None:
        """Builds almost empty images, into which jobs mount this host's programs."""
        root = self.dir / "rootfs"
        for name in ("etc", "tmp"):
            (root / name).mkdir(parents=True)
        for path in SYSTEM_DIRS:
            if path.is_symlink():
                (root / path.name).symlink_to(path.readlink())
            elif path.exists() and f"{path}:{path}:ro" not in self.mounts:
                self.mounts.insert(0, f"{path}:{path}:ro")
        if shutil.which("podman"):
            shutil.make_archive(str(root), "tar", root)
            self.image = LOCAL_IMAGE
        probe = "command -v mksquashfs && unshare --user --map-root-user --mount true"
        if subprocess.run(probe, shell=True, capture_output=True).returncode == 0:
            self.step_image = f"{root}.sqsh"
            subprocess.run(["mksquashfs", root, self.step_image, "-mem", "64M"], check=True, capture_output=True)

    def missing(self, launcher: Launcher) -> str:
        """Names what the launcher needs but cannot find, if anything."""
        if launcher.in_image and not self.image:
            return "podman, or --image on an existing cluster"
        if launcher.name == "step-container" and not self.step_image:
            return "mksquashfs and user namespaces, or --step-image on an existing cluster"
        return " and ".join(program for program in launcher.programs if not shutil.which(program, path=self.path))

    def nodes_of(self, launcher: Launcher) -> int:
        return 1 if launcher.single_node else self.nodes

    def expand(self, command: str) -> str:
        return command.format(
            python=shlex.quote(self.python),
            prefix=shlex.quote(self.prefix),
            worker=shlex.join([str(self.dir / "worker.py"), self.backend, self.ares]),
            ranks_per_node=WORLD_SIZE // self.nodes,
            standalone="--standalone" if self.nodes == 1 else "",
            step_image=shlex.quote(self.step_image or ""),
            mounts=shlex.quote(",".join(self.mounts)),
        )

    def prepare(self, launcher: Launcher, directory: Path) -> list[str]:
        """Writes a job's scripts, and returns its arguments for `ares submit`."""
        (directory / "tee.sh").write_text(self.expand("set -o pipefail\n{python} {worker} 2>&1 | tee -a tee.log\n"))
        (directory / "Makefile").write_text(self.expand("train:\n\t{python} {worker}\n"))
        nodes = self.nodes_of(launcher)
        tasks = 1 if launcher.spawns_ranks else WORLD_SIZE // nodes
        options = [f"--nodes={nodes}", f"--env=PATH={self.path}", "--env=OMP_NUM_THREADS=1", *self.options]
        if launcher.persists:
            options += [f"--upload={directory}", "--persist=out", "--env=PERSISTENT_DIR=out"]
        else:
            options.append(f"--chdir={directory}")
        if launcher.managed:
            options.append("--env=MANAGED_CHECKPOINTS=1")
        if self.gpus:
            options.append(f"--gpus-per-node={WORLD_SIZE // nodes}")
        if launcher.name == "deepspeed":
            options.append("--gpu-ids=index")
        if launcher.in_image:
            options += [f"--image={self.image}", *(f"--mount={mount}" for mount in self.mounts)]
        command = self.expand(launcher.command)
        if not launcher.uses_steps:
            return [*options, f"--ranks-per-node={tasks}", "--", *shlex.split(command)]
        script = directory / "batch.sh"
        script.write_text(f"{BATCH_SCRIPT}export SLURM_NTASKS={tasks * nodes}\n{command}\n")
        return [*options, *self.batch_options, str(script)]
