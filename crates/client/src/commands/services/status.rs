//! `ares service list` and `show`, and the instance that explains a service's state.

use api_model::view::{self, spelled};
use proto::{Client, v1};

use crate::exit::Failure;
use crate::messages::resources::describe_shape;
use crate::messages::why::row;
use crate::output::humanize::{moment, quoted};
use crate::output::{self, Format, Row};
use crate::selectors::ServiceName;

pub(crate) fn summary(service: &view::Service) -> String {
    format!("Service {} is {}: {}.", service.name, service.state, service.reason)
}

/// The instance that failed last, unless the service has recovered.
pub(super) fn failed_instance(service: &view::Service) -> Option<u64> {
    let failed = service.failure.as_ref()?.job;
    let has_recovered = service.state == "READY" || service.state == "IDLE" && service.last_job != failed;
    failed.filter(|_| !has_recovered)
}

/// The hint for a deployment that has failed before it replaced its predecessor.
pub(crate) fn way_back(service: &view::Service) -> Option<String> {
    let has_failed = service.deployment_failed || service.state == "UPDATING" && failed_instance(service).is_some();
    if let Some(earlier) = service.previous_generation.filter(|_| has_failed) {
        return Some(format!("run ares service rollback {} to return to generation {earlier}", service.name));
    }
    failed_instance(service).filter(|_| service.generation > 1 && ["FAILED", "UPDATING"].contains(&&*service.state))?;
    let name = &service.name;
    Some(format!(
        "repeat the earlier ares service deploy {name}; ares queue --all --name {name} lists the earlier instances, and \
         ares show JOB their commands"
    ))
}

/// The instance that keeps the service from being ready.
pub(crate) fn blocking_instance(service: &view::Service) -> Option<u64> {
    let unready = service.instances.iter().rfind(|it| matches!(it.state.as_str(), "STARTING" | "UNREADY"));
    service.waiting_job.or(unready.map(|instance| instance.job)).or(failed_instance(service))
}

fn range(service: &view::Service) -> String {
    format!("{}..{}", service.min_instances, service.max_instances)
}

pub(super) async fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let reply = client.list_services(v1::ListServicesRequest::default()).await?;
    let has_failures = reply.services.iter().any(|service| service.deployment_failed);
    let rows = reply.services.iter().map(view::Service::new).map(|service| {
        let ready = format!("{}/{}", service.ready_instances, service.instances.len());
        let (json, range) = (view::to_json(&service), range(&service));
        let view::Service { name, user, state, url, generation, deployment_failed, .. } = service;
        let mut cells = vec![name.clone(), user, state, ready, range, url.unwrap_or_default()];
        let note = if deployment_failed { format!("generation {generation} failed") } else { String::new() };
        cells.extend(has_failures.then_some(note));
        Row { cells, name, json }
    });
    let mut header = vec!["SERVICE", "USER", "STATE", "READY", "RANGE", "URL"];
    header.extend(has_failures.then_some("NOTE"));
    output::rows(format, &header, rows.collect());
    Ok(())
}

pub(super) async fn show(client: &Client, name: &ServiceName, format: Format) -> Result<(), Failure> {
    let message = name.fetch(client, false).await?;
    let service = view::Service::new(&message);
    match format {
        Format::Json | Format::Jsonl => output::json(&view::to_json(service)),
        Format::Name => output::data_line(name),
        Format::Table => {
            println!("{}", summary(&service));
            if let Some(job_id) = service.waiting_job
                && let Ok(job) = client.get_job(v1::GetJobRequest::of(job_id)).await
                && !job.reason.is_empty()
            {
                println!("{}", row("Waiting", &format!("job {job_id}: {}", job.reason)));
            }
            print_details(message, &service);
        }
    }
    Ok(())
}

fn print_details(message: v1::Service, service: &view::Service) {
    let view::Service { user, tenant, generation, concurrency, .. } = service;
    let job = message.spec.and_then(|spec| spec.job).unwrap_or_default();
    let (idle_after, keep_warm) = (spelled(service.idle_after_ms), spelled(service.keep_warm_ms));
    let fields = [
        ("URL", service.url.clone()),
        ("User", Some(format!("{user}, tenant {tenant}"))),
        ("Open to", service.allow_tenant.as_ref().map(|tenant| format!("users of tenant {tenant}"))),
        ("Generation", Some(format!("{generation}, deployed {}", moment(message.deployed_unix_ms)))),
        ("Previous", service.previous_generation.map(|earlier| format!("generation {earlier}, for a rollback"))),
        ("Command", job.body.as_ref().map(|body| quoted(&body.argv))),
        ("Probe", job.body.map(|body| body.ready)),
        ("Resources", job.shape.as_ref().map(describe_shape)),
        ("Instances", Some(format!("{}, with a target concurrency of {concurrency}", range(service)))),
        ("When idle", Some(format!("yields to waiting jobs after {idle_after}, stops after {keep_warm}"))),
        ("Failure", message.failure.map(|failure| format!("{}: {}", moment(failure.unix_ms), failure.message))),
    ];
    for (name, value) in fields {
        value.iter().for_each(|value| println!("{}", row(name, value)));
    }
    if !message.instances.is_empty() {
        let cells = |it: v1::ServiceInstance| vec![it.job_id.to_string(), it.generation.to_string(), it.state, it.node];
        let table = output::lines(&["JOB", "GENERATION", "STATE", "NODE"], message.instances.into_iter().map(cells));
        println!();
        table.iter().for_each(|line| println!("{line}"));
    }
}
