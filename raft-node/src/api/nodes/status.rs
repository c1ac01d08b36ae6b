//! What listings and the overview both say about a node's status.

use proto::v1;
use statemachine::State;
use statemachine::record::{MissingGpu, Node};

/// Why the node is out of service, if it is.
pub(crate) fn out_reason(node: &Node, is_silent: bool) -> Option<String> {
    let reason = node.admin.reason()?;
    Some(if is_silent { format!("{reason}; its agent is silent") } else { reason.to_owned() })
}

pub(crate) fn describe_missing_gpus(state: &State, node: &Node) -> Option<String> {
    match state.missing_gpus(node).count() {
        0 => None,
        1 => Some("1 GPU is missing".to_owned()),
        count => Some(format!("{count} GPUs are missing")),
    }
}

pub(crate) fn view_missing_gpu(gpu: &MissingGpu) -> v1::MissingGpu {
    v1::MissingGpu { uuid: gpu.name(), r#type: gpu.gpu_type.clone(), since_unix_ms: gpu.since_wall_ms }
}
