//! `sbatch --input`: nodes give a batch script no input, so the script opens the file itself.

use job_runtime::output_pattern::expand_pattern;

use super::command_path::{prepend_command, shell_words};
use crate::error::SlurmError;

/// The variables that the placeholders of a file name stand for, as shell words.
const PLACEHOLDERS: [(char, &str); 9] = [
    ('A', "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}"),
    ('a', "${SLURM_ARRAY_TASK_ID:-4294967294}"),
    ('J', "$SLURM_JOB_ID"),
    ('j', "$SLURM_JOB_ID"),
    ('N', "$SLURMD_NODENAME"),
    ('n', "0"),
    ('t', "0"),
    ('u', "$SLURM_JOB_USER"),
    ('x', "$SLURM_JOB_NAME"),
];

/// Makes a shell script read its standard input from the file that `pattern` names.
pub fn redirect(script: &str, pattern: &str) -> Result<String, SlurmError> {
    if shell_words(script).next().is_none() {
        return Err(SlurmError::new("--input needs a shell script: open the file in the script instead"));
    }
    Ok(prepend_command(script, &format!("exec <{} || exit 1; ", shell_word(pattern)?)))
}

/// A word that the shell expands to the file's name.
fn shell_word(pattern: &str) -> Result<String, SlurmError> {
    let (mut word, mut rest) = (String::new(), pattern);
    while let Some((literal, after)) = rest.split_once('%') {
        let letters = after.trim_start_matches(|c: char| c.is_ascii_digit());
        let (placeholder, after) = after.split_at(after.len() - letters.len() + letters.ceil_char_boundary(1));
        word += &in_quotes(literal);
        word += &expansion(placeholder)
            .ok_or_else(|| SlurmError::new(format!("%{placeholder} in --input is not a known placeholder")))?;
        rest = after;
    }
    Ok(word + &in_quotes(rest))
}

/// `placeholder`: what follows a `%`, such as `a` or `3a`.
fn expansion(placeholder: &str) -> Option<String> {
    if placeholder == "%" {
        return Some("%".to_owned());
    }
    let (letter, value) = PLACEHOLDERS.iter().find(|(letter, _)| placeholder.ends_with(*letter))?;
    let width = expand_pattern(&format!("%{placeholder}"), |_| Some(String::new())).ok()?.len();
    let is_padded = width > 0 && !"Nux".contains(*letter);
    Some(if is_padded { format!(r#""$(printf %0{width}d "{value}")""#) } else { format!(r#""{value}""#) })
}

fn in_quotes(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::fuzz_tests::random_texts;

    #[test]
    fn a_batch_script_gets_its_input_file_on_stdin_or_fails_if_it_is_missing() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("it's $HOME %.007.a b"), "data\n").expect("a file");
        for shell in ["sh", "bash"] {
            let output = |pattern: &str| {
                let script = redirect(&format!("#!/bin/{shell}\n#SBATCH -N1\ncat; echo $?"), pattern).expect(pattern);
                let mut command = Command::new(shell);
                command.current_dir(dir.path()).envs([("SLURM_ARRAY_TASK_ID", "7"), ("SLURM_JOB_NAME", "a b")]);
                let output = command.args(["-c", &script]).output().expect("the shell starts");
                (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
            };
            assert_eq!(output("it's $HOME %%.%3a.%x"), (true, "data\n0\n".to_owned()));
            assert_eq!(output("absent"), (false, String::new()));
        }
        assert!(redirect("#!/usr/bin/python3\n", "file").is_err() && shell_word("%q").is_err());
    }

    #[test]
    fn only_input_patterns_with_a_percent_sign_can_be_rejected() {
        for text in random_texts(&["%", "%a", "99999999999999999999", "3", "'", "é"]) {
            assert!(shell_word(&text).is_ok() || text.contains('%'), "{text}");
        }
    }
}
