//! `salloc`: allocates nodes for a local command, such as a shell in which srun starts steps.

use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, ExitStatus};

use client::connect::calls::cancel;
use client::connect::follow::Follower;
use client::connect::{client, runtime, user};
use client::global::Global;
use client::job_sources::slurm_site::SiteSettings;
use client::output::humanize::signal_number;
use client::process::signals::Signals;
use futures::FutureExt;
use job_runtime::{huge_pages, own_binary};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proto::v1;

use super::common::COMMON;
use crate::error::SlurmError;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::options::input_variables;
use crate::options::submit_options::{ALIASES, SHARED};
use crate::steps::allocation::{granted, until};
use crate::steps::inheritance::site_variables;
use crate::steps::job_variables;
use crate::steps::locks::STEPS_DIR;
use crate::submit::request::{described, refused};
use crate::submit::translation;

const OPTIONS: &[Opt] = &[
    opt("bell", '\0', Nothing, Idle),
    opt("immediate", 'I', Perhaps, No("press Ctrl-C to stop waiting")),
    opt("kill-command", 'K', Perhaps, Yes),
    opt("no-bell", '\0', Nothing, Idle),
    opt("no-shell", '\0', Nothing, Yes),
    opt("wait-all-nodes", '\0', Value, Idle),
    opt("x11", '\0', Perhaps, No("there is no X11 forwarding; reach a notebook or a VNC server with ares forward")),
];

pub static PROGRAM: Program = Program {
    name: "salloc",
    operands: " [COMMAND]",
    about: "Allocates nodes while a local command runs, by default a shell.",
    options: &[OPTIONS, SHARED, COMMON],
    aliases: ALIASES,
    variables: input_variables::SALLOC,
    runs_a_command: true,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    if !crate::container::suits_agent(&line) {
        return Err(SlurmError::new("this container needs a step: pass its options to srun inside the allocation"));
    }
    let client = client(global)?;
    let is_shell_on_node = line.operands.is_empty() && SiteSettings::load()?.interactive_step;
    let command = local_command(&line.operands, is_shell_on_node);
    let report = |event: String| {
        if !line.has("quiet") {
            eprintln!("salloc: {event}");
        }
    };
    let kill_signal = kill_signal(&line)?;
    // The job only holds its nodes.
    let holder = translation::Program {
        name: "interactive".to_owned(),
        command: vec!["sleep".to_owned(), "infinity".to_owned()],
        ..Default::default()
    };
    runtime()?.block_on(async {
        let spec = described(&client, &line, &holder, global).await?;
        let request = v1::SubmitJobRequest::new(spec.clone(), user());
        let failed = |fault: SlurmError| fault.with_context("Job submit/allocate failed");
        let (steps, mut signals) = (tempfile::tempdir()?, Signals::with_terminal()?);
        let reply = signals.outlast(client.submit_job(request)).await?.map_err(|error| failed(refused(error)))?;
        client::messages::accepted::print_warning("salloc", &reply.warning);
        client::job::mail::no_program_warning(&reply, &spec).iter().for_each(|warning| eprintln!("salloc: {warning}"));
        let job_id = reply.job_id;
        let follower = Follower::new(&client, global).answered();
        let on_delay = |reason: Option<String>| {
            report(format!("Pending job allocation {job_id}"));
            reason.into_iter().for_each(&report);
        };
        let granted = tokio::select! {
            granted = granted(&follower, job_id, on_delay) => granted?,
            code = signals.next() => {
                cancel(&client, job_id, user()).await?;
                eprintln!("salloc: Job allocation {job_id} has been revoked.");
                return Ok(ExitCode::from(code));
            }
        };
        report(format!("Granted job allocation {job_id}"));
        if line.has("no-shell") {
            return Ok(ExitCode::SUCCESS);
        }
        if line.operands.is_empty() && !is_shell_on_node {
            report("This shell is outside the allocation. For one on its first node, run: srun --pty $SHELL".into());
        }
        let mut local = tokio::process::Command::from(with_environment(command, &granted, &spec));
        if let Some(dir) = line.value("chdir") {
            local.current_dir(dir);
        }
        let mut revoked = std::pin::pin!(until(&follower, job_id, |job| job.token != granted.token).fuse());
        let ended = match local.env(STEPS_DIR, steps.path()).kill_on_drop(true).spawn() {
            // What is typed for the command, such as Ctrl-C, must not end the allocation.
            Ok(mut child) => loop {
                tokio::select! {
                    ended = child.wait() => break ended,
                    Ok(_) = &mut revoked => {
                        report(format!("Job allocation {job_id} has been revoked."));
                        if let Some((pid, signal)) = child.id().zip(kill_signal) {
                            let _ = kill(Pid::from_raw(pid as i32), signal);
                        }
                    }
                    code = signals.next() => if code != client::exit::INTERRUPTED {
                        let _ = child.start_kill();
                    },
                }
            },
            Err(error) => Err(error),
        };
        report(format!("Relinquishing job allocation {job_id}"));
        cancel(&client, job_id, user()).await?;
        Ok(ExitCode::from(code_of(ended?)))
    })
}

