//! `ares queue --clusters`: one list of this cluster's jobs and its partners'.

use std::process::ExitCode;

use futures::future::join_all;
use proto::{Client, v1};

use super::{QueueListing, QueueQuery};
use crate::exit::{Failure, Outcome};
use crate::messages::partners::SilentNodes;
use crate::output::{self, Format, Row};

pub(super) async fn show(client: &Client, list: &QueueQuery) -> Outcome {
    if list.ended {
        return Err(Failure::usage("--clusters lists only pending and running jobs")
            .advise("query each cluster separately for finished jobs"));
    }
    let clusters = client.list_clusters(v1::ListClustersRequest {}).await?.clusters;
    let answers = join_all(clusters.iter().map(|known| ask(client, list, known))).await;
    let (mut rows, mut remarks) = (Vec::new(), Vec::new());
    for (known, answer) in clusters.iter().zip(answers) {
        let name = name(known);
        match answer {
            Ok(shown) => {
                let is_here = known.state == "HERE";
                rows.extend(shown.rows(list).into_iter().map(|row| of_cluster(row, name, is_here)));
                let more = format!("{name} has more jobs: --limit {} shows more.", list.limit.saturating_mul(10));
                remarks.extend(shown.more.then_some(more));
            }
            Err(what) => remarks.push(format!("Cannot list the jobs of {name}: {what}.")),
        }
    }
    if rows.is_empty() && remarks.is_empty() && list.format == Format::Table {
        remarks.push("No pending or running jobs match.".to_owned());
    }
    output::rows(list.format, list.heads(), rows);
    remarks.iter().for_each(|remark| eprintln!("{remark}"));
    Ok(ExitCode::SUCCESS)
}

fn name(known: &v1::KnownCluster) -> &str {
    known
        .summary
        .as_ref()
        .map(|summary| summary.name.as_str())
        .filter(|name| !name.is_empty())
        .unwrap_or("this cluster")
}

async fn ask(client: &Client, list: &QueueQuery, known: &v1::KnownCluster) -> Result<QueueListing, String> {
    let page = async |page: &v1::ListJobsRequest| {
        let request = v1::ListJobsElsewhereRequest { cluster: name(known).to_owned(), list: Some(page.clone()) };
        client.list_jobs_elsewhere(request).await
    };
    let shown = match known.state.as_str() {
        "HERE" => list.ask(client).await,
        "SILENT" => return Err("it is not responding".to_owned()),
        _ => list.jobs(page).await.map(|(jobs, more)| QueueListing {
            jobs,
            more,
            silent: SilentNodes::new(),
            clock: None,
        }),
    };
    shown.map_err(|error| error.to_string())
}

/// A partner's job 7 is `berlin/7`, so that no command here takes it for this cluster's.
fn of_cluster(mut row: Row, cluster: &str, is_here: bool) -> Row {
    if !is_here {
        row.name = format!("{cluster}/{}", row.name);
        row.cells[0] = format!("{cluster}/{}", row.cells[0]);
    }
    row.json["cluster"] = if is_here { serde_json::Value::Null } else { cluster.into() };
    row
}
