//! Builds corrected command lines, with the job's command after `--` and its variables before it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::script_startup::command_of;
use crate::exit::Failure;
use crate::output::humanize::quoted;
use crate::user_text::shell_script::is_variable;

/// The line for a command that lacks the `--` before its first word.
pub fn with_dashes(first: &str, args: &[OsString]) -> String {
    let words = typed(args);
    match words.iter().position(|word| word == first) {
        Some(at) => {
            let (options, behind) = with_variables(&words, at);
            format!("ares {} -- {}", quoted(&options), command(behind, &here()))
        }
        None => "ares run -- python3 train.py".to_owned(),
    }
}

/// The answer to a word between the options and `--`, such as `ares run LR=1 -- ...`.
pub fn stray(word: &str, args: &[OsString]) -> Failure {
    let failure = Failure::usage(format!("unexpected {word:?} before --, where only options are allowed"));
    let words = typed(args);
    match words.iter().position(|typed| typed == word).filter(|_| is_variable(word)) {
        Some(at) => {
            let (options, behind) = with_variables(&words, at);
            let line = quoted(options.iter().chain(behind));
            failure.advise(format!("use -e to set a variable: ares {line}"))
        }
        None => failure.advise("quote values that contain spaces, and use --name (-J) to name the job"),
    }
}

/// A job's command as a shell takes it. `sbatch job.sh` starts a file that no PATH leads to, and that may lack the right
/// to be executed. `run "python3 train.py"` has several words in one, which would be taken for the name of a program.
pub fn command(words: &[String], here: &Path) -> String {
    let Some((first, rest)) = words.split_first() else { return "python3 train.py".to_owned() };
    if let Some(file) = command_of(first, here) {
        return format!("{file} {}", quoted(rest)).trim_end().to_owned();
    }
    if !first.contains(char::is_whitespace) {
        return quoted(words);
    }
    match apart(first) {
        Some(first) => quoted(first.iter().chain(rest)),
        None => {
            let script = format!("{first} {}", quoted(rest));
            format!("sh -c {}", quoted([script.trim_end()]))
        }
    }
}

/// Splits one argument into words; `None` if it needs a shell.
fn apart(word: &str) -> Option<Vec<String>> {
    let is_plain = !word.contains(['&', '|', ';', '<', '>', '(', ')', '$', '`', '*', '?', '[', '~', '#', '\n']);
    shlex::split(word).filter(|words| is_plain && words.first().is_some_and(|first| !is_variable(first)))
}

/// The words before this place, with `-e` for each variable that follows there, and the words behind those.
fn with_variables(words: &[String], at: usize) -> (Vec<String>, &[String]) {
    let (options, behind) = words.split_at(at);
    let count = behind.iter().take_while(|word| is_variable(word)).count();
    let (variables, behind) = behind.split_at(count);
    let variables = variables.iter().flat_map(|variable| ["-e".to_owned(), variable.clone()]);
    (options.iter().cloned().chain(variables).collect(), behind)
}

/// The words behind `ares`.
pub fn typed(args: &[OsString]) -> Vec<String> {
    args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect()
}

/// The current directory, or the equivalent empty path if it is unavailable.
pub fn here() -> PathBuf {
    std::env::current_dir().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_are_split_and_quoted_correctly() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("my job.sh"), "#!/bin/sh\n").unwrap();
        for (typed, wanted) in [
            ("'python3 train.py'", "python3 train.py"),
            ("'python3 train.py --name \"a b\"' --lr 1", "python3 train.py --name 'a b' --lr 1"),
            ("'cd src && python3 a.py' 'b c'", "sh -c 'cd src && python3 a.py '\\''b c'\\'''"),
            ("'LR=1 python3 a.py'", "sh -c 'LR=1 python3 a.py'"),
            ("'echo $HOME'", "sh -c 'echo $HOME'"),
            ("'my job.sh' x", "sh 'my job.sh' x"),
            ("python3 'a b.py'", "python3 'a b.py'"),
            ("", "python3 train.py"),
        ] {
            let words = shlex::split(typed).unwrap();
            let line = command(&words, dir.path());
            // What the shell makes of the line is what counts, not its quotes.
            assert_eq!(shlex::split(&line), shlex::split(wanted), "{typed}: {line}");
        }
    }

    #[test]
    fn the_hint_suggests_env_options_for_leading_assignments() {
        let args = |line: &str| -> Vec<OsString> { shlex::split(line).unwrap().into_iter().map(Into::into).collect() };
        let line = with_dashes("LR=1", &args("ares run --gpus 1 LR=1 BS=2 python3 x"));
        assert_eq!(shlex::split(&line), shlex::split("ares run --gpus 1 -e LR=1 -e BS=2 -- python3 x"), "{line}");
        let advice = stray("LR=1", &args("ares run LR=1 --gpus 1 -- python3 x")).advice;
        let line = advice.split_once(": ").map_or("", |(_, line)| line);
        assert_eq!(shlex::split(line), shlex::split("ares run -e LR=1 --gpus 1 -- python3 x"), "{advice}");
        assert!(stray("job", &args("ares run --name my job -- x")).advice.starts_with("quote values"));
    }
}
