//! `ares tenant`: tenants with their shares and limits.

use std::collections::HashMap;
use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::json;
use vocabulary::text::memory;

use super::exceeding_jobs;
use super::idle_policy::{self, IdleArgs};
use super::warnings::with_warnings;
use crate::connect::calls::read_mode;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format, Row};
use crate::values::{self, listed, share_ppm, size_mib, with_unit_ms};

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
    /// Parent tenant; "" for a top-level tenant
    #[arg(long, value_name = "TENANT")]
    parent: Option<String>,
    /// Fair-share weight, relative to tenants with the same parent [default: 1]
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// GPUs guaranteed to the tenant, by type, such as h100:8,a100:4; "" for none
    #[arg(long, value_name = "TYPE:N")]
    guarantee: Option<String>,
    /// Maximum GPUs in use, by type; "" for no limit
    #[arg(long, value_name = "TYPE:N")]
    limit_types: Option<String>,
    /// Maximum GPUs in use across all types, or `none`
    #[arg(long, value_name = "N")]
    limit_gpus: Option<String>,
    /// Maximum CPU cores in use, or `none`
    #[arg(long, value_name = "N")]
    limit_cores: Option<String>,
    /// Maximum memory in use, such as 4TiB, or `none`
    #[arg(long, value_name = "SIZE")]
    limit_mem: Option<String>,
    /// Maximum GPUs that each user holds in the tenant and its subtenants, or `none`
    #[arg(long, value_name = "N")]
    limit_gpus_per_user: Option<String>,
    /// Maximum running jobs of each user in the tenant and its subtenants, or `none`
    #[arg(long, value_name = "N")]
    limit_jobs_per_user: Option<String>,
    /// GPU hours that the tenant and its subtenants can use per calendar month (UTC), or `none`. GPU jobs then need a
    /// time limit that fits the balance
    #[arg(long, value_name = "GPU_HOURS")]
    budget: Option<String>,
    /// Allow the tenant to exceed its guarantee while no other tenant needs the GPUs [default: true]
    #[arg(long, value_name = "true|false")]
    may_borrow: Option<bool>,
    /// Time limit for jobs that do not set one, or `none`
    #[arg(long, value_name = "TIME")]
    default_limit: Option<String>,
    /// Maximum time limit for jobs of the tenant and its subtenants, or `none`; also applied to jobs without a limit
    #[arg(long, value_name = "TIME")]
    max_limit: Option<String>,
    /// Maximum number of pending jobs in the tenant and its subtenants; 0 for no limit
    #[arg(long, value_name = "N")]
    max_pending: Option<u64>,
    /// Maximum number of pending jobs of each user in the tenant and its subtenants; 0 for no limit [default: 100000]
    #[arg(long, value_name = "N")]
    max_pending_per_user: Option<u64>,
    /// Priority class for jobs that do not set one; "" inherits it from the parent or from `ares policy`
    #[arg(long, value_name = "NAME")]
    default_priority_class: Option<String>,
    #[command(flatten)]
    idle: IdleArgs,
    /// Users who can manage the jobs of the tenant and its subtenants, in a secure cluster; +NAME adds one, -NAME
    /// removes one, "" clears the list
    #[arg(long, value_name = "NAMES", allow_hyphen_values = true)]
    owners: Option<String>,
    /// Users who can submit to this tenant, in a secure cluster; +NAME adds one, -NAME removes one, "*" admits all, and
    /// @unlisted those whom no tenant names [default: nobody]
    #[arg(long, value_name = "NAMES", allow_hyphen_values = true)]
    members: Option<String>,
    /// Let the listed members read each other's jobs, output and files, for jobs submitted from now on [default: false]
    #[arg(long, value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    members_read: Option<bool>,
    /// Users whose jobs belong to this tenant if they name none; +NAME adds one, -NAME removes one, "" clears the list
    #[arg(long, value_name = "NAMES", allow_hyphen_values = true)]
    default_for: Option<String>,
    /// Target wait time for the tenant's jobs: one of 10s 30s 1m 2m 5m 10m 15m 30m 1h 2h 4h 8h 12h 1d 2d 3d 7d, or
    /// `none`. `ares report waits` shows whether it is met
    #[arg(long, value_name = "TIME")]
    start_within: Option<String>,
    /// Percentage of jobs that should meet the --start-within target [default: 95]
    #[arg(long, value_name = "PERCENT")]
    start_share: Option<String>,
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
    let types = |option: &str, text: Option<String>| {
        text.map(|text| Ok::<_, Failure>(v1::TypeCounts { counts: counts(option, &text)? })).transpose()
    };
    let count =
        |option: &str, text: Option<String>| text.map(|text| bound(&text, |text| number(option, text))).transpose();
    let limit_mem = set.limit_mem.map(|text| bound(&text, |text| size_mib("--limit-mem", text))).transpose()?;
    let limit_ms = |option: &str, text: Option<&str>| match text {
        None => Ok::<_, Failure>(None),
        Some("none" | "0") => Ok(Some(0)),
        Some(text) => with_unit_ms(option, text).map(Some),
    };
    let default_limit_ms = limit_ms("--default-limit", set.default_limit.as_deref())?;
    let max_limit_ms = limit_ms("--max-limit", set.max_limit.as_deref())?;
    Ok(v1::SetTenantRequest {
        request_id: proto::request_id(),
        name: set.tenant,
        create,
        parent: set.parent,
        weight: set.weight,
        guaranteed: types("--guarantee", set.guarantee)?,
        limit_by_type: types("--limit-types", set.limit_types)?,
        limit_gpus: count("--limit-gpus", set.limit_gpus)?,
        limit_cores: count("--limit-cores", set.limit_cores)?,
        limit_gpus_per_user: count("--limit-gpus-per-user", set.limit_gpus_per_user)?,
        limit_jobs_per_user: count("--limit-jobs-per-user", set.limit_jobs_per_user)?,
        limit_mem_mib: limit_mem,
        budget_gpu_ms: set.budget.map(|text| bound(&text, budget_gpu_ms)).transpose()?,
        may_borrow: set.may_borrow,
        default_limit_ms,
        max_limit_ms,
        max_pending: set.max_pending,
        max_pending_per_user: set.max_pending_per_user,
        idle: set.idle.into_change()?,
        default_priority_class: set.default_priority_class,
        owners: set.owners.map(|names| v1::Names { names: listed(&names) }),
        members: set.members.map(|names| v1::Names { names: listed(&names) }),
        members_read: set.members_read,
        direct_members: None,
        default_for: set.default_for.map(|names| v1::Names { names: listed(&names) }),
        start_within_ms: limit_ms("--start-within", set.start_within.as_deref())?,
        start_share_ppm: set.start_share.map(|text| share_ppm("--start-share", &text)).transpose()?,
    })
}

