//! `ares version`.

use std::process::ExitCode;

use client::connect::{client, runtime};
use client::exit::Outcome;
use client::global::Global;
use client::output::{self, Format};
use proto::v1;
use serde_json::json;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Also print a replica's version
    #[arg(long)]
    replica: bool,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let ours = env!("CARGO_PKG_VERSION");
    let theirs = match args.replica {
        true => Some(runtime()?.block_on(client(&global)?.status(v1::StatusRequest {}))?.version),
        false => None,
    };
    match (global.output, theirs) {
        (Format::Json | Format::Jsonl, theirs) => output::json(&json!({
            "client": ours,
            "replica": theirs,
            "known_level": statemachine::LEVEL,
            "debug_build": cfg!(debug_assertions),
        })),
        (_, None) => println!("ares {ours}"),
        (_, Some(theirs)) => println!("ares {ours}, replica {theirs}"),
    }
    Ok(ExitCode::SUCCESS)
}
