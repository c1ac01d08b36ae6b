//! `sacctmgr`: tenants as accounts, priority classes as QOS. It only shows them.

use std::process::ExitCode;

use client::connect::calls::read_mode;
use client::connect::{client, runtime, shown_user};
use client::global::Global;
use job_runtime::slurm_env::CLUSTER;
use proto::{Client, v1};

use super::common::COMMON;
use crate::error::SlurmError;
use crate::format::table::{Column, Table, column};
use crate::options::getopt::Arity::Nothing;
use crate::options::getopt::Support::{Idle, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::accounts::Accounts;
use crate::query::job_view::{NORMAL, or};

const OPTIONS: &[Opt] = &[
    opt("associations", 's', Nothing, Yes),
    opt("help", 'h', Nothing, Yes),
    opt("immediate", 'i', Nothing, Idle),
    opt("noheader", 'n', Nothing, Yes),
    opt("parsable", 'p', Nothing, Yes),
    opt("parsable2", 'P', Nothing, Yes),
    opt("quiet", 'Q', Nothing, Idle),
    opt("readonly", 'r', Nothing, Idle),
];

pub static PROGRAM: Program = Program {
    name: "sacctmgr",
    operands: " show account|association|cluster|qos|user [NAME=VALUE]... [format=COLUMNS]",
    about: "Shows tenants as accounts and priority classes as QOS; change them with ares tenant and ares priority.",
    options: &[OPTIONS, COMMON],
    aliases: &[],
    variables: &[],
    runs_a_command: false,
};

/// A row of any list.
#[derive(Clone, Debug, Default)]
struct Row {
    /// The account, QOS or cluster.
    name: String,
    parent: String,
    user: String,
    priority: i32,
    share: u32,
    host: String,
    budget_gpu_ms: Option<u64>,
    default_account: String,
    /// The limits of the whole account, as a TRES list.
    account_limits: String,
    /// The limits of each user, including those of the accounts above.
    gpus_per_user: Option<u32>,
    jobs_per_user: Option<u32>,
}

fn gpu_tres(count: Option<u32>) -> String {
    count.map(|count| format!("gres/gpu={count}")).unwrap_or_default()
}

fn number(count: Option<u32>) -> String {
    count.map(|count| count.to_string()).unwrap_or_default()
}

static COLUMNS: [Column<Row>; 24] = [
    column("Account", 10, |row| row.name.clone()),
    column("AdminLevel", 9, |_| "None".to_owned()),
    column("Cluster", 10, |_| CLUSTER.to_owned()),
    column("ControlHost", 15, |row| row.host.rsplit_once(':').map_or("", |(host, _)| host).to_owned()),
    column("ControlPort", 12, |row| row.host.rsplit_once(':').map_or("", |(_, port)| port).to_owned()),
    column("DefaultAccount", 10, |row| row.default_account.clone()),
    column("DefaultQOS", 9, |_| NORMAL.to_owned()),
    column("Description", 20, |row| row.name.clone()),
    column("Fairshare", 9, |row| row.share.to_string()),
    column("GrpTRES", 13, |row| row.account_limits.clone()),
    column("GrpTRESMins", 13, |row| row.budget_gpu_ms.map(super::sshare::gpu_minutes).unwrap_or_default()),
    column("MaxJobs", 7, |row| number(row.jobs_per_user)),
    column("MaxJobsPU", 9, |row| number(row.jobs_per_user)),
    column("MaxJobsPerUser", 9, |row| number(row.jobs_per_user)),
    column("MaxTRESPU", 13, |row| gpu_tres(row.gpus_per_user)),
    column("MaxTRESPerUser", 13, |row| gpu_tres(row.gpus_per_user)),
    column("Name", 10, |row| row.name.clone()),
    column("Organization", 20, |row| row.parent.clone()),
    column("ParentName", 10, |row| row.parent.clone()),
    column("Partition", 10, |_| String::new()),
    column("Priority", 10, |row| row.priority.to_string()),
    column("QOS", 20, |_| NORMAL.to_owned()),
    column("Share", 9, |row| row.share.to_string()),
    column("User", 10, |row| row.user.clone()),
];

/// The arguments after the entity to list.
struct Words<'a>(&'a [String]);

impl Words<'_> {
    fn format(&self) -> Option<&str> {
        self.0.iter().find_map(|word| word.split_once('=').filter(|(name, _)| begins(name, "format"))).map(|(_, it)| it)
    }

    /// The values of `user=ana,bob`. With `is_own`, bare words count too.
    fn names(&self, option: &str, is_own: bool) -> Vec<String> {
        let value = |word: &String| match word.split_once('=') {
            Some((name, value)) if name.trim_end_matches('s').eq_ignore_ascii_case(option) => Some(value.to_owned()),
            None if is_own && word != "where" => Some(word.clone()),
            _ => None,
        };
        let values = self.0.iter().filter_map(value).collect::<Vec<_>>().join(",");
        values.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }
}

fn begins(word: &str, name: &str) -> bool {
    !word.is_empty() && name.starts_with(&word.to_ascii_lowercase())
}

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let word = |at: usize| line.operands.get(at).map(String::as_str).unwrap_or_default();
    let (verb, entity) = (word(0), word(1));
    if !begins(verb, "show") && !begins(verb, "list") {
        let why = "sacctmgr is read-only; make changes with ares tenant, ares priority and ares people";
        return Err(SlurmError::new(format!("{verb:?} is not supported: {why}")));
    }
    let words = Words(line.operands.get(2..).unwrap_or_default());
    let is_long = line.has("associations") || words.format().is_some();
    let client = client(global)?;
    let (default, rows) = runtime()?.block_on(rows(&client, entity, &words, is_long))?;
    let table = Table::new(words.format().unwrap_or(default), &COLUMNS, &line)?;
    table.lines(&rows).iter().for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

