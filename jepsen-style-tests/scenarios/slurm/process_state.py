"""Reads what `probe` saved, and replaces the values that change from run to run by their meaning."""

import getpass
import os
import re
from pathlib import Path

GPU_LISTS = ["CUDA_VISIBLE_DEVICES", "SLURM_JOB_GPUS", "SLURM_STEP_GPUS"]


def expand_ranges(text: str) -> list[int]:
    ranges = re.findall(r"(\d+)(?:-(\d+))?", text)
    return [node for first, last in ranges for node in range(int(first), int(last or first) + 1)]


def parse_limits(table: str) -> dict[str, str]:
    rows = [re.split(r"\s\s+", row) for row in table.splitlines()[1:]]
    return {f"{row[0]} ({kind})": value for row in rows for kind, value in [("soft", row[1]), ("hard", row[2])]}


def read(file: Path, submitted: dict[str, str]) -> dict[str, str]:
    pids, limits, status, *variables = file.read_text().rstrip("\0").split("\0")
    env = dict(variable.split("=", 1) for variable in variables)
    nodes = expand_ranges(env["SLURM_JOB_NODELIST"])
    gpus = env.get("SLURM_JOB_GPUS", "").split(",")
    expected = {
        "HOSTNAME": [os.uname().nodename, f"n{nodes[0]}"],
        "SLURM_JOB_ID": [env["SLURM_JOB_ID"]],
        "SLURM_JOBID": [env["SLURM_JOB_ID"]],
        "SLURM_JOB_UID": [str(os.getuid())],
        "SLURM_JOB_GID": [str(os.getgid())],
        "SLURM_JOB_USER": [getpass.getuser()],
        "SLURM_PRIO_PROCESS": [str(os.nice(0))],
        "SLURM_SUBMIT_HOST": [os.uname().nodename],
        "SLURM_TASK_PID": pids.split()[:1] if "SLURM_STEP_ID" in env else pids.split(),
    }

    def normalize(name: str, value: str) -> str:
        if value in expected.get(name, []):
            return "correct"
        if name == "PATH":
            return value.replace(submitted[name], "inherited")
        if re.fullmatch(r"n[][\d,-]+", value):
            return "nodes " + ",".join(str(nodes.index(node)) for node in expand_ranges(value))
        if name in GPU_LISTS and value and "ARES_NODE" in env:
            return ",".join(str(gpus.index(gpu)) for gpu in value.split(","))
        return value.replace(str(file.parent), "DIR")

    inherited = submitted | parse_limits(Path("/proc/self/limits").read_text())
    state = env | parse_limits(limits) | dict(re.findall(r"(Umask):\s+(\d+)", status))
    changed = {name: normalize(name, value) for name, value in state.items() if value != inherited.get(name)}
    return changed | {name: "removed" for name in submitted if name not in env}


def collect(directory: Path, submitted: dict[str, str]) -> dict[str, str]:
    """Each variable and limit that is not the submitter's: one value, or one for each process if they differ."""
    processes = [read(file, submitted) for file in sorted(directory.glob(".probe.*"))]
    names = sorted({name for process in processes for name in process})
    columns = {name: [process.get(name, "-") for process in processes] for name in names}
    return {name: "|".join(values) if len(set(values)) > 1 else values[0] for name, values in columns.items()}
