//! This cluster and its partners as a table.

use std::process::ExitCode;

use proto::v1;

use crate::Global;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::output::{self, Format, Row};

const HEADS: [&str; 7] = ["NAME", "REGION", "STATE", "GPUS FREE/ALL", "RUNNING", "WAITING", "HEARD"];

pub fn run(global: &Global) -> Outcome {
    let clusters = runtime()?.block_on(client(global)?.list_clusters(v1::ListClustersRequest {}))?.clusters;
    output::rows(global.output, &HEADS, clusters.iter().map(row).collect());
    if global.output == Format::Table {
        clusters.iter().filter_map(remark).for_each(|remark| eprintln!("{}", output::visible(&remark)));
        if clusters.len() == 1 {
            eprintln!(
                "This cluster has no partner: ares clusters invite prints the line with which another one joins."
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(known: &v1::KnownCluster) -> Row {
    let summary = known.summary.clone().unwrap_or_default();
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let present = |count: u64| if known.state == "SILENT" { "?".to_owned() } else { count.to_string() };
    let stock = |stock: &v1::GpuStock| format!("{} {}/{}", stock.gpu_type, present(stock.free), stock.all);
    let (gpus, heard) = match known.heard_ms {
        None => ("?".to_owned(), "not yet".to_owned()),
        Some(ms) => (
            or_dash(summary.gpus.iter().map(stock).collect::<Vec<_>>().join(", ")),
            if known.state == "HERE" { "-".to_owned() } else { format!("{} ago", output::age(ms as i64)) },
        ),
    };
    let (running, waiting) = (present(summary.running_jobs), present(summary.waiting_jobs));
    let (name, region) = (or_dash(summary.name.clone()), or_dash(summary.region));
    let cells = vec![name, region, known.state.clone(), gpus, running, waiting, heard];
    Row { name: summary.name, cells, json: proto::json::known_cluster(known) }
}

fn remark(known: &v1::KnownCluster) -> Option<String> {
    let (name, trouble) = (&known.summary.as_ref()?.name, &known.trouble);
    (!trouble.is_empty()).then(|| match known.state.as_str() {
        "SILENT" => format!("{name}: {trouble}. If it is gone for good: ares clusters leave {name}"),
        _ => format!("The last call to {name} failed: {trouble}"),
    })
}
