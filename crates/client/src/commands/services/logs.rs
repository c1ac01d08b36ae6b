//! `ares logs SERVICE`: the output of a service's instances.

use std::collections::BTreeSet;
use std::process::ExitCode;

use api_model::view;
use futures::stream::{FuturesUnordered, StreamExt};
use proto::v1;

use super::status::failed_instance;
use crate::agents::logs::{has_not_started, stream_job};
use crate::agents::output_files::{PrintedOffsets, unread};
use crate::agents::source::OutputSelector;
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_ALLOWED, NOT_FOUND, Outcome, USAGE};
use crate::selectors::{JobRef, ServiceName};

/// The live instances and an unresolved failure, or else the last instance.
fn instances(service: &v1::Service) -> BTreeSet<u64> {
    let service = view::Service::new(service);
    let live = service.instances.iter().map(|instance| instance.job);
    live.chain(failed_instance(&service)).chain(service.last_job.filter(|_| service.instances.is_empty())).collect()
}

/// Lines are prefixed with their job if there can be several. An unreadable instance does not hide the others.
pub(crate) async fn print(follower: &Follower, name: &ServiceName, which: OutputSelector) -> Outcome {
    let jobs = instances(&name.fetch(&follower.client, false).await?);
    let (printed, is_prefixed) = (&PrintedOffsets::default(), which.follow || jobs.len() > 1);
    let stream = |job: u64| {
        let task = is_prefixed.then(|| JobRef::from_id(job));
        stream_job(follower, job, OutputSelector { task, ..which }, Some(printed))
    };
    if which.follow {
        return follow(follower, name, jobs, stream).await;
    }
    let (mut code, mut has_output) = (None, false);
    for job in jobs {
        match stream(job).await {
            Ok(()) => has_output = true,
            Err(failure) if has_not_started(&failure) => {}
            Err(failure) => code = code.or(Some(failure.report())),
        }
    }
    code.or_else(|| unread(printed)).or(has_output.then_some(ExitCode::SUCCESS)).ok_or_else(|| {
        Failure::new(NOT_FOUND, format!("service {name} has no output: no instance has started"))
            .advise(format!("wait for output with ares logs -f {name}, or see ares why {name}"))
    })
}

/// Streams these jobs and all later instances, until the service is removed and they have ended.
async fn follow<F: Future<Output = Result<(), Failure>>>(
    follower: &Follower,
    name: &ServiceName,
    mut seen: BTreeSet<u64>,
    stream: impl Fn(u64) -> F,
) -> Outcome {
    let mut streams: FuturesUnordered<F> = seen.iter().copied().map(&stream).collect();
    let mut exists = true;
    loop {
        tokio::select! {
            service = name.poll(&follower.client), if exists => match service? {
                Some(service) => streams.extend(instances(&service).into_iter().filter(|job| seen.insert(*job)).map(&stream)),
                None => exists = false,
            },
            Some(result) = streams.next() => match result {
                Ok(()) => {}
                // Every other instance would fail alike.
                Err(failure @ Failure { code: NOT_ALLOWED | USAGE, .. }) => return Err(failure),
                Err(failure) => _ = failure.report(),
            },
            else => return Ok(ExitCode::SUCCESS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_instance_is_shown_until_the_service_recovers() {
        let shown = |state: &str, live: &[u64], failed: u64| {
            Vec::from_iter(instances(&v1::Service {
                state: state.to_owned(),
                instances: live.iter().map(|job| v1::ServiceInstance { job_id: *job, ..Default::default() }).collect(),
                failure: Some(v1::ServiceFailure { job_id: failed, ..Default::default() }),
                last_job_id: 9,
                ..Default::default()
            }))
        };
        assert_eq!(shown("IDLE", &[], 8), [9]);
        assert_eq!(shown("UPDATING", &[3], 9), [3, 9]);
        assert_eq!(shown("PENDING", &[9], 8), [8, 9]);
        assert_eq!(shown("READY", &[3, 9], 8), [3, 9]);
    }
}
