//! `ares service deploy`: prints the URL on stdout, and everything else on stderr.

use api_model::view;
use proto::error::detailed;
use proto::{Client, v1};

use crate::commands::jobs::submit::warn;
use crate::connect::user;
use crate::exit::Failure;
use crate::job::submission::{adapt_to_level, explain_refusal};
use crate::lint;
use crate::messages::pending_reason::plain;
use crate::output::{self, Format};
use crate::submit::args::DeployArgs;
use crate::values::with_unit_ms;

pub(super) async fn run(client: &Client, args: DeployArgs, format: Format) -> Result<(), Failure> {
    let DeployArgs { service: name, mut options, job } = args;
    options.idle_after.parse(|text| with_unit_ms("--idle-after", text))?;
    options.keep_warm.parse(|text| with_unit_ms("--keep-warm", text))?;
    let mut template = job.cluster_spec(0)?;
    if template.body.as_ref().is_none_or(|body| body.ready.is_empty()) {
        return Err(Failure::usage("a service needs --ready")
            .advise("name a path that responds once the server can take requests, such as --ready /health"));
    }
    warn(&template)?;
    super::check_level(client).await?;
    job.resolve_with_cluster(client, &mut template).await?;
    adapt_to_level(client, &mut template).await?;
    let hint = lint::local_program_hint(client, &template).await;
    for warning in [job.export_warning(&template), job.mail_warning(), hint].into_iter().flatten() {
        eprintln!("{warning}");
    }

    let spec = Some(options.into_spec(name.to_string(), template));
    let request = v1::DeployServiceRequest { request_id: proto::request_id(), user: user(), spec };
    let reply = detailed(client.deploy_service(request)).await.map_err(explain_refusal)?;
    let service = view::Service::new(&reply.service.unwrap_or_default());
    if let Some(tenant) = &service.allow_tenant
        && let Ok(listed) = client.list_tenants(v1::ListTenantsRequest::default()).await
        && is_open_to_all(&listed.tenants, tenant)
    {
        eprintln!("Warning: tenant {tenant} has no member list, so every user can call the service.");
    }
    match format {
        Format::Json | Format::Jsonl => output::json(&view::to_json(service)),
        Format::Name => println!("{name}"),
        Format::Table => {
            eprintln!("Deployed generation {}. {}", service.generation, super::status::summary(&service));
            match &service.url {
                Some(url) => println!("{url}"),
                None => {
                    eprintln!("The replica has no --service-listen address. Connect with ares forward {name} 8000.")
                }
            }
        }
    }
    if !reply.infeasible.is_empty() {
        eprintln!("Warning: no instance can start: {}.", plain(&reply.infeasible));
    }
    Ok(())
}

/// A member list also closes the tenant's descendants.
fn is_open_to_all(tenants: &[v1::Tenant], name: &str) -> bool {
    let tenant = tenants.iter().find(|tenant| tenant.name == name);
    tenant.is_none_or(|tenant| tenant.members.is_empty() && is_open_to_all(tenants, &tenant.parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_is_open_unless_it_or_an_ancestor_lists_members() {
        let tenants = [
            v1::Tenant { name: "default".into(), ..Default::default() },
            v1::Tenant { name: "lab".into(), members: vec!["ann".into()], ..Default::default() },
            v1::Tenant { name: "vision".into(), parent: "lab".into(), ..Default::default() },
        ];
        assert_eq!(["default", "lab", "vision"].map(|name| is_open_to_all(&tenants, name)), [true, false, false]);
    }
}
