//! `ares service deploy --wait`: shows the output of a new generation's first instance until the rollout ends or fails.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::time::Duration;

use api_model::view;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use tokio::time::timeout;

use super::status::way_back;
use crate::agents::logs::{has_not_started, stream_job};
use crate::agents::output_files::PrintedOffsets;
use crate::agents::source::OutputSelector;
use crate::connect::follow::Follower;
use crate::exit::{CONFLICT, FAILURE, Failure, NOT_FOUND};
use crate::selectors::ServiceName;

/// For the rest of a failed instance's output. Its node may be gone.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);
/// For the output of an instance that was ready at once. It does not end.
const READY_OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn until_ready(
    follower: &Follower,
    name: &ServiceName,
    generation: u32,
) -> Result<view::Service, Failure> {
    let _redirect = StdoutToStderr::begin();
    let printed = PrintedOffsets::default();
    let show = async |job| {
        let which = OutputSelector { follow: true, say_where: true, ..OutputSelector::default() };
        if let Err(failure) = stream_job(follower, job, which, Some(&printed)).await
            && !has_not_started(&failure)
        {
            eprintln!("The output of job {job} is unavailable: {}.", failure.message);
        }
    };
    let (mut shown, mut output) = (None, pin!(Fuse::terminated()));
    let mut has_reported_rollout = false;
    loop {
        let polled = tokio::select! {
            polled = name.poll(&follower.client) => polled?,
            () = &mut output => continue,
        };
        let service = polled.ok_or_else(|| Failure::new(NOT_FOUND, format!("service {name} was removed")))?;
        let service = view::Service::new(&service);
        if service.generation != generation {
            let message = format!("generation {} of {name} has replaced this deployment", service.generation);
            return Err(Failure::new(CONFLICT, message));
        }
        // While the service is UPDATING, the caller's next request could still reach an earlier generation.
        let is_rolled_out = service.has_worked && service.state != "UPDATING";
        let failure = service.failure.as_ref().filter(|_| !is_rolled_out);
        let live = service.instances.iter().find(|instance| instance.generation == generation);
        // An instance can end, or be replaced, between two polls.
        let job = failure.and_then(|failure| failure.job).or(live.map(|instance| instance.job));
        if let Some(job) = job.filter(|job| shown.replace(*job) != Some(*job)) {
            output.set(show(job).fuse());
        }
        if is_rolled_out {
            let _ = timeout(READY_OUTPUT_TIMEOUT, &mut output).await;
            eprintln!("Generation {generation} is ready.");
            return Ok(service);
        }
        if let Some(failure) = failure {
            if !output.is_terminated() {
                let _ = timeout(OUTPUT_TIMEOUT, &mut output).await;
            }
            let what = if service.has_worked { "has not replaced all earlier instances" } else { "did not start" };
            let message = format!("generation {generation} {what}: {}", failure.message);
            return Err(
                Failure::new(FAILURE, message).advise(way_back(&service).unwrap_or(format!("see ares why {name}")))
            );
        }
        if service.has_worked && !has_reported_rollout {
            has_reported_rollout = true;
            eprintln!("An instance is ready. Waiting until no earlier one takes requests; see ares why {name}.");
        }
    }
}

/// While it lives, the job's output goes to stderr, which leaves stdout to the URL or the JSON.
struct StdoutToStderr(OwnedFd);

impl StdoutToStderr {
    fn begin() -> io::Result<Self> {
        let stdout = rustix::io::dup(io::stdout())?;
        rustix::stdio::dup2_stdout(io::stderr())?;
        Ok(Self(stdout))
    }
}

impl Drop for StdoutToStderr {
    fn drop(&mut self) {
        let _ = io::stdout().flush();
        let _ = rustix::stdio::dup2_stdout(&self.0);
    }
}
