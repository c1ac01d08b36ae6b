//! `ares cluster extend-leases`.

use std::process::ExitCode;

use proto::v1;

use crate::connect::feature_level::needs_level;
use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::spelled;
use crate::values::lease_ms;

pub fn extend(time: &str, global: &Global) -> Outcome {
    let (ttl_ms, mut client, runtime) = (lease_ms("TIME", time)?, client(global)?, runtime()?);
    runtime.block_on(needs_level(&client, &[(true, "extend-leases", 3)]))?;
    // The leader waits for the nodes' heartbeats.
    (client.patience.attempt, client.on_silence) = (client.patience.call, None);
    let reply = runtime.block_on(client.extend_leases(v1::ExtendLeasesRequest { ttl_ms }))?;
    eprintln!("Running jobs whose lease is now {} or longer: {}.", spelled(ttl_ms), reply.attempts);
    if reply.skipped_nodes.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(Failure::new(FAILURE, format!("the leases on {} were not extended", reply.skipped_nodes.join(", ")))
        .advise("start or upgrade their agents, and run this again"))
}
