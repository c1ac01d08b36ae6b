//! Compares a Slurm site's history with what Ares would have done. Reads an `sacct` log and an optional `scontrol` node
//! list, replays the jobs on the same machines, and returns both schedules with their waits. `caveats` lists what a log
//! leaves out.

mod caveats;
mod compare;
mod error;
mod inventory;
mod overtaking;
mod parse;
#[cfg(test)]
mod tests;

pub use caveats::{Caveat, Caveats, Treatment};
pub use compare::{Change, ComparedJob, Comparison, Group, GroupBy, Usage, WaitStats};
pub use error::{InputError, Remedy};
pub use parse::fields::{JobId, Part};
use parse::{rows, sacct, scontrol};

/// The command that writes a log with all columns, for the days from the first up to the second one.
pub fn sacct_command(from: &str, until: &str) -> String {
    let columns: Vec<&str> = rows::COLUMNS.iter().map(|(_, name, _)| *name).collect();
    format!("sacct -a -D -X -P -S {from} -E {until} -o {} > month.txt", columns.join(","))
}

/// Compares a log, and a list of nodes if there is one. The first text of each pair names the file in errors.
pub fn compare(log: (&str, &str), nodes: Option<(&str, &str)>) -> Result<Comparison, InputError> {
    let nodes = nodes.map(|(file, text)| scontrol::read(file, text)).transpose()?;
    let read = sacct::read(log.0, log.1)?;
    if read.jobs.iter().all(|job| job.part.cpus == 0 && job.part.gpus == 0) {
        return Err(InputError::in_log(format!("{} lists no CPUs or GPUs for any job in column AllocTRES", log.0)));
    }
    if nodes.is_none() && read.nodes.names.is_empty() {
        return Err(InputError::in_log(format!(
            "{} has no column NodeList, which is needed when no node list is given",
            log.0
        )));
    }
    Comparison::new(read, nodes.as_deref()).map_err(|error| InputError::in_log(format!("{}: {error}", log.0)))
}
