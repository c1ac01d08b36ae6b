"""Directives, node lists and repeated options, as shell commands like those of value_forms.py."""

from itertools import product

# `shown FIELDS` prints these fields of `scontrol show job` for the job whose ID it reads.
FUNCTIONS = r"""
shown() {
  read -r job
  scontrol show job "$job" | sed -E 's/ ([A-Za-z/:_]+=)/\n\1/g; s/gres[:/]//g; s/TresPer\w+/Tres/g' |
    grep -E "^($1)=[^( ]" |
    sed -E "s|$PWD||; s/\(unfulfilled\)|_\*//g; /^Dep/ { s/:$JOB\b/:JOB/; s/:$OTHER\b/:OTHER/ }" || true
  scancel "$job"
}
script() { printf "#!/bin/sh\n$1\ntrue\n" | sbatch --parsable --hold "${@:2}"; }
file() { name=$(mktemp -p .); printf "$1" >"$name"; echo "$name"; }
"""

SHOWN_BY_DIRECTIVES = "'Comment|TimeLimit|Tres'"
# These texts and the directives are formats for printf.
QUOTED_TEXTS = ['"a b"', r"\047a b\047", '"a#b"', "a#b", r"a\\#b", 'a"b c"d', '""']
QUOTED_TEXTS += [r"\047a\\b\047", r'"a\\b"', r'"a\\"b"', r"a\\b", "$HOME", "a=b", '"a']
DIRECTIVES = [
    *(f"#SBATCH{gap}--gres=gpu:2" for gap in ["", " ", "   ", r"\t", r" \t ", r"\v", r"\f", r"\302\240", ": ", "="]),
    *(f"#SBATCH --gres{gap}gpu:2" for gap in [" ", r"\t", r"\302\240", " = ", r"\n#SBATCH "]),
    *(f"#SBATCH --gres=gpu:2{end}" for end in [" ", " # two", "#two", r"\t#", " # don\\047t", r"\r", " two", " \\\\"]),
    *(f"{mark} --gres=gpu:2" for mark in ["#SLURM", "##SBATCH", "# SBATCH", "#sbatch", "#SBATCHES", "#!SBATCH"]),
    *(f"{before}#SBATCH --gres=gpu:2" for before in [" ", r"\t", r"\n\n", r" \n", r"# a\n  # b\n", r"#SBATCH\n"]),
    *(f"{before}#SBATCH --gres=gpu:2" for before in [r"set -e\n", r"cat <<END\n", r"#SBATCH # none\n", r"echo \042\n"]),
    *(f"#SBATCH --comment={text} -t 5" for text in QUOTED_TEXTS),
    *(f"#SBATCH {words}" for words in ["-t5", "-t 5", "--time 5", "--tim=5", "-Ht5", "-t=5", "-t"]),
    *(f"#SBATCH {words}" for words in ['"-t" "5"', '"-t 5"']),
    *(f"#SBATCH {words}" for words in ["-t 5 --gres=gpu:2", "-t 5 --", "t 5", r"\342\200\223t 5", "--clusters=other"]),
    "#SLURM--gres=gpu:2",
    "#SLURM_NTASKS is set below",
]
NODE_LISTS = ["n1 n2", r"n1\tn2", r"n1\nn2\n", "n1, n2", " n1 ", ",n1,,n2,", "n[1-2] n4", "n[1,2]", "n1,n1"]
NODE_LISTS += ["n2,n1", "n[1-2],n[2-3]", "n1;n2", "n1,nosuch"]
NODE_LISTINGS = ["scontrol show hostnames", "scontrol show hostlist", "sinfo -h -N -o %N -n"]
NODE_FILES = [r"n1\nn2\n", "n1,n2", "n1 n2", r"n[1-2]\n\nn4", r"# a\nn1 # b\nn2", r"n1\nn1\nn2", r"n1*2\nn2", ""]

