//! Finds a job's variables in the plain words of its command. No shell expands them there, so each task of an array
//! would get the same words.

use job_runtime::steps::task_setup::OVERRIDE_PREFIX;
use job_runtime::variables::{PORT, RANK_VARIABLES, RESERVED_VARIABLES};

use super::slurm_usage::ares_variable;
use crate::input::shell_script::{self, named, plain};
use crate::output::humanize::quoted;
use crate::submit::slurm_site::INHERITED;

const INDEX: &str = "$ARES_TASK_INDEX";

/// The hint about such a command. It ends with the corrected command line, without a full stop so that it can be
/// copied.
pub fn unexpanded_variables_hint(argv: &[String], is_array: bool) -> Option<String> {
    let has_script = shell_script::scripts(argv).next().is_some();
    let hint = match has_script {
        true => beside_script(argv),
        false => stays(argv).map(|what| format!("{what}: {}", line(argv))),
    };
    if hint.is_some() || has_script || !is_array {
        return hint;
    }
    // A word with spaces or brackets is a program's text, not a placeholder.
    if plain(argv).any(|word| word.contains("{}") && !word.contains([' ', '\n', '('])) {
        let words: Vec<String> = argv.iter().map(|word| word.replace("{}", INDEX)).collect();
        return Some(format!("{{}} is not a placeholder. For the task index, {}", line(&words)));
    }
    // The user's own shell has expanded a variable that is not set there.
    let is_empty = |word: &str| word.is_empty() || word.starts_with('-') && word.ends_with('=');
    plain(argv).any(is_empty).then(|| {
        let filled = |word: &String| if is_empty(word) { format!("{word}{INDEX}") } else { word.clone() };
        let words: Vec<String> = argv.iter().map(filled).collect();
        format!("The command has an empty argument. For the task index, {}", line(&words))
    })
}

/// The hint about the words behind a script.
pub fn beside_script(argv: &[String]) -> Option<String> {
    stays(argv).map(|what| format!("{what}: use it inside the script."))
}

fn stays(argv: &[String]) -> Option<String> {
    let name = plain(argv).find_map(variable)?;
    Some(format!("${name} will not be expanded in an argument"))
}

/// The hint about unexpanded variables in options, such as `--env 'SEED=$ARES_TASK_INDEX'`.
pub fn in_options(options: &[String]) -> Option<String> {
    let name = options
        .iter()
        .filter(|word| !word.contains(OVERRIDE_PREFIX) && !word.contains(INHERITED))
        .find_map(|word| variable(word))?;
    let known = ares_variable(name).unwrap_or(name);
    Some(format!("${name} will not be expanded in an option. Use it in the command instead: sh -c '... ${known}'"))
}

/// The hint about an array whose program, with this name and text, does not read its task's index, and whose command
/// does not pass it on. The user's own shell leaves out a variable that is not set there.
pub fn unused_index_hint(argv: &[String], name: &str, text: &str) -> Option<String> {
    let reads = |text: &str| ["ARES_", "ARRAY_TASK_ID"].iter().any(|word| text.contains(word));
    if reads(text) || argv.iter().any(|word| reads(word)) || shell_script::scripts(argv).next().is_some() {
        return None;
    }
    let words = [argv, &[INDEX.to_owned()]].concat();
    Some(format!(
        "{name} does not read ARES_TASK_INDEX, so all tasks may do the same work. To pass the index, {}",
        line(&words)
    ))
}

/// The command whose shell expands the job's variables.
fn line(words: &[String]) -> String {
    let script: Vec<String> = words.iter().map(|word| live(&translated(word))).collect();
    format!("use sh -c {}", quoted([&script.join(" ")]))
}

/// The first variable of a job that a word names, by its own name or by Slurm's.
fn variable(word: &str) -> Option<&str> {
    shell_script::variables(word).find(|name| is_of_jobs(name))
}

fn is_of_jobs(name: &str) -> bool {
    name.starts_with("ARES_")
        || name == PORT
        || RESERVED_VARIABLES.contains(&name)
        || RANK_VARIABLES.contains(&name)
        || ares_variable(name).is_some()
}

/// The word with the names of Ares for Slurm's variables.
fn translated(word: &str) -> String {
    let (first, rest) = word.split_at(word.find('$').unwrap_or(word.len()));
    let mut text = first.to_owned();
    for (bracket, name, rest) in rest.split('$').skip(1).map(named) {
        text.extend(["$", bracket, ares_variable(name).unwrap_or(name), rest]);
    }
    text
}

