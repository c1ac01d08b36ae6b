//! Adapts a job spec to the cluster's feature level, and explains refusals.

use api_model::request::{FIELD_FLAGS, NeedsLevel, downgrade};
use proto::error::DetailedError;
use proto::{Client, trace, umask, v1};

use crate::connect::feature_level::{check_level, gated_options, level};
use crate::connect::refusal::{describe, hint};
use crate::exit::{Failure, USAGE};

/// Replicas of an earlier release silently drop fields that they don't know. So a job with such fields first asks for
/// the cluster's feature level: below theirs, an option that the user gave is refused, and a field that ares added is
/// left out. One of those is the span in which ares runs. The umask is added at every level.
pub async fn adapt_to_level(client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    let body = spec.body.get_or_insert_default();
    umask::export(&mut body.env);
    let [parent, state] = [trace::PARENT, trace::STATE].map(|name| std::env::var(name).ok());
    let traced = trace::variables(parent.as_deref(), state.as_deref());
    let is_plain = body.cwd_inode == 0 && !body.input && body.attached.is_none() && traced.is_empty();
    if is_plain && spec.level_requirements().is_empty() {
        return Ok(());
    }
    let level = level(client).await?;
    downgrade(spec, level);
    check_level(level, &gated_options(&*spec))?;
    if level < 2 {
        let body = spec.body.get_or_insert_default();
        if body.cwd_inode != 0 {
            // Without the inode a node can't tell whether it has the same directory.
            (body.cwd, body.cwd_inode) = (String::new(), 0);
        }
        body.input = false;
        if body.attached.take().is_some() {
            // What is left of it comes with a name that ares chose.
            spec.name.clear();
        }
    } else {
        // Below level 2, a retry from another trace span would count as a different request.
        trace::pass_on(traced, spec);
    }
    Ok(())
}

/// The message with options in place of the wire's names, such as `shape.nodes`. A plain name may be a word of the text.
fn with_flag_names(message: &str) -> String {
    let word = |word: &str| {
        let name = word.trim_end_matches([':', ',', ';']);
        let flag = FIELD_FLAGS.iter().find(|(field, _)| *field == name && field.contains(['.', '_']));
        flag.map_or(word.to_owned(), |(field, flag)| word.replacen(field, flag, 1))
    };
    message.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// The failure of a refused submission, with the options for the fields that the refusal names.
pub fn explain_refusal(error: DetailedError) -> Failure {
    let mut failure = Failure::from(error);
    if let Some(hint) = failure.cause.as_deref().and_then(hint) {
        failure.advice = hint;
    }
    let message = failure.message.clone();
    if failure.code != USAGE && failure.cause.is_none() {
        return Failure { message: with_flag_names(&message), ..failure };
    }
    failure.message = with_flag_names(&describe(&failure));
    if failure.code != USAGE {
        return failure;
    }
    let named = |field: &str| message.split([' ', ':', ';', ',', '(', ')']).any(|word| word == field);
    let flags: Vec<&str> = FIELD_FLAGS.iter().filter(|(field, _)| named(field)).map(|(_, flag)| *flag).collect();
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
        assert_eq!(with_flag_names(message), "--topology: \"x\"; --nodelist has 1 names, --nodes is 2, after");
    }
}
