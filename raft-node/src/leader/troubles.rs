//! The last report of each machine that has a trouble. Its agent repeats it for as long as that lasts, so the leader keeps it for its
//! term only.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use proto::v1::ReportHealthRequest;
use statemachine::NodeId;
use statemachine::fit::is_unfit;

#[derive(Default)]
pub struct HealthReports(Mutex<BTreeMap<NodeId, ReportHealthRequest>>);

impl HealthReports {
    pub fn record(&self, report: &ReportHealthRequest) {
        let node = NodeId(report.node_id);
        // An agent of an earlier release tells only of changes, so its last word may be outdated.
        match report.troubles.as_ref().is_some_and(|troubles| !troubles.gpus.is_empty() || is_unfit(&report.unfit)) {
            true => self.map().insert(node, ReportHealthRequest { facts: Vec::new(), ..report.clone() }),
            false => self.map().remove(&node),
        };
    }

    pub fn get(&self, node: NodeId) -> Option<ReportHealthRequest> {
        self.map().get(&node).cloned()
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, ReportHealthRequest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
