//! The payload that changes a pending job's resource requirements.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::nodes::selector::Constraint;
use crate::spec::After;

/// Absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequirementsUpdate {
    pub gpus: Option<NewGpus>,
    /// The ranks split a node's GPUs evenly.
    pub ranks_per_node: Option<u16>,
    /// By slug; empty = any type.
    pub gpu_types: Option<Vec<String>>,
    /// 0 = the default, here and in the next field.
    pub cores_per_rank: Option<u16>,
    pub mem_mib_per_rank: Option<u64>,
    pub constraint: Option<Constraint>,
    /// Labels of the job to set; an empty value removes one.
    pub labels: BTreeMap<String, String>,
    /// Replaces all of the job's dependencies.
    pub after: Option<Vec<After>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewGpus {
    /// A total on as few nodes as possible, doubled up to `doublings` times if capacity allows.
    InAll { count: u16, doublings: u8 },
    /// The count on each of the job's requested nodes.
    OnEach(u16),
}

impl RequirementsUpdate {
    /// For the audit log.
    pub(crate) fn audit_text(&self) -> String {
        let Self { gpus, ranks_per_node, gpu_types, cores_per_rank, mem_mib_per_rank, constraint, labels, after } =
            self;
        let listed = |all: Vec<String>| if all.is_empty() { "none".to_owned() } else { all.join(" ") };
        let parent = |after: &After| format!("{}:{}", after.kind.name(), after.job);
        let descriptions = [
            gpus.map(|gpus| match gpus {
                NewGpus::InAll { count, doublings: 0 } => format!("GPUs {count}"),
                NewGpus::InAll { count, .. } => format!("GPUs {count} or more"),
                NewGpus::OnEach(count) => format!("GPUs of a machine {count}"),
            }),
            ranks_per_node.map(|ranks| format!("ranks of a machine {ranks}")),
            gpu_types.clone().map(|types| format!("GPU types {}", listed(types))),
            cores_per_rank.map(|cores| format!("cores {cores}")),
            mem_mib_per_rank.map(|mib| format!("memory {mib} MiB")),
            constraint.as_ref().map(|constraint| format!("constraint \"{constraint}\"")),
            // Label values are visible only to the job's owners.
            (!labels.is_empty()).then(|| "labels".to_owned()),
            after.as_ref().map(|after| format!("after {}", listed(after.iter().map(parent).collect()))),
        ];
        descriptions.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

impl RequirementsUpdate {
    pub(super) fn names_server(&self) -> bool {
        self.after.iter().flatten().any(|after| after.kind == crate::spec::AfterKind::Ready)
    }
}
