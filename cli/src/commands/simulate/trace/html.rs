//! The results as one self-contained HTML page: a table, and plots of waits, allocated GPUs and waiting jobs. It has no
//! script and loads nothing; light or dark follows the reader's system.

use trace_simulator::schedule::{Metrics, Schedule};
use trace_simulator::trace::Trace;
use web::theme::STYLE;
use web::theme::grouped;
use web::theme::plots::{Axis, Series, bars, escaped, lines, rounded_up};

use super::experiment::{Experiment, Measurement};
use crate::commands::simulate::plots::{days, distribution, longest, means, percent, span};

pub(super) fn page(experiment: &Experiment) -> String {
    let trace = &experiment.trace;
    let gpus: u64 = trace.nodes.iter().map(|node| u64::from(node.gpus)).sum();
    let (nodes, jobs) = (grouped(trace.nodes.len() as u64), grouped(trace.jobs.len() as u64));
    let about = format!("Jobs: {jobs}. Nodes: {nodes}, GPUs: {}. Seed: {}.", grouped(gpus), experiment.seed);
    let runs: Vec<(&str, &Schedule, &Metrics)> = experiment
        .results
        .iter()
        .filter_map(|result| match &result.measurement {
            Measurement::OverTime { schedule, metrics, .. } => Some((result.policy.name, schedule, metrics)),
            Measurement::Filled(_) => None,
        })
        .collect();
    let (table, plots) = if runs.is_empty() {
        (filled_table(experiment), vec![filled(experiment), left_idle(experiment)])
    } else {
        (table(&runs), over_time(trace, &runs, gpus))
    };
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>ares simulate</title>\
         <style>{STYLE}</style></head><body><header><h1>ares simulate</h1><p>{}</p></header>\
         <div class=\"wide\">{table}</div><main>{}</main><footer>Bounded slowdown: max(1, (wait + run) / max(run, 10 s)). \
         JCT: from submission to end.</footer></body></html>\n",
        escaped(&about),
        plots.concat()
    )
}

fn table(runs: &[(&str, &Schedule, &Metrics)]) -> String {
    let seconds = |value: u64| grouped(value / 1_000);
    let ratio = |value: u64| format!("{:.2}", value as f64 / 1_000.0);
    type Column<'a> = (&'a str, fn(&Metrics) -> u64, &'a dyn Fn(u64) -> String, bool);
    let columns: [Column<'_>; 9] = [
        ("jobs", |metrics| metrics.jobs, &|value| grouped(value), false),
        ("mean JCT, s", |metrics| metrics.jct_mean, &seconds, true),
        ("p99 JCT, s", |metrics| metrics.jct_p99, &seconds, true),
        ("mean wait, s", |metrics| metrics.wait_mean, &seconds, true),
        ("bounded slowdown", |metrics| metrics.bounded_slowdown_mean, &ratio, true),
        ("worst", |metrics| metrics.bounded_slowdown_max, &ratio, true),
        ("makespan, s", |metrics| metrics.makespan, &seconds, true),
        ("preemptions", |metrics| metrics.preemptions, &|value| grouped(value), false),
        ("Jain, tenants", |metrics| metrics.jain_tenants, &ratio, false),
    ];
    let heads: String = columns.iter().map(|(head, ..)| format!("<th>{head}</th>")).collect();
    let row = |(name, _, metrics): &(&str, &Schedule, &Metrics)| {
        let cell = |(_, value, write, less_is_better): &Column<'_>| {
            let least = runs.iter().map(|(_, _, metrics)| value(metrics)).min();
            let best = *less_is_better && runs.len() > 1 && least == Some(value(metrics));
            format!("<td{}>{}</td>", if best { " class=\"best\"" } else { "" }, write(value(metrics)))
        };
        format!("<tr><td>{}</td>{}</tr>", escaped(name), columns.iter().map(cell).collect::<String>())
    };
    format!("<table><tr><th>policy</th>{heads}</tr>{}</table>", runs.iter().map(row).collect::<String>())
}

