//! Derives a default job name from the script, or the command's first meaningful word.

use std::path::Path;

use crate::input::shell_script;

/// Programs that run another one, or a file that they are given.
const LAUNCHERS: [&str; 27] = [
    "accelerate",
    "apptainer",
    "bash",
    "conda",
    "deepspeed",
    "env",
    "exec",
    "julia",
    "mpiexec",
    "mpirun",
    "nice",
    "node",
    "nohup",
    "numactl",
    "perl",
    "poetry",
    "python",
    "python3",
    "Rscript",
    "ruby",
    "setsid",
    "sh",
    "stdbuf",
    "time",
    "timeout",
    "torchrun",
    "uv",
];
/// Extensions of the scripts that launchers run.
const SCRIPT_EXTENSIONS: [&str; 8] = [".py", ".sh", ".bash", ".pl", ".R", ".jl", ".rb", ".js"];
/// Programs that run a module behind `-m`.
const MODULE_LAUNCHERS: [&str; 3] = ["python", "torchrun", "accelerate"];
/// Programs of a script that say nothing about its work.
const SETUP_COMMANDS: [&str; 42] = [
    ".", ":", "[", "case", "cat", "cd", "conda", "cp", "date", "declare", "done", "echo", "esac", "eval", "exit",
    "export", "false", "fi", "for", "kill", "let", "local", "ls", "mkdir", "module", "mv", "printf", "pwd", "read",
    "readonly", "rm", "set", "shift", "sleep", "source", "test", "touch", "trap", "true", "typeset", "unset", "wait",
];

/// Longest name that is taken from a command.
const MAX_NAME_BYTES: usize = 64;

/// `None` if the program's name is just as informative.
pub fn from_command(command: &[String]) -> Option<String> {
    let program = file_name(command.first()?);
    let is_runner = LAUNCHERS.contains(&program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
        || LAUNCHERS.contains(&program);
    if !is_runner {
        return None;
    }
    match shell_script::scripts(command).next() {
        Some(at) => from_script(&command[at]),
        None => from_words(command),
    }
    .filter(|title| title != program)
}

/// The name that the cluster gives to a job without one.
pub fn from_program(command: &[String]) -> String {
    let name = command.first().map(|word| word.rsplit('/').next().unwrap_or_default()).unwrap_or_default();
    if name.is_empty() { "job".to_owned() } else { name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned() }
}

/// What a shell's script is about.
pub fn from_script(text: &str) -> Option<String> {
    let plain = |word: &str| word.trim_matches(['"', '\'', ';', '(', ')']).to_owned();
    let words: Vec<String> =
        text.lines().flat_map(|line| shell_script::code(line).split_whitespace().map(plain)).collect();
    from_words(&words).or_else(|| {
        let is_work = |name: &String| !SETUP_COMMANDS.contains(&name.as_str()) && !LAUNCHERS.contains(&name.as_str());
        shell_script::programs(text).into_iter().find(is_work).and_then(|name| valid_name(&name))
    })
}

/// The file that is run, or the module of Python.
fn from_words(words: &[String]) -> Option<String> {
    let is_value = |word: &str| word.starts_with('-') || shell_script::is_variable(word);
    let is_file = |word: &&String| !is_value(word) && SCRIPT_EXTENSIONS.iter().any(|end| word.ends_with(end));
    let is_python = |word: &String| MODULE_LAUNCHERS.iter().any(|program| file_name(word).starts_with(program));
    let option = words.iter().position(|word| word == "-m").filter(|at| words[..*at].iter().any(is_python));
    let module = option.and_then(|at| words.get(at + 1));
    words.iter().find(is_file).or(module).and_then(|word| valid_name(file_name(word)))
}

fn file_name(word: &str) -> &str {
    Path::new(word).file_name().and_then(|name| name.to_str()).unwrap_or(word)
}

/// Applies the cluster's rules for names.
fn valid_name(name: &str) -> Option<String> {
    let is_plain = |c: char| c.is_alphanumeric() || "._-+@".contains(c);
    (!name.is_empty() && name.chars().all(is_plain))
        .then(|| name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_job_is_named_after_its_first_meaningful_word() {
        for (line, wanted) in [
            ("python3 -u src/train.py --config a.py", Some("train.py")),
            ("python3.12 -m pkg.train", Some("pkg.train")),
            ("torchrun --nproc_per_node 8 train.py", Some("train.py")),
            ("bash run.sh data/", Some("run.sh")),
            ("sh -c 'cd src && python3 train.py $ARES_TASK_INDEX'", Some("train.py")),
            ("bash -lc 'module load cuda; nvidia-smi -L'", Some("nvidia-smi")),
            ("sh -c 'echo $RANK; exit 3'", None),
            ("sh -c true", None),
            ("sh -c 'trap : TERM; setsid sleep 9'", None),
            ("sh -c 'sleep $((N+1))'", None),
            ("sh -c 'exit $((ARES_TASK_INDEX == 3))'", None),
            ("sh -c 'echo \"$(( (A) | B ))\" $[C] ${D}; $E'", None),
            ("bash -c 'for ((i = 0; i < N; i++)); do ((M++)); let K++; nvcc; done'", Some("nvcc")),
            ("bash -c 'SIZES=(small large); declare -i N; bench'", Some("bench")),
            ("sh -c 'CONFIG=conf/a.py python3 train.py'", Some("train.py")),
            ("env CONFIG=conf/a.py bench", None),
            ("sh -c 'grep -m 1 x y'", Some("grep")),
            ("python3 -c 'print()'", None),
            ("./job.sh a.py", None),
            ("rsync a.py b:", None),
            ("nvidia-smi", None),
        ] {
            assert_eq!(super::from_command(&shlex::split(line).expect("whole quotes")).as_deref(), wanted, "{line}");
        }
        assert_eq!(super::from_script("#!/bin/sh\n# x.py\nexec python3 \"eval.py\"\n").as_deref(), Some("eval.py"));
    }
}
