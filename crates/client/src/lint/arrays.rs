//! Refuses an array or a sweep whose tasks would all do the same work, and succeed.

use super::unexpanded_variables::in_shell;
use super::{Submission, refuse};
use crate::exit::Failure;
use crate::user_text::shell_parts;
use crate::user_text::shell_script::{self, plain};

const INDEX: &str = "$ARES_TASK_INDEX";

/// A task's item is appended to its command as arguments, which a shell drops unless its script passes them on.
pub(super) fn check_items(job: &Submission) -> Result<(), Failure> {
    if !job.is_sweep() {
        return Ok(());
    }
    let argv = &job.body.argv;
    if plain(argv).any(is_placeholder) {
        let way = "remove it, since each task gets its item as extra arguments; write '{ }' for an empty JSON object";
        return refuse("{} is not a placeholder", way);
    }
    let Some(shell) = job.scripts.direct().next().filter(|script| script.is_shell) else { return Ok(()) };
    let text = shell_parts::top_level(&shell.text);
    // After `sh -c SCRIPT`, the first word is the name of the script.
    let lacks_name = shell_script::scripts(argv).next().is_some_and(|at| at + 1 == argv.len());
    let add_name = "add a dummy argument, such as sh, after the quoted script";
    if lacks_name && expands(&text, "0") {
        return Ok(());
    }
    let reads_arguments = expands(&text, "@*123456789") || loops_over_arguments(&text);
    if reads_arguments && lacks_name {
        return refuse("each task would lose its first argument, which becomes the shell's $0", add_name);
    }
    if reads_arguments || reads_task_variables(job) {
        return Ok(());
    }
    let mut way = "pass \"$@\" to your program".to_owned();
    if lacks_name {
        way += &format!(", and {add_name}");
    }
    way += ". If the program reads the variable itself, add export ARES_TASK_ITEM to the script";
    refuse(format!("{} reads neither \"$@\" nor ARES_TASK_ITEM, so all tasks would do the same work", shell.name), way)
}

/// Refuses an array whose command has a gap where its user meant the task's index to be.
pub(super) fn check_index(job: &Submission) -> Result<(), Failure> {
    if !may_have_equal_tasks(job) {
        return Ok(());
    }
    for script in &job.scripts.typed {
        // Within double quotes, the user's own shell has expanded the variable.
        if let Some(option) = script.text.split_whitespace().find(|word| is_empty_argument(word)) {
            let way = format!("put the script in single quotes, so that it keeps its {INDEX}; or write {option}''");
            return refuse(format!("{option} has no value, so all tasks would do the same work"), way);
        }
    }
    if !job.scripts.typed.is_empty() {
        return Ok(());
    }
    let argv = &job.body.argv;
    let problem = if plain(argv).any(is_placeholder) {
        "{} is not a placeholder"
    } else if plain(argv).any(is_empty_argument) {
        // The user's own shell has expanded a variable that is not set there.
        "the command has an empty argument, so all tasks would do the same work"
    } else {
        return Ok(());
    };
    let filled: Vec<String> = argv.iter().map(|word| with_index(word)).collect();
    refuse(
        problem,
        format!("if that is intended, start it with sh -c. To pass the task's index, use: {}", in_shell(&filled)),
    )
}

/// The note about a program that shows no sign of reading its task's index. A module may read it, and equal tasks are
/// what the workers of a hyperparameter search need.
pub(super) fn equal_tasks_note(job: &Submission) -> Option<String> {
    let main = job.scripts.main.as_ref()?;
    if main.is_shell || !may_have_equal_tasks(job) {
        return None;
    }
    let words = [job.body.argv.as_slice(), &[INDEX.to_owned()]].concat();
    Some(format!(
        "{} does not mention ARES_TASK_INDEX. If the tasks are to differ, use: {}",
        main.name,
        in_shell(&words)
    ))
}

fn may_have_equal_tasks(job: &Submission) -> bool {
    let has_own_inputs = job.body.inputs.iter().any(|input| input.by_index);
    job.spec.array.is_some() && !job.is_sweep() && !has_own_inputs && !reads_task_variables(job)
}

fn reads_task_variables(job: &Submission) -> bool {
    ["ARES_TASK_", "ARRAY_TASK_ID"]
        .iter()
        .any(|name| job.scripts.mention(name) || job.body.argv.iter().any(|word| word.contains(name)))
}

/// A word with spaces or brackets is a program's text, and one with a colon may be JSON.
fn is_placeholder(word: &str) -> bool {
    word.contains("{}") && !word.contains([' ', '\n', '(', ':'])
}

fn is_empty_argument(word: &str) -> bool {
    word.is_empty() || word.starts_with('-') && word.ends_with('=')
}

fn with_index(word: &str) -> String {
    if is_empty_argument(word) {
        format!("{word}{INDEX}")
    } else if is_placeholder(word) {
        word.replace("{}", INDEX)
    } else {
        word.to_owned()
    }
}

/// Whether a script has `$X` or `${X` with one of these characters.
fn expands(text: &str, names: &str) -> bool {
    text.split('$').skip(1).any(|rest| rest.strip_prefix('{').unwrap_or(rest).starts_with(|c| names.contains(c)))
}

/// Whether a script goes through its arguments without naming them: `getopts`, `for word; do`, `${!i}`.
fn loops_over_arguments(text: &str) -> bool {
    let words: Vec<&str> =
        text.split(|c: char| c.is_whitespace() || c == ';').filter(|word| !word.is_empty()).collect();
    text.contains("${!")
        || words.contains(&"getopts")
        || words.windows(3).any(|three| three[0] == "for" && three[2] == "do")
}