fn over_time(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)], gpus: u64) -> Vec<String> {
    let values = |of: fn(&Metrics) -> u64| -> Vec<(String, f64)> {
        runs.iter().map(|(name, _, metrics)| ((*name).to_owned(), of(metrics) as f64 / 1_000.0)).collect()
    };
    vec![
        bars("Mean JCT", "submission to end", &values(|metrics| metrics.jct_mean), span),
        bars("Mean wait", "submission to start", &values(|metrics| metrics.wait_mean), span),
        bars("Bounded slowdown", "mean", &values(|metrics| metrics.bounded_slowdown_mean), |value| {
            format!("{value:.1}")
        }),
        waits(trace, runs),
        slowdowns(trace, runs),
        allocation(trace, runs, gpus),
        waiting(trace, runs),
    ]
}

/// The share of jobs that waited at most a given time.
fn waits(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)]) -> String {
    let of = |schedule: &Schedule| -> Vec<f64> {
        (0..trace.jobs.len()).filter_map(|job| schedule.wait_s(trace, job)).map(|wait| wait as f64).collect()
    };
    let series = runs.iter().map(|(name, schedule, _)| distribution(name, of(schedule))).collect::<Vec<_>>();
    let x = Axis { label: "wait".to_owned(), from: 1.0, to: longest(&series), log: true, write: span };
    lines("How long jobs waited", "share of jobs that waited at most this long", &x, &percent(), &series)
}

fn slowdowns(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)]) -> String {
    let of = |schedule: &Schedule| {
        let jobs = trace.jobs.iter().enumerate();
        jobs.filter_map(|(at, job)| Some((schedule.wait_s(trace, at)?, job.duration_s)))
            .map(|(wait, run)| ((wait + run) as f64 / run.max(10) as f64).max(1.0))
            .collect::<Vec<f64>>()
    };
    let series = runs.iter().map(|(name, schedule, _)| distribution(name, of(schedule))).collect::<Vec<_>>();
    let write = |value: f64| grouped(value as u64);
    let x = Axis { label: "bounded slowdown".to_owned(), from: 1.0, to: longest(&series), log: true, write };
    lines("Slowdown caused by waiting", "share of jobs with at most this slowdown", &x, &percent(), &series)
}

/// The first and last second of all runs.
fn bounds(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)]) -> (u64, u64) {
    let first = trace.jobs.iter().map(|job| job.submit_s).min().unwrap_or(0);
    let last = runs.iter().flat_map(|(_, schedule, _)| &schedule.intervals).map(|interval| interval.until_s).max();
    (first, last.unwrap_or(first).max(first + 1))
}

fn allocation(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)], gpus: u64) -> String {
    let bounds = bounds(trace, runs);
    let scale = 100.0 / (gpus.max(1) as f64 * 1_000.0);
    let of = |schedule: &Schedule| {
        let weight = |job: usize| trace.jobs[job].request.total_milli() as f64 * scale;
        means(
            schedule.intervals.iter().map(|interval| (interval.from_s, interval.until_s, weight(interval.job))),
            bounds,
        )
    };
    let series: Vec<Series> =
        runs.iter().map(|(name, schedule, _)| Series { name: (*name).to_owned(), points: of(schedule) }).collect();
    let y = Axis { label: "% of the GPUs".to_owned(), ..percent() };
    lines("GPUs in use", "mean per time interval", &days(bounds), &y, &series)
}

