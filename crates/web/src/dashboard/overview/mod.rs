//! The home page: a summary, the viewer's jobs, items that need attention, the map, the head of the queue and the last day's trend.

mod attention;
pub(super) mod my_jobs;
mod my_rules;

use maud::{Markup, PreEscaped, html};
use proto::v1;

use super::layout::{Tab, View, beneath};
use super::nodes::map;
use super::{format, queue};
use crate::theme::grouped;
use crate::theme::plots::{Axis, Series, lines, rounded_up};
use reports::overview::{self as summary, Mark, Tally};

/// Jobs of the queue's head.
const MAX_QUEUED_JOBS: usize = 6;
/// Most points of a plot, and most rows of its table.
const MAX_PLOT_POINTS: usize = 180;
const MAX_ROWS: usize = 24;

pub(super) fn view(overview: &v1::Overview, my_jobs: Markup) -> View {
    let gpus = Tally::of_gpus(&overview.machines);
    let waiting = overview.waiting.as_ref().filter(|waiting| !waiting.first.is_empty());
    let main = html! {
        h1 id="sentence" {
            @for word in summary::headline(overview).split_inclusive(' ') {
                @if word.starts_with(|first: char| first.is_ascii_digit()) { b { (word) } } @else { (word) }
            }
        }
        @if gpus.all() > 0 { (shares(&gpus)) }
        (my_jobs)
        (attention::card(overview))
        section.card.small {
            div.head { h2 { "Nodes" } a href="/map" { "View map" } }
            (map::picture(overview, &overview.machines, false))
        }
        @if let Some(waiting) = waiting {
            section.card {
                div.head { h2 { "Next in the queue" } a href="/queue" { "View queue" } }
                (queue::jobs("Next in the queue", waiting.first.iter().take(MAX_QUEUED_JOBS), overview.now_unix_ms, None))
            }
        }
        (trend(overview, gpus.all()))
    };
    View {
        title: "Overview".into(),
        tab: Tab::Overview,
        command: "ares top".into(),
        unix_ms: overview.now_unix_ms,
        main,
    }
}

/// All GPUs as one bar; its legend has the numbers.
fn shares(gpus: &Tally) -> Markup {
    let shown = || gpus.present().filter(|(mark, _)| *mark != Mark::Gone);
    let percent = |count: u64| format!("{:.2}%", count as f64 * 100.0 / gpus.all() as f64);
    let placed = shown().scan(0, |sum, (mark, count)| Some((mark, std::mem::replace(sum, *sum + count), count)));
    html! {
        div.shares {
            svg aria-hidden="true" { @for (mark, before, count) in placed {
                rect class=(map::class(mark)) x=(percent(before)) width=(percent(count)) height="100%" {}
            } }
            p.legend { @for (mark, count) in shown() { span { (map::cell(mark)) (grouped(count)) " " (mark.word()) } } }
        }
    }
}

/// At most about `most` points, evenly apart, and the newest one.
fn thinned(trend: &[v1::TrendPoint], most: usize) -> impl Iterator<Item = &v1::TrendPoint> {
    let (past, now) = trend.split_at(trend.len().saturating_sub(1));
    past.iter().step_by(past.len().div_ceil(most).max(1)).chain(now)
}

