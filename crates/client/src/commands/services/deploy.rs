//! `ares service deploy`: prints the URL on stdout, and everything else on stderr.

use api_model::view;
use proto::v1;

use super::wait;
use crate::connect::follow::Follower;
use crate::connect::user;
use crate::exit::Failure;
use crate::global::Global;
use crate::job::notices::Accepted;
use crate::job::submission::{add_umask_and_trace, explain_refusal};
use crate::job::{checks, pins};
use crate::job_sources::args::DeployArgs;
use crate::messages::accepted::print_warning;
use crate::output::{self, Format};
use crate::values::with_unit_ms;

pub(super) async fn run(follower: &Follower, args: DeployArgs, global: &Global) -> Result<(), Failure> {
    let format = global.output;
    let (client, DeployArgs { service: name, wait, mut options, mut job }) = (&follower.client, args);
    options.idle_after.parse(|text| with_unit_ms("--idle-after", text))?;
    options.keep_warm.parse(|text| with_unit_ms("--keep-warm", text))?;
    let mut template = job.cluster_spec(0, global)?;
    if template.body.as_ref().is_none_or(|body| body.ready.is_empty()) {
        return Err(Failure::usage("a service needs --ready")
            .advise("name a path that responds once the server can take requests, such as --ready /health"));
    }
    checks::complete(&job, &mut template)?;
    job.resolve_with_cluster(client, &mut template).await?;
    add_umask_and_trace(&mut template);
    let request_id = proto::request_id();
    pins::capture(client, &mut template, &request_id).await?;

    let spec = Some(options.into_spec(name.to_string(), template.clone()));
    let request = v1::DeployServiceRequest { request_id, user: user(), spec, starts_now: wait };
    let reply = client.deploy_service(request).await.map_err(explain_refusal)?;
    let mut service = view::Service::new(&reply.service.unwrap_or_default());
    let accepted =
        Accepted { job: &job, spec: &template, name: format!("service {name}"), sends_mail: reply.sends_mail };
    if format == Format::Table {
        eprintln!("Deployed generation {}. {}", service.generation, super::status::summary(&service));
        // Instances start at any later time.
        accepted.print_summary(true, true);
    }
    print_warning("WARNING", &reply.warning);
    accepted.print_warnings();
    if wait {
        service = wait::until_ready(follower, &name, service.generation).await?;
    }
    print(&service, format);
    Ok(())
}

pub(super) fn print(service: &view::Service, format: Format) {
    let name = &service.name;
    match (format, &service.url) {
        (Format::Json | Format::Jsonl, _) => output::json(&view::to_json(service)),
        (Format::Name, _) => output::data_line(name),
        (Format::Table, Some(url)) => println!("{url}"),
        (Format::Table, None) => {
            eprintln!("The replica has no --service-listen address. Connect with ares forward {name} 8000.");
        }
    }
}