fn waiting(trace: &Trace, runs: &[(&str, &Schedule, &Metrics)]) -> String {
    let bounds = bounds(trace, runs);
    let of = |schedule: &Schedule| {
        let started = trace.jobs.iter().zip(&schedule.outcomes);
        let waits = started.filter_map(|(job, outcome)| Some((job.submit_s, outcome.as_ref()?.start_s, 1.0)));
        means(waits, bounds)
    };
    let series: Vec<Series> =
        runs.iter().map(|(name, schedule, _)| Series { name: (*name).to_owned(), points: of(schedule) }).collect();
    let most = series.iter().flat_map(|series| &series.points).map(|(_, count)| *count).fold(1.0, f64::max);
    let write = |value: f64| grouped(value as u64);
    let y = Axis { label: "jobs".to_owned(), from: 0.0, to: rounded_up(most), log: false, write };
    lines("Jobs not yet started", "mean per time interval", &days(bounds), &y, &series)
}

/// (policy, [(arrived percent, allocated percent)]).
fn fillings(experiment: &Experiment) -> Vec<(String, Vec<(f64, f64)>)> {
    let of = |measurement: &Measurement| match measurement {
        Measurement::Filled(filled) => {
            filled.alloc.iter().map(|(arrived, alloc)| (f64::from(*arrived), f64::from(*alloc) / 100.0)).collect()
        }
        Measurement::OverTime { .. } => Vec::new(),
    };
    experiment.results.iter().map(|result| (result.policy.name.to_owned(), of(&result.measurement))).collect()
}

fn filled_table(experiment: &Experiment) -> String {
    let fillings = fillings(experiment);
    let last = fillings.first().and_then(|(_, points)| points.last()).map_or(100.0, |(arrived, _)| *arrived);
    let wanted: Vec<f64> = [90.0, 100.0, 110.0, 120.0, 130.0].into_iter().filter(|arrived| *arrived <= last).collect();
    let heads: String = wanted.iter().map(|arrived| format!("<th>at {arrived} % arrived</th>")).collect();
    let row = |(name, points): &(String, Vec<(f64, f64)>)| {
        let at = |arrived: &f64| points.iter().find(|(at, _)| at == arrived).map_or(0.0, |(_, alloc)| *alloc);
        let cells: String = wanted.iter().map(|arrived| format!("<td>{:.2} %</td>", at(arrived))).collect();
        format!("<tr><td>{}</td>{cells}</tr>", escaped(name))
    };
    format!("<table><tr><th>policy</th>{heads}</tr>{}</table>", fillings.iter().map(row).collect::<String>())
}

/// The whole curve; [`left_idle`] shows the part in which policies differ.
fn filled(experiment: &Experiment) -> String {
    let series: Vec<Series> = fillings(experiment).into_iter().map(|(name, points)| Series { name, points }).collect();
    let to = longest(&series);
    let write = |value: f64| format!("{value:.0}");
    let x = Axis { label: "GPU demand that arrived, % of the cluster".to_owned(), from: 0.0, to, log: false, write };
    let y = Axis { label: "% of the GPUs allocated".to_owned(), ..percent() };
    lines("Filling the cluster", "jobs never end; those that do not fit are dropped", &x, &y, &series)
}

fn left_idle(experiment: &Experiment) -> String {
    const NEAR: f64 = 80.0;
    let near = |(name, points): (String, Vec<(f64, f64)>)| {
        let points = points.into_iter().filter(|(arrived, _)| *arrived >= NEAR);
        Series { name, points: points.map(|(arrived, alloc)| (arrived, 100.0 - alloc)).collect() }
    };
    let series: Vec<Series> = fillings(experiment).into_iter().map(near).collect();
    let most = series.iter().flat_map(|series| &series.points).map(|(_, idle)| *idle).fold(1.0, f64::max);
    let write = |value: f64| format!("{value:.0}");
    let to = longest(&series).max(NEAR + 1.0);
    let x = Axis { label: "GPU demand that arrived, % of the cluster".to_owned(), from: NEAR, to, log: false, write };
    let y = Axis { label: "% of the GPUs idle".to_owned(), from: 0.0, to: rounded_up(most), log: false, write };
    lines("GPUs left idle", "the same, near the end: lower is better", &x, &y, &series)
}
