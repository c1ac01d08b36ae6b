//! Derives a default job name from the script, or the command's first meaningful word. All viewers see the name,
//! so it is a file name, a module or a program, and never part of a value.

use api_model::job_name::{self, file_name};

use crate::user_text::shell_script;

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
/// Programs beside Python that run a module after `-m`.
const MODULE_LAUNCHERS: [&str; 2] = ["torchrun", "accelerate"];
/// Programs of a script that say nothing about its work.
const SETUP_COMMANDS: [&str; 42] = [
    ".", ":", "[", "case", "cat", "cd", "conda", "cp", "date", "declare", "done", "echo", "esac", "eval", "exit",
    "export", "false", "fi", "for", "kill", "let", "local", "ls", "mkdir", "module", "mv", "printf", "pwd", "read",
    "readonly", "rm", "set", "shift", "sleep", "source", "test", "touch", "trap", "true", "typeset", "unset", "wait",
];

/// `None` if the program's name is just as informative.
pub fn from_command(command: &[String]) -> Option<String> {
    let program = file_name(command.first()?)?;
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
    job_name::of_program(command.first().map_or("", String::as_str))
}

/// What a shell's script is about.
pub fn from_script(text: &str) -> Option<String> {
    let text = before_here_document(text);
    from_words(&shell_script::words(&text)).or_else(|| {
        let is_work = |name: &String| !SETUP_COMMANDS.contains(&name.as_str()) && !LAUNCHERS.contains(&name.as_str());
        shell_script::programs(&text).into_iter().find(is_work).and_then(|name| valid_name(&name))
    })
}

/// The script without comments, up to its first here-document, whose lines are data that would pass for commands.
fn before_here_document(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(shell_script::code).collect();
    let end = lines.iter().position(|line| line.contains("<<")).map_or(lines.len(), |at| at + 1);
    lines[..end].join("\n")
}

/// The file that is run, or the module of Python.
fn from_words(words: &[String]) -> Option<String> {
    let is_script = |name: &&str| SCRIPT_EXTENSIONS.iter().any(|end| name.ends_with(end));
    let script = words.iter().filter_map(|word| file_name(word)).find(is_script);
    script.or_else(|| module(words)).and_then(valid_name)
}

/// The word after `-m`, if that is an option of a launcher and not of the program that it runs.
fn module(words: &[String]) -> Option<&str> {
    let option = words.iter().position(|word| word == "-m")?;
    let command = words[..option].rsplit(|word| [";", "&", "|"].contains(&word.as_str())).next()?;
    let is_program = |word: &String, program: &str| file_name(word).is_some_and(|name| name.starts_with(program));
    let is_of_python = command.iter().rfind(|word| !word.starts_with('-')).is_some_and(|it| is_program(it, "python"));
    let is_of_launcher = command.iter().any(|word| MODULE_LAUNCHERS.iter().any(|program| is_program(word, program)));
    words.get(option + 1).map(String::as_str).filter(|_| is_of_python || is_of_launcher)
}

/// Applies the cluster's rules for names.
fn valid_name(word: &str) -> Option<String> {
    let is_plain = |c: char| c.is_alphanumeric() || "._-+".contains(c);
    file_name(word).filter(|name| !name.is_empty() && name.chars().all(is_plain)).map(job_name::of_file)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_job_is_named_after_its_first_meaningful_word() {
        for (line, wanted) in [
            ("python3 -u src/train.py --config a.py", Some("train.py")),
            ("python3.12 -m pkg.train", Some("pkg.train")),
            ("torchrun --nproc_per_node 8 -m pkg.train", Some("pkg.train")),
            ("sh -c 'cd src; python3 -u -m pkg.train'", Some("pkg.train")),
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

    #[test]
    fn no_default_name_contains_a_value() {
        let values = ["hush", "a/hush", "a/hush.py", "'a hush.py'", "'a/b hush'", "a/python3", "https://h/hush.sh"];
        let places =
            ["A=@ run", "a.b=@ run", "A+=@ run", "--key=@ run", "env A=@ run", "env a.b=@ run", "python3 run +k=@"];
        let in_places = values.iter().flat_map(|value| places.map(|place| place.replace('@', value)));
        let others = [
            "python3 run -m hush",
            "python3 -V; login -m hush",
            "python3 -m pkg --mail hush@example.pl",
            "python3 -m pkg --from https://example.org/hush.js",
            "export A='b hush.py'; run",
            "cat >key <<END\nhush\nEND\nrun",
        ];
        for line in in_places.chain(others.map(str::to_owned)) {
            let in_shell = ["sh", "-c", &line].map(str::to_owned).to_vec();
            for command in [shlex::split(&line).expect("whole quotes"), vec![line.clone()], in_shell] {
                let name = super::from_command(&command).unwrap_or_else(|| super::from_program(&command));
                assert!(!name.contains("hush"), "{command:?} is named {name}");
            }
        }
    }
}
