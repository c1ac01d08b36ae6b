//! A container for a single process, without a step daemon: a batch script, or the command of `srun --pty`.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitCode;

use nix::sys::signal::{SigSet, Signal};

use super::options::names_container;
use super::{Container, Options, is_option, suits_agent, with_input_variables};
use crate::error::SlurmError;
use crate::node_process::{EXEC_ON_NODE, context, scratch_dir};
use crate::options::getopt::Line;

/// The line for a job that the agent starts outside any container.
pub fn without_options(line: &Line) -> Line {
    let inherited = line.options.iter().take(line.inherited).filter(|option| !is_option(option.name)).count();
    let options = line.options.iter().filter(|option| !is_option(option.name)).cloned().collect();
    Line { options, inherited, ..line.clone() }
}

/// One line of shell that runs `"$0" "$@"` in the line's container, if it names one.
fn launcher(line: &Line, role: &str) -> Result<Option<String>, SlurmError> {
    let Some(options) = Options::parse(line)? else { return Ok(None) };
    let options = serde_json::to_string(&options).map_err(io::Error::from)?.replace('\'', r"'\''");
    Ok(Some(format!(r#"{EXEC_ON_NODE} {role} '{options}' "$0" "$@""#)))
}

/// Moves the container options into the line's command.
pub fn wrap_command(line: &Line) -> Result<Line, SlurmError> {
    let shell = launcher(line, "command")?.map(|script| ["/bin/sh".to_owned(), "-c".to_owned(), script]);
    Ok(Line { operands: shell.into_iter().flatten().chain(line.operands.clone()).collect(), ..without_options(line) })
}

/// Moves the container options into two lines at the top of a batch script, unless the agent provides the container.
pub fn wrap_script(line: Line, script: &mut String) -> Result<Line, SlurmError> {
    let line = with_input_variables(line)?;
    Options::parse(&line)?;
    if names_container(&line) && suits_agent(&line) {
        return Ok(line);
    }
    if let Some(launcher) = launcher(&line, "script")? {
        script.insert_str(0, &format!("#!/bin/sh\n{launcher}\n"));
    }
    Ok(without_options(&line))
}

/// Runs the original of a script from [`wrap_script`].
pub fn run_script(options: &OsStr, words: &[OsString]) -> io::Result<ExitCode> {
    let (wrapped, args) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let script = scratch_dir()?.join("slurm_script");
    let text = fs::read_to_string(wrapped)?;
    let text = text.splitn(3, '\n').nth(2).unwrap_or_default();
    fs::write(&script, text)?;
    fs::set_permissions(&script, Permissions::from_mode(0o700))?;
    let interpreter = text.trim_start_matches("#!").split_whitespace().next().unwrap_or_default();
    run(options, script.as_os_str(), args, &format!("the script's interpreter {interpreter:?}"))
}

pub fn run_command(options: &OsStr, words: &[OsString]) -> io::Result<ExitCode> {
    let (program, args) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    run(options, program, args, &format!("{program:?}"))
}

/// `name`: what an error calls the program.
fn run(options: &OsStr, program: &OsStr, args: &[OsString], name: &str) -> io::Result<ExitCode> {
    let options: Options = serde_json::from_slice(options.as_encoded_bytes())?;
    let container = Container::start(&options)?;
    let mut command = container.entry.command(program)?;
    let failed = context(format!("cannot execute {name} in the container"));
    if options.save.is_none() {
        return Err(failed(command.args(args).exec()));
    }
    let mut child = command.args(args).spawn().map_err(failed)?;
    // These are meant for the command.
    SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2]).thread_block()?;
    let status = child.wait()?;
    container.save()?;
    Ok(ExitCode::from(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8))
}
