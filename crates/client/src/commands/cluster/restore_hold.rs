//! `ares backup confirm`.

use std::process::ExitCode;

use proto::v1;
use vocabulary::Cause;

use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::values::node_names;

/// `off`: lists of node names and ranges.
pub fn confirm(off: &[String], global: &Global) -> Outcome {
    let off_nodes = node_names("--off", off)?;
    let client = client(global)?;
    let request = v1::ConfirmRestoreRequest { request_id: proto::request_id(), off_nodes };
    runtime()?.block_on(client.confirm_restore(request)).map_err(|error| with_advice(error.into()))?;
    eprintln!("The restore is confirmed: jobs start again.");
    Ok(ExitCode::SUCCESS)
}

fn with_advice(failure: Failure) -> Failure {
    match failure.cause.as_deref() {
        Some(Cause::NodesUnreported { .. }) => failure.advise(
            "ares nodes lists them. Connect their agents, or name those that are off: ares backup confirm --off NODES",
        ),
        _ => failure,
    }
}
