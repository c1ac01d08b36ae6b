//! Mistakes in a job's command that show before it is submitted, and what to write instead.

mod accelerate;
pub(crate) mod command;
pub mod corrections;
mod fabric_variables;
mod ignored_directives;
mod missing_variables;
pub(crate) mod script_startup;
pub(crate) mod single_rank;
mod slurm_usage;
mod sweep_items;
mod unexpanded_variables;

use std::path::PathBuf;

use job_runtime::variables::NODE_VARIABLES;
use proto::v1;

use crate::exit::Failure;
use crate::job::directory;
use crate::job::environment::HOST_VARIABLES;
use crate::submit::command_line::Line;

/// Session variables such as `DISPLAY`, which are meaningless on another host.
const OF_THE_SESSION: [&str; 7] =
    ["DISPLAY", "WAYLAND_DISPLAY", "XAUTHORITY", "XDG_RUNTIME_DIR", "SSH_CLIENT", "SSH_CONNECTION", "SSH_TTY"];

/// Warnings about the command before it is submitted; an error if it fails on every node.
pub fn check_command(spec: &v1::JobSpec) -> Result<Vec<String>, Failure> {
    spec.body.iter().filter(|_| spec.array.is_some()).try_for_each(slurm_usage::check_index)?;
    let mut options: Vec<String> = std::env::args().take_while(|word| word != "--").collect();
    // What stands behind a script is its own.
    if let Some(line) = Line::read(&mut options) {
        options.truncate(line.next);
    }
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let fabric_hint = fabric_variables::not_exported_hint(spec, variables);
    let Some(body) = of_machines(spec) else {
        let mut hints = spec.body.as_ref().map(|body| in_an_image(body, &options)).unwrap_or_default();
        hints.extend(accelerate::missing_flags_hint(spec, spec.body.as_ref().and_then(command::attached_script)));
        hints.extend(fabric_hint);
        return Ok(hints);
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let Some(here) = begins_in(body) else { return Ok(Vec::new()) };
    // Slurm's variables have hints of their own.
    let is_own = |name: &String| {
        let is_set_there = |names: &[&str]| names.contains(&name.as_str());
        !is_set_there(&HOST_VARIABLES)
            && !is_set_there(&OF_THE_SESSION)
            && !is_set_there(&NODE_VARIABLES)
            && !name.starts_with("ARES_")
            && !name.starts_with("SLURM")
    };
    let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let own = set.filter_map(|(name, _)| name.into_string().ok()).filter(is_own).collect();
    let place = command::SubmitContext { here: &here, path: &path, own: &own, options: &options };
    // Its user has time to mend a file of a job that starts later.
    let starts_now = !spec.hold && spec.begin_unix_ms == 0 && spec.after.is_empty();
    command::check_program(body, &place, starts_now)?;
    let mut hints = command::lint_command(body, &place)?;
    hints.extend(unexpanded_variables::in_options(&options));
    hints.extend(accelerate::missing_flags_hint(spec, command::shell_script_text(body, &here).as_deref()));
    hints.extend(fabric_hint);
    Ok(hints)
}

/// The command, if it runs on the machines' own files. What this machine has tells nothing of an image.
fn of_machines(spec: &v1::JobSpec) -> Option<&v1::Body> {
    spec.body.as_ref().filter(|_| spec.image.is_empty())
}

/// The hints that do not depend on local files.
fn in_an_image(body: &v1::Body, options: &[String]) -> Vec<String> {
    let file = body.argv.first().map(String::as_str).zip(command::attached_script(body));
    let of_items = sweep_items::sweep_hint(body, file, &|_| None);
    match file {
        Some((name, text)) => {
            let mut hints = slurm_usage::slurm_hints(body, file);
            hints.extend(of_items);
            let late = script_startup::late_trap(name, text, body.warning);
            hints.extend(late.filter(|_| slurm_usage::is_of_a_shell(body, name, text)));
            hints.extend(unexpanded_variables::beside_script(&body.argv));
            hints
        }
        None => command::idle_shell_hint(body, options).into_iter().chain(of_items).collect(),
    }
}

/// The hint about a program that the nodes may not find.
pub fn local_program_hint(spec: &v1::JobSpec) -> Option<String> {
    command::local_program_hint(of_machines(spec)?, &std::env::var_os("PATH").unwrap_or_default())
}

/// The directory in which a job's script is looked for: that of `--chdir`, if it is here, else the current one.
fn begins_in(body: &v1::Body) -> Option<PathBuf> {
    let chosen = PathBuf::from(&body.cwd);
    if chosen.is_dir() { Some(chosen) } else { directory::current().ok() }
}

/// For a job that starts later: a note that its script is read only then.
pub fn deferred_script_hint(body: &v1::Body) -> Option<String> {
    let script = command::script(body, &begins_in(body)?)
        .filter(|_| command::attached_script(body).is_none() && body.upload.is_none())?;
    Some(format!("Edits to {script} before the job starts will be used."))
}
