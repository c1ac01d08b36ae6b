//! The comparison as tables and as JSON.

use client::output;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde_json::{Value, json};
use trace_simulator::slurm::{Caveat, Change, Comparison, Group, GroupBy, Treatment, Usage, WaitStats};
use web::theme::grouped;

use crate::commands::simulate::plots::span;

/// Maximum users listed among the winners, and among the losers.
const MAX_USERS: usize = 10;

/// What the comparison takes for granted, whatever the log says.
pub(super) const ASSUMPTIONS: [&str; 4] = [
    "Users submit the same jobs at the same times. In practice, shorter waits change what they submit.",
    "Each job keeps its recorded run time and node count.",
    "All jobs have the same tenant and priority: the site's shares, guarantees, limits and QOS are ignored.",
    "No node fails, is drained or is reserved.",
];

pub(super) fn document(found: &Comparison) -> Value {
    let caveats = found.caveats.all().map(|(caveat, jobs)| {
        let treatment = match caveat.treatment() {
            Treatment::LeftOut => "left_out",
            Treatment::NotCompared => "not_compared",
            Treatment::Assumed => "assumed",
        };
        json!({ "name": caveat.name(), "jobs": jobs, "fate": treatment, "about": describe(found, caveat) })
    });
    json!({
        "from": clock(found.from_s).to_string(),
        "until": clock(found.until_s).to_string(),
        "machines": found.nodes,
        "gpus": found.gpus,
        "cpus": found.cpus,
        "machines_from": if found.is_listed { "scontrol" } else { "sacct" },
        "jobs": found.jobs.len(),
        "slurm": usage(&found.usage(|job| job.slurm_start_s)),
        "ares": usage(&found.usage(|job| job.ares_start_s)),
        "all": groups(found, GroupBy::All).pop(),
        "sizes": groups(found, GroupBy::Size),
        "users": groups(found, GroupBy::User),
        "accounts": groups(found, GroupBy::Account),
        "partitions": groups(found, GroupBy::Partition),
        "qos": groups(found, GroupBy::Qos),
        "not_told": caveats.collect::<Vec<Value>>(),
        "assumed": ASSUMPTIONS,
    })
}

fn usage(usage: &Usage) -> Value {
    json!({
        "used_hours": hundredths(usage.used_hours),
        "used_pct": hundredths(usage.used_percent),
        "idle_while_waiting_hours": hundredths(usage.idle_hours),
    })
}

pub(super) fn groups(found: &Comparison, by: GroupBy) -> Vec<Value> {
    let waits = |waits: &WaitStats| json!({ "median_s": waits.median_s, "p90_s": waits.p90_s, "mean_s": waits.mean_s });
    let group = |group: &Group| {
        json!({
            "name": group.name,
            "jobs": group.jobs,
            "hours": hundredths(group.hours),
            "slurm_wait": waits(&group.slurm),
            "ares_wait": waits(&group.ares),
            "change": change(group),
            "why": group.why,
        })
    };
    found.groups(by).iter().map(group).collect()
}

fn hundredths(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

pub(super) fn change(group: &Group) -> &'static str {
    match group.change {
        Change::Gains => "gains",
        Change::Loses => "loses",
        Change::Equal => "equal",
    }
}

/// GPUs, or CPUs where there are none.
pub(super) fn unit(found: &Comparison) -> &'static str {
    if found.gpus > 0 { "GPU" } else { "CPU" }
}

/// What is compared.
pub(super) fn about(found: &Comparison) -> String {
    let (from, until) = (clock(found.from_s).date(), clock(found.until_s - 1).date());
    let nodes = if found.is_listed { "Nodes" } else { "Nodes on which jobs ran" };
    let [jobs, count, gpus, cpus] = [found.jobs.len() as u64, found.nodes, found.gpus, found.cpus].map(grouped);
    format!("{from} to {until}. Jobs: {jobs}. {nodes}: {count}. GPUs: {gpus}. CPUs: {cpus}")
}

/// A caveat's text, which follows its job count.
pub(super) fn describe(found: &Comparison, caveat: Caveat) -> String {
    let more = match caveat {
        Caveat::Unreadable => found.caveats.unread().map(|(line, why)| format!("line {line}: {why}")),
        Caveat::KeptBack => {
            let reasons = found.caveats.reasons();
            let first = reasons.iter().take(3).map(|(reason, jobs)| format!("{} {reason}", grouped(*jobs)));
            Some(first.chain((reasons.len() > 3).then(|| "others".to_owned())).collect::<Vec<_>>().join(", "))
        }
        _ => None,
    };
    more.map_or_else(|| caveat.about().to_owned(), |more| format!("{} ({more})", caveat.about()))
}

