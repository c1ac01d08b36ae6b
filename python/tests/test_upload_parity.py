"""What runs in a directory runs the same in its upload, or the submission says why not: with the CLI and in Python."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from clusters import ARES, SOON, Site

PRELUDE = """
put() { for file; do mkdir -p "$(dirname "$file")"; echo "# $file" >"$file"; done; }
key() { mkdir -p "$(dirname "$2")"; printf -- '-----BEGIN %s KEY-----\\nAAAA\\n' "$1" >"$2"; }
commit() { git init -q; git add -A; git -c user.name=a -c user.email=a@example.invalid commit -qm a --allow-empty; }
"""
LIST = """sh -c 'find * -type f | LC_ALL=C sort'"""
RULES = "printf 'all: a z\\na z: m\\n\\t@echo $@\\n' >Makefile"


@dataclass
class Fixture:
    # A shell script that creates the project. The project is uploaded, and the job starts in `start`.
    setup: str
    command: str = "true"
    # A shell script that prints the job's expected output. Without it, the submission must be refused with
    # a message that mentions `refusal`, or accepted with one that mentions `warning`.
    expected: str = ""
    refusal: str = ""
    warning: str = ""
    persist: str = ""
    start: str = "."
    # $PWD stands for the project, also in the command.
    env: dict[str, str] = field(default_factory=dict)
    shell_env: dict[str, str] = field(default_factory=dict)


FIXTURES = {
    "tracked files": Fixture(
        "put data/a data/b gone x.log; commit; rm gone; put data/new y.log; echo 'data/\n*.log\n!new' >.gitignore\n"
        "echo data/b >.aresignore",
        LIST,
        "echo data/a x.log",
    ),
    "submodule": Fixture(
        "put lib/a.bin; (cd lib; commit; put b.bin c.log; echo '*.bin' >.gitignore); commit\n"
        "echo 'lib\n*.log' >.gitignore",
        LIST,
        "echo lib/.gitignore lib/a.bin lib/c.log",
    ),
    "repository above": Fixture("put a.log; (cd ..; commit; echo '*.log' >.gitignore); put b.log", LIST, "echo a.log"),
    "env template": Fixture("put .env.example; commit; put .env.sample", "ls -A", "echo .env.example"),
    "login file": Fixture("put a/.aws/credentials", warning="a/.aws/credentials"),
    "SSH key": Fixture("key 'OPENSSH PRIVATE' id_gpu01.lab.edu", warning="id_gpu01.lab.edu"),
    "copy of a key": Fixture(r"key 'RSA PRIVATE' a; printf '\351\n' | cat - a >B.KEY.orig; rm a", warning="B.KEY.orig"),
    "key in JSON": Fixture(r"""printf %s '"-----BEGIN PRIVATE KEY-----\nAAAA"' >a.json""", warning="a.json"),
    "key store": Fixture("put client.P12", warning="client.P12"),
    "no credentials": Fixture(
        "put .aws/config config token; key PUBLIC a.pem; key PRIVATE parser.py; echo '\"PRIVATE KEY-----\"' >b.json",
        "sh -c 'find . -type f | LC_ALL=C sort'",
        "echo ./.aws/config ./a.pem ./b.json ./config ./parser.py ./token",
    ),
    "named key": Fixture("key PRIVATE tls.key", "cat tls.key", refusal="!/tls.key"),
    "tracked key": Fixture("key PRIVATE tls.key; commit", warning="tls.key"),
    "included key": Fixture("key PRIVATE tls.key; echo '!/tls.key' >.aresignore", "cat tls.key", "cat tls.key"),
    "patterns that git tolerates": Fixture(
        r"put build x.a {foo a} z m; git init -q; printf '%s\n' 'build\' {foo a} '[z-a]' '*.{a,b}' >.gitignore",
        LIST,
        "git ls-files --others --exclude-standard -x .gitignore",
    ),
    "braces": Fixture("put a.key a.pem a.py; echo '*.{key,pem}' >.aresignore", LIST, "echo a.py"),
    "UTF-16": Fixture(r"put a b c; printf 'a\r\nb\r\n' | iconv -t UTF-16 >.aresignore", LIST, "echo c"),
    "UTF-16 appended": Fixture("{ echo a; echo b | iconv -t UTF-16LE; } >.aresignore", refusal="line 2"),
    "malformed pattern": Fixture(r"printf 'a\ndata\\\n' >.aresignore", refusal="line 2"),
    "commit": Fixture("commit", "printenv ARES_GIT_COMMIT", "git rev-parse HEAD"),
    "version": Fixture(
        "echo '[tool.setuptools_scm]' >pyproject.toml; put .git_archival.txt; commit; git tag v1.2; commit",
        "tail -1 .git_archival.txt",
        "echo describe-name: v1.2-1-g$(git rev-parse HEAD)",
    ),
    "git query": Fixture("echo 'git rev-parse HEAD' >job.sh; commit", "sh job.sh", warning="ARES_GIT_COMMIT"),
    "broken repository": Fixture("mkdir .git", warning="tracked files"),
    "search paths": Fixture(
        "mkdir bin src examples; echo 'print(1)' >src/model.py; echo 'cd /; python3 -m model' >bin/go; chmod +x bin/go",
        "go",
        "echo 1",
        start="examples",
        env={"PYTHONPATH": "$PWD/src", "PATH": "$PWD/bin:/usr/bin:/bin"},
    ),
    "other variable": Fixture("put conf/a", env={"CONFIG": "$PWD/conf"}, warning="CONFIG"),
    "unexported path": Fixture("put src/a.py", shell_env={"PYTHONPATH": "$PWD/src"}, warning="PYTHONPATH"),
    "path of Python": Fixture(
        "mkdir src; echo 'print(1)' >src/m.py",
        "/usr/bin/python3 -c 'import m'",
        "echo 1",
        shell_env={"PYTHONPATH": "$PWD/src"},
    ),
    "absolute file": Fixture("put a.yaml", "cat $PWD/a.yaml", refusal="a.yaml"),
    "absolute directory": Fixture("put configs/a", "ls $PWD/configs", warning="configs"),
    "links": Fixture(
        "put d/f; ln -s $PWD/d/f d/a; ln -s ../project/d b; ln -s d/a c; ln -s loop loop; ln -s /dev/null null",
        "cat d/a b/f c null",
        "cat d/a b/f c null",
    ),
    "link to outside": Fixture("put ../a; ln -s ../a vendored", warning="vendored"),
    "link to ignored": Fixture("put runs/a; echo runs >.gitignore; ln -s runs/a latest", warning="latest"),
    "file times": Fixture(f"{RULES}; touch -d 2020-01-01 z; touch -d 2020-01-02 m; touch a", "make", "echo z"),
    "built extension": Fixture("put pkg/__init__.py pkg/_C.so; echo '*.so' >.gitignore", warning="pkg/_C.so"),
    "ignored directory": Fixture("put shards/a; echo shards >.gitignore", "true --data shards", warning="shards"),
    "ignored directory by path": Fixture("put data/a/b; echo data >.gitignore", "true data/a", warning="data"),
    "ignored directory in a script": Fixture(
        "put data/a; echo data >.gitignore", "sh -c 'true\nls ./data'", warning="data"
    ),
    "ignored search path": Fixture("put lib/a.py; echo lib >.gitignore", env={"PYTHONPATH": "./lib"}, refusal="lib"),
    "unneeded directory": Fixture("put d/a/b; echo d >.aresignore", "echo d/a", "echo d/a"),
    "earlier result": Fixture("put out/a; echo out >.gitignore", "echo out/a out/", "echo out/a out/", persist="out"),
    "created directory": Fixture("put d/a/b; echo d >.gitignore", "sh -c 'mkdir -p d/a'", "true"),
    "loaded dotenv": Fixture("put .env; echo 'load_dotenv()' >a.py", "python3 a.py", refusal="env-file"),
    "intended exclusion": Fixture("put wandb/a .env; echo 'wandb\n.env' >.aresignore", "echo wandb", "echo wandb"),
    "ignored module": Fixture("put a/b.py; echo b.py >.gitignore", "python3 -m a.b", refusal="a/b.py"),
    "ignored file in a script": Fixture("put a.csv; echo a.csv >.gitignore", "sh -c 'wc <a.csv'", refusal="a.csv"),
    "missing script": Fixture("put train.py", "python3 trian.py", refusal="trian.py"),
    "project above": Fixture("put ../pyproject.toml a.py", "uv run a.py", refusal="../pyproject.toml"),
    "ignored lock": Fixture("put pyproject.toml uv.lock; echo uv.lock >.gitignore", "uv sync", refusal="uv.lock"),
    "path dependency": Fixture("put ../lib/a; echo \"path = '../lib'\" >pyproject.toml", "uv sync", warning="../lib"),
    "named dotenv": Fixture("put .env", "cat .env", refusal="env-file"),
    "implicit dotenv": Fixture("put .env", warning="env-file"),
    "env defaults": Fixture(
        """echo 'env-file = ".env"' >ares.toml; echo 'E=\nA=${E:-a}\nB="${X:-${A}/b}"\nC=${A:-${X}}}' >.env""",
        "printenv A B C",
        ". ./.env; echo $A $B $C",
    ),
}


def submit_with_cli(
    site: Site, root: Path, command: list[str], env: dict[str, str], persist: str
) -> tuple[str, list[str]]:
    """Returns the job's ID, which is empty after a refusal, and the messages."""
    options = [
        "--hold",
        f"--upload={root}",
        f"--persist={persist}",
        *(f"--env={name}={value}" for name, value in env.items()),
    ]
    own = {**site.env, "PATH": os.environ["PATH"], "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    done = subprocess.run(
        [ARES, "submit", *options, "--", *command], env=own, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    return done.stdout.strip(), [it for it in done.stderr.splitlines() if not it.startswith(("Uploaded", "Already"))]


def submit_with_python(
    site: Site, root: Path, command: list[str], env: dict[str, str], persist: str
) -> tuple[str, list[str]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            job = site.client().submit(command, upload=root, env=env, persist=persist, hold=True)
        except ValueError as error:
            return "", [str(error)]
    return str(job.id), [str(it.message) for it in caught if it.category is UserWarning]


@pytest.mark.skipif(not all(map(shutil.which, ["git", "make", "iconv"])), reason="needs git, make and iconv")
@pytest.mark.parametrize("client", ["cli", "python"])
@pytest.mark.parametrize("name", FIXTURES)
def test_fixture(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, client: str) -> None:
    fixture, root = FIXTURES[name], tmp_path / "project"
    root.mkdir()
    expected = subprocess.check_output(
        ["sh", "-ec", f"{PRELUDE}{fixture.setup}\n{fixture.expected}"], cwd=root, text=True
    )
    monkeypatch.chdir(root / fixture.start)
    for variable, value in fixture.shell_env.items():
        monkeypatch.setenv(variable, value.replace("$PWD", str(root)))
    command = [word.replace("$PWD", str(root)) for word in shlex.split(fixture.command)]
    env = {variable: value.replace("$PWD", str(root)) for variable, value in fixture.env.items()}
    submit = submit_with_cli if client == "cli" else submit_with_python
    job, messages = submit(site, root, command, env, fixture.persist)
    assert bool(job) != bool(fixture.refusal), messages
    if message := fixture.refusal or fixture.warning:
        if job:
            site.ares("cancel", job)
        assert message in "\n".join(messages)
        return
    assert messages == []
    root.rename(tmp_path / "moved")
    site.ares("release", job)
    site.client().job(int(job)).wait(SOON)
    assert site.ares("logs", job).split() == expected.split()