/// The default columns of a list, and its rows. `is_long`: users have a row for each account.
async fn rows(
    client: &Client,
    entity: &str,
    words: &Words<'_>,
    is_long: bool,
) -> Result<(&'static str, Vec<Row>), SlurmError> {
    let chosen = |mut rows: Vec<Row>, names: Vec<String>| {
        rows.retain(|row| names.is_empty() || names.contains(&row.name));
        rows
    };
    Ok(match entity {
        _ if begins(entity, "accounts") => (
            "Account,Description,Organization",
            chosen(rows_of(&Accounts::load(client).await?), words.names("account", true)),
        ),
        _ if begins(entity, "qos") => ("Name,Priority", chosen(classes(client).await?, words.names("name", true))),
        _ if begins(entity, "clusters") => {
            let host = client.status(v1::StatusRequest {}).await?.leader_addr;
            ("Cluster,ControlHost,ControlPort", vec![Row { name: CLUSTER.to_owned(), host, ..Row::default() }])
        }
        _ if begins(entity, "associations") || begins(entity, "users") => {
            let is_of_users = begins(entity, "users");
            let accounts = Accounts::load(client).await?;
            let mut users = words.names("user", is_of_users);
            if users.is_empty() {
                users = accounts.named_users();
                let caller = shown_user(client).await?;
                if !users.contains(&caller) {
                    users.push(caller);
                }
            }
            let wanted = chosen(rows_of(&accounts), words.names("account", false));
            let rows_per_user = if is_of_users && !is_long { 1 } else { usize::MAX };
            let rows = users.iter().flat_map(|user| associations(&accounts, &wanted, user).take(rows_per_user));
            let default = match is_of_users {
                true if is_long => "User,DefaultAccount,AdminLevel,Cluster,Account,Partition,Share,MaxJobs,QOS",
                true => "User,DefaultAccount,AdminLevel",
                false => "Cluster,Account,User,Share,QOS,GrpTRES,MaxJobs,MaxTRESPU",
            };
            (default, rows.collect())
        }
        _ => {
            return Err(SlurmError::new(format!(
                "cannot list {entity:?}; see sacctmgr --help for the supported entities"
            )));
        }
    })
}

/// A row for each of these accounts that the user may submit to.
fn associations<'a>(accounts: &'a Accounts, wanted: &'a [Row], user: &'a str) -> impl Iterator<Item = Row> + 'a {
    let admitted = wanted.iter().filter(|row| accounts.admits(&row.name, user));
    admitted.map(|row| Row {
        user: user.to_owned(),
        default_account: accounts.default_of(user).to_owned(),
        ..row.clone()
    })
}

fn rows_of(accounts: &Accounts) -> Vec<Row> {
    let row = |tenant: &v1::Tenant| Row {
        name: tenant.name.clone(),
        parent: or(&tenant.parent, "root"),
        share: tenant.weight,
        budget_gpu_ms: tenant.budget.as_ref().map(|budget| budget.budget_gpu_ms),
        account_limits: account_limits(tenant),
        gpus_per_user: accounts.lowest(&tenant.name, |above| above.limit_gpus_per_user),
        jobs_per_user: accounts.lowest(&tenant.name, |above| above.limit_jobs_per_user),
        ..Row::default()
    };
    accounts.tenants.iter().map(row).collect()
}

/// `cpu=512,gres/gpu=32,gres/gpu:h100=16,mem=4096M`.
fn account_limits(tenant: &v1::Tenant) -> String {
    let mut limits: Vec<String> = Vec::new();
    limits.extend(tenant.limit_cores.map(|count| format!("cpu={count}")));
    limits.extend(tenant.limit_gpus.map(|count| format!("gres/gpu={count}")));
    let by_type: std::collections::BTreeMap<_, _> = tenant.limit_by_type.iter().collect();
    limits.extend(by_type.iter().map(|(gpu_type, count)| format!("gres/gpu:{gpu_type}={count}")));
    limits.extend(tenant.limit_mem_mib.map(|mib| format!("mem={mib}M")));
    limits.join(",")
}

/// The priority classes, and what jobs without one have.
async fn classes(client: &Client) -> Result<Vec<Row>, proto::Error> {
    let reply = client.list_priorities(v1::ListPrioritiesRequest { read: read_mode(false) }).await?;
    let row = |class: v1::Priority| Row { name: class.name, priority: class.value, ..Row::default() };
    let mut rows: Vec<Row> = reply.priorities.into_iter().map(row).collect();
    if !rows.iter().any(|row| row.name == NORMAL) {
        rows.push(Row { name: NORMAL.to_owned(), ..Row::default() });
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sacctmgr_accepts_names_with_or_without_a_key() {
        let words = ["ana", "format=account%256", "accounts=lab,old"].map(str::to_owned);
        let words = Words(&words);
        assert_eq!((words.format(), words.names("user", true)), (Some("account%256"), vec!["ana".to_owned()]));
        assert_eq!(words.names("account", false), ["lab", "old"]);
    }
}
