//! `ares config check`: validates a service's configuration file.

use std::path::PathBuf;
use std::process::ExitCode;

use client::exit::{Failure, NOT_FOUND, Outcome};

use super::lifecycle::Service;

/// Validates the given file, or those of this host's services.
pub fn run(file: Option<PathBuf>) -> Outcome {
    let files: Vec<(Service, PathBuf)> = match file {
        Some(file) => vec![(Service::of_file(&file)?, file)],
        None => Service::ALL
            .map(|service| (service, service.file()))
            .into_iter()
            .filter(|(_, file)| file.exists())
            .collect(),
    };
    if files.is_empty() {
        return Err(Failure::new(NOT_FOUND, "there is neither /etc/ares/server.toml nor /etc/ares/agent.toml")
            .advise("name the file: ares config check FILE"));
    }
    let mut code = ExitCode::SUCCESS;
    for (service, path) in files {
        match service.validate(&path) {
            Ok(remarks) => {
                println!("{}: ares {} takes it", path.display(), service.verb());
                remarks.iter().for_each(|remark| eprintln!("{}: {remark}.", path.display()));
            }
            Err(mistakes) => mistakes.into_iter().for_each(|mistake| code = mistake.report()),
        }
    }
    Ok(code)
}