/// A word quoted for a shell's script, so that only the job's variables are expanded.
fn live(word: &str) -> String {
    let mut text = String::new();
    for (at, c) in word.char_indices() {
        if matches!(c, '"' | '\\' | '`') || c == '$' && !is_of_jobs(named(&word[at + 1..]).1) {
            text.push('\\');
        }
        text.push(c);
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "$_-./=:,+%@".contains(c);
    if !word.is_empty() && text.chars().all(is_plain) { text } else { format!("\"{text}\"") }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_unexpanded_variable_gets_a_corrected_command() {
        let hint = |line: &str, is_array: bool| {
            super::unexpanded_variables_hint(&shlex::split(line).unwrap_or_default(), is_array).unwrap_or_default()
        };
        for (line, wanted) in [
            (
                "python3 train.py --seed '$ARES_TASK_INDEX'",
                "$ARES_TASK_INDEX will not be expanded in an argument: \
                 use sh -c 'python3 train.py --seed $ARES_TASK_INDEX'",
            ),
            ("x '--out=a b/${RANK}.txt'", "use sh -c 'x \"--out=a b/${RANK}.txt\"'"),
            ("sh -c 'echo $1' x '$RANK'", "$RANK will not be expanded in an argument: use it inside the script."),
            (
                "x --seed '$SLURM_ARRAY_TASK_ID' 'a b/${SLURM_PROCID}.txt'",
                "$SLURM_ARRAY_TASK_ID will not be expanded in an argument: use sh -c 'x --seed $ARES_TASK_INDEX \"a b/${RANK}.txt\"'",
            ),
        ] {
            assert!(hint(line, false).ends_with(wanted), "{line}: {}", hint(line, false));
        }
        for (line, wanted) in [
            ("x --seed {}", "{} is not a placeholder. For the task index, use sh -c 'x --seed $ARES_TASK_INDEX'"),
            ("x --seed=", "an empty argument. For the task index, use sh -c 'x --seed=$ARES_TASK_INDEX'"),
            ("x --seed ''", "use sh -c 'x --seed $ARES_TASK_INDEX'"),
        ] {
            assert!(hint(line, true).ends_with(wanted), "{line}: {}", hint(line, true));
            assert_eq!(hint(line, false), "", "{line}");
        }
        for fine in [
            "sh -c 'x $ARES_TASK_INDEX'",
            "x '$HOME' '$RANKS' '$SLURM_TMPDIR'",
            "ssh n1 'echo $RANK'",
            "bash -lc 'x {}'",
            "x a=",
        ] {
            assert_eq!(hint(fine, true), "", "{fine}");
        }
        assert_eq!(super::live("$HOME/$RANK"), "\"\\$HOME/$RANK\"", "other variables are not the job's");
    }

    #[test]
    fn a_variable_in_an_option_gets_a_hint() {
        let hint = |line: &str| super::in_options(&shlex::split(line).unwrap_or_default()).unwrap_or_default();
        for (line, wanted) in [
            ("ares submit --array 0-9 -e 'SEED=$ARES_TASK_INDEX'", "sh -c '... $ARES_TASK_INDEX'"),
            (
                "ares submit --name='fold-$SLURM_ARRAY_TASK_ID'",
                "$SLURM_ARRAY_TASK_ID will not be expanded in an option.",
            ),
        ] {
            assert!(hint(line).contains(wanted), "{line}: {}", hint(line));
        }
        assert_eq!(hint("ares submit -e 'PROMPT=$HOME' --name x"), "");
    }

    #[test]
    fn an_array_command_that_ignores_the_task_index_gets_a_hint() {
        let alike = |line: &str, text: &str| {
            super::unused_index_hint(&shlex::split(line).unwrap_or_default(), "x.py", text).unwrap_or_default()
        };
        let hint = alike("python3 x.py --seed", "import sys");
        assert!(hint.ends_with("use sh -c 'python3 x.py --seed $ARES_TASK_INDEX'"), "{hint}");
        for (line, text) in [
            ("python3 x.py", "os.environ['ARES_TASK_INDEX']"),
            ("python3 x.py", "os.environ['SLURM_ARRAY_TASK_ID']"),
            ("python3 x.py '$ARES_TASK_INDEX'", ""),
            ("sh -c 'python3 $0' x.py", ""),
        ] {
            assert_eq!(alike(line, text), "", "{line}, {text}");
        }
    }
}
