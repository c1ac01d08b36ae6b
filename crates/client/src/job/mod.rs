//! A job's description: from the options that `submit`, `run` and `dev --` share to what the cluster gets.

pub mod abroad;
pub mod after;
mod args;
pub mod container;
mod devices;
pub mod directory;
pub mod environment;
mod files;
pub mod gpus;
pub mod mail;
pub mod request_id;
pub mod submission;
pub mod sweep;
pub mod title;

pub use args::JobArgs;

/// Reads options that describe a job, and the command behind `--`, from words without a program's name.
pub fn read<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<JobArgs, clap::Error> {
    #[derive(clap::Parser)]
    struct Alone {
        #[command(flatten)]
        job: JobArgs,
    }
    let words = std::iter::once("ares").chain(words);
    Ok(<Alone as clap::Parser>::try_parse_from(words)?.job)
}

/// The definitions of the options that describe a job.
pub fn definitions() -> clap::Command {
    let mut definitions = <JobArgs as clap::Args>::augment_args(clap::Command::new("job"));
    definitions.build();
    definitions
}
