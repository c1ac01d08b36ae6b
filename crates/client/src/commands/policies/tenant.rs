//! `ares tenant`: tenants with their shares and limits.

use std::collections::HashMap;
use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::json;
use vocabulary::text::memory;

use super::exceeding_jobs;
use super::idle_policy;
use super::settings::SettingArgs;
use super::warnings::with_warnings;
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format, Row};
use crate::values;

pub const NO_DIRECT_MEMBERS: &str =
    "members now admits users to this tenant alone: list its direct members there, and the others in its subtenants";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares tenant create vision --weight 2 --guarantee h100:8
  ares tenant set vision --limit-gpus 32
  ares tenant list")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a tenant
    Create(Set),
    /// Change the given settings of a tenant, keeping the others
    Set(Set),
    /// Show the details of a tenant
    Show {
        /// Tenant name
        tenant: String,
    },
    /// List tenants as a tree, with their usage and limits
    List,
    /// Remove a tenant that has no jobs or subtenants
    Remove {
        /// Tenant name
        tenant: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Set {
    /// Tenant name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    tenant: String,
    #[command(flatten)]
    settings: SettingArgs<v1::SetTenantRequest>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create(set) => change(set, true, &global),
        Verb::Set(set) => change(set, false, &global),
        Verb::Show { tenant } => show(&tenant, &global),
        Verb::List => list(&global),
        Verb::Remove { tenant } => {
            let request = v1::RemoveTenantRequest { request_id: proto::request_id(), name: tenant.clone() };
            runtime()?.block_on(client(&global)?.remove_tenant(request))?;
            done(&global, &tenant, "is deleted")
        }
    }
}

