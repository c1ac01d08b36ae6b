//! Builds this cluster's summary for its partners, and validates theirs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::v1::{self, GpuState};
use proto::{Message, error, reason};
use statemachine::federation::MAX_ADDRESSES;
use statemachine::record::PartnerEndpoints;
use statemachine::{GpuTypeId, State};
use tonic::Status;

use crate::api::Api;
use crate::api::admin::cluster::hidden_nodes;
use crate::api::overview::gpu_states;
use crate::api::server::response_headers;

const MAX_GPU_TYPES: usize = 16;
/// Size limit of a summary. It allows for the longest names and addresses.
const MAX_SUMMARY_BYTES: usize = 12 << 10;

impl Api {
    /// The fingerprint of the cluster's CA; empty if the cluster is open.
    pub(super) fn own_ca(&self) -> String {
        self.authority().map(|authority| authority.ca().to_string()).unwrap_or_default()
    }

    pub(super) fn summary(&self) -> v1::ClusterSummary {
        let state = self.state_now();
        let servers = response_headers::members(&self.replica).map(|members| members.servers).unwrap_or_default();
        v1::ClusterSummary {
            cluster_id: self.cluster.to_string(),
            name: state.meta.federation.name.clone(),
            region: state.meta.federation.region.clone(),
            generation: state.meta.generation,
            position: state.meta.applied.index,
            addresses: servers.into_iter().take(MAX_ADDRESSES).collect(),
            ca: self.own_ca(),
            gpus: self.stock(&state),
            running_jobs: state.leases.len() as u64,
            waiting_jobs: crate::api::jobs::summary::count_waiting(&state),
            data: state.meta.federation.data.iter().cloned().collect(),
            takes_guests: false,
            // The previous release lends no job with an upload without this.
            runs_uploads: true,
        }
    }

    pub(super) fn stock(&self, state: &State) -> Vec<v1::GpuStock> {
        let silent_nodes = self.silent_nodes(state);
        let hidden = hidden_nodes(state, &silent_nodes);
        let mut types: BTreeMap<GpuTypeId, v1::GpuStock> = BTreeMap::new();
        for (id, node) in state.nodes.iter().filter(|(id, _)| !hidden.contains(id)) {
            let gpus = node.value.gpus.iter().zip(gpu_states(state, *id, &node.value, silent_nodes.contains(id)));
            for (gpu, is) in gpus.filter(|(_, is)| *is != GpuState::Gone) {
                let stock = types.entry(gpu.gpu_type).or_default();
                stock.all += 1;
                stock.free += u64::from(is == GpuState::Free);
            }
        }
        let named = |(id, stock)| {
            let gpu_type = state.gpu_type_name(id).to_owned();
            let price = state.meta.federation.prices.get(&gpu_type).copied().unwrap_or(0);
            v1::GpuStock { gpu_type, price, ..stock }
        };
        let mut stock: Vec<v1::GpuStock> = types.into_iter().map(named).collect();
        stock.sort_by_key(|stock| Reverse(stock.all));
        stock.truncate(MAX_GPU_TYPES);
        stock
    }
}

/// Validates a partner's summary, and extracts its endpoints.
pub(super) fn validate_summary(
    summary: Option<v1::ClusterSummary>,
) -> Result<(v1::ClusterSummary, PartnerEndpoints), Status> {
    let wrong = |what: String| error::refusal(reason::INVALID_ARGUMENT, format!("summary: {what}"));
    let summary = summary.filter(|summary| summary.encoded_len() <= MAX_SUMMARY_BYTES);
    let summary = summary.ok_or_else(|| wrong(format!("it is missing, or has more than {MAX_SUMMARY_BYTES} bytes")))?;
    if !summary.ca.is_empty() {
        summary.ca.parse::<trust::Ca>().map_err(wrong)?;
    }
    let place = PartnerEndpoints { addresses: summary.addresses.clone(), ca: summary.ca.clone() };
    Ok((summary, place))
}
