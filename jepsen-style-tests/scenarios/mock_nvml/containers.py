"""Sets up a container engine with the NVIDIA Container Toolkit, and an image that has Python but no driver."""

import importlib
import re
import shutil
import sys
import sysconfig
from pathlib import Path

from harness import Cluster

IMAGE = "localhost/mock-nvml:1"
PROGRAMS = {
    "podman": ("podman", "nvidia-ctk", "nvidia-cdi-hook"),
    "docker": ("dockerd", "nvidia-ctk", "nvidia-cdi-hook", "nvidia-container-runtime", "nvidia-container-runtime-hook"),
}
PYTHON = Path(sys.executable).resolve()
# Too large to copy into the image, so jobs mount it.
STANDARD_LIBRARY = sysconfig.get_path("stdlib")


def start_engine(cluster: Cluster, engine: str) -> None:
    # The flag is for podman before 5, as in the manual.
    flag = "--feature-flag=no-additional-gids-for-device-nodes"
    cluster.run("nvidia-ctk", "cdi", "generate", "--output=/etc/cdi/nvidia.yaml", flag)
    if engine == "docker":
        start_docker(cluster)
    else:
        config = cluster.dir / "storage.conf"
        config.write_text('[storage]\ndriver = "vfs"\ngraphroot = "/var/lib/images"\nrunroot = "/run/images"\n')
        cluster.env["CONTAINERS_STORAGE_CONF"] = str(config)
    cluster.run(engine, "import", pack_image(cluster), IMAGE)


def start_docker(cluster: Cluster) -> None:
    """With NVIDIA's runtime in CDI mode, `--gpus` works without libnvidia-container."""
    for name in [name for name in cluster.env if name.startswith("DOCKER_")]:
        del cluster.env[name]
    cluster.env["DOCKER_HOST"] = "unix:///run/docker.sock"
    config = cluster.dir / "daemon.json"
    cluster.run("nvidia-ctk", "runtime", "configure", "--runtime=docker", "--set-as-default", f"--config={config}")
    cluster.run("nvidia-ctk", "config", "--in-place", "--set=nvidia-container-runtime.mode=cdi")
    options = ("--storage-driver=vfs", "--bridge=none", "--iptables=false", "--exec-opt=native.cgroupdriver=cgroupfs")
    # Docker would start containerd itself, but gives up on it too soon for an emulated machine.
    socket = Path("/run/containerd/containerd.sock")
    cluster.spawn("containerd", "containerd", f"--address={socket}")
    cluster.until("containerd is up", socket.exists)
    cluster.spawn("dockerd", "dockerd", f"--config-file={config}", f"--containerd={socket}", *options)

    def is_up() -> bool:
        cluster.require_running("dockerd")
        return cluster.attempt("docker", "version").returncode == 0

    cluster.until("Docker is up", is_up)


def pack_image(cluster: Cluster) -> str:
    root = cluster.dir / "image"
    # The mock needs only the C library, which Python brings.
    programs = [str(PYTHON), str(importlib.import_module("_ctypes").__file__)]
    libraries = re.findall(r"(/\S+) \(0x", cluster.run("ldd", *programs))
    for path in {str(PYTHON), *libraries}:
        copy = root / path.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    for name in ("etc/ld.so.conf.d", "tmp"):
        (root / name).mkdir(parents=True)
    (root / "etc/ld.so.conf").write_text("include /etc/ld.so.conf.d/*.conf\n")
    (root / "in-image").touch()
    return shutil.make_archive(str(root), "tar", root)
