//! The command line's side of `api_model::request::JobRequest`: parses its flags, adds what comes from the user's
//! files, directory and environment, and explains refusals.

mod args;
pub mod changes;
pub mod checks;
pub mod child;
mod container;
pub mod default_name;
pub mod dependencies;
pub mod directory;
pub mod env_file;
pub mod environment;
mod explicit;
mod federation;
mod files;
pub mod flags;
pub(crate) mod inputs;
pub mod mail;
mod needed_variables;
pub(crate) mod notices;
pub mod pins;
mod python_path;
pub mod request_id;
pub mod scripts;
pub mod submission;
pub mod sweep;

pub use args::{FileContext, JobArgs, ProjectDefaults, parse_signal};
pub use container::parse_mount;
pub use files::check_output_pattern;

/// Reads options that describe a job, and the command behind `--`, from words without a program's name.
pub fn parse<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<JobArgs, clap::Error> {
    #[derive(clap::Parser)]
    struct Standalone {
        #[command(flatten)]
        job: JobArgs,
    }
    let words = std::iter::once("ares").chain(words);
    Ok(<Standalone as clap::Parser>::try_parse_from(words)?.job)
}

/// The definitions of the options that describe a job.
pub fn definitions() -> clap::Command {
    let mut definitions = <JobArgs as clap::Args>::augment_args(clap::Command::new("job"));
    definitions.build();
    definitions
}
