//! `ares report budget`.

use std::process::ExitCode;

use api_model::view;
use proto::v1;

use super::usage::hours;
use super::{RenderedReport, sheet_of, texts};
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{RequestedFormat, Row};

const HEADS: [&str; 5] = ["TENANT", "BUDGET", "USED", "COMMITTED", "BALANCE"];
const KEYS: [&str; 6] = ["tenant", "month", "budget_gpu_ms", "used_gpu_ms", "committed_gpu_ms", "balance_gpu_ms"];

pub fn run(global: &Global) -> Outcome {
    let request = v1::ListTenantsRequest { read: read_mode(false) };
    let report = view::BudgetReport::new(&runtime()?.block_on(client(global)?.list_tenants(request))?.tenants);
    let rows: Vec<Row> = report.tenants.iter().map(row).collect();
    RenderedReport { document: view::to_json(&report), heads: texts(&HEADS), sheet: sheet_of(&KEYS, &rows), rows }
        .print(global)?;
    if global.requested_format == RequestedFormat::Table {
        match report.tenants.first() {
            Some(view::Budget { month, .. }) => eprintln!(
                "GPU hours in {month} (UTC), including subtenants. COMMITTED is what running jobs may still use."
            ),
            None => eprintln!("No tenant has a budget. To set one: ares tenant set TENANT --budget GPU_HOURS"),
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn row(budget: &view::Budget) -> Row {
    let balance = hours(budget.balance_gpu_ms.unsigned_abs()).copysign(budget.balance_gpu_ms as f64);
    let figures = [hours(budget.budget_gpu_ms), hours(budget.used_gpu_ms), hours(budget.committed_gpu_ms), balance];
    Row {
        name: budget.tenant.clone(),
        cells: std::iter::once(budget.tenant.clone()).chain(figures.map(|hours| format!("{hours:.2}"))).collect(),
        json: view::to_json(budget),
    }
}
