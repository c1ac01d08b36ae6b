//! `sshare`: each account's fair share.

use std::collections::BTreeSet;
use std::process::ExitCode;

use client::connect::{client, runtime, shown_user};
use client::global::Global;
use proto::{Client, v1};

use super::common::COMMON;
use crate::error::SlurmError;
use crate::format::table::{Column, Table, column};
use crate::options::getopt::Arity::{Nothing, Value};
use crate::options::getopt::Support::{But, Idle, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::accounts::Accounts;
use crate::query::user_usage::UserUsage;

const OPTIONS: &[Opt] = &[
    opt("accounts", 'A', Value, Yes),
    opt("all", 'a', Nothing, But("the users that a tenant lists, and those with usage")),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("format", 'o', Value, Yes),
    opt("long", 'l', Nothing, But("adds the budget and its committed part")),
    opt("noheader", 'n', Nothing, Yes),
    opt("parsable", 'p', Nothing, Yes),
    opt("parsable2", 'P', Nothing, Yes),
    opt("partition", 'm', Nothing, Idle),
    opt("users", 'u', Value, But("shares belong to accounts, and are equal among their users")),
    opt("Users", 'U', Nothing, But("the accounts that you may use")),
];

pub static PROGRAM: Program = Program {
    name: "sshare",
    operands: "",
    about: "Shows each account's share and usage; see ares report share for details.",
    options: &[OPTIONS, COMMON],
    aliases: &[],
    variables: &[],
    runs_a_command: false,
};

/// An account, or one user's part of it.
#[derive(Default)]
pub(super) struct Row {
    pub tenant: v1::Tenant,
    /// `None` in the account's own row.
    pub user: Option<String>,
    /// Decayed; `None` if the caller may not see it.
    pub usage_gpu_ms: Option<u64>,
}

impl Row {
    /// A value that only an account has.
    fn of_account(&self, value: impl FnOnce(&v1::Tenant) -> Option<String>) -> String {
        value(&self.tenant).filter(|_| self.user.is_none()).unwrap_or_default()
    }

    fn of_budget(&self, gpu_ms: fn(&v1::Budget) -> u64) -> String {
        self.of_account(|tenant| tenant.budget.as_ref().map(gpu_ms).map(gpu_minutes))
    }

    /// An account's part of its siblings' usage, or a user's part of the account's.
    fn relative_usage(&self) -> Option<String> {
        match self.user {
            None => Some(part(self.tenant.used_ppm)),
            Some(_) => Some(format!("{:.6}", self.usage_gpu_ms? as f64 / self.tenant.usage_gpu_ms.max(1) as f64)),
        }
    }
}

/// Formats parts per million as a fraction.
fn part(ppm: u32) -> String {
    format!("{:.6}", f64::from(ppm) / 1_000_000.0)
}

pub(super) fn gpu_minutes(gpu_ms: u64) -> String {
    format!("gres/gpu={}", gpu_ms / 60_000)
}

const DEFAULT_FORMAT: &str = "Account,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare";

pub(super) static COLUMNS: [Column<Row>; 10] = [
    column("Account", -20, |row| row.tenant.name.clone()),
    column("User", 10, |row| row.user.clone().unwrap_or_default()),
    // The users of an account are equal.
    column("RawShares", 10, |row| if row.user.is_some() { 1 } else { row.tenant.weight }.to_string()),
    column("NormShares", 11, |row| row.of_account(|tenant| Some(part(tenant.fair_ppm)))),
    column("RawUsage", 11, |row| row.usage_gpu_ms.map(|ms| (ms / 1_000).to_string()).unwrap_or_default()),
    column("EffectvUsage", 13, |row| row.relative_usage().unwrap_or_default()),
    // Slurm's formula: a half for an account that uses its share. A user's jobs are ordered by the account's usage.
    column("FairShare", 10, |row| {
        let (used, fair) = (f64::from(row.tenant.used_ppm), f64::from(row.tenant.fair_ppm.max(1)));
        format!("{:.6}", (-used / fair).exp2())
    }),
    column("GrpTRESMins", 30, |row| row.of_budget(|budget| budget.budget_gpu_ms)),
    column("GrpTRESRaw", 30, |row| row.of_budget(|budget| budget.used_gpu_ms)),
    column("TRESRunMins", 30, |row| row.of_budget(|budget| budget.committed_gpu_ms)),
];

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let long = format!("{DEFAULT_FORMAT},GrpTRESMins,TRESRunMins");
    let format = line.value("format").unwrap_or(if line.has("long") { &long } else { DEFAULT_FORMAT });
    let table = Table::new(format, &COLUMNS, &line)?;
    let client = client(global)?;
    let rows = runtime()?.block_on(rows(&client, &line))?;
    table.lines(&rows).iter().for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

async fn rows(client: &Client, line: &Line) -> Result<Vec<Row>, SlurmError> {
    let accounts = Accounts::load(client).await?;
    let mut users = line.list("users");
    let lists_all = users.is_empty() && line.has("all");
    if lists_all {
        users = accounts.named_users();
    } else if users.is_empty() && line.has("Users") {
        users.push(shown_user(client).await?);
    }
    let mut usage = None;
    if lists_all || !users.is_empty() {
        let only = if let ([user], false) = (users.as_slice(), lists_all) { user.as_str() } else { "" };
        match UserUsage::load(client, accounts.half_life_ms, only).await {
            Ok(loaded) => usage = Some(loaded),
            Err(error) => eprintln!("sshare: warning: the usage of users is unknown: {error}"),
        }
    }
    let named = line.list("accounts");
    let mut rows = Vec::new();
    for tenant in accounts.tenants.iter().filter(|tenant| named.is_empty() || named.contains(&tenant.name)) {
        if !line.has("Users") {
            rows.push(Row { tenant: tenant.clone(), user: None, usage_gpu_ms: Some(tenant.usage_gpu_ms) });
        }
        let mut own: BTreeSet<&String> = users.iter().filter(|user| accounts.admits(&tenant.name, user)).collect();
        let with_usage = usage.iter().flat_map(|usage| usage.users_of(&tenant.name));
        own.extend(with_usage.filter(|user| lists_all || users.contains(user)));
        for user in own {
            let usage_gpu_ms = usage.as_ref().map(|usage| usage.gpu_ms(&tenant.name, user).min(tenant.usage_gpu_ms));
            rows.push(Row { tenant: tenant.clone(), user: Some(user.clone()), usage_gpu_ms });
        }
    }
    Ok(rows)
}
