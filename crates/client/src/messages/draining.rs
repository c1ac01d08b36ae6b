//! Jobs on nodes that are being drained: the state RUNNING alone would hide that they go back to the queue.

use proto::{Client, v1};

use crate::connect::calls::machines_of;
use crate::output::humanize::to_come;

/// When the job goes back to the queue, if one of its nodes is being drained.
pub async fn drain_notice(client: &Client, job: &v1::Job) -> Option<String> {
    let nodes = machines_of(client, std::slice::from_ref(job)).await;
    leaves(job, &nodes, jiff::Timestamp::now().as_millisecond())
}

fn leaves(job: &v1::Job, nodes: &[v1::Node], now: i64) -> Option<String> {
    let is_its = |node: &&v1::Node| job.parts.iter().any(|part| part.node == node.name);
    let emptied = nodes.iter().filter(is_its).filter_map(|node| Some((node.evict_in_ms?, &node.name)));
    let (in_ms, node) = emptied.min()?;
    let at = to_come(now.saturating_add_unsigned(in_ms), now);
    Some(format!("{node} is draining: this job will be requeued at {at}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_on_a_draining_node_shows_its_eviction_time() {
        let node = |name: &str, evict_in_ms| v1::Node { name: name.into(), evict_in_ms, ..Default::default() };
        let nodes = [node("n1", None), node("n2", Some(1_200_000)), node("n3", Some(60_000)), node("n4", Some(0))];
        let message = |on: &[&str]| {
            let part = |node: &&str| v1::PlacedPart { node: (*node).into(), ..Default::default() };
            leaves(&v1::Job { parts: on.iter().map(part).collect(), ..Default::default() }, &nodes, 0)
        };
        assert_eq!(message(&["n1"]), None);
        let text = message(&["n1", "n2", "n3"]).unwrap_or_default();
        assert!(text.starts_with("n3 is draining") && text.ends_with("(in 60 s)"), "{text}");
    }
}
