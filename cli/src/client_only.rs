//! Replaces `daemon` in a build without the feature `daemons`: its commands fail with an explanation.

pub use unavailable::{
    self as agent, self as backup, self as dev, self as gate, self as gpu_reset, self as gpu_test, self as join,
    self as recover, self as server, self as doctor, self as setup, self as stop_jobs, self as topology,
};

pub mod unavailable {
    use std::ffi::OsString;

    use client::exit::{Failure, Outcome};

    const MESSAGE: &str = "this command is not available in a client-only build of ares";

    #[derive(Debug, clap::Args)]
    #[command(after_help = format!("Note: {MESSAGE}."))]
    pub struct Args {
        #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
        _ignored: Vec<OsString>,
    }

    pub fn run<A, G>(_args: A, _global: G) -> Outcome {
        Err(Failure::usage(MESSAGE)
            .advise("use the full build on Linux: the package, or cargo build without --no-default-features"))
    }
}

pub mod config_check {
    pub fn run(file: Option<std::path::PathBuf>) -> client::exit::Outcome {
        super::unavailable::run(file, ())
    }
}
