#!/usr/bin/env python3
"""Records logs and their digests with the source of a release, for the test in mod.rs.

It runs that release's tests and simulations, and keeps the shortest logs whose state depends on each level check of
`apply`. It lists the checks for which it found none. This takes about 20 CPU minutes.
"""

import argparse
import gzip
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPO = HERE.parents[2]
LEVEL_CHECK = re.compile(r"(?<![\w.])((?:\w+\.)*level|before) (>=|<) ([1-9])\b")

# The methods of `State` that are traced. Each gets a wrapper of its name.
WRAPPERS = """
impl State {
    pub fn new(cluster: [u8; 16], settings: Settings) -> Self {
        let mut state = Self::untraced_new(cluster, settings.clone());
        trace::append(0, state.digest(), &Step::New { cluster, settings: Box::new(settings) });
        state
    }

    pub fn apply_logged(&mut self, decoded: DecodedEntry) -> Result<Vec<Outcome>, TooNew> {
        let before = self.digest();
        let step = Step::Entry(codec::encode_entry(decoded.entry()));
        let outcomes = self.untraced_apply_logged(decoded)?;
        trace::append(before, self.digest(), &step);
        Ok(outcomes)
    }

    pub fn set_applied(&mut self, applied: LogPosition) {
        let before = self.digest();
        self.untraced_set_applied(applied);
        trace::append(before, self.digest(), &Step::Applied(applied));
    }
}

use crate::recorder::{step::Step, trace};
"""
RECORDER_MODULE = """
extern crate self as statemachine;
pub mod recorder { pub mod search; pub mod step; pub mod trace; }
"""
SEARCH_PROGRAM = """
fn main() {
    let trace = std::io::read_to_string(std::io::stdin()).unwrap();
    // Dropping a long log recurses.
    let thread = std::thread::Builder::new().stack_size(1 << 28);
    thread.spawn(move || statemachine::recorder::search::print_logs(&trace)).unwrap().join().unwrap();
}
"""
RARE_PATHS_PROGRAM = f"""
#[path = "../tests/world/mod.rs"] mod world;
#[path = "{HERE}/rare_paths.rs"] mod rare_paths;
fn main() {{ rare_paths::play_all() }}
"""
SETTINGS = """
[profile.dev]
incremental = false
[profile.dev.package.statemachine]
opt-level = 1
debug-assertions = false
"""
SIMULATOR = ["run", "--package", "jepsen-style-tests", "--example", "faults", "--", "sim"]
RUNS = [
    ["run", "--package", "statemachine", "--example", "rare_paths"],
    ["test", "--package", "statemachine", "--test", "state", "--", "stories", "random_log", "keyspace"],
    ["test", "--package", "jepsen-style-tests", "--test", "runs", "--", "checkpoints"],
    *([*SIMULATOR, "--tier=federation", f"--seed={seed}", "--seeds=1"] for seed in range(1, 9)),
    *([*SIMULATOR, f"--seed={seed}", "--seeds=1"] for seed in range(1, 25)),
]


def append_to(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def replace_level_checks(source: Path) -> list[str]:
    """Routes the level checks through the search, and returns their names."""
    checks: list[str] = []
    for path in sorted(source.rglob("*.rs")):
        lines = path.read_text().splitlines(keepends=True)
        for index, line in enumerate(lines):
            for found in reversed(list(LEVEL_CHECK.finditer(line))):
                level, operator, needed = found.groups()
                name = f"{path.relative_to(source)}:{index + 1}:{found.start() + 1}"
                negation = "!" if operator == "<" else ""
                call = f'{negation}crate::recorder::search::is_at_least({level}, {needed}, "{name}")'
                lines[index] = lines[index][: found.start()] + call + lines[index][found.end() :]
                checks.append(name)
        path.write_text("".join(lines))
    return checks


def add_recorder(crate: Path) -> None:
    (crate / "src/recorder").mkdir()
    for name in ("search.rs", "step.rs", "trace.rs"):
        shutil.copy(HERE / name, crate / "src/recorder")
    append_to(crate / "src/lib.rs", RECORDER_MODULE)
    apply = crate / "src/apply/mod.rs"
    apply.write_text(re.sub(r"pub fn (new|apply_logged|set_applied)\(", r"fn untraced_\1(", apply.read_text()))
    append_to(apply, WRAPPERS)
    (crate / "examples").mkdir(exist_ok=True)
    (crate / "examples/search.rs").write_text(SEARCH_PROGRAM)
    (crate / "examples/rare_paths.rs").write_text(RARE_PATHS_PROGRAM)
    subprocess.run(["cargo", "add", "--package", "statemachine", "hex@0.4"], cwd=crate, check=True)


def find_logs(checkout: Path) -> list[str]:
    """Returns the lines that the search prints."""
    (checkout / "recorder.toml").write_text(SETTINGS)
    cargo = ["cargo", "--config", "recorder.toml"]
    trace = checkout / "trace"
    # With one thread, each test's steps follow each other in the trace.
    env = {**os.environ, "ARES_TRACE": str(trace), "RUST_TEST_THREADS": "1"}
    for run in RUNS:
        subprocess.run([*cargo, *run], cwd=checkout, env=env, check=True)
    search = [*cargo, "run", "--package", "statemachine", "--example", "search"]
    with trace.open() as steps:
        return subprocess.check_output(search, cwd=checkout, stdin=steps, text=True).splitlines()


def report(checks: list[str], lines: list[str]) -> None:
    findings = set(lines)
    for result, side in (("false", "below"), ("true", "at")):
        decided = [check for check in checks if f"decides {check} {result}" in findings]
        print(f"{len(decided)} of {len(checks)} checks decide a log's digest {side} their level. The others:")
        for check in checks:
            if check not in decided:
                print(f"  {check}", "is reached" if f"reached {check} {result}" in findings else "is not reached")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the release's commit")
    parser.add_argument("version", help="its version, which names the file")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        checkout = Path(directory)
        archive = subprocess.check_output(["git", "archive", args.commit], cwd=REPO)
        subprocess.run(["tar", "-x", "--touch", "-C", checkout], input=archive, check=True)
        checks = replace_level_checks(checkout / "statemachine/src")
        add_recorder(checkout / "statemachine")
        lines = find_logs(checkout)
    steps = "".join(f"{line}\n" for line in lines if not line.startswith(("decides ", "reached ")))
    (HERE / f"{args.version}.log.gz").write_bytes(gzip.compress(steps.encode(), mtime=0))
    report(checks, lines)


if __name__ == "__main__":
    main()
