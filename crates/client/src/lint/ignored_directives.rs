//! Refuses a script with `#SBATCH` or `#ARES` lines after `--`, where they are not read.

use super::{Submission, refuse};
use crate::exit::Failure;
use crate::job::scripts::{Script, attached_script, is_interpreter};
use crate::job_sources::command_line::Line;
use crate::job_sources::directives::{goes_before, has_some, parse_directives};
use crate::output::humanize::quoted;
use crate::user_text::excerpt::Source;

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    let Some(script) = &job.scripts.main else { return Ok(()) };
    let command = match job.body.argv.as_slice() {
        _ if attached_script(job.body).is_some() => return Ok(()),
        [first, ..] if *first == script.name => &job.body.argv[..],
        [program, second, ..] if is_interpreter(program) && *second == script.name => &job.body.argv[1..],
        _ => return Ok(()),
    };
    let Some(mark) = has_some(&script.text) else { return Ok(()) };
    let Some(line) = Line::read(&mut job.typed.to_vec()) else { return Ok(()) };
    if mark == "#ARES" && overrides_all(&line, job.typed, script) {
        return Ok(());
    }
    refuse(
        format!("the {mark} lines in {} would be ignored after --", script.name),
        format!(
            "to ignore them, start it with sh -c. To use them: ares {} {}",
            quoted(&job.typed[1..line.next]),
            quoted(command)
        ),
    )
}

/// Whether the command line has a value for each of the script's options.
fn overrides_all(line: &Line, typed: &[String], script: &Script) -> bool {
    let explicit = line.parsed_options(typed);
    let source = Source { name: script.name.clone(), text: script.text.clone() };
    let Ok(found) = parse_directives(&source) else { return false };
    found.iter().all(|wish| goes_before(line, &explicit, wish))
}