# An option, two values, the fields that show it, and its variable.
REPEATED = [
    ("array", "1-2", "4-5", "ArrayTaskId", "SBATCH_ARRAY_INX"),
    ("chdir", "/tmp", "/usr", "WorkDir", ""),
    ("comment", "a", "b", "Comment", ""),
    ("constraint", "nosuch", "", "Features", "SBATCH_CONSTRAINT"),
    ("cpus-per-task", "3", "2", "CPUs/Task", ""),
    ("deadline", "2035-01-01", "2035-02-02", "Deadline", ""),
    ("dependency", "afterok:$JOB", "afterany:$OTHER", "Dependency", ""),
    ("dependency", "afterok:$JOB", "", "Dependency", ""),
    ("error", "a", "b", "StdErr", "SBATCH_ERROR"),
    ("exclude", "n1", "n2", "ExcNodeList", ""),
    ("exclude", "n1", "", "ExcNodeList", ""),
    ("gpus", "3", "2", "Tres", "SBATCH_GPUS"),
    ("gpus-per-node", "3", "2", "Tres", "SBATCH_GPUS_PER_NODE"),
    ("gres", "gpu:3", "gpu:2", "Tres", "SBATCH_GRES"),
    ("gres", "gpu:3", "none", "Tres", "SBATCH_GRES"),
    ("gres", "nosuch:1", "gpu:2", "Tres", "SBATCH_GRES"),
    ("job-name", "a", "b", "JobName", "SBATCH_JOB_NAME"),
    ("licenses", "nosuch", "", "Licenses", ""),
    ("mem", "3G", "2G", "MinMemoryNode", "SBATCH_MEM_PER_NODE"),
    ("mincpus", "3", "2", "MinCPUsNode", ""),
    ("nice", "3", "2", "Nice", ""),
    ("nodelist", "n1", "n2", "ReqNodeList", ""),
    ("ntasks", "3", "2", "NumTasks", ""),
    ("ntasks-per-node", "3", "2", "NumTasks", ""),
    ("output", "a", "b", "StdOut", "SBATCH_OUTPUT"),
    ("partition", "nosuch", "main", "Partition", "SBATCH_PARTITION"),
    ("reservation", "nosuch", "", "ReqNodeList", "SBATCH_RESERVATION"),
    ("time", "3", "2", "TimeLimit", "SBATCH_TIMELIMIT"),
]
# Two options that set the same thing, and the fields that show it.
RIVALS = [
    ("--requeue", "--no-requeue", "Requeue"),
    ("--nodelist=n1", "--nodefile=$(file n2)", "ReqNodeList"),
    ("--mem=3G", "--mem-per-cpu=2G", "JobState"),
    ("-N3", "--nodes=2", "NumTasks"),
]
# A listing with an option that selects something, and one that selects nothing.
LISTINGS = [
    *(
        ("squeue -h -o %i -j $JOB", option, some, none)
        for option, some, none in [("-n", "value", "other"), ("-t", "PD", "R"), ("-u", "${USER:-$(id -un)}", "nobody")]
    ),
    ("squeue -h -o %i -j $JOB", "-p", "main", "other"),
    ("sinfo -h -N -o %N", "-n", "n1", "n2"),
    ("sinfo -h -N -o %N", "-t", "idle", "down"),
    ("sinfo -h -o %R", "-p", "main", "other"),
]

# As in value_forms.py.
DIFFERENCES = {
    "Misplaced directives": [
        (f"script '{before}#SBATCH --gres=gpu:2' | shown {SHOWN_BY_DIRECTIVES}", "refused")
        for before in [" ", r"\t", r"set -e\n"]
    ],
}


def repeated_options() -> list[str]:
    cases = []
    for option, first, last, fields, variable in REPEATED:
        earlier, later = f"--{option}={first}", f"--{option}={last}"
        forms = [f'script "" {earlier} {later}', rf'script "#SBATCH {earlier}\n#SBATCH {later}"']
        forms.append(f'script "#SBATCH {earlier}" {later}')
        if variable:
            forms += [f'{variable}={first} script "" {later}', f'{variable}={last} script "#SBATCH {earlier}"']
        cases += [f"{form} | shown '{fields}'" for form in forms]
    for one, other, fields in RIVALS:
        for earlier, later in [(one, other), (other, one)]:
            forms = [f'script "" {earlier} {later}', f'script "#SBATCH {earlier}" {later}']
            cases += [f"{form} | shown '{fields}'" for form in forms]
    for listing, option, some, none in LISTINGS:
        cases += [f"{listing} {option} {a} {option} {b} | names | sort" for a, b in [(some, none), (none, some)]]
    return cases


def node_lists() -> list[str]:
    texts = [f"$'{text}'" for text in NODE_LISTS]
    files = [f"$(file '{text}')" for text in NODE_FILES]
    submitted = [*product(["--nodelist", "--exclude"], texts + files), *product(["--nodefile"], files)]
    # Only later releases of Slurm separate names by line breaks.
    on_one_line = [text for text in NODE_LISTS if r"\n" not in text]
    return [
        *(f"held {option} {nodes} | shown 'ReqNodeList|ExcNodeList|NumTasks'" for option, nodes in submitted),
        *(f"{listing} $'{text}'" for listing, text in product(NODE_LISTINGS, on_one_line)),
    ]


def generate() -> list[str]:
    directives = [f"script '{lines}' | shown {SHOWN_BY_DIRECTIVES}" for lines in DIRECTIVES]
    return list(dict.fromkeys([*directives, *node_lists(), *repeated_options()]))
