//! `ares simulate --sacct`: what happened on a Slurm site beside what Ares would have done. `trace_simulator::slurm`
//! compares; this module has the files, `report` and `html` present the result.

mod html;
mod report;

use std::path::Path;
use std::process::ExitCode;

use client::exit::{Failure, Outcome};
use client::global::Global;
use client::output::{self, Format};
use client::user_text::file;
use jiff::{Timestamp, ToSpan};
use trace_simulator::slurm::{ComparedJob, Comparison, GroupBy, InputError, Remedy, compare, sacct_command};

use super::args::Args;
use super::export::{write_file, write_table};

pub(super) fn run(log: &Path, args: &Args, global: &Global) -> Outcome {
    let (name, text) = read(log)?;
    let nodes = args.scontrol_nodes.as_deref().map(read).transpose()?;
    let nodes = nodes.as_ref().map(|(name, text)| (name.as_str(), text.as_str()));
    let found = compare((&name, &text), nodes).map_err(refused)?;
    if let Some(path) = &args.waits {
        write_waits(path, &found)?;
    }
    if let Some(path) = &args.html {
        write_file(path, &html::page(&found))?;
    }
    match global.requested_format.format() {
        None => output::raw(html::page(&found).as_bytes()),
        Some(Format::Json) => output::json(&report::document(&found)),
        Some(Format::Jsonl) => report::groups(&found, GroupBy::User).iter().for_each(output::data_line),
        Some(Format::Name) => found.groups(GroupBy::User).iter().for_each(|user| output::data_line(&user.name)),
        Some(Format::Table) => report::tables(&found),
    }
    Ok(ExitCode::SUCCESS)
}

/// The name and the text of a file.
fn read(path: &Path) -> Result<(String, String), Failure> {
    Ok((path.display().to_string(), file::printed(path)?))
}

fn refused(error: InputError) -> Failure {
    let advice = match error.remedy {
        Remedy::Log => format!("run on the Slurm cluster: {}", command()),
        Remedy::Nodes => "run on the Slurm cluster: scontrol show node -o > nodes.txt".to_owned(),
    };
    Failure::usage(error.what).advise(advice)
}

/// The command for a log of last month.
fn command() -> String {
    let zone = client::values::here().unwrap_or(jiff::tz::TimeZone::UTC);
    let until = zone.to_datetime(Timestamp::now()).date().first_of_month();
    let from = until.checked_sub(1.month()).unwrap_or(until);
    sacct_command(&from.to_string(), &until.to_string())
}

/// The waits of each job that can be compared.
fn write_waits(path: &Path, found: &Comparison) -> Result<(), Failure> {
    let heads = ["id", "slurm_wait_s", "ares_wait_s"].map(str::to_owned).to_vec();
    let row =
        |job: &ComparedJob| vec![job.id.to_string(), job.slurm_wait_s().to_string(), job.ares_wait_s().to_string()];
    write_table(path, std::iter::once(heads).chain(found.jobs.iter().filter(|job| job.counts).map(row)))
}
