//! Recognises the commands that may run on a node that lacks the submitter's directory or environment. They let a user
//! look at a cluster from a laptop. Any other command might do the wrong work there.

/// They start no other program, and read no file of the user's.
const PROGRAMS: [&str; 16] = [
    "nvidia-smi",
    "amd-smi",
    "rocm-smi",
    "hostname",
    "uname",
    "lscpu",
    "nproc",
    "free",
    "uptime",
    "date",
    "id",
    "whoami",
    "true",
    "false",
    "echo",
    "sleep",
];
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", "fish", "tcsh"];

/// A shell at a terminal counts, since it has no work yet and tells its user what is missing.
pub fn is_self_contained(argv: &[String], has_terminal: bool) -> bool {
    let Some((program, arguments)) = argv.split_first() else { return false };
    let name = program.rsplit('/').next().unwrap_or_default();
    if has_terminal && SHELLS.contains(&name) {
        return arguments.iter().all(|argument| ["-i", "-l", "--login"].contains(&argument.as_str()));
    }
    // Such a job holds its node for steps, which do the work.
    argv != ["sleep", "infinity"] && PROGRAMS.contains(&program.as_str())
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_plain_programs_and_idle_shells_are_self_contained() {
        for (command, has_terminal, expected) in [
            ("nvidia-smi -L", false, true),
            ("sleep 5", false, true),
            ("/bin/bash -l", true, true),
            ("bash", false, false),
            ("bash -c true", true, false),
            ("python3", true, false),
            ("./echo", false, false),
            ("sleep infinity", false, false),
        ] {
            let argv: Vec<String> = command.split(' ').map(str::to_owned).collect();
            assert_eq!(super::is_self_contained(&argv, has_terminal), expected, "{command}");
        }
    }
}
