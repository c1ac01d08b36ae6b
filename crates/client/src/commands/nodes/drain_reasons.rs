//! Keeps `ares node drain` and `resume` from losing the reason for which a node was out before.

use job_runtime::slurm_env::hostlist;
use proto::v1;
use vocabulary::NodeState;

use crate::selectors::reasons;

/// The reason of a drain without `--reason`.
pub(super) const DEFAULT_REASON: &str = "taken out by an operator";

/// The reason that somebody gave for draining the node; empty if there is none.
pub(super) fn stated(node: &v1::Node) -> &str {
    let reason = node.drain_reason();
    if reason == DEFAULT_REASON { "" } else { reason }
}

/// Says which reason a command has replaced or cleared, if any.
pub(super) fn former(before: &v1::Node) -> Option<String> {
    let is_lost = before.state == NodeState::Out && before.drain_reason() != DEFAULT_REASON;
    let reason = Some(stated(before)).filter(|reason| !reason.is_empty()).unwrap_or(&before.reason);
    is_lost.then(|| format!("It was out of service for \"{reason}\"."))
}

/// Removes the nodes that are out for a reason which the whole range does not share, and returns a sentence for each reason.
pub(super) fn leave_out(names: &mut Vec<String>, known: &[v1::Node]) -> Vec<String> {
    let selected = known.iter().filter(|node| names.contains(&node.name));
    let kept = reasons::to_keep(selected.map(|node| (node.name.as_str(), stated(node).to_owned())));
    let mut sentences = Vec::new();
    for (reason, group) in kept {
        names.retain(|name| !group.contains(&name.as_str()));
        let list = hostlist(group);
        sentences
            .push(format!("Left out of service for \"{reason}\": {list}. To end that, run ares node resume '{list}'"));
    }
    sentences
}
