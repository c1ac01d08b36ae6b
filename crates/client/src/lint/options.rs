//! Refuses options whose values would be lost or misread.

use job_runtime::variables::{RANK_VARIABLES, RESERVED_VARIABLES};

use super::{Submission, refuse};
use crate::exit::Failure;
use crate::job_sources::command_line::Line;
use crate::user_text::shell_script;

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    check_empty_words(job.typed)?;
    for given in job.given_variables {
        check_single_variable(given)?;
        check_not_replaced(job, given.split('=').next().unwrap_or_default())?;
    }
    Ok(())
}

/// `--time-limit "$LIMIT"` with LIMIT unset would silently mean no limit.
fn check_empty_words(typed: &[String]) -> Result<(), Failure> {
    let Some(line) = Line::read(&mut typed.to_vec()) else { return Ok(()) };
    for option in line.parsed_options(typed) {
        let is_own_word = !typed[line.verb + 1 + option.at].ends_with('=');
        if is_own_word && option.value.as_deref() == Some("") {
            let name = option.name();
            let way = format!("check for an unset shell variable, or write --{name}= to clear a default");
            return refuse(format!("--{name} has an empty value"), way);
        }
    }
    Ok(())
}

/// `--time-limit=` clears a default, but is also what `--time-limit=$LIMIT` becomes.
pub(super) fn cleared_note(typed: &[String]) -> Option<String> {
    let mut names: Vec<&str> = typed.iter().filter_map(|word| word.strip_suffix('=')).collect();
    names.retain(|name| name.starts_with("--") && !name.contains('=') && !["--upload", "--persist"].contains(name));
    if names.is_empty() {
        return None;
    }
    Some(format!("An empty value clears {}. If you did not mean that, check for an unset variable.", names.join(", ")))
}

/// `--env A=1,B=2`: other schedulers read two variables, Ares one. Values may be secret, so the message has none.
fn check_single_variable(given: &str) -> Result<(), Failure> {
    let mut names = Vec::new();
    for part in given.split(',') {
        let Some((name, value)) = part.split_once('=') else { return Ok(()) };
        // `OPTS=a=1,b=2` and `RUST_LOG=info,hyper=warn` are lists that belong together.
        if !shell_script::is_variable(part) || value.contains('=') || name.contains(char::is_lowercase) {
            return Ok(());
        }
        names.push(name);
    }
    let [first, others @ ..] = names.as_slice() else { return Ok(()) };
    if others.is_empty() {
        return Ok(());
    }
    let separate: Vec<String> = names.iter().map(|name| format!("-e {name}=...")).collect();
    refuse(
        format!("{} would be part of {first}'s value", others.join(", ")),
        format!("use {}. If it is one value, set it in your shell and pass -e {first}", separate.join(" ")),
    )
}

/// Refuses a variable that Ares sets itself, as in `--env RANK=7`.
fn check_not_replaced(job: &Submission, name: &str) -> Result<(), Failure> {
    let has_several_ranks = job.spec.shape.as_ref().is_some_and(|shape| shape.nodes > 1 || shape.ranks_per_node > 1);
    let has_rank_variables = !job.body.no_rank_variables && (has_several_ranks || !job.body.auto_rank_variables);
    let way = if name == "CUDA_VISIBLE_DEVICES" {
        "remove it, and request GPUs with --gpus N".to_owned()
    } else if has_rank_variables && RANK_VARIABLES.contains(&name) {
        "remove it, or add --rank-variables off".to_owned()
    } else if RESERVED_VARIABLES.contains(&name) || name == "ARES_ARRAY_JOB_ID" && job.spec.array.is_some() {
        format!("remove it, or begin the command with env {name}=...")
    } else {
        return Ok(());
    };
    refuse(format!("Ares sets {name} for each process, and would replace your value"), way)
}
