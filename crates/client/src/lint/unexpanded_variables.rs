//! Refuses a job's variables in the plain words of its command and options. No shell expands them there, so each task
//! of an array would get the same words.

use job_runtime::variables::{PORT, RANK_VARIABLES, RESERVED_VARIABLES};

use super::slurm_usage::ares_variable;
use super::{Submission, refuse};
use crate::exit::Failure;
use crate::job::scripts::attached_script;
use crate::output::humanize::quoted;
use crate::user_text::shell_script::{self, named, plain};

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    let argv = &job.body.argv;
    if let Some(name) = plain(argv).find_map(variable) {
        let has_script = !job.scripts.typed.is_empty() || attached_script(job.body).is_some();
        let way = if has_script { "use it inside the script".to_owned() } else { format!("use: {}", in_shell(argv)) };
        return refuse(format!("${name} would not be expanded in an argument"), way);
    }
    if let Some(name) = option_values(job).into_iter().find_map(variable) {
        let ours = ares_variable(name).unwrap_or(name);
        let way = format!("file names take %j and %a; otherwise use it in the command: sh -c '... ${ours}'");
        return refuse(format!("${name} would not be expanded in an option"), way);
    }
    let items = job.body.attached.iter().flat_map(|attached| attached.items.split_whitespace());
    if let Some(name) = items.into_iter().find_map(variable) {
        return refuse(format!("${name} would not be expanded in a sweep's item"), "write each task's value out");
    }
    Ok(())
}

/// The values of the options that users are tempted to vary by job or task.
fn option_values<'a>(job: &Submission<'a>) -> Vec<&'a str> {
    let mut values = vec![&job.spec.name, &job.body.cwd, &job.body.persist, &job.body.stall_file];
    values.extend(job.spec.labels.values());
    values.extend(job.given_variables);
    if let Some(attached) = &job.body.attached {
        values.extend([&attached.stdout, &attached.stderr]);
    }
    values.into_iter().map(String::as_str).collect()
}

/// The command whose shell expands the job's variables in these words.
pub(super) fn in_shell(words: &[String]) -> String {
    let script: Vec<String> = words.iter().map(|word| live(&translated(word))).collect();
    format!("sh -c {}", quoted([&script.join(" ")]))
}

/// The first variable of a job that a word names, by its own name or by Slurm's.
fn variable(word: &str) -> Option<&str> {
    // Such a word is a program or a command line, as after `python3 -c` or `tmux new`, and may expand it later.
    if word.contains(char::is_whitespace) && !word.starts_with('-') {
        return None;
    }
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
    use super::*;

    #[test]
    fn the_corrected_command_expands_only_the_jobs_variables() {
        for (line, script) in [
            ("train --seed '$ARES_TASK_INDEX'", "train --seed $ARES_TASK_INDEX"),
            ("x '--out=a b/${SLURM_PROCID}.txt'", "x \"--out=a b/${RANK}.txt\""),
            ("x '$HOME/$RANK' ''", "x \"\\$HOME/$RANK\" \"\""),
        ] {
            let corrected = in_shell(&shlex::split(line).unwrap());
            assert_eq!(shlex::split(&corrected).unwrap(), ["sh", "-c", script], "{line}");
        }
    }
}
