//! `ares cluster extend-leases`.

use std::process::ExitCode;
use std::time::Duration;

use proto::v1;

use crate::connect::{allow_slow_response, client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::spelled;
use crate::values::lease_ms;

/// The leader waits for up to five heartbeat intervals.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

pub fn extend(time: &str, global: &Global) -> Outcome {
    let ttl_ms = lease_ms("TIME", time)?;
    let mut client = client(global)?;
    allow_slow_response(&mut client, RESPONSE_TIMEOUT);
    let reply = runtime()?.block_on(client.extend_leases(v1::ExtendLeasesRequest { ttl_ms }))?;
    eprintln!("Running jobs whose lease is now {} or longer: {}.", spelled(ttl_ms), reply.attempts);
    if reply.skipped_nodes.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(Failure::new(FAILURE, format!("the leases on {} were not extended", reply.skipped_nodes.join(", ")))
        .advise("start their agents, and run this again"))
}
