"""Makes private namespaces look like a machine with NVIDIA's driver, as one of the mock's profiles describes it."""

import copy
import importlib
import json
import os
import shutil
import stat
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

# The mock reads this directory without any variable, so also under a container engine's hooks.
CONFIG_DIR = Path("/etc/nvml-mock")
PROFILE_PREFIX = "mock-nvml-config-"

GPU_MAJOR = 195
CONTROL_MINOR = 255
# The real driver gets these two from the kernel. These numbers are reserved for local use.
UVM_MAJOR = 120
CAPS_MAJOR = 121
# Lower numbers belong to no MIG slice.
FIRST_SLICE_CAP = 3


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def read_yaml(path: Path) -> Any:
    return importlib.import_module("yaml").safe_load(path.read_text())


def write_config(name: str, content: object) -> None:
    """Writes JSON, which is valid YAML. The mock must never read half a file."""
    draft = CONFIG_DIR / "draft"
    draft.write_text(json.dumps(content))
    draft.replace(CONFIG_DIR / name)


def make_device(path: str, major: int, minor: int) -> None:
    os.mknod(path, stat.S_IFCHR, os.makedev(major, minor))
    os.chmod(path, 0o666)


def find_profiles(directory: Path) -> dict[str, Path]:
    files = sorted(path for path in directory.glob(f"{PROFILE_PREFIX}*.yaml") if not path.stem.endswith(".mig"))
    return {path.stem.removeprefix(PROFILE_PREFIX): path for path in files}


class Machine:
    """Create one per mount namespace. It keeps its changes to the system's directories in `directory`."""

    def __init__(self, directory: Path, library: Path, profile: Path) -> None:
        self.dir = directory
        self.config = read_yaml(profile)
        self.defaults = self.config["device_defaults"]
        self.gpus: list[Any] = self.config["devices"]
        self.uuids: list[str] = [gpu["uuid"] for gpu in self.gpus]
        mig_table = profile.with_suffix(".mig.yaml")
        self.mig_profiles: list[Any] = read_yaml(mig_table)["supported_profiles"] if mig_table.exists() else []

        run("ip", "link", "set", "lo", "up")
        # This hides the host's container engines, their images and systemd.
        for path in ("/run", "/var/lib", "/var/cache", "/proc/driver"):
            run("mount", "--types=tmpfs", "--options=mode=755", "tmpfs", path)
        self.overlay(Path("/etc"))
        self.install_library(library)
        self.replace_devices()
        CONFIG_DIR.mkdir()
        if self.mig_profiles:
            shutil.copy(mig_table, CONFIG_DIR / "config.mig.yaml")
        write_config("config.yaml", self.config)

    def overlay(self, path: Path) -> None:
        upper = self.dir / f"{path.name}.upper"
        work = self.dir / f"{path.name}.work"
        upper.mkdir()
        work.mkdir()
        run("mount", "--types=overlay", f"--options=lowerdir={path},upperdir={upper},workdir={work}", "overlay", path)

    def install_library(self, library: Path) -> None:
        libraries = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH"))
        self.overlay(libraries)
        shutil.copy(library, libraries / f"libnvidia-ml.so.{self.config['system']['driver_version']}")
        run("ldconfig")

    def replace_devices(self) -> None:
        dev = self.dir / "dev"
        dev.mkdir()
        run("mount", "--types=tmpfs", "--options=mode=755", "tmpfs", dev)
        names = ("null", "zero", "full", "random", "urandom", "tty", "ptmx", "fd", "stdin", "stdout", "stderr")
        run("cp", "--archive", *(f"/dev/{name}" for name in names), dev)
        for name in ("pts", "shm", "nvidia-caps"):
            (dev / name).mkdir()
        run("mount", "--bind", "/dev/pts", dev / "pts")
        run("mount", "--move", dev, "/dev")
        for gpu in self.gpus:
            make_device(f"/dev/nvidia{gpu['minor_number']}", GPU_MAJOR, gpu["minor_number"])
        make_device("/dev/nvidiactl", GPU_MAJOR, CONTROL_MINOR)
        make_device("/dev/nvidia-uvm", UVM_MAJOR, 0)
        majors = f"{GPU_MAJOR} nvidia\n{UVM_MAJOR} nvidia-uvm\n{CAPS_MAJOR} nvidia-caps\n"
        listing = self.dir / "devices"
        listing.write_text(Path("/proc/devices").read_text().replace("\nBlock devices", f"{majors}\nBlock devices"))
        run("mount", "--bind", listing, "/proc/devices")

    def files_of(self, uuids: list[str]) -> set[str]:
        """The device files that CUDA needs for these whole GPUs."""
        own = {f"/dev/nvidia{gpu['minor_number']}" for gpu in self.gpus if gpu["uuid"] in uuids}
        return own | {"/dev/nvidiactl", "/dev/nvidia-uvm"} if own else set()

    def inject(self, faults: dict[str, Any]) -> None:
        """Replaces the settings that override the profile, by UUID. A running mock rereads them."""
        write_config("overrides.yaml", {"devices": {self.uuids.index(uuid): it for uuid, it in faults.items()}})

    def keep_first_gpu(self) -> None:
        """Takes effect in processes that start later."""
        alone = {"version": self.config["version"], "device_defaults": self.defaults, "devices": self.gpus[:1]}
        write_config("config.yaml", alone | {"system": self.config["system"] | {"num_devices": 1}})

    def partition_first_gpu(self, profiles: list[str]) -> list[set[str]]:
        """Takes effect in processes that start later. Returns the capability files of each slice."""
        config = copy.deepcopy(self.config)
        instances = [{"id": number, "profile": name} for number, name in enumerate(profiles, start=1)]
        config["devices"][0]["mig"] = {"mode_current": "enabled", "mode_pending": "enabled", "instances": instances}
        write_config("config.yaml", config)
        # The kernel's module would provide these.
        files = []
        minor = FIRST_SLICE_CAP
        for instance in instances:
            folder = Path(f"/proc/driver/nvidia/capabilities/gpu{self.gpus[0]['minor_number']}/mig/gi{instance['id']}")
            own = set()
            for place in (folder, folder / "ci0"):
                place.mkdir(parents=True)
                (place / "access").write_text(f"DeviceFileMinor: {minor}\nDeviceFileMode: 292\n")
                path = f"/dev/nvidia-caps/nvidia-cap{minor}"
                make_device(path, CAPS_MAJOR, minor)
                own.add(path)
                minor += 1
            files.append(own)
        return files
