//! `ares report share`: each tenant's past usage, which halves once per half-life, and what it is owed.

use std::process::ExitCode;

use api_model::view;
use proto::v1;

use super::{RenderedReport, sheet_of, texts};
use crate::commands::policies::tenant::{age, hours, indented, owed, tenants, uses};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{RequestedFormat, Row};

const HEADS: [&str; 7] = ["TENANT", "WEIGHT", "FAIR", "USED", "GPU HOURS", "OWED", "USES NOW"];
const KEYS: [&str; 7] = ["name", "parent", "weight", "fair_ppm", "used_ppm", "usage_gpu_ms", "owed_gpu_ms"];

pub fn run(global: &Global) -> Outcome {
    let reply = tenants(global)?;
    let rows: Vec<Row> = reply.tenants.iter().map(row).collect();
    let document = rows.iter().map(|row| row.json.clone()).collect();
    RenderedReport { document, heads: texts(&HEADS), sheet: sheet_of(&KEYS, &rows), rows }.print(global)?;
    if global.requested_format == RequestedFormat::Table {
        eprintln!(
            "Usage decays with a half-life of {}; shares are relative to sibling tenants.",
            age(reply.half_life_ms)
        );
        eprintln!("When the next job is chosen, a tenant's current usage counts far more than its past usage.");
    }
    Ok(ExitCode::SUCCESS)
}

fn row(tenant: &v1::Tenant) -> Row {
    Row {
        name: tenant.name.clone(),
        cells: vec![
            indented(tenant),
            tenant.weight.to_string(),
            percent(tenant.fair_ppm),
            percent(tenant.used_ppm),
            hours(tenant.usage_gpu_ms),
            owed(tenant),
            uses(tenant),
        ],
        json: view::to_json(view::Tenant::new(tenant)),
    }
}

fn percent(ppm: u32) -> String {
    format!("{:.1} %", f64::from(ppm) / 10_000.0)
}