fn done(global: &Global, name: &str, what: &str) -> Outcome {
    eprintln!("Tenant {name} {what}.");
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "tenant": name })),
        Format::Name => output::data_line(name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn change(set: Set, create: bool, global: &Global) -> Outcome {
    let name = set.tenant.clone();
    let request = request(set, create)?;
    let empty =
        v1::SetTenantRequest { request_id: request.request_id.clone(), name: name.clone(), ..Default::default() };
    let done_what = match (create, request == empty) {
        (true, _) => "is created",
        (false, true) => "is unchanged; see ares help tenant set for the options",
        (false, false) => "is changed",
    };
    let client = client(global)?;
    let lists = [&request.owners, &request.members, &request.default_for];
    let has_people = lists.iter().any(|list| list.is_some());
    let whose = runtime()?.block_on(async {
        require_level_of(&client, &request).await?;
        let reply = with_warnings(&client, async { client.set_tenant(request).await.map_err(by_options) }).await?;
        exceeding_jobs::warn(&reply.exceeding);
        if !has_people {
            return Ok::<_, Failure>(None);
        }
        let all = client.list_tenants(v1::ListTenantsRequest { read: read_mode(false) }).await?;
        Ok(all.tenants.iter().find(|tenant| tenant.name == name).map(|tenant| whose(tenant, &all)))
    })?;
    done(global, &name, &format!("{done_what}{}", whose.unwrap_or_default()))
}

/// The users that the tenant lists now.
fn whose(tenant: &v1::Tenant, all: &v1::ListTenantsReply) -> String {
    let owners = people(&tenant.owners, "none");
    let members = describe_members(tenant, all);
    let default_for = match tenant.default_for.as_slice() {
        [] => String::new(),
        users => format!("; default for: {}", users.join(", ")),
    };
    format!(" (owners: {owners}; members: {members}{default_for})")
}

fn describe_members(tenant: &v1::Tenant, all: &v1::ListTenantsReply) -> String {
    people(&tenant.members, if all.closed_by_default { "none" } else { "all users" })
}

fn people(names: &[String], none: &str) -> String {
    if names.is_empty() { none.to_owned() } else { names.join(", ") }
}

pub(crate) fn request(set: Set, create: bool) -> Result<v1::SetTenantRequest, Failure> {
    Ok(v1::SetTenantRequest { request_id: proto::request_id(), name: set.tenant, create, ..set.settings.to_request()? })
}

/// Whether an empty access list admits nobody in this cluster.
pub(super) async fn is_closed_by_default(client: &proto::Client) -> Result<bool, proto::Error> {
    Ok(client.list_tenants(v1::ListTenantsRequest { read: read_mode(false) }).await?.closed_by_default)
}

pub(crate) fn tenants(global: &Global) -> Result<v1::ListTenantsReply, Failure> {
    Ok(runtime()?.block_on(client(global)?.list_tenants(v1::ListTenantsRequest { read: read_mode(false) }))?)
}

fn list(global: &Global) -> Outcome {
    let heads = ["TENANT", "WEIGHT", "GUARANTEED", "USES", "LIMIT", "RUN", "WAIT"];
    let all = tenants(global)?;
    let rows = all.tenants.iter().map(|tenant| Row {
        name: tenant.name.clone(),
        cells: vec![
            indented(tenant),
            tenant.weight.to_string(),
            by_type(&tenant.guaranteed),
            uses(tenant),
            limits(tenant),
            tenant.running_jobs.to_string(),
            tenant.live_jobs.saturating_sub(tenant.running_jobs).to_string(),
        ],
        json: view::to_json(view::Tenant::new(tenant)),
    });
    output::rows(global.output, &heads, rows.collect());
    Ok(ExitCode::SUCCESS)
}

fn show(name: &str, global: &Global) -> Outcome {
    let all = tenants(global)?;
    let Some(tenant) = all.tenants.iter().find(|tenant| tenant.name == name) else {
        return Err(Failure::new(NOT_FOUND, format!("there is no tenant {name:?}")).advise("see ares tenant list"));
    };
    match global.output {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Tenant::new(tenant))),
        Format::Name => output::data_line(name),
        Format::Table => {
            let limit_of = |ms: u64| if ms == 0 { "none".to_owned() } else { age(ms) };
            let limit = format!("{}, at most {}", limit_of(tenant.default_limit_ms), limit_of(tenant.max_limit_ms));
            let most = |jobs: Option<u64>| jobs.map_or("no limit".to_owned(), |jobs| jobs.to_string());
            let view::Tenant { max_pending, max_pending_per_user, .. } = view::Tenant::new(tenant);
            let pending = format!("{}; {} per user", most(max_pending), most(max_pending_per_user));
            let class = match tenant.default_priority_class.as_str() {
                "" => "inherited from its parent or ares policy",
                class => class,
            };
            let parent = if tenant.parent.is_empty() { "none" } else { &tenant.parent };
            for (head, text) in [
                ("Tenant", tenant.name.as_str()),
                ("Parent", parent),
                ("Weight", &tenant.weight.to_string()),
                ("Guaranteed", &by_type(&tenant.guaranteed)),
                ("Uses", &uses(tenant)),
                ("Limit", &limits(tenant)),
                ("Budget", &tenant.budget.as_ref().map_or("none".to_owned(), budget)),
                ("May borrow", if tenant.may_borrow { "yes" } else { "no" }),
                ("Time limit", &limit),
                ("May wait", &pending),
                ("Priority", class),
                ("Promised", &promised(tenant)),
                ("Idle GPUs", &idle_policy::describe(tenant.idle.as_ref())),
                ("Owners", &people(&tenant.owners, "none")),
                ("Members", &describe_members(tenant, &all)),
                ("Sharing", if tenant.members_read { "members read each other's jobs" } else { "off" }),
                ("Default of", &people(&tenant.default_for, "no user")),
                ("Used", &hours(tenant.usage_gpu_ms)),
                ("Owed", &owed(tenant)),
            ] {
                println!("{head:<10} {text}");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn budget(budget: &v1::Budget) -> String {
    let left = hours(budget.balance_gpu_ms.try_into().unwrap_or(0));
    format!("{} GPU hours per month; {left} left for {}", hours(budget.budget_gpu_ms), budget.month)
}

fn promised(tenant: &v1::Tenant) -> String {
    match tenant.start_within_ms {
        0 => "nothing".to_owned(),
        ms => {
            format!("{} of its jobs start within {}", values::percent(tenant.start_share_ppm), view::spelled(ms))
        }
    }
}

pub(crate) fn age(ms: u64) -> String {
    output::age(i64::try_from(ms).unwrap_or(i64::MAX))
}

pub(crate) fn indented(tenant: &v1::Tenant) -> String {
    format!("{}{}", "  ".repeat(tenant.depth as usize), tenant.name)
}

/// `4 a100, 8 h100`.
fn by_type(counts: &HashMap<String, impl std::fmt::Display>) -> String {
    let mut pairs: Vec<_> = counts.iter().collect();
    pairs.sort_by_key(|(slug, _)| *slug);
    let texts: Vec<String> = pairs.iter().map(|(slug, count)| format!("{count} {slug}")).collect();
    if texts.is_empty() { "-".to_owned() } else { texts.join(", ") }
}

pub(crate) fn uses(tenant: &v1::Tenant) -> String {
    match (tenant.used_gpus.is_empty(), tenant.used_cores) {
        (true, 0) => "-".to_owned(),
        (true, cores) => format!("{cores} cores"),
        (false, _) => by_type(
            &tenant.used_gpu_milli.iter().map(|(slug, milli)| (slug.clone(), view::format_gpus(*milli))).collect(),
        ),
    }
}

fn limits(tenant: &v1::Tenant) -> String {
    let gpus = tenant.limit_gpus.map(|count| format!("{count} GPUs"));
    let types = (!tenant.limit_by_type.is_empty()).then(|| by_type(&tenant.limit_by_type));
    let cores = tenant.limit_cores.map(|count| format!("{count} cores"));
    let mem = tenant.limit_mem_mib.map(memory);
    let user_gpus = tenant.limit_gpus_per_user.map(|count| format!("{} per user", counted(count, "GPU")));
    let user_jobs = tenant.limit_jobs_per_user.map(|count| format!("{} per user", counted(count, "job")));
    let texts: Vec<String> = [gpus, types, cores, mem, user_gpus, user_jobs].into_iter().flatten().collect();
    if texts.is_empty() { "-".to_owned() } else { texts.join(", ") }
}

pub(crate) fn hours(gpu_ms: u64) -> String {
    format!("{:.2}", gpu_ms as f64 / 3_600_000.0)
}

pub(crate) fn owed(tenant: &v1::Tenant) -> String {
    format!("{:+.2}", tenant.owed_gpu_ms as f64 / 3_600_000.0)
}
