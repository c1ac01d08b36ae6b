//! `ares queue --by`: totals of the running and waiting jobs, which the replica computes.

use std::process::ExitCode;

use api_model::view::{self, counted_gpus, format_gpus};
use proto::{Client, v1};

use super::{QueueQuery, live};
use crate::connect::calls::read_mode;
use crate::exit::{Failure, Outcome};
use crate::output::progress::Screen;
use crate::output::{self, Format, Row};

pub(super) async fn show(
    client: &Client,
    list: &QueueQuery,
    by: &str,
    open_screen: impl FnOnce() -> Option<Screen>,
) -> Outcome {
    if list.ended {
        return Err(Failure::usage("--by counts only pending and running jobs")
            .advise("ares history --by has totals of finished jobs"));
    }
    if list.chosen.names_tasks() {
        return Err(Failure::usage("--by cannot select tasks by their indexes").advise("specify the whole array"));
    }
    let filter = Some(list.chosen.filter.clone());
    let request = v1::SummarizeQueueRequest { read: read_mode(list.stale), by: by.to_owned(), filter };
    let summary = client.summarize_queue(&request).await?;

    let name_head = by.to_uppercase().replace('-', " ");
    let last_head = if view::grouping_has_limits(by) { "NEAREST LIMIT" } else { "GPUS FREE" };
    let heads = [&name_head, "RUNNING", "GPUS HELD", "WAITING", "BLOCKED", "GPUS WAITING", "LONGEST WAIT", last_head];
    if let Some(screen) = open_screen() {
        let lines = |summary: &v1::QueueSummary| {
            let table = output::lines(&heads, summary.groups.iter().map(cells));
            [vec![total(summary), String::new()], table].concat()
        };
        // Stale reads keep refreshes off the leader.
        let request = v1::SummarizeQueueRequest { read: read_mode(true), ..request };
        let refresh = async |client: &Client| Ok(lines(&client.summarize_queue(&request).await?));
        return live::show(client, screen, lines(&summary), refresh).await;
    }
    let row = |group: &v1::QueueGroup| Row {
        name: group.name.clone(),
        cells: cells(group),
        json: view::to_json(view::QueueGroup::new(group, by)),
    };
    output::rows(list.format, &heads, summary.groups.iter().map(row).collect());
    if list.format == Format::Table {
        eprintln!("{}", total(&summary));
    }
    Ok(ExitCode::SUCCESS)
}

fn cells(group: &v1::QueueGroup) -> Vec<String> {
    let wait = group.longest_wait_ms.map(|ms| output::age(i64::try_from(ms).unwrap_or(i64::MAX)));
    vec![
        group.name.clone(),
        group.running_jobs.to_string(),
        format_gpus(group.held_gpu_milli),
        group.waiting_jobs.to_string(),
        group.blocked_jobs.to_string(),
        format_gpus(group.waiting_gpu_milli),
        wait.unwrap_or_else(|| "-".to_owned()),
        view::limit_or_free(group),
    ]
}

/// `Total: 12 running with 40 GPUs, 7 waiting for 28 GPUs. The cluster has 56 of 96 GPUs free.`
fn total(summary: &v1::QueueSummary) -> String {
    let total = summary.total.clone().unwrap_or_default();
    format!(
        "Total: {} running with {}, {} waiting for {}. The cluster has {} of {} GPUs free.",
        total.running_jobs,
        counted_gpus(total.held_gpu_milli),
        total.waiting_jobs,
        counted_gpus(total.waiting_gpu_milli),
        total.free_gpus(),
        total.total_gpus(),
    )
}
