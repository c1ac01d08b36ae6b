//! `ares report waits`.

use std::process::ExitCode;

use api_model::view::{self, is_promise_kept, spelled};
use proto::v1;

use super::{Days, RenderedReport, from_to, sheet_of, texts};
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime};
use crate::exit::Outcome;
use crate::global::Global;
use crate::output::{self, RequestedFormat, Row};
use crate::values::{duration_ms, percent};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    days: Days,
    /// Show only this tenant and its subtenants
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Count jobs that started within this time instead of the tenant's target; takes the same values as
    /// `ares tenant set --start-within`
    #[arg(long, value_name = "TIME")]
    within: Option<String>,
}

const HEADS: [&str; 10] =
    ["TENANT", "STARTED", "MEAN WAIT", "HALF IN", "95 % IN", "WITHIN", "IN TIME", "LATE", "OVERDUE", "PROMISE"];
const KEYS: [&str; 12] = [
    "tenant",
    "started",
    "mean_wait_ms",
    "median_within_ms",
    "p95_within_ms",
    "within_ms",
    "in_time",
    "late",
    "overdue",
    "share_ppm",
    "target_ppm",
    "kept",
];

pub fn run(args: Args, global: &Global) -> Outcome {
    let (since_unix_ms, until_unix_ms) = args.days.span()?;
    let request = v1::GetServiceRequest {
        read: read_mode(false),
        since_unix_ms,
        until_unix_ms,
        tenant: args.tenant.unwrap_or_default(),
        within_ms: args.within.map_or(Ok(0), |text| duration_ms("--within", &text))?,
    };
    let client = client(global)?;
    let report = runtime()?.block_on(client.get_service(request))?;
    let rows: Vec<Row> = report.tenants.iter().map(row).collect();
    RenderedReport {
        document: view::to_json(view::ServiceReport::new(&report)),
        heads: texts(&HEADS),
        sheet: sheet_of(&KEYS, &rows),
        rows,
    }
    .print(global)?;
    if global.requested_format == RequestedFormat::Table {
        let is_judged = report.tenants.iter().any(|service| service.within_ms > 0);
        let hint = if is_judged {
            ""
        } else {
            " No start-time target is set; set one with ares tenant set TENANT --start-within 15m."
        };
        eprintln!(
            "{}; each tenant includes its subtenants.{hint}",
            from_to(report.since_unix_ms, report.until_unix_ms)
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn row(service: &v1::TenantService) -> Row {
    let or_none = |text: Option<String>| text.unwrap_or("-".to_owned());
    let of_started = |text: String| or_none((service.started > 0).then_some(text));
    let bound = |ms: Option<u64>| of_started(ms.map_or("over 7d".to_owned(), spelled));
    let judged = |text: String| or_none((service.within_ms > 0).then_some(text));
    let verdict = is_promise_kept(service).map_or("", |is_kept| if is_kept { ": kept" } else { ": MISSED" });
    Row {
        name: service.tenant.clone(),
        cells: vec![
            service.tenant.clone(),
            service.started.to_string(),
            of_started(output::age(i64::try_from(service.mean_wait_ms).unwrap_or(i64::MAX))),
            bound(service.median_within_ms),
            bound(service.p95_within_ms),
            judged(spelled(service.within_ms)),
            // Rounded down: a share that was missed must not look as if it was reached.
            or_none(service.share_ppm.map(|ppm| percent(ppm - ppm % 100))),
            judged(service.late.to_string()),
            judged(service.overdue.to_string()),
            or_none((service.target_ppm > 0).then(|| format!("{}{verdict}", percent(service.target_ppm)))),
        ],
        json: view::to_json(view::TenantService::new(service)),
    }
}