/// The rows of the first table: what it is, with Slurm, with Ares.
pub(super) fn totals(found: &Comparison) -> Vec<[String; 3]> {
    let (slurm, ares) = (found.usage(|job| job.slurm_start_s), found.usage(|job| job.ares_start_s));
    let percent = |usage: &Usage| format!("{:.1} %", usage.used_percent);
    let idle = |usage: &Usage| grouped(usage.idle_hours.round() as u64);
    let unit = unit(found);
    let mut rows = Vec::new();
    if let Some(all) = found.groups(GroupBy::All).first() {
        type Of = fn(&WaitStats) -> u64;
        let waits: [(&str, Of); 3] = [
            ("median wait", |waits| waits.median_s),
            ("nine in ten jobs waited at most", |waits| waits.p90_s),
            ("mean wait", |waits| waits.mean_s),
        ];
        let row = |(name, of): (&str, Of)| [name.to_owned(), wait(of(&all.slurm)), wait(of(&all.ares))];
        rows.extend(waits.map(row));
    }
    rows.push([format!("{unit}s in use"), percent(&slurm), percent(&ares)]);
    rows.push([format!("idle {unit} hours while jobs waited"), idle(&slurm), idle(&ares)]);
    rows
}

fn wait(seconds: u64) -> String {
    span(seconds as f64)
}

/// A group's cells: name, jobs, hours, and waits under Slurm and Ares.
pub(super) fn cells(group: &Group) -> Vec<String> {
    let Group { name, jobs, hours, slurm, ares, .. } = group;
    let name = if name.is_empty() { "(none)" } else { name.as_str() };
    let mut cells = vec![name.to_owned(), grouped(*jobs), grouped(hours.round() as u64)];
    cells.extend([slurm.median_s, ares.median_s, slurm.p90_s, ares.p90_s].map(wait));
    cells
}

/// The heads of these cells.
pub(super) fn heads(found: &Comparison, of: &str) -> Vec<String> {
    let hours = format!("{} HOURS", unit(found));
    let waits = ["MEDIAN WAIT: SLURM", "ARES", "NINE IN TEN: SLURM", "ARES"];
    [of, "JOBS", &hours].into_iter().chain(waits).map(str::to_owned).collect()
}

/// The users that gain and lose most, and how many others there are.
pub(super) fn extremes(users: &[Group], most: usize) -> (Vec<&Group>, usize) {
    let gain = users.iter().filter(|user| user.change == Change::Gains).take(most);
    let lose = users.iter().rev().filter(|user| user.change == Change::Loses).take(most);
    let mut shown: Vec<&Group> = lose.collect();
    shown.reverse();
    let shown: Vec<&Group> = gain.chain(shown).collect();
    let others = users.len() - shown.len();
    (shown, others)
}

pub(super) fn tables(found: &Comparison) {
    println!("{}.", about(found));
    println!();
    output::table(&["", "SLURM", "ARES"], totals(found).into_iter().map(Vec::from));
    println!();
    table(&heads(found, "SIZE"), found.groups(GroupBy::Size).iter().map(cells));
    let users = found.groups(GroupBy::User);
    let (shown, others) = extremes(&users, MAX_USERS);
    if !shown.is_empty() {
        println!();
        let row = |user: &&Group| [cells(user), vec![change(user).to_owned(), user.why.to_owned()]].concat();
        let more = ["CHANGE", "THEIR JOBS"].map(str::to_owned);
        table(&heads(found, "USER").into_iter().chain(more).collect::<Vec<_>>(), shown.iter().map(row));
    }
    if others > 0 {
        println!();
        println!("{} other users gain or lose less, or nothing; -o json lists them all.", grouped(others as u64));
    }
    println!();
    println!("Assumptions of the simulation:");
    for (caveat, jobs) in found.caveats.all() {
        println!("  {} {}.", grouped(jobs), describe(found, caveat));
    }
    ASSUMPTIONS.iter().for_each(|text| println!("  {text}"));
}

fn table(heads: &[String], rows: impl Iterator<Item = Vec<String>>) {
    output::table(&heads.iter().map(String::as_str).collect::<Vec<_>>(), rows);
}

/// The time on the log's clock.
fn clock(second: u64) -> DateTime {
    let second = i64::try_from(second).unwrap_or_default();
    Offset::UTC.to_datetime(Timestamp::from_second(second).unwrap_or_default())
}