/// `none` removes a limit.
fn bound(text: &str, read: impl Fn(&str) -> Result<u64, Failure>) -> Result<v1::Bound, Failure> {
    let value = if text == "none" { None } else { Some(read(text)?) };
    Ok(v1::Bound { value })
}

/// `5000`, `0.5`, `5000h`.
fn budget_gpu_ms(text: &str) -> Result<u64, Failure> {
    match text.strip_suffix('h').unwrap_or(text).parse::<f64>() {
        Ok(hours) if hours.is_finite() && hours >= 0.0 => Ok((hours * 3_600_000.0).round() as u64),
        _ => Err(Failure::usage(format!("invalid --budget {text:?}"))
            .advise("use a number of GPU hours, such as 5000, or none")),
    }
}

fn number(option: &str, text: &str) -> Result<u64, Failure> {
    text.parse()
        .map_err(|_| Failure::usage(format!("{option} {text:?} is not a number")).advise("use a number, or none"))
}

/// `h100:8,a100:4`.
fn counts(option: &str, text: &str) -> Result<HashMap<String, u32>, Failure> {
    let pairs = text.split(',').filter(|pair| !pair.is_empty());
    let one = |pair: &str| {
        let (slug, count) = pair.split_once(':')?;
        Some((slug.to_owned(), count.parse().ok()?)).filter(|_| !slug.is_empty())
    };
    pairs
        .map(|pair| {
            one(pair).ok_or_else(|| {
                Failure::usage(format!("{option} {pair:?} is not TYPE:COUNT")).advise("for example, h100:8,a100:4")
            })
        })
        .collect()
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
            let most = |jobs: u64| if jobs == 0 { "no limit".to_owned() } else { jobs.to_string() };
            let pending = format!("{}; {} per user", most(tenant.max_pending), most(tenant.max_pending_per_user));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_counts_by_type_are_parsed_and_formatted() {
        let read = counts("--guarantee", "h100:8,a100:4").map_err(|failure| failure.message);
        assert_eq!(read.as_ref().map(by_type), Ok("4 a100, 8 h100".to_owned()));
        assert!(counts("--guarantee", "").is_ok_and(|counts| counts.is_empty()));
        for text in ["h100", "h100:", ":4", "h100:x"] {
            assert!(counts("--guarantee", text).is_err(), "{text}");
        }
    }
}
