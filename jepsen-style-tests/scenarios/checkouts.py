"""Compares git checkouts with what their uploaded jobs see, for the CLI and the Python package.

It compares files, executable bits, links and the commit. With --build-tools it also compares what make would rebuild
and the version from setuptools-scm. A difference fails unless the submission warned about that path.

Needs a cluster (ARES_SERVER) whose nodes have this interpreter, with the ares package installed.
"""

import argparse
import hashlib
import importlib
import json
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

TIMEOUT = 600
# Ares writes it for setuptools-scm, and the version is compared instead.
GENERATED = ".git_archival.txt"

View = dict[str, str]


def output(*command: str | Path) -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT)
    return done.stdout.rstrip("\n")


def describe(path: Path) -> str:
    if not path.exists():
        return "broken link"
    if path.is_symlink():
        target, root = path.resolve(), Path.cwd()
        return f"link to {target.relative_to(root) if target.is_relative_to(root) else target}"
    return f"file {hashlib.sha256(path.read_bytes()).hexdigest()[:16]} {path.stat().st_mode & 0o100:o}"


def build_tools(files: list[Path]) -> View:
    view = {}
    if makefiles := [path for path in files if path.name == "Makefile"]:
        by_age = sorted((path.stat().st_mtime_ns, str(path)) for path in files if not path.is_symlink())
        view["(order of file times)"] = hashlib.sha256(repr([name for _, name in by_age]).encode()).hexdigest()
    for makefile in makefiles:
        trace = output("env", "LC_ALL=C", "make", "-nk", "--debug=basic", "-C", makefile.parent)
        view[f"(make -C {makefile.parent})"] = " ".join(re.findall("Must remake target '(.*)'", trace))
    if Path("pyproject.toml") in files and re.search("setuptools.scm|hatch-vcs", Path("pyproject.toml").read_text()):
        version = importlib.import_module("setuptools_scm").get_version()
        # An archive has no way to mark uncommitted changes.
        view["(version)"] = re.sub(r"\.d\d{8}$", "", version)
    return view


def observe(paths: list[Path], commit: str, runs_tools: bool) -> View:
    files = [path for path in paths if (path.is_symlink() or path.is_file()) and path.name != GENERATED]
    return {"(commit)": commit} | {str(it): describe(it) for it in files} | (build_tools(files) if runs_tools else {})


def git_files(top: Path) -> list[Path]:
    names = output("git", "-C", top, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    paths = [top / name for name in names if name]
    return paths + [file for it in paths if not it.is_symlink() and (it / ".git").exists() for file in git_files(it)]


def run_job(ares: Path, client: str, runs_tools: bool) -> tuple[View, list[str]]:
    """Returns the job's view and the warnings of its submission."""
    command = [sys.executable, "-I", "-c", Path(__file__).read_text(), "--in-job", *["--build-tools"] * runs_tools]
    if client == "cli":
        submit = [str(ares), "submit", "--no-project", "--upload", "--retries=0", "--", *command]
        done = subprocess.run(submit, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT)
        if done.returncode:
            raise RuntimeError(done.stderr)
        job = done.stdout.strip()
        messages = [line for line in done.stderr.splitlines() if not line.startswith(("Uploaded", "Already"))]
    else:
        with warnings.catch_warnings(record=True) as caught:
            job = str(importlib.import_module("ares").Cluster(project=False).submit(command, upload=".", retries=0).id)
        messages = [str(it.message) for it in caught]
    output(ares, "wait", job)
    last_line = output(ares, "logs", job).rpartition("\n")[2]
    return json.loads(last_line) if last_line.startswith("{") else {"(error)": last_line}, messages


def compare(ares: Path, checkout: Path, runs_tools: bool) -> bool:
    os.chdir(checkout)
    commit = output("git", "rev-parse", "HEAD") + "-dirty" * bool(output("git", "status", "--porcelain", "-uno"))
    # The tools may create files, so they run in the checkout last.
    jobs = {client: run_job(ares, client, runs_tools) for client in ("cli", "python")}
    expected, is_ok = observe(git_files(Path()), commit, runs_tools), True
    links = sum("link" in it.split()[:2] for it in expected.values())
    for client, (view, messages) in jobs.items():
        different = sorted(name for name in expected | view if expected.get(name) != view.get(name))
        silent = [name for name in different if not any(name in message for message in messages)]
        counts = f"{len(expected)} checks, {links} links, {len(different)} differences, {len(silent)} silent"
        print(f"{checkout.name}, {client}: {counts}")
        for line in [*messages, *(f"{it}: {expected.get(it)} here, {view.get(it)} in the job" for it in silent[:10])]:
            print(f"  {line}")
        is_ok &= not silent
    return is_ok


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", nargs="*", type=Path, default=[Path()])
    parser.add_argument("--ares", type=Path, default=os.environ.get("ARES_BIN", "target/debug/ares"))
    parser.add_argument("--build-tools", action="store_true", help="even `make -n` runs code from the checkout")
    parser.add_argument("--in-job", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.in_job:
        paths = [Path(parent, name) for parent, dirs, files in os.walk(".") for name in dirs + files]
        print(json.dumps(observe(paths, os.environ.get("ARES_GIT_COMMIT", ""), args.build_tools)))
        return
    ares, checkouts = args.ares.resolve(), [path.resolve() for path in args.checkouts]
    results = [compare(ares, checkout, args.build_tools) for checkout in checkouts]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
