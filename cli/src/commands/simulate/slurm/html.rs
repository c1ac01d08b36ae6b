//! The comparison as one self-contained HTML page, which explains itself. It has no script and loads nothing.

use trace_simulator::slurm::{ComparedJob, Comparison, Group, GroupBy};
use web::theme::STYLE;
use web::theme::grouped;
use web::theme::plots::{Axis, Series, escaped, lines, rounded_up};

use super::report::{ASSUMPTIONS, about, cells, change, describe, extremes, heads, totals, unit};
use crate::commands::simulate::plots::{days, distribution, longest, means, percent, span};

/// Beside the style of all pages.
const EXTRA_STYLE: &str = "\
h2{font-size:1.1rem;margin:2rem 0 .6rem}ul{padding-left:1.2rem}li{margin:.25rem 0}
.cards{display:grid;grid-template-columns:repeat(auto-fit,minmax(190px,1fr));gap:1rem;margin-bottom:1.25rem}
.cards div{padding:.9rem 1.1rem;background:var(--card);border:1px solid var(--grid);border-radius:10px}
.cards span{display:block;color:var(--soft);font-size:.85rem}.cards b{font-size:1.5rem;font-weight:650}
.cards small{color:var(--soft);font-size:1rem}
td:last-child{white-space:normal}.gains td:nth-last-child(2){color:#1a9a78}.loses td:nth-last-child(2){color:#d1433f}
@media print{body{max-width:none;margin:0}figure,.cards div,tr{break-inside:avoid}}";

/// Most users that gain, and most that lose.
const MAX_USERS: usize = 20;

/// A job's start time under one scheduler.
type Start = fn(&ComparedJob) -> u64;
const SCHEDULES: [(&str, Start); 2] = [("Slurm", |job| job.slurm_start_s), ("Ares", |job| job.ares_start_s)];

pub(super) fn page(found: &Comparison) -> String {
    let caveats = found.caveats.all().map(|(caveat, jobs)| format!("{} {}.", grouped(jobs), describe(found, caveat)));
    let caveats: Vec<String> = caveats.chain(ASSUMPTIONS.map(str::to_owned)).collect();
    let parts = [
        format!("<div class=\"cards\">{}</div>", totals(found).iter().map(card).collect::<String>()),
        format!("<main>{}{}{}</main>", waits(found), in_use(found), waiting(found)),
        groups(found, "By job size", "SIZE", GroupBy::Size),
        users(found),
        groups(found, "By account", "ACCOUNT", GroupBy::Account),
        groups(found, "By partition", "PARTITION", GroupBy::Partition),
        format!("<h2>Assumptions of the simulation</h2>{}", list(&caveats)),
    ];
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\"><title>Slurm and \
         Ares</title><style>{STYLE}{EXTRA_STYLE}</style></head><body><header><h1>What Ares would have done with \
         these jobs</h1><p>{}.</p></header>{}<footer>Made by ares simulate --sacct: the jobs of the log were \
         replayed on the same nodes, by the rules of Ares.</footer></body></html>\n",
        escaped(&about(found)),
        parts.concat()
    )
}

/// One metric for both Slurm and Ares.
fn card([name, slurm, ares]: &[String; 3]) -> String {
    let (name, slurm, ares) = (escaped(name), escaped(slurm), escaped(ares));
    format!("<div><span>{name}</span><b>{ares}</b> <small>with Ares, {slurm} with Slurm</small></div>")
}

fn list(texts: &[String]) -> String {
    format!("<ul>{}</ul>", texts.iter().map(|text| format!("<li>{}</li>", escaped(text))).collect::<String>())
}

/// Nothing where all jobs are of one group.
fn groups(found: &Comparison, head: &str, of: &str, by: GroupBy) -> String {
    let groups = found.groups(by);
    if groups.len() < 2 {
        return String::new();
    }
    format!("<h2>{head}</h2>{}", table(&heads(found, of), groups.iter().map(|group| ("", cells(group)))))
}

fn users(found: &Comparison) -> String {
    let users = found.groups(GroupBy::User);
    let (shown, others) = extremes(&users, MAX_USERS);
    let row =
        |user: &&Group| (change(user), [cells(user), vec![change(user).to_owned(), user.why.to_owned()]].concat());
    let heads = [heads(found, "USER"), ["CHANGE", "THEIR JOBS"].map(str::to_owned).to_vec()].concat();
    format!(
        "<h2>Users that gain and lose most</h2>{}<p>{} other users gain or lose less, or nothing.</p>",
        table(&heads, shown.iter().map(row)),
        grouped(others as u64)
    )
}

/// Each row with its class.
fn table<'a>(heads: &[String], rows: impl Iterator<Item = (&'a str, Vec<String>)>) -> String {
    let cells = |cells: &[String], tag: &str| -> String {
        cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escaped(cell))).collect()
    };
    let rows: String = rows.map(|(class, row)| format!("<tr class=\"{class}\">{}</tr>", cells(&row, "td"))).collect();
    format!("<div class=\"wide\"><table><tr>{}</tr>{rows}</table></div>", cells(heads, "th"))
}

/// The share of jobs that waited at most a given time.
fn waits(found: &Comparison) -> String {
    let of = |(name, start_s): (&str, Start)| {
        let jobs = found.jobs.iter().filter(|job| job.counts);
        distribution(name, jobs.map(|job| (start_s(job) - job.since_s) as f64).collect())
    };
    let series = SCHEDULES.map(of);
    let x = Axis { label: "wait".to_owned(), from: 1.0, to: longest(&series), log: true, write: span };
    lines("How long jobs waited", "share of jobs that waited at most this long", &x, &percent(), &series)
}

fn in_use(found: &Comparison) -> String {
    let scale = 100.0 / found.capacity().max(1) as f64;
    let of = |(name, start_s): (&str, Start)| {
        let times = |job: &ComparedJob| (start_s(job), start_s(job) + job.runs_s, f64::from(found.weight(job)) * scale);
        over_time(found, name, found.jobs.iter().map(times))
    };
    let unit = unit(found);
    let y = Axis { label: format!("% of the {unit}s"), ..percent() };
    lines(&format!("{unit}s in use"), "mean per time interval", &since_the_first_day(found), &y, &SCHEDULES.map(of))
}

fn waiting(found: &Comparison) -> String {
    let of = |(name, start_s): (&str, Start)| {
        over_time(found, name, found.jobs.iter().map(|job| (job.since_s, start_s(job), 1.0)))
    };
    let series = SCHEDULES.map(of);
    let most = series.iter().flat_map(|series| &series.points).map(|(_, count)| *count).fold(1.0, f64::max);
    let write = |value: f64| grouped(value as u64);
    let y = Axis { label: "jobs".to_owned(), from: 0.0, to: rounded_up(most), log: false, write };
    lines("Jobs waiting", "mean per time interval", &since_the_first_day(found), &y, &series)
}

fn since_the_first_day(found: &Comparison) -> Axis {
    Axis { label: "days since the start of the log".to_owned(), ..days((found.from_s, found.until_s)) }
}

/// The summed weight of the intervals in `times`, over the compared period.
fn over_time(found: &Comparison, name: &str, times: impl Iterator<Item = (u64, u64, f64)>) -> Series {
    let within = |time_s: u64| time_s.clamp(found.from_s, found.until_s);
    let times = times.map(|(from_s, until_s, weight)| (within(from_s), within(until_s), weight));
    Series { name: name.to_owned(), points: means(times, (found.from_s, found.until_s)) }
}