fn trend(overview: &v1::Overview, gpus: u64) -> Markup {
    // A replica that has just started has nothing to draw.
    let [first, _, .., last] = overview.trend.as_slice() else { return html! {} };
    let minutes = |point: &v1::TrendPoint| ((point.unix_ms - last.unix_ms) / 60_000) as f64;
    let (unit, label) = if minutes(first) < -300.0 { (60.0, "hours ago") } else { (1.0, "minutes ago") };
    let from = (minutes(first) / unit).min(-5.0);
    let x = Axis { label: label.to_owned(), from, to: 0.0, log: false, write: |value| format!("{:.0}", value.abs()) };
    let plot = |head: &str, of: fn(&v1::TrendPoint) -> u64, least: u64| {
        let points =
            thinned(&overview.trend, MAX_PLOT_POINTS).map(|point| (minutes(point) / unit, of(point) as f64)).collect();
        let most = overview.trend.iter().map(of).fold(least.max(5), u64::max);
        let write = |value: f64| grouped(value as u64);
        let y = Axis { label: String::new(), from: 0.0, to: rounded_up(most as f64), log: false, write };
        PreEscaped(lines(head, "", &x, &y, &[Series { name: head.to_owned(), points }]))
    };
    html! {
        section.card {
            h2 { "Recent activity" }
            div.plots {
                (plot("GPUs held by jobs", |point| point.held_gpus, gpus))
                (plot("Waiting jobs", |point| point.waiting_jobs, 0))
            }
            (beneath("The plots", &["Time", "#GPUs held", "#Waiting jobs"], html! {
                @for point in thinned(&overview.trend, MAX_ROWS) {
                    tr {
                        td { (format::moment(point.unix_ms, false)) }
                        td.n { (grouped(point.held_gpus)) }
                        td.n { (grouped(point.waiting_jobs)) }
                    }
                }
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::GpuState;

    use super::super::layout::{Frame, Page};
    use super::super::query::Query;
    use super::*;

    const HOSTILE: &str = "\"'><img/src=x>";

    fn cluster(nodes: usize) -> v1::Overview {
        let machine = |nth: usize| v1::MachineGlance {
            rack: format!("{HOSTILE}{}", nth / 32),
            trouble: if nth.is_multiple_of(7) { HOSTILE.to_owned() } else { String::new() },
            jobs: vec![7, 0],
            users: vec![0, 0],
            name: format!("{HOSTILE}{nth}"),
            gpus: vec![GpuState::Held.into(), GpuState::Free.into()],
            ..Default::default()
        };
        let spec = v1::JobSpec { name: HOSTILE.into(), tenant: HOSTILE.into(), ..Default::default() };
        let job = v1::Job { user: HOSTILE.into(), reason: HOSTILE.into(), spec: Some(spec), ..Default::default() };
        let point = |minute: i64| v1::TrendPoint { unix_ms: 1_800_000_000_000 + minute * 60_000, ..Default::default() };
        v1::Overview {
            now_unix_ms: 1_800_000_000_000,
            machines: (0..nodes).map(machine).collect(),
            users: vec![v1::UserGlance { name: HOSTILE.into(), gpus: 1, gpus_milli: 1_000 }],
            waiting: Some(v1::JobsGlance { count: 1, first: vec![job], next_page: HOSTILE.into() }),
            trend: (0..1_441).map(point).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn stalled_and_idle_jobs_need_attention() {
        let mut overview = cluster(2);
        overview.machines[1].idle_slots = vec![0];
        overview.idle = vec![v1::IdleGlance { job_id: 7, gpus: 1, idle_ms: 720_000, ..Default::default() }];
        let job = v1::Job { id: 8, stalled_since_unix_ms: overview.now_unix_ms - 840_000, ..Default::default() };
        overview.stalled = Some(v1::JobsGlance { count: 1, first: vec![job], ..Default::default() });
        let page = view(&overview, html! {}).main.into_string();
        for text in ["is stalled: no output for 14 min", "has left 1 GPU idle for 12 min", "1 held but idle"] {
            assert!(page.contains(text), "no {text:?} in {page}");
        }
        assert!(summary::sentence(&overview).starts_with("2 of 4 GPUs are held"));
    }

    #[tokio::test]
    async fn pages_escape_user_text_and_stay_small_with_ten_thousand_nodes() {
        use axum::http::HeaderValue;
        use axum::http::header::ACCEPT_ENCODING;
        use http_body_util::BodyExt;

        for overview in [cluster(3), cluster(10_000)] {
            let map = |query| map::view(&overview, &Query::read(query)).expect("a map");
            for view in [view(&overview, html! {}), map(""), map("by=user"), queue::view(&overview)] {
                assert!(view.main.0.contains("&quot;'&gt;&lt;img/src=x&gt;") && !view.main.0.contains("<img"));
                let request_headers = [(ACCEPT_ENCODING, HeaderValue::from_static("br, gzip"))].into_iter().collect();
                let title = view.title.clone();
                let answer = Page::of(view).compressed().answer(&Frame::default(), &request_headers);
                assert!(answer.into_body().collect().await.expect("a body").to_bytes().len() < 100_000, "{title}");
            }
        }
    }
}
