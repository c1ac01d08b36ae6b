#!/usr/bin/env python3
"""Builds the manual as a searchable site, and checks its links, its guarantees' tests and the architecture's paths."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

REPO = Path(__file__).resolve().parent.parent
OUT = REPO / os.environ.get("CARGO_TARGET_DIR", "target") / "manual"
REQUIREMENTS = ["mkdocs==1.6.1", "mkdocs-material==9.8.3"]


def guarantee_errors(page: Path) -> list[str]:
    text = page.read_text()
    guarantees = set(re.findall(r"(?m)^(\d+)\. \*\*", text))
    rows = re.findall(r"(?m)^\| (\d+) \| \[`(\w+)`\]\((.+)\) \|$", text)
    errors = [] if guarantees else ["no guarantees found"]
    errors += [f"guarantee {number} names no test" for number in sorted(guarantees - {row[0] for row in rows})]
    for number, name, link in rows:
        source = page.parent / link
        if not source.is_file() or f"fn {name}(" not in source.read_text():
            errors.append(f"guarantee {number}: {link} has no test {name}")
    return [f"{page.relative_to(REPO)}: {error}" for error in errors]


def path_errors(page: Path) -> list[str]:
    """Each source path must exist, in the repository's root or in the last directory that its line names in full."""
    errors = []
    for line in page.read_text().splitlines():
        directory = REPO
        for path in re.findall(r"`([\w./-]+(?:/|\.rs|\.py))`", line):
            if (directory / path).exists() and directory != REPO:
                continue
            if not (REPO / path).exists():
                errors.append(f"{page.relative_to(REPO)}: {path} does not exist")
            elif path.endswith("/"):
                directory = REPO / path
    return errors


def to_python_markdown(text: str) -> str:
    """Adapts GitHub's dialect: a fence has only a language, and code in a table has no escaped pipes."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"(?m)^\|.*", unescape, re.sub(r"(?m)^(```\w+) .*", r"\1", text))


def stage(source: Path, root: Path) -> None:
    """Copies a file and all that it links to, in the repository's layout. MkDocs reports those that are missing."""
    if not source.is_file() or not source.is_relative_to(REPO):
        return
    copy = root / source.relative_to(REPO)
    if copy.exists():
        return
    copy.parent.mkdir(parents=True, exist_ok=True)
    if source.suffix != ".md":
        shutil.copyfile(source, copy)
        return
    text = source.read_text()
    copy.write_text(to_python_markdown(text))
    for link in re.findall(r"\]\(([^)#\s]+)", text):
        stage((source.parent / link).resolve(), root)


def navigation() -> list[object]:
    """Follows the table of contents in docs/README.md."""
    entries: list[object] = [{"Overview": "README.md"}, "docs/getting-started.md"]
    for section in (REPO / "docs/README.md").read_text().split("\n## ")[1:]:
        links = re.findall(r"(?m)^- \[(.+?)\]\((.+?)\)", section)
        entries.append({section.splitlines()[0]: [{title: os.path.normpath(f"docs/{path}")} for title, path in links]})
    return [*entries, "SECURITY.md", "CHANGELOG.md", "CONTRIBUTING.md"]


def succeeds(*command: str | Path) -> bool:
    return subprocess.run(command, check=False).returncode == 0


def main() -> None:
    internals = REPO / "docs/internals"
    if errors := guarantee_errors(internals / "guarantees.md") + path_errors(internals / "architecture.md"):
        sys.exit("\n".join(errors))
    tools = OUT / "venv/bin"
    has_pip = (tools / "pip").exists() or succeeds(sys.executable, "-m", "venv", tools.parent)
    if not has_pip or not succeeds(tools / "pip", "--quiet", "--disable-pip-version-check", "install", *REQUIREMENTS):
        print("SKIPPED: the manual's site and links. They need python3 with venv, and PyPI.")
        return
    shutil.rmtree(OUT / "pages", ignore_errors=True)
    for page in [REPO / "README.md", *REPO.glob("docs/**/*.md")]:
        stage(page, OUT / "pages")
    config = OUT / "mkdocs.yml"
    config.write_text(json.dumps({"INHERIT": str(REPO / ".ci/mkdocs.yml"), "docs_dir": "pages", "nav": navigation()}))
    if not succeeds(tools / "mkdocs", "build", "--config-file", config):
        sys.exit(1)
    print(f"To read it: python3 -m http.server --bind 127.0.0.1 --directory {OUT / 'site'}")


if __name__ == "__main__":
    main()
