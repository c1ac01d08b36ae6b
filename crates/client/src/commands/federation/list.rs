//! This cluster and its partners as a table.

use std::process::ExitCode;

use api_model::request::format_price;
use api_model::view;
use proto::v1;

use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, Format, Row};

const HEADS: [&str; 9] = ["NAME", "REGION", "STATE", "GPUS FREE/ALL", "RUNNING", "WAITING", "LENT", "GUESTS", "HEARD"];

pub fn run(global: &Global) -> Outcome {
    let v1::ListClustersReply { clusters, asking } =
        runtime()?.block_on(client(global)?.list_clusters(v1::ListClustersRequest {}))?;
    output::rows(global.output, &HEADS, clusters.iter().map(row).collect());
    if global.output == Format::Table {
        clusters.iter().flat_map(remarks).for_each(|remark| eprintln!("{remark}"));
        for name in asking {
            eprintln!(
                "This cluster was restored. Jobs that may run elsewhere are held until {name} reports which of them \
                 it has. If it is unreachable and runs none, run ares clusters write-off {name}"
            );
        }
        if clusters.len() == 1 {
            eprintln!("This cluster has no partner. Add one with ares clusters invite.");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(known: &v1::KnownCluster) -> Row {
    let summary = known.summary.clone().unwrap_or_default();
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let present = |count: u64| if known.state == "SILENT" { "?".to_owned() } else { count.to_string() };
    let stock = |stock: &v1::GpuStock| {
        let price = if stock.price == 0 { String::new() } else { format!(" at {}", format_price(stock.price)) };
        format!("{} {}/{}{price}", stock.gpu_type, present(stock.free), stock.all)
    };
    let (gpus, heard) = match known.heard_ms {
        None => ("?".to_owned(), "not yet".to_owned()),
        Some(ms) => (
            or_dash(summary.gpus.iter().map(stock).collect::<Vec<_>>().join(", ")),
            if known.state == "HERE" { "-".to_owned() } else { format!("{} ago", output::age(ms as i64)) },
        ),
    };
    let (running, waiting) = (present(summary.running_jobs), present(summary.waiting_jobs));
    let (name, region) = (or_dash(summary.name.clone()), or_dash(summary.region));
    let cells = vec![
        name,
        region,
        known.state.clone(),
        gpus,
        running,
        waiting,
        known.lent.to_string(),
        known.guests.to_string(),
        heard,
    ];
    Row { name: summary.name, cells, json: view::to_json(view::KnownCluster::new(known)) }
}

fn remarks(known: &v1::KnownCluster) -> Vec<String> {
    let v1::ClusterSummary { name, data, takes_guests, .. } = known.summary.clone().unwrap_or_default();
    let (trouble, is_heard) = (&known.trouble, known.state == "OK");
    let end = if known.lent + known.guests > 0 { "write-off" } else { "leave" };
    let candidates = [
        (
            !trouble.is_empty() && !is_heard,
            format!("{name}: {trouble}. If it is permanently gone, run ares clusters {end} {name}"),
        ),
        (!trouble.is_empty() && is_heard, format!("The last request to {name} failed: {trouble}")),
        (known.is_leaving, format!("The partnership with {name} ends once neither cluster hosts a job of the other.")),
        (is_heard && !takes_guests && !known.is_leaving, format!("{name} does not accept jobs from this cluster.")),
        (
            !known.account.is_empty(),
            format!("Jobs from {name} run here as {}, in tenant {}.", known.account, known.tenant),
        ),
        (!data.is_empty(), format!("{name} has the data sets {}.", data.join(", "))),
    ];
    candidates.into_iter().filter(|(is_so, _)| *is_so).map(|(_, remark)| remark).collect()
}
