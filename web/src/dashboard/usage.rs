//! What the tenants hold now.

use maud::{Markup, html};
use proto::v1;
use proto::v1::tenants_client::TenantsClient;

use super::frame::{Tab, View, table};
use super::{Visit, map, query, words};
use crate::look::grouped;
use crate::problem::Problem;

/// Most rows of a table.
const ROWS: usize = 100;

pub(super) async fn view(visit: &Visit<'_>) -> Result<View, Problem> {
    let list = |calls| async move {
        let mut tenants = TenantsClient::new(calls).max_decoding_message_size(proto::client::MAX_MESSAGE);
        tenants.list_tenants(v1::ListTenantsRequest { read: v1::ReadMode::Stale.into() }).await
    };
    let tenants = visit.calls.read(list).await?.tenants;
    let main = html! {
        h1 { "Usage" }
        section.card { div.head { h2 { "Tenants now" } code { "ares share" } } (of_tenants(&tenants)) }
    };
    Ok(View { title: "Usage".into(), tab: Tab::Usage, command: "ares share".into(), unix_ms: words::now(), main })
}

fn of_tenants(tenants: &[v1::Tenant]) -> Markup {
    let sum =
        |gpus: &std::collections::HashMap<String, u32>| grouped(gpus.values().map(|count| u64::from(*count)).sum());
    let rows = html! {
        @for tenant in tenants.iter().take(ROWS) {
            tr {
                th scope="row" { a href=(query::address("/queue", [("tenant", &*tenant.name)])) { (tenant.name) } }
                td.n { (sum(&tenant.used_gpus)) }
                td.n { (sum(&tenant.guaranteed)) }
                td.n { (grouped(tenant.running_jobs)) }
                td.n { (grouped(tenant.live_jobs.saturating_sub(tenant.running_jobs))) }
                td { (map::share(tenant.fair_ppm.into(), 1_000_000)) }
                td { (map::share(tenant.used_ppm.into(), 1_000_000)) }
            }
        }
    };
    let heads = ["Tenant", "#GPUs held", "#Guaranteed", "#Jobs that run", "#Others", "Fair share", "Used lately"];
    html! {
        (table("Tenants", &heads, rows))
        @if tenants.len() > ROWS { p.soft { "And " (tenants.len() - ROWS) " more." } }
    }
}
