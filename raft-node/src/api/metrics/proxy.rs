//! The requests for services that pass through this replica.

use std::collections::BTreeMap;

use service_proxy::Traffic;

use super::text_format::{Kind, Page};

pub(super) fn write_metrics(page: &mut Page, services: &BTreeMap<String, Traffic>) {
    let requests = services.iter().flat_map(|(name, traffic)| {
        let active: u32 = traffic.active.values().sum();
        [("active", active), ("held", traffic.open.saturating_sub(active))]
            .map(|(state, count)| ([name.clone(), state.to_owned()], f64::from(count)))
    });
    page.labeled(Kind::Gauge, "ares_proxy_requests", "Open requests for services.", ["service", "state"], requests);
    let responses = services.iter().flat_map(|(name, traffic)| {
        traffic.responses.iter().map(move |(class, count)| ([name.clone(), format!("{class}xx")], *count as f64))
    });
    let help = "Responses to authorised requests for services.";
    page.labeled(Kind::Counter, "ares_proxy_responses_total", help, ["service", "status"], responses);
}
