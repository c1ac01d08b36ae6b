//! Adds this process's context to a job spec, and explains refusals.

use std::convert::identity;

use api_model::request::FIELD_FLAGS;
use proto::{trace, umask, v1};

use crate::connect::refusal::{OptionName, describe_with, hint};
use crate::exit::{Failure, USAGE};

/// The job inherits this process's umask, and continues the trace in which it runs.
pub fn add_umask_and_trace(spec: &mut v1::JobSpec) {
    umask::export(&mut spec.body.get_or_insert_default().env);
    let parent = std::env::var(trace::PARENT).ok();
    let state = std::env::var(trace::STATE).ok();
    trace::pass_on(trace::variables(parent.as_deref(), state.as_deref()), spec);
}

/// The message with options in place of the wire's names, such as `shape.nodes`. A plain name may be a word of the text.
fn with_flag_names(message: &str, option_name: OptionName) -> String {
    let mut words = Vec::new();
    for word in message.split(' ') {
        let name = word.trim_end_matches([':', ',', ';']);
        let flag = FIELD_FLAGS.iter().find(|(field, _)| *field == name && field.contains(['.', '_']));
        words.push(flag.map_or(word.to_owned(), |(field, flag)| word.replacen(field, option_name(flag), 1)));
    }
    words.join(" ")
}

/// The failure of a refused submission, with the options for the fields that the refusal names.
pub fn explain_refusal(error: proto::Error) -> Failure {
    explain_refusal_with(error, identity)
}

/// The same for a command that has its own names for the options.
pub fn explain_refusal_with(error: proto::Error, option_name: OptionName) -> Failure {
    let mut failure = Failure::from(error);
    if let Some(hint) = failure.cause.as_deref().and_then(hint) {
        failure.advice = hint;
    }
    let message = failure.message.clone();
    if failure.code != USAGE && failure.cause.is_none() {
        return Failure { message: with_flag_names(&message, option_name), ..failure };
    }
    failure.message = with_flag_names(&describe_with(&failure, option_name), option_name);
    // That message describes the nodes, and names no field.
    if failure.code != USAGE || failure.reason == proto::reason::NEVER_FITS.name {
        return failure;
    }
    let words: Vec<&str> = message.split([' ', ':', ';', ',', '(', ')']).collect();
    let named = FIELD_FLAGS.iter().filter(|(field, _)| words.contains(field));
    let flags: Vec<&str> = named.map(|(_, flag)| option_name(flag)).collect();
    match flags.as_slice() {
        flags if failure.reason == proto::reason::NOT_IMPLEMENTED_YET.name => {
            failure.advise(format!("omit {}", flags.join(", ")))
        }
        [] => failure,
        // In SkyPilot it names the directory to send.
        ["--workdir"] => failure
            .advise("it applies within --image; use --chdir DIR to start in a directory, or --upload DIR to send one"),
        flags => failure.advise(format!("correct {}", flags.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submission_errors_use_flag_names_instead_of_wire_fields() {
        let message = "shape.topology: \"x\"; shape.nodelist has 1 names, shape.nodes is 2, after";
        assert_eq!(
            with_flag_names(message, identity),
            "--topology: \"x\"; --nodelist has 1 names, --nodes is 2, after"
        );
    }
}
