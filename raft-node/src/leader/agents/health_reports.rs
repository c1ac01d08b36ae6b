//! The last health report of each node with a transient condition. The agent repeats it while the condition lasts, so
//! it is kept for one term only.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use proto::v1::ReportHealthRequest;
use statemachine::NodeId;

use crate::api::nodes::health::is_unfit;

#[derive(Default)]
pub struct HealthReports(Mutex<BTreeMap<NodeId, ReportHealthRequest>>);

impl HealthReports {
    pub fn record(&self, report: &ReportHealthRequest) {
        let node = NodeId(report.node_id);
        let has_gpu_trouble = report.troubles.as_ref().is_some_and(|troubles| !troubles.gpus.is_empty());
        if has_gpu_trouble || is_unfit(report) {
            self.map().insert(node, ReportHealthRequest { facts: Vec::new(), ..report.clone() });
        } else {
            self.map().remove(&node);
        }
    }

    pub fn get(&self, node: NodeId) -> Option<ReportHealthRequest> {
        self.map().get(&node).cloned()
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, ReportHealthRequest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
