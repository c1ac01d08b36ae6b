//! `ares cluster recover`: makes a new group from the last remaining replica of an old one.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use client::connect::runtime;
use client::exit::{CONFLICT, FAILURE, Failure, Outcome};
use client::global::Global;
use client::output::{self, Format};
use gpu_agent::sys::file_size;
use raft_node::data_dir::identity::IdentityError;
use raft_node::quorum_loss::{self, RecoveryReport, SurvivorError};
use raft_node::replica::StartError;
use serde_json::json;

use super::{file_advice, new_group};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Use this only if a majority of the replicas can never run again; otherwise,
restart them. Acknowledged changes that had not reached the survivor are lost.
If several replicas survive, choose the one with the highest APPLIED in
`ares cluster status`.

The recovered cluster keeps its ID, addresses and join token, and starts a new
generation, as after `ares backup restore`: it waits for `ares backup confirm`.
The survivor's directory is kept, but a replica can no longer start from it.")]
pub struct Args {
    /// Data directory of the surviving replica, which must be stopped
    #[arg(long, value_name = "DIR")]
    from_survivor: PathBuf,
    /// Data directory for the new replica; must be empty or not exist [default: the survivor's, with the suffix
    /// -recovered]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Turn a secure cluster into an open one, if every copy of ca.key is lost. An open cluster has no user
    /// authentication or encryption. Roles and tokens are dropped, and every agent must be restarted
    #[arg(long)]
    open: bool,
}

pub fn run(args: Args, global: &Global) -> Outcome {
    file_size::raise();
    let old = args.from_survivor;
    let new = args.dir.unwrap_or_else(|| beside(&old));
    let survived = runtime()?.block_on(quorum_loss::recover(&old, &new, args.open));
    let survived = survived.map_err(|error| {
        let for_new = new_group::advice_for_dir(&error, &new);
        let for_old = new_group::advice_for_dir(&error, &old);
        let failure = failure(error);
        match for_new {
            Some(advice) => failure.advise(advice),
            None if failure.advice.is_empty() => failure.advise(for_old.unwrap_or_default()),
            None => failure,
        }
    })?;
    let RecoveryReport { restored, peer, last_index, last_wall_ms, unsure, lost_log, others } = survived;
    let at = output::time(last_wall_ms);
    let lost: Vec<&str> = others.iter().map(|(_, peer)| peer.api_addr.as_str()).collect();
    let mut report = new_group::report(&restored, &new);
    report["last_index"] = json!(last_index);
    report["last_time"] = json!(at);
    report["unsure_entries"] = json!(unsure);
    report["lost_replicas"] = json!(lost);
    if let Some(why) = &lost_log {
        report["lost_log"] = json!(why.to_string());
    }
    new_group::print(&report, global.output);
    if let Some(why) = lost_log {
        eprintln!("WARNING: the replica's log could not be read, so what it received after {at} is lost, too: {why}");
    }
    eprintln!(
        "WARNING: the new group knows what this replica had received until {at}. Jobs, results and locks that the others acknowledged later are \
         lost: submit such jobs again. The old replicas ({}) must never run again.",
        if lost.is_empty() { "none is known".to_owned() } else { lost.join(", ") }
    );
    if matches!(global.output, Format::Table) {
        new_group::next_steps(&restored, &new, &peer).iter().for_each(|line| println!("{line}"));
    }
    Ok(ExitCode::SUCCESS)
}

fn beside(old: &Path) -> PathBuf {
    let old = old.canonicalize().unwrap_or_else(|_| old.to_owned());
    let mut name = old.into_os_string();
    name.push("-recovered");
    name.into()
}

fn failure(error: SurvivorError) -> Failure {
    let error = match error {
        SurvivorError::Backup(error) => return new_group::failure(error),
        error => error,
    };
    let message = error.to_string();
    let (code, advice) = match &error {
        _ if file_advice::is_denied(&error) => (FAILURE, new_group::DENIED),
        _ if file_advice::is_too_large(&error) => (FAILURE, file_advice::TOO_LARGE),
        SurvivorError::Alive { .. } => {
            (CONFLICT, "start the other replicas; if most of them are gone for good, stop this one first")
        }
        SurvivorError::Identity(IdentityError::InUse(_)) => (CONFLICT, "stop the replica that runs there first"),
        SurvivorError::Identity(_) => (CONFLICT, ""),
        SurvivorError::Start(StartError::StateLost { .. }) => (FAILURE, "ares backup restore recovers from a backup"),
        _ => (FAILURE, ""),
    };
    Failure::new(code, message).advise(advice)
}