/// The signal that the command gets if the allocation ends first.
fn kill_signal(line: &Line) -> Result<Option<Signal>, SlurmError> {
    let parse = |name: &str| match name {
        "" if std::io::stdin().is_terminal() => Ok(Signal::SIGHUP),
        "" => Ok(Signal::SIGTERM),
        name => signal_number(name)
            .and_then(|number| Signal::try_from(number as i32).ok())
            .ok_or_else(|| SlurmError::new(format!("Invalid --kill-command signal: {name}"))),
    };
    line.value("kill-command").map(parse).transpose()
}

fn code_of(ended: ExitStatus) -> u8 {
    use std::os::unix::process::ExitStatusExt;
    match (ended.code(), ended.signal()) {
        (Some(code), _) => (code & 0xff) as u8,
        (None, signal) => 128u8.saturating_add(signal.unwrap_or(0) as u8),
    }
}

/// What salloc runs on its own host: the user's command, or else their shell, or the srun that opens it on a node.
fn local_command(operands: &[String], is_shell_on_node: bool) -> Command {
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    let mut command = match operands.first() {
        None if is_shell_on_node => own_binary::command(),
        program => huge_pages::command(program.unwrap_or(&shell)),
    };
    if is_shell_on_node {
        // An srun in that shell must still see the job's task and node counts.
        command.arg0("srun").args(["--preserve-env", "--job-name=interactive"]);
        // Commands may also be piped in. Only one task may read them.
        let input: &[&str] = if std::io::stdin().is_terminal() { &["--pty"] } else { &["--nodes=1", "--ntasks=1"] };
        command.args(input).arg(&shell);
    }
    command.args(operands.iter().skip(1));
    command
}

/// The command with the variables of the job.
fn with_environment(mut command: Command, job: &v1::Job, spec: &v1::JobSpec) -> Command {
    command.envs(job_variables::of_job(job, spec)).envs(site_variables(job, spec));
    command
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_salloc_command_gets_the_slurm_variables_of_its_allocation() {
        let part = |node: &str| v1::PlacedPart { node: node.into(), cores: 8, ..Default::default() };
        let job = v1::Job { id: 17, parts: vec![part("n1"), part("n2")], ..Default::default() };
        let env = [("SLURM_NTASKS".to_owned(), "4".to_owned()), ("LR".to_owned(), "1".to_owned())].into();
        let spec = v1::JobSpec { body: Some(v1::Body { env, ..Default::default() }), ..Default::default() };
        let command = with_environment(Command::new("true"), &job, &spec);
        let set: BTreeMap<_, _> =
            command.get_envs().filter_map(|(name, value)| Some((name.to_str()?, value?.to_str()?))).collect();
        assert_eq!(
            [set["SLURM_JOB_ID"], set["SLURM_JOB_NODELIST"], set["SLURM_TASKS_PER_NODE"]],
            ["17", "n[1-2]", "2(x2)"]
        );
        assert_eq!((set["SLURM_NTASKS"], set.get("SLURM_PROCID"), set.get("LR")), ("4", None, None));
    }
}
