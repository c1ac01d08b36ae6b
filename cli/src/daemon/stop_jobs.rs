//! `ares stop-jobs`, for `ares-jobs.service`: stops jobs at a shutdown that finds their agent stopped or crashed.

use std::path::PathBuf;
use std::process::ExitCode;

use client::connect::local_replica::data_dir;
use client::exit::{Failure, Outcome};
use client::global::Global;
use gpu_agent::agent::shutdown::stop_orphaned_jobs;

use super::lifecycle::is_shutting_down;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The agent's configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

pub fn run(Args { config }: Args, _: Global) -> Outcome {
    // `systemctl restart 'ares-*'` must not end jobs.
    if is_shutting_down() {
        let dir =
            data_dir(&config).ok_or_else(|| Failure::usage(format!("cannot read dir from {}", config.display())))?;
        stop_orphaned_jobs(&dir)?;
    }
    Ok(ExitCode::SUCCESS)
}
