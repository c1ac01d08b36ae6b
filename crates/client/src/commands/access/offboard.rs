//! `ares people remove`: takes away a user's role, tokens, services, jobs and places in tenants.
//! It can be repeated after an interruption.

use std::collections::BTreeSet;

use job_runtime::accounts;
use proto::{Client, reason, v1};
use serde_json::json;

use crate::connect::{client, runtime, shown_user};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format};
use crate::selectors::{BULK_PAGE_SIZE, bulk, each_page};

pub(crate) const NO_ROLE: &str = "none";

pub(super) fn remove(global: &Global, name: &str) -> Outcome {
    // These stand for the default role and for login nodes.
    if ["", "*"].contains(&name) {
        return Err(Failure::usage(format!("{name:?} is not a username")));
    }
    let client = &client(global)?;
    runtime()?.block_on(async {
        if shown_user(client).await? == name {
            return Err(Failure::usage("you cannot remove yourself".to_owned()).advise("ask another admin"));
        }
        let people = client.list_people(v1::ListPeopleRequest::default()).await?.people;
        let had_role = people.iter().any(|person| person.name == name && person.role != NO_ROLE);
        // First, so that the user can add no more tokens or jobs.
        let role = NO_ROLE.to_owned();
        client
            .set_person(v1::SetPersonRequest { request_id: proto::request_id(), name: name.to_owned(), role })
            .await?;
        let tokens = revoke_tokens(client, name).await?;
        let services = remove_services(client, name).await?;
        let cancel = |job_id| async move {
            let request = v1::CancelJobRequest {
                request_id: proto::request_id(),
                job_id,
                user: String::new(),
                ..Default::default()
            };
            client.cancel_job(request).await.map(|_| job_id).map_err(Failure::from)
        };
        let (mut jobs, code) = bulk::change(active_jobs(client, name).await?, cancel).await;
        jobs.sort_unstable();
        let tenants = leave_tenants(client, name).await?;
        eprintln!(
            "Removed the role of {name}, revoked {}, removed {} and cancelled {}. Their shells end within a minute.",
            counted(tokens.len() as u32, "token"),
            counted(services.len() as u32, "service"),
            counted(jobs.len() as u32, "job")
        );
        if !tenants.is_empty() {
            eprintln!("Removed {name} from the lists of {}. Update your site file too.", tenants.join(", "));
        }
        let had_anything =
            had_role || !tenants.is_empty() || !tokens.is_empty() || !services.is_empty() || !jobs.is_empty();
        // The name is blocked all the same, since it may be an account on other hosts that has not used the cluster yet.
        if !had_anything && !is_known(client, name).await? {
            eprintln!(
                "WARNING: {name} is unknown: it had no role, token, service, tenant or job, and has no account on this \
                 machine. Check the spelling: if it is wrong, the user still has access."
            );
        }
        match global.output {
            Format::Json | Format::Jsonl => {
                output::json(&json!({
                    "name": name, "role": NO_ROLE, "revoked": tokens, "removed_services": services, "cancelled": jobs,
                    "left_tenants": tenants,
                }));
            }
            Format::Name => output::data_line(name),
            Format::Table => {}
        }
        Ok(code)
    })
}

/// Takes the user off every list of every tenant, so that a later holder of the name inherits nothing. Returns the
/// tenants that listed them.
async fn leave_tenants(client: &Client, user: &str) -> Result<Vec<String>, proto::Error> {
    let mut left = Vec::new();
    let all = client.list_tenants(v1::ListTenantsRequest::default()).await?;
    for tenant in all.tenants {
        // Below the latest feature level, a tenant without members admits everyone.
        let would_open = !all.closed_by_default && tenant.members == [user];
        let removal = |list: &[String]| {
            list.iter().any(|name| name == user).then(|| v1::Names { names: vec![format!("-{user}")] })
        };
        let request = v1::SetTenantRequest {
            request_id: proto::request_id(),
            name: tenant.name.clone(),
            owners: removal(&tenant.owners),
            members: if would_open { None } else { removal(&tenant.members) },
            default_for: removal(&tenant.default_for),
            ..Default::default()
        };
        if request.owners.is_none() && request.members.is_none() && request.default_for.is_none() {
            continue;
        }
        client.set_tenant(request).await?;
        left.push(tenant.name);
    }
    Ok(left)
}

/// Whether the name has a local account, or a job in the history.
async fn is_known(client: &Client, user: &str) -> Result<bool, proto::Error> {
    if accounts::exists(user).unwrap_or(false) {
        return Ok(true);
    }
    let filter = Some(v1::JobFilter { users: vec![user.to_owned()], ..Default::default() });
    let mut has_job = false;
    each_page(client, v1::ListJobsRequest { filter, ended: true, brief: true, ..Default::default() }, |page| {
        has_job = page.iter().any(|job| job.user == user);
        !has_job
    })
    .await?;
    Ok(has_job)
}

async fn revoke_tokens(client: &Client, user: &str) -> Result<Vec<String>, proto::Error> {
    let tokens = client.list_tokens(v1::ListTokensRequest::default()).await?.tokens;
    let names: Vec<String> = tokens.into_iter().filter(|token| token.user == user).map(|token| token.name).collect();
    for name in &names {
        match client.revoke_token(v1::RevokeTokenRequest { request_id: proto::request_id(), name: name.clone() }).await
        {
            Err(error) if error.reason() != reason::NOT_FOUND.name => return Err(error),
            _ => {}
        }
    }
    Ok(names)
}

/// Otherwise they and their tokens would work again once the name has a role.
async fn remove_services(client: &Client, user: &str) -> Result<Vec<String>, Failure> {
    let services = client.list_services(v1::ListServicesRequest::default()).await?.services;
    let own = services.into_iter().filter(|service| service.user == user);
    let names: Vec<String> = own.filter_map(|service| Some(service.spec?.name)).collect();
    for name in &names {
        let request =
            v1::RemoveServiceRequest { request_id: proto::request_id(), user: String::new(), name: name.clone() };
        match client.remove_service(request).await {
            Err(error) if error.reason() != reason::NOT_FOUND.name => return Err(error.into()),
            _ => {}
        }
    }
    Ok(names)
}

/// The user's pending and running jobs. An array stands for its tasks.
pub(super) async fn active_jobs(client: &Client, user: &str) -> Result<Vec<u64>, proto::Error> {
    let filter = Some(v1::JobFilter { users: vec![user.to_owned()], ..Default::default() });
    let mut ids = BTreeSet::new();
    each_page(client, v1::ListJobsRequest { filter, limit: BULK_PAGE_SIZE, ..Default::default() }, |page| {
        // The filter expands wildcards.
        let own = page.iter().filter(|job| job.user == user && job.result.is_none());
        ids.extend(own.map(|job| if job.array_job_id == 0 { job.id } else { job.array_job_id }));
        true
    })
    .await?;
    Ok(ids.into_iter().collect())
}
