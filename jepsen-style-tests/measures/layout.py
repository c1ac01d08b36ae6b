"""Finds the functions that short processes run, and notes them in cli/layout.txt for the linker."""
import collections, os, pathlib, re, subprocess

from .cluster import ARES, Cluster, say

FILE = pathlib.Path(__file__).resolve().parents[2] / "cli" / "layout.txt"
HEAD = "# Written by jepsen-style-tests/figures layout, read by build.rs. A name that no function has any more does no harm."
# Of a pattern. A symbol has the types of its instance in it, and can have kilobytes.
LONGEST = 240
COMMANDS = [["submit", "--hold", "--", "true"], ["queue"]]


def output(*args, **options):
    return subprocess.run(args, check=True, capture_output=True, text=True, **options).stdout


def pattern(symbol):
    """Without what differs from build to build: the hashes of crates, and the places in the symbol that it refers back to."""
    if not symbol.startswith("_R"):
        return symbol
    text = re.sub(r"Cs[0-9A-Za-z]{8,11}_", "Cs*_", symbol.split(".")[0])
    return re.sub(r"B[0-9A-Za-z]{0,2}_", "B*_", text)[:LONGEST].rstrip("*") + "*"


def sizes():
    """Bytes of code by pattern."""
    found = collections.Counter()
    for _, size, kind, symbol in (words for line in output("nm", "-S", ARES).splitlines() if len(words := line.split()) == 4):
        if kind in "tT":
            found[pattern(symbol)] += int(size, 16)
    return found


def of_shims(cluster):
    """Valgrind can't follow a fork into a PID namespace, so these are samples of many tasks: of their time, and of their page faults.
    The latter find functions that are too brief for the clock, but only the first one in each part of the program."""
    samples = cluster.dir / "samples"
    record = ["perf", "record", "--all-cpus", "--event", "cpu-clock/freq=20000/u,page-faults/period=7/u", "--output", samples, "--"]
    output(*record, ARES, "wait", str(cluster.ares("submit", "--array", "0-3999", "--", "true")), env=cluster.env)
    lines = output("perf", "script", "--no-demangle", "--input", samples, "--fields", "comm,ip,sym").splitlines()
    return {words[2] for words in map(str.split, lines) if len(words) == 3 and words[0] == "exe"}


def of_commands(cluster):
    calls, symbols = cluster.dir / "calls", set()
    for command in COMMANDS:
        tool = ["valgrind", "--tool=callgrind", "--demangle=no", "--compress-strings=no", f"--callgrind-out-file={calls}"]
        output(*tool, ARES, *command, env=cluster.env)
        symbols |= set(re.findall(r"^fn=([^'\n]+)", calls.read_text(), re.MULTILINE))
    return symbols


def noted(title):
    """The patterns of a part of the file. Samples miss some functions, which a run with the program linked anew adds."""
    return set(FILE.read_text().partition(f"# {title}\n")[2].partition("\n\n")[0].split())


def layout(_options):
    with Cluster(agents=1) as cluster:
        found = {"shims": of_shims(cluster), "commands": of_commands(cluster)}
    with Cluster(agents=1, is_secure=True) as cluster:
        cluster.become("layout")
        found["commands with TLS"] = of_commands(cluster)
    size, parts, taken = sizes(), [HEAD], set()
    for title, symbols in found.items():
        known = noted(title) if title == "shims" else set()
        patterns = ((set(map(pattern, symbols)) | known) & size.keys()) - taken
        taken |= patterns
        # The small ones first: most of a large one does not run.
        parts.append("\n".join([f"# {title}", *sorted(patterns, key=lambda name: (size[name].bit_length(), name))]))
    FILE.write_text("\n\n".join(parts) + "\n")
    say(figure="layout", file=os.path.relpath(FILE), patterns=len(taken), bytes=sum(size[name] for name in taken))
